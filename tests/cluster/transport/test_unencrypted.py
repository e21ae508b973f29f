"""Relays that nobody encrypts: only where both ends say so, and only between members."""

import asyncio
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress

import pytest

from swarmlet.cluster.pki.peer_tls import CALLS
from swarmlet.cluster.transport.errors import ForeignPeer, PeerUnavailable
from swarmlet.cluster.transport.peers import PeerNetwork
from swarmlet.cluster.transport.relays import client as relays
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Address
from tests.cluster.transport.transport_builders import ALICE, BOB, FOREIGN_KEY, KEY, LOOPBACK, Cluster, a_cluster, until

SECRET = b"my-password"
TLS_RECORDS = range(20, 24)
"""What each begins with (RFC 8446, section 5.1)."""


class Echo(asyncio.Protocol):
    """A task: says everything back, and ends when its client does."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self.transport.write(bytes(data))


class Client(asyncio.Protocol):
    def __init__(self) -> None:
        self.heard, self.is_over = b"", False

    def data_received(self, data: bytes) -> None:
        self.heard += data

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_over = True


class Wire:
    """Between two hosts: hears what the one that dials says, and may refuse to carry it."""

    def __init__(self, target: Address) -> None:
        self.target, self.carries = target, lambda _said: True
        self.heard: list[bytes] = []
        """By connections."""

    async def carry(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        there_reader, there = await asyncio.open_connection(*self.target)
        number = len(self.heard)
        self.heard.append(b"")

        async def back() -> None:
            with suppress(ConnectionError):
                while said := await there_reader.read(1 << 16):
                    writer.write(said)
            writer.close()

        answers = asyncio.create_task(back())
        with suppress(ConnectionError):
            while (said := await reader.read(1 << 16)) and self.carries(said):
                self.heard[number] += said
                there.write(said)
        there.close()
        writer.close()
        await answers


@asynccontextmanager
async def a_wire(cluster: Cluster, to: PeerNetwork) -> AsyncIterator[Wire]:
    wire = Wire(to.address)
    server = await asyncio.start_server(wire.carry, "127.0.0.1", 0)
    cluster.addresses[to.node_id] = Address(*server.sockets[0].getsockname())
    async with server:
        yield wire


async def echo(_sender: NodeId, _header: bytes) -> asyncio.Protocol:
    return Echo()


async def start(cluster: Cluster, node: NodeId, *networks: str) -> PeerNetwork:
    cluster.unencrypted_networks = networks
    network = await cluster.start(node)
    network.on_relay(echo)
    return network


async def say(network: PeerNetwork, *, ends: bool = True) -> Client:
    """The secret, to a task of Bob's, which answers."""
    client = Client()
    transport = await network.open_relay(BOB, b"task", lambda: client, timeout_s=5)
    transport.write(SECRET)
    await until(lambda: client.heard == SECRET)
    if ends:
        transport.write_eof()
        await until(lambda: client.is_over)
    return client


async def test_where_both_ends_trust_the_network_what_tasks_say_can_be_read_there() -> None:
    async with a_cluster() as cluster:
        alice, bob = await start(cluster, ALICE, LOOPBACK), await start(cluster, BOB, LOOPBACK, "fd00::/8")
        async with a_wire(cluster, bob) as wire:
            await say(alice)

            assert SECRET in wire.heard[0]
            assert (alice.counters.relays.unencrypted, alice.counters.relays.stayed_encrypted) == (1, 0)
            alice.drop(BOB)


@pytest.mark.parametrize(("of_alice", "of_bob"), [((LOOPBACK,), ()), ((), (LOOPBACK,)), ((LOOPBACK,), ("10.0.0.0/8",))])
async def test_where_one_end_does_not_it_stays_encrypted(of_alice: tuple[str, ...], of_bob: tuple[str, ...]) -> None:
    """So it does beside older releases, which know no other way."""
    async with a_cluster() as cluster:
        alice, bob = await start(cluster, ALICE, *of_alice), await start(cluster, BOB, *of_bob)
        async with a_wire(cluster, bob) as wire:
            for _ in range(3):
                await say(alice)

            assert SECRET not in b"".join(wire.heard)
            assert alice.counters.relays.unencrypted == 0
            assert len(wire.heard) == 1 + bool(of_alice), "asked once, and not each time"
            assert bob.counters.inbound.strangers == 0
            alice.drop(BOB)


async def test_a_peer_that_was_told_so_meanwhile_is_asked_again() -> None:
    async with a_cluster() as cluster:
        alice, bob = await start(cluster, ALICE, LOOPBACK), await start(cluster, BOB)
        await say(alice)
        await bob.close()
        cluster.unencrypted_networks = (LOOPBACK,)
        async with cluster.make(BOB, listen=cluster.addresses[BOB]) as bob:
            bob.on_relay(echo)
            for _ in range(2):
                await say(alice)
            assert alice.counters.relays.reused > 0 and not alice.counters.relays.unencrypted

            alice._relays._encrypted_until[bob.address] -= relays.ENCRYPTED_FOR_S  # as if that time had passed
            await say(alice)

            assert alice.counters.relays.unencrypted == 1, "though there was an encrypted connection for it"


async def test_a_network_that_carries_encrypted_connections_alone_gets_them() -> None:
    async with a_cluster() as cluster:
        alice, bob = await start(cluster, ALICE, LOOPBACK), await start(cluster, BOB, LOOPBACK)
        async with a_wire(cluster, bob) as wire:
            wire.carries = lambda said: said[0] in TLS_RECORDS
            with pytest.raises(PeerUnavailable):
                await say(alice)

            await say(alice)

            assert alice.counters.relays.stayed_encrypted == 1
            alice.drop(BOB)


async def test_who_is_no_member_is_relayed_nothing() -> None:
    async with a_cluster() as cluster:
        cluster.unencrypted_networks = (LOOPBACK,)
        stranger, bob = await cluster.start(ALICE, FOREIGN_KEY), await start(cluster, BOB, LOOPBACK)

        with pytest.raises(ForeignPeer):
            await say(stranger)

        assert bob.counters.inbound.accepted == 0


async def test_a_recorded_connection_opens_no_other_one() -> None:
    async with a_cluster() as cluster:
        alice, bob = await start(cluster, ALICE, LOOPBACK), await start(cluster, BOB, LOOPBACK)
        async with a_wire(cluster, bob) as wire:
            await say(alice)
            alice.drop(BOB)
        accepted = bob.counters.inbound.accepted

        with socket.create_connection(bob.address) as again:
            again.sendall(wire.heard[0])
            await until(lambda: bob.counters.inbound.strangers == 1)

        assert bob.counters.inbound.accepted == accepted


@pytest.mark.parametrize(
    "end",
    [
        lambda network, peer: network.drop(peer),
        lambda network, _: network.drop_unvouched([FOREIGN_KEY.id]),
    ],
    ids=["its host is lost", "its key is removed"],
)
async def test_it_ends_with_the_trust_in_its_peer(end: Callable[[PeerNetwork, NodeId], object]) -> None:
    async with a_cluster() as cluster:
        alice, bob = await start(cluster, ALICE, LOOPBACK), await start(cluster, BOB, LOOPBACK)
        for network, peer in ((alice, BOB), (bob, ALICE)):
            client = await say(alice, ends=False)
            assert network.drop_unvouched([KEY.id]) == 0

            end(network, peer)

            await until(lambda client=client: client.is_over)


async def test_calls_are_always_encrypted() -> None:
    async def answer(_sender: NodeId, body: bytes) -> bytes:
        return body

    async with a_cluster() as cluster:
        alice, bob = await start(cluster, ALICE, LOOPBACK), await start(cluster, BOB, LOOPBACK)
        bob.on_call("echo", answer)
        async with a_wire(cluster, bob) as wire:
            assert await alice.call(BOB, "echo", SECRET, timeout_s=5) == SECRET

            assert CALLS.encode() in wire.heard[0]
            assert SECRET not in wire.heard[0]
            await alice.close()
