"""Dials that are cancelled or fail late."""

import asyncio
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import pytest

from lab.certificates import CA
from lab.peer_hooks import TRUSTING_HOOKS, a_connection_budget
from lab.ports import a_free_address
from swarmlet.cluster.pki.peer_tls import ALPN_RPC
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.cluster.transport import dial as dialling
from swarmlet.cluster.transport.dial import CONCURRENT_DIALS_MAX, DialLimiter, dial
from swarmlet.cluster.transport.errors import PeerUnavailable
from swarmlet.cluster.transport.protocol import PeerProtocol
from tests.cluster.transport.transport_builders import ALICE, BOB, a_cluster, until

TURNS_MAX = 400
"""More than a handshake on loopback takes."""


class Recording(PeerProtocol):
    def __init__(self) -> None:
        self.heard: list[str] = []

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.heard.append("made")

    def connection_lost(self, exc: Exception | None) -> None:
        self.heard.append("lost")


async def test_a_cancelled_dial_never_invokes_protocol_callbacks() -> None:
    """The protocol is reused for the next dial and must not mistake the first connection's loss for its own."""
    credentials = CA.credentials(ALICE)
    context = credentials.context_for(ALPN_RPC)
    called_off = 0
    async with a_cluster() as cluster:
        bob = await cluster.start(BOB)
        for turns in range(TURNS_MAX):
            protocol = Recording()
            attempt = asyncio.create_task(dial(BOB, bob.address, context, protocol, credentials.check_peer))
            for _ in range(turns):
                await asyncio.sleep(0)
            if attempt.done():
                break
            attempt.cancel()
            with suppress(asyncio.CancelledError):
                await attempt
            called_off += 1
            for _ in range(5):
                await asyncio.sleep(0)
            assert protocol.heard == [], f"called off after {turns} turns"
    assert 0 < called_off < TURNS_MAX


def sockets() -> int:
    return sum(entry.is_socket() for entry in Path("/proc/self/fd").iterdir())


async def test_a_dial_that_fails_after_its_handshake_keeps_no_descriptor() -> None:
    context = CA.credentials(ALICE).context_for(ALPN_RPC)
    async with a_cluster() as cluster:
        bob = await cluster.start(BOB)
        before = sockets()

        for _ in range(20):
            with pytest.raises(PeerUnavailable, match="belongs to node"):
                await dial(ALICE, bob.address, context, Recording(), lambda _: None)

        await until(lambda: sockets() <= before)


async def test_the_handshake_may_take_longer_than_the_connect_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dialling, "CONNECT_TIMEOUT_S", 0.5)
    credentials, protocol = CA.credentials(BOB), Recording()
    async with AsyncExitStack() as stack:
        bob = PeerNetwork(
            BOB, credentials, a_free_address(), lambda _: None, a_connection_budget(), hooks=TRUSTING_HOOKS
        )
        await bob.start()
        stack.push_async_callback(bob.close)
        asyncio.get_running_loop().call_later(1.0, bob.inbound.open)

        await dial(BOB, bob.address, credentials.context_for(ALPN_RPC), protocol, credentials.check_peer)

        assert protocol.heard == ["made"]
    await until(lambda: protocol.heard == ["made", "lost"])


@pytest.mark.parametrize(("turn_s", "begun"), [(3_600.0, CONCURRENT_DIALS_MAX), (0.01, 20)])
async def test_concurrent_dials_are_limited_and_slow_dials_release_their_slot(
    turn_s: float, begun: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dialling, "SLOT_HOLD_MAX_S", turn_s)
    turns, answered, under_way = DialLimiter(), asyncio.Event(), list[int]()

    async def waiting_dial(number: int) -> None:
        async with turns.acquire_slot():
            under_way.append(number)
            await answered.wait()

    async with asyncio.TaskGroup() as group:
        for number in range(20):
            group.create_task(waiting_dial(number))
        await until(lambda: len(under_way) == begun)
        answered.set()

    assert under_way == list(range(20))
    assert turns._free._value == CONCURRENT_DIALS_MAX, "each turn is given back once"
