"""Dials that are called off, or fail late."""

import asyncio
from contextlib import suppress
from pathlib import Path

import pytest
from transport_builders import ALICE, BOB, KEY, LOOPBACK, a_cluster, until

from swarmlet.security.keyring import KeyRing
from swarmlet.security.peer_certificates import PeerCredentials
from swarmlet.transport.dial import dial
from swarmlet.transport.errors import PeerUnavailable
from swarmlet.transport.protocol import PeerProtocol

TURNS_MAX = 400
"""More than a handshake on loopback takes."""


class Recording(PeerProtocol):
    def __init__(self) -> None:
        self.heard: list[str] = []

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.heard.append("made")

    def connection_lost(self, exc: Exception | None) -> None:
        self.heard.append("lost")


@pytest.mark.parametrize("is_encrypted", [True, False])
async def test_a_protocol_hears_nothing_of_a_dial_that_was_called_off_whenever_that_was(is_encrypted: bool) -> None:
    """Another dial is made for it then, and it must not take the end of the first connection for that of its own."""
    credentials = PeerCredentials(KeyRing((KEY,)), ALICE)
    context = credentials.client_context if is_encrypted else credentials.unencrypted_relay_context
    called_off = 0
    async with a_cluster() as cluster:
        cluster.unencrypted_networks = (LOOPBACK,)
        bob = await cluster.start(BOB)
        for turns in range(TURNS_MAX):
            protocol = Recording()
            dialling = asyncio.create_task(dial(BOB, bob.address, context, protocol, is_encrypted=is_encrypted))
            for _ in range(turns):
                await asyncio.sleep(0)
            if dialling.done():
                break
            dialling.cancel()
            with suppress(asyncio.CancelledError):
                await dialling
            called_off += 1
            for _ in range(5):
                await asyncio.sleep(0)
            assert protocol.heard == [], f"called off after {turns} turns"
    assert 0 < called_off < TURNS_MAX


def sockets() -> int:
    return sum(each.is_socket() for each in Path("/proc/self/fd").iterdir())


async def test_a_dial_that_fails_after_its_handshake_keeps_no_descriptor() -> None:
    context = PeerCredentials(KeyRing((KEY,)), ALICE).client_context
    async with a_cluster() as cluster:
        bob = await cluster.start(BOB)
        before = sockets()

        for _ in range(20):
            with pytest.raises(PeerUnavailable, match="belongs to node"):
                await dial(ALICE, bob.address, context, Recording())

        await until(lambda: sockets() <= before)
