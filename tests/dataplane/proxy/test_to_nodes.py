"""Tests for relaying through a third node when two nodes cannot reach each other."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from random import Random

import pytest

from lab.certificates import CA
from lab.peer_hooks import TRUSTING_HOOKS, a_connection_budget
from lab.ports import a_free_port
from swarmlet._util.backoff import Backoff
from swarmlet._util.connection_budget import ConnectionBudget
from swarmlet.cluster.transport import PeerNetwork, PeerUnavailable, RemoteError
from swarmlet.dataplane.proxy import detours
from swarmlet.dataplane.proxy.detours import DIRECT_RETRY_BACKOFF, RelayDetours
from swarmlet.dataplane.proxy.node_connector import NodeConnector
from swarmlet.dataplane.proxy.relay import RelayHeader, encode_header
from swarmlet.model.ids import Address, NodeId, TaskId
from tests.dataplane.relay_nodes import a_relay_server
from tests.network.network_builders import ALICE, BOB, CAROL, a_backend

TASK = TaskId("t1")


class FirstBytes(asyncio.Protocol):
    """Captures the first bytes that a task sends."""

    def __init__(self) -> None:
        self.said: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    def data_received(self, data: bytes) -> None:
        self.said.set_result(data)


@asynccontextmanager
async def three_nodes(serving: Address) -> AsyncIterator[NodeConnector]:
    """Yield Alice's connector. The task runs on Bob's node, which Alice can reach only through Carol."""
    addresses: dict[NodeId, Address] = {}
    known_to_alice: dict[NodeId, Address] = {}

    def network(node: NodeId, resolve: object = None) -> PeerNetwork:
        credentials = CA.credentials(node)
        return PeerNetwork(
            node,
            credentials,
            Address("127.0.0.1", 0),
            resolve or addresses.get,
            a_connection_budget(),  # type: ignore[arg-type]
            hooks=TRUSTING_HOOKS,
        )

    alice, bob, carol = network(ALICE, known_to_alice.get), network(BOB), network(CAROL)
    bob.on_relay(
        a_relay_server(
            lambda task, *_: serving if task == TASK else None, ConnectionBudget.from_descriptor_limit(1_024)
        )
    )
    carol.on_relay(
        a_relay_server(lambda *_: None, ConnectionBudget.from_descriptor_limit(1_024), open_relay=carol.open_relay)
    )
    async with alice, bob, carol:
        addresses.update({BOB: bob.address, CAROL: carol.address})
        known_to_alice.update({BOB: Address("127.0.0.1", a_free_port()), CAROL: carol.address})
        yield NodeConnector(ALICE, lambda: [BOB, CAROL], alice.open_relay, alice.can_relay_to, known_to_alice)


async def test_a_node_that_is_cut_off_is_reached_by_a_third(monkeypatch: pytest.MonkeyPatch) -> None:
    async with a_backend("bob") as backend, three_nodes(backend.address) as to_nodes:
        ask = partial(to_nodes.open_relay, BOB)
        monkeypatch.setattr(detours, "FAILURE_WINDOW_S", 0.0)
        monkeypatch.setattr(
            detours, "DIRECT_RETRY_BACKOFF", Backoff(initial_s=60.0, max_s=60.0)
        )  # this machine may be busy
        for _ in range(2):
            with pytest.raises(PeerUnavailable):
                await ask(encode_header(RelayHeader(TASK, 80)), FirstBytes, 3.0)

        argument = FirstBytes()
        await ask(encode_header(RelayHeader(TASK, 80)), lambda: argument, 3.0)
        assert await argument.said == b"bob"
        datagrams = FirstBytes()
        await ask(encode_header(RelayHeader(TASK, 80, "udp")), lambda: datagrams, 3.0)
        with pytest.raises(RemoteError, match="task gone: does not serve port 80"):
            await ask(encode_header(RelayHeader(TaskId("gone"), 80)), FirstBytes, 3.0)


def test_direct_path_is_retried_by_one_client_at_a_time() -> None:
    found = RelayDetours(ALICE, Random(1))
    for _ in range(100):
        found.record_failure(BOB, 0.0)
    assert not found.needs_detour(BOB, 0.0), "many clients have met one failure, and it has another port"
    found.record_failure(BOB, 1.0)
    assert found.needs_detour(BOB, 1.0)
    again_at = 1.0 + DIRECT_RETRY_BACKOFF.initial_s
    assert not found.needs_detour(BOB, again_at)
    found.record_direct_attempt(BOB, again_at)
    assert found.needs_detour(BOB, again_at), "the others wait for him"

    found.record_success(BOB)
    assert not found.needs_detour(BOB, again_at)


def test_last_working_intermediate_comes_first_and_unreachable_ones_are_skipped() -> None:
    nodes = [NodeId(letter * 16) for letter in "abcdefg"]
    found = RelayDetours(ALICE, Random(1))
    found.record_success(BOB, nodes[5])
    for now in (0.0, 1.0):
        found.record_failure(nodes[6], now)

    requested = found.select_intermediates(BOB, nodes, nodes[2:4], 1.0)
    assert requested[0] == nodes[5], "who has helped"
    assert {*requested[1:]} == {*nodes[2:4]}, "who lives"
