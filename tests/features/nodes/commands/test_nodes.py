"""`swarmlet machine …` against a stub API server."""

from collections.abc import Iterator
from http.server import ThreadingHTTPServer

import pytest
from typer.testing import CliRunner

from swarmlet.api.schema import RaftRole, WriteReply
from swarmlet.api.schema.nodes import DrainView, NodeView
from swarmlet.cli.arguments import InvalidArgument
from swarmlet.errors import ActionFailed
from swarmlet.features.nodes.schema.cluster import DrainRequest, NodeChange
from swarmlet.main.cli import app
from tests.cli.cli_builders import JsonServer, cli_pointed_at


class OneNode(ThreadingHTTPServer):
    """A server with one node, whose drain reports the next entry of `lefts` on each poll."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Answers)
        self.asked: list[tuple[str, str, bytes]] = []
        self.drains = True
        self.data: list[str] = []
        self.retained_data: list[str] = []
        self.grace_s = 0.0
        self.lefts: list[dict[str, int]] = []

    def view(self) -> NodeView:
        left = self.lefts.pop(0) if len(self.lefts) > 1 else self.lefts[0] if self.lefts else {}
        waits_for = {service: "no room" for service in left}
        drain = DrainView(since=1.0, left=left, waits_for=waits_for, stop_grace_s=self.grace_s) if self.drains else None
        return NodeView(
            id="id1", name="node1", address="10.0.0.1:8421", liveness="alive", status="up", role=RaftRole.VOTER,
            cordoned=True, drain=drain, data=self.data, retained_data=self.retained_data,
        )  # fmt: skip


class Answers(JsonServer):
    server: OneNode

    def do_GET(self) -> None:
        is_listing = self.path.startswith("/v1/services")
        self.reply('{"revision": 3, "items": []}' if is_listing else self.server.view().model_dump_json())

    def do_PATCH(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
        self.server.asked.append((self.command, self.path, body))
        self.reply(WriteReply(revision=3).model_dump_json())

    do_PUT = do_POST = do_DELETE = do_PATCH


@pytest.fixture
def agent(monkeypatch: pytest.MonkeyPatch) -> Iterator[OneNode]:
    server = OneNode()
    with cli_pointed_at(server, monkeypatch):
        yield server


def requested_change(agent: OneNode) -> NodeChange:
    ((method, path, body),) = agent.asked
    assert (method, path) == ("PATCH", "/v1/nodes/node1")
    return NodeChange.model_validate_json(body)


def test_labels_are_set_and_with_a_hyphen_removed(agent: OneNode) -> None:
    shown = CliRunner().invoke(app, ["machine", "label", "node1", "disk=ssd", "rack-"])

    assert shown.stdout == "node1: labelled\n"
    assert requested_change(agent).labels == {"disk": "ssd", "rack": None}


def test_taints_accept_kubernetes_and_native_syntax(agent: OneNode) -> None:
    CliRunner().invoke(
        app, ["machine", "taint", "node1", "gpu=a100:NoExecute", "old:no-schedule", "gone-", "b:NoExecute-"]
    )

    change = requested_change(agent)
    assert [(taint.key, taint.value, taint.effect) for taint in change.taints] == [
        ("gpu", "a100", "no-execute"),
        ("old", "", "no-schedule"),
    ]
    assert [(taint.key, taint.effect) for taint in change.untaint] == [("gone", None), ("b", "no-execute")]


@pytest.mark.parametrize(
    "words",
    [["label", "node1", "disk"], ["taint", "node1", "gpu"], ["taint", "node1", "gpu:evict"]],
)
def test_invalid_label_or_taint_is_rejected_before_sending(agent: OneNode, words: list[str]) -> None:
    shown = CliRunner().invoke(app, ["machine", *words])

    assert isinstance(shown.exception, InvalidArgument)
    assert agent.asked == []


def test_a_drain_prints_what_is_left_until_nothing_is(agent: OneNode) -> None:
    agent.lefts = [{"shop.web": 2}, {"shop.web": 1}, {}]

    shown = CliRunner().invoke(app, ["machine", "drain", "node1", "--deadline", "5m", "--yes"])

    assert shown.exit_code == 0
    assert [line.strip().split("  ")[-1] for line in shown.stdout.splitlines()[:2]] == [
        "remaining: 2 tasks of shop.web (no room)",
        "remaining: 1 task of shop.web (no room)",
    ]
    assert shown.stdout.splitlines()[-1].startswith("node1: drained after")
    assert DrainRequest.model_validate_json(agent.asked[0][2]).deadline_s == 300


def test_a_drain_that_is_not_done_in_time_fails_and_says_what_is_left(agent: OneNode) -> None:
    agent.lefts = [{"shop.web": 2}]

    shown = CliRunner().invoke(app, ["machine", "drain", "node1", "--timeout", "0.1", "--yes"])

    assert isinstance(shown.exception, ActionFailed) and shown.exception.kind == "NotDrained"
    assert "remaining: 2 tasks of shop.web (no room)" in str(shown.exception)


@pytest.mark.parametrize(("grace_s", "status"), [(120.0, 0), (0.0, 1)])
def test_a_drain_is_waited_for_beyond_its_deadline_by_the_declared_grace_period(
    agent: OneNode, monkeypatch: pytest.MonkeyPatch, grace_s: float, status: int
) -> None:
    monkeypatch.setattr("swarmlet.cli.convergence.STALL_TIMEOUT_S", 0.0)
    agent.grace_s, agent.lefts = grace_s, [*[{"shop.web": 1}] * 4, {}]

    assert CliRunner().invoke(app, ["machine", "drain", "node1", "--deadline", "1ms", "--yes"]).exit_code == status


def test_drain_fails_if_it_is_cancelled_elsewhere(agent: OneNode) -> None:
    agent.drains = False

    failure = CliRunner().invoke(app, ["machine", "drain", "node1", "--yes"]).exception
    assert isinstance(failure, ActionFailed) and failure.kind == "DrainEnded"


def test_detached_drain_does_not_wait(agent: OneNode) -> None:
    agent.lefts = [{"shop.web": 2}]

    shown = CliRunner().invoke(app, ["machine", "drain", "node1", "--detach", "--yes"])

    assert shown.exit_code == 0
    assert shown.stdout == "node1: draining\n"


@pytest.mark.parametrize("deadline", ["soon", "5w", "-1s", "9" * 400, "²s"])
def test_invalid_deadline_error_shows_the_expected_format(agent: OneNode, deadline: str) -> None:
    shown = CliRunner().invoke(app, ["machine", "drain", "node1", f"--deadline={deadline}"])

    assert isinstance(shown.exception, InvalidArgument) and "90s, 5m or 1h" in str(shown.exception)
    assert agent.asked == []


def test_forced_removal_neither_drains_nor_demotes(agent: OneNode) -> None:
    assert CliRunner().invoke(app, ["machine", "rm", "--force", "node1", "--yes"]).exit_code == 0
    assert agent.asked == [("POST", "/v1/nodes/node1/remove?force=1", b"")]
