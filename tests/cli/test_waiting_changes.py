"""Commands that change services wait for the outcome and explain failures."""

from collections.abc import Iterator, Mapping
from http.server import ThreadingHTTPServer

import pytest

from swarmlet.api.schema.services import Convergence, ConvergenceView, PullView, RolloutView, ServiceState, ServiceView
from swarmlet.api.schema.stacks import DeployReply, StackView
from swarmlet.cli import convergence, waiting
from swarmlet.cli.convergence import NotConverged, summarize_health, wait_converged
from swarmlet.cli.output import ProgressPrinter
from swarmlet.cli.service_progress import show_services
from swarmlet.client import ApiClient
from swarmlet.features.stacks.endpoints import GET_STACK
from tests.cli.cli_builders import JsonServer, cli_pointed_at

NEW, OLD = "new000000000", "old000000000"
REPLY = DeployReply(revision=3, changed=["shop.web"], revisions={"shop.web": NEW})


class OneStack(ThreadingHTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Answers)
        self.services: list[ServiceView] = []
        """One entry per poll. The last one repeats."""

    def view(self) -> StackView:
        service = self.services.pop(0) if len(self.services) > 1 else self.services[0]
        return StackView(name="shop", revision=3, deployed_at=1.0, state=service.state, services=[service])


class Answers(JsonServer):
    server: OneStack

    def do_GET(self) -> None:
        self.reply(self.server.view().model_dump_json())


@pytest.fixture
def agent(monkeypatch: pytest.MonkeyPatch) -> Iterator[OneStack]:
    server = OneStack()
    monkeypatch.setattr(waiting, "POLL_S", 0.01)
    with cli_pointed_at(server, monkeypatch):
        yield server


def a_service(state: ServiceState, revision: str = NEW, /, **rollout: object) -> ServiceView:
    view = RolloutView.model_validate(
        {"number": 2, "revision": revision, "state": "running", "started_at": 1.0, **rollout}
    )
    verdict = Convergence.READY if state is ServiceState.HEALTHY else Convergence.WAITING
    return ServiceView(
        id="shop.web", stack="shop", name="web", image="web:2", mode="replicated", desired=3, ready=0, outdated=3,
        revision=revision, ports=[], state=state, problem="exits at once", rollout=view,
        convergence=ConvergenceView(verdict=verdict),
    )  # fmt: skip


def wait(expected: Mapping[str, str] = REPLY.revisions, timeout_s: float | None = 5.0) -> list[ServiceView]:
    client = ApiClient.from_environment()
    return wait_converged(
        lambda: client.latest.call(GET_STACK, "shop"), timeout_s, ProgressPrinter(), expected
    ).services


@pytest.mark.parametrize("desired", [REPLY.revisions, {}])
def test_a_revision_that_is_rolled_back_fails_the_command_with_its_reason(
    agent: OneStack, desired: Mapping[str, str]
) -> None:
    """This also holds if the response did not name the revision, as for a restart."""
    agent.services = [
        *[a_service(ServiceState.FAILING, auto_rollback=True)] * 10,
        a_service(
            ServiceState.PROGRESSING, OLD, rollback=True, reverts=NEW, reason="back to revision 1: 1 new task failed"
        ),
    ]

    with pytest.raises(NotConverged, match="web: rolled back to revision 1: 1 new task failed"):
        wait(desired)


def test_agent_that_gives_no_verdict_is_not_awaited_forever() -> None:
    older_view = ServiceView.model_validate(a_service(ServiceState.HEALTHY).model_dump(exclude={"convergence"}))

    with pytest.raises(NotConverged, match=r"older than this CLI.*swarmlet cluster upgrade"):
        wait_converged(lambda: older_view, 0.1, ProgressPrinter())


def test_failure_ends_the_command_with_the_reason_of_the_judge(agent: OneStack) -> None:
    failure = ConvergenceView(verdict=Convergence.FAILED, reason="0 of 3 new tasks ready, exits at once")
    agent.services = [a_service(ServiceState.FAILING).model_copy(update={"convergence": failure})]

    with pytest.raises(NotConverged, match=r"web: 0 of 3 new tasks ready, exits at once.*still retrying") as raised:
        wait(timeout_s=None)

    assert "retrying" not in raised.value.cause


def test_concurrent_deploy_is_reported(agent: OneStack) -> None:
    agent.services = [a_service(ServiceState.HEALTHY, OLD)]

    with pytest.raises(NotConverged, match="superseded by another deployment"):
        wait()


@pytest.mark.parametrize(
    ("rollout", "message"),
    [
        ({"state": "paused", "reason": "2 new tasks failed"}, "its rollout is paused: 2 new tasks failed"),
        ({"canary_percent": 10}, "10 % of its tasks are updated and ready, waiting to be resumed"),
    ],
)
def test_rollout_that_waits_for_the_user_fails_and_names_the_resume_command(
    agent: OneStack, rollout: dict[str, object], message: str
) -> None:
    agent.services = [a_service(ServiceState.PROGRESSING, awaits_resume=True, **rollout)]

    with pytest.raises(NotConverged, match=f"{message}.*'swarmlet service resume shop.web'"):
        wait()


def test_converged_service_is_returned(agent: OneStack) -> None:
    agent.services = [a_service(ServiceState.PROGRESSING), a_service(ServiceState.HEALTHY)]

    assert [service.state for service in wait()] == [ServiceState.HEALTHY]


def a_step(state: ServiceState = ServiceState.PROGRESSING, **fields: object) -> ServiceView:
    return a_service(state).model_copy(update={"problem": "", "outdated": 0, "status": state, **fields})


@pytest.mark.parametrize("state", [ServiceState.PROGRESSING, ServiceState.FAILING])
def test_only_an_explicit_timeout_ends_a_wait_that_the_judge_continues(
    agent: OneStack, monkeypatch: pytest.MonkeyPatch, state: ServiceState
) -> None:
    monkeypatch.setattr(convergence, "STALL_TIMEOUT_S", 0.0)
    agent.services = [*[a_step(state)] * 20, a_step(ServiceState.HEALTHY)]
    assert wait(timeout_s=None)

    agent.services = [a_step(state)]
    with pytest.raises(NotConverged):
        wait(timeout_s=0.05)


def test_without_a_terminal_each_change_is_printed_once(capsys: pytest.CaptureFixture[str]) -> None:
    progress, db = ProgressPrinter(), a_step(ServiceState.HEALTHY, name="db", ready=3)
    pulling = a_step(steps={"pulling": 3}, pull=PullView(done_bytes=0, total_bytes=2048))

    for web in (pulling, pulling, a_step(steps={"observing": 3}, ready=3)):
        show_services([db, web], progress)

    assert [line.partition(" s  ")[2] for line in capsys.readouterr().out.splitlines()] == [
        "db 3/3 healthy",
        "web 0/3 pulling [0 B of 2 KiB]",
        "web 3/3 observing",
    ]


def test_converged_services_are_not_called_healthy_while_one_has_a_problem() -> None:
    service = a_service(ServiceState.HEALTHY).model_copy(update={"problem": "nothing serves its ports"})

    summary = summarize_health([service], ProgressPrinter())

    assert "healthy" not in summary and "web: nothing serves its ports" in summary
    assert summarize_health([service.model_copy(update={"problem": ""})], ProgressPrinter()).startswith("healthy")
