"""Which requests the CLI retries when it gets no response, and which it must not send twice."""

import socket
from collections.abc import Callable

import pytest
from typer.testing import CliRunner

from swarmlet.api.schema import Problem, WriteReply
from swarmlet.api.schema.nodes import NodeView
from swarmlet.api.schema.services import ScaleRequest
from swarmlet.client import ApiClient, ApiError, OutcomeUnknown
from swarmlet.features.stacks.endpoints import REMOVE_STACK, SCALE_SERVICE
from swarmlet.main.cli import app
from tests.cli.cli_builders import RawPeer, an_endpoint, an_http_response

RawPeers = Callable[..., RawPeer]

DONE = an_http_response(200, WriteReply(revision=3).model_dump_json())
CUT = DONE[:-4]
NOTHING = b""
NOT_CAUGHT_UP = an_http_response(
    503, Problem(title="No leader", status=503, detail="committed, but not caught up").model_dump_json()
)
NO_LEADER = an_http_response(
    503, Problem(title="No leader", status=503, detail="none is elected", safe_to_retry=True).model_dump_json()
)
FOREIGN = an_http_response(503, "<h1>overloaded</h1>", "text/html")


@pytest.mark.parametrize("answer", [NOTHING, CUT, NOT_CAUGHT_UP, FOREIGN])
def test_non_idempotent_request_is_sent_once_and_its_outcome_is_unknown(raw_peer: RawPeers, answer: bytes) -> None:
    first, second = raw_peer(answer), raw_peer(DONE)
    client = ApiClient((first.address, second.address), None)

    with pytest.raises(OutcomeUnknown, match=r"may or may not have been applied: check 'swarmlet explain shop\.web'"):
        client.call(an_endpoint("POST /v1/services/shop.web/rollback", shown_by="swarmlet explain shop.web"))

    assert (len(first.asked), second.asked) == (1, [])


def test_request_that_was_certainly_not_applied_goes_to_the_next_agent(raw_peer: RawPeers) -> None:
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        nobody = f"127.0.0.1:{held.getsockname()[1]}"
        client = ApiClient((nobody, raw_peer(NO_LEADER).address, raw_peer(DONE).address), None)

        answer = client.call(an_endpoint("POST /v1/services/shop.web/rollback", shown_by="swarmlet explain shop.web"))

    assert answer.revision == 3


def test_no_leader_error_keeps_the_servers_message(raw_peer: RawPeers) -> None:
    with pytest.raises(ApiError, match="none is elected"):
        ApiClient((raw_peer(NO_LEADER).address,), None).call(REMOVE_STACK, "shop")


@pytest.mark.parametrize("answer", [NOTHING, NOT_CAUGHT_UP, FOREIGN])
def test_idempotent_request_is_retried_on_the_next_agent(raw_peer: RawPeers, answer: bytes) -> None:
    client = ApiClient((raw_peer(answer).address, raw_peer(DONE).address), None)

    reply = client.call(SCALE_SERVICE, "shop.web", body=(ScaleRequest(replicas=3)))

    assert reply.revision == 3


@pytest.mark.parametrize(
    ("command", "asked", "shown_by"),
    [
        (
            "service resume shop.web",
            "POST /v1/services/shop.web/rollout",
            "swarmlet explain shop.web",
        ),
        ("rm shop --yes", "DELETE /v1/stacks/shop", "swarmlet ls"),
        ("job cancel r1 --yes", "POST /v1/runs/r1/cancel", "swarmlet job inspect r1"),
        ("cluster rebalance --yes", "POST /v1/rebalance", "swarmlet cluster rebalance --dry-run"),
    ],
)
def test_non_idempotent_commands_are_sent_once(
    raw_peer: RawPeers, monkeypatch: pytest.MonkeyPatch, command: str, asked: str, shown_by: str
) -> None:
    first, second = raw_peer(NOTHING), raw_peer(DONE)
    monkeypatch.setenv("SWARMLET_ADDR", f"{first.address},{second.address}")

    failure = CliRunner().invoke(app, command.split()).exception

    assert isinstance(failure, OutcomeUnknown) and failure.shown_by == shown_by
    assert (first.asked, second.asked) == ([asked], [])


def test_evicting_a_node_is_sent_once(raw_peer: RawPeers, monkeypatch: pytest.MonkeyPatch) -> None:
    node = NodeView(id="n1", name="node1", address="192.0.2.1:8421", liveness="dead", status="down", role="learner")
    first, second = raw_peer(NOTHING, to_reads=an_http_response(200, node.model_dump_json())), raw_peer(DONE)
    monkeypatch.setenv("SWARMLET_ADDR", f"{first.address},{second.address}")

    failure = CliRunner().invoke(app, ["machine", "rm", "--force", "node1", "--yes"]).exception

    assert isinstance(failure, OutcomeUnknown) and failure.shown_by == "swarmlet machine ls"
    assert (first.asked, second.asked) == (["GET /v1/nodes/node1", "POST /v1/nodes/node1/remove?force=1"], [])
