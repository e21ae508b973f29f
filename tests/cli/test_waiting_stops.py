"""Commands that wait for tasks to stop honor the services' grace periods and report what they wait for."""

from collections.abc import Iterator
from http.server import ThreadingHTTPServer

import pytest
from typer.testing import CliRunner

from swarmlet.api.schema import Listing, WriteReply
from swarmlet.api.schema.services import Convergence, ConvergenceView, ServiceState, ServiceView, TaskView
from swarmlet.cli import convergence, waiting
from swarmlet.cli.convergence import wait_removed, wait_scaled_down
from swarmlet.cli.output import ProgressPrinter
from swarmlet.client import ApiClient
from swarmlet.errors import ActionFailed
from swarmlet.main.cli import app
from tests.cli.cli_builders import JsonServer, a_task, cli_pointed_at

SCALED = ServiceView(
    id="shop.web", stack="shop", name="web", image="web:1", mode="replicated", desired=0, ready=0, outdated=0,
    revision="r", ports=[], state=ServiceState.HEALTHY, convergence=ConvergenceView(verdict=Convergence.READY),
)  # fmt: skip


class Tasks(ThreadingHTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Answers)
        self.looks: list[list[TaskView]] = []
        """One entry per poll. The last one repeats."""


class Answers(JsonServer):
    server: Tasks

    def do_PATCH(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.reply(WriteReply(revision=3).model_dump_json())

    def do_GET(self) -> None:
        if self.path.startswith("/v1/services/"):
            self.reply(SCALED.model_dump_json())
            return
        tasks = self.server.looks.pop(0) if len(self.server.looks) > 1 else self.server.looks[0]
        self.reply(Listing[TaskView](revision=3, items=tasks).model_dump_json())


@pytest.fixture
def agent(monkeypatch: pytest.MonkeyPatch) -> Iterator[Tasks]:
    server = Tasks()
    monkeypatch.setattr(waiting, "POLL_S", 0.01)
    monkeypatch.setattr(convergence, "STOP_MARGIN_S", 0.0)
    monkeypatch.setattr(convergence, "LOST_NODE_TIMEOUT_S", 1.5)  # the first poll must be answered within this time
    with cli_pointed_at(server, monkeypatch):
        yield server


def test_a_removal_waits_for_the_longest_grace_period_that_is_declared(
    agent: Tasks, capsys: pytest.CaptureFixture[str]
) -> None:
    slow = a_task("t1", desired="stop", phase="stopping", stop_grace_s=120.0)
    agent.looks = [*[[slow, a_task("t2", desired="stop", phase="stopped")]] * 20, []]

    wait_removed(ApiClient.from_environment(), "shop", None, ProgressPrinter())

    assert "stopping: 1 task of shop.web (grace period 120 s)" in capsys.readouterr().out


def test_task_that_exceeds_its_grace_period_is_reported(agent: Tasks) -> None:
    agent.looks = [[a_task("t1", desired="stop", phase="stopping", stop_grace_s=0.1)]]

    with pytest.raises(ActionFailed, match="still stopping after"):
        wait_removed(ApiClient.from_environment(), "shop", None, ProgressPrinter())


def test_a_time_out_ends_a_scale_before_the_grace_period_does(agent: Tasks) -> None:
    agent.looks = [[a_task("t1", desired="stop", phase="stopping", stop_grace_s=120.0)]]

    failure = CliRunner().invoke(app, ["scale", "shop.web", "0", "--timeout", "0.05"]).exception

    assert isinstance(failure, ActionFailed) and "1 task is still stopping" in str(failure)


def test_scale_down_waits_only_for_stopping_tasks(agent: Tasks) -> None:
    agent.looks = [[a_task("t1")]]

    wait_scaled_down(ApiClient.from_environment(), "shop.web", None, ProgressPrinter())


def test_a_lost_host_is_not_waited_for_but_one_that_restarts_is(
    agent: Tasks, capsys: pytest.CaptureFixture[str]
) -> None:
    """Waiting would always fail: no task stops on that host until it is back."""
    ends, lost = (a_task(f"t{phase}", phase=phase, stop_grace_s=9.0) for phase in ("stopping", "unknown"))
    agent.looks = [[lost], [ends, lost], [lost]]

    wait_removed(ApiClient.from_environment(), "shop", None, ProgressPrinter())

    output = capsys.readouterr().out
    assert "stopping: 2 tasks of shop.web" in output
    assert f"{lost.node} can't be reached: 1 task there will stop later" in output
