"""Encrypted datagrams over UDP on loopback."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import SystemRandom

import pytest

from lab.certificates import CA, LabCa
from lab.peer_hooks import TRUSTING_HOOKS, a_connection_budget
from lab.ports import a_free_port
from swarmlet.cluster.gossip.datagrams import DATAGRAM_SIZE_BYTES_MAX, PAYLOAD_SIZE_BYTES_MAX, DatagramEndpoint
from swarmlet.cluster.gossip.encryption.pairwise_cipher import DATA, PairwiseCipher
from swarmlet.cluster.gossip.key_exchange import KeyExchange
from swarmlet.cluster.pki import datagram_security
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.cluster.transport.errors import CannotListen
from swarmlet.model.ids import NodeId, new_node_id
from swarmlet.model.observed import Address
from tests.cluster.transport.transport_builders import ANY_PORT, FOREIGN_CA, until


class Witness:
    """An endpoint with its peer network, and what it reported."""

    def __init__(self, ca: LabCa, listen: Address, node: NodeId | None = None) -> None:
        self.id = node or new_node_id(SystemRandom())
        self.received: list[tuple[Address, bytes]] = []
        self.senders: list[NodeId | None] = []
        self.unreachable: list[Address] = []
        self.sealer = PairwiseCipher(ca.signers(self.id), lambda address: self.keys.start_fetch(address))  # noqa: PLW0108
        self.endpoint = DatagramEndpoint(listen, self.sealer, self._on_datagram, self.unreachable.append)
        self.network = PeerNetwork(
            self.id, ca.credentials(self.id), listen, lambda _: None, a_connection_budget(), hooks=TRUSTING_HOOKS
        )
        self.keys = KeyExchange(self.endpoint, self.network)

    def _on_datagram(self, source: Address, payload: bytes, sender: NodeId | None) -> None:
        self.received.append((source, payload))
        self.senders.append(sender)


@asynccontextmanager
async def a_witness(ca: LabCa = CA, listen: Address = ANY_PORT, node: NodeId | None = None) -> AsyncIterator[Witness]:
    witness = Witness(ca, Address(listen.host, listen.port or a_free_port()), node)
    async with witness.network, witness.endpoint:
        try:
            yield witness
        finally:
            await witness.keys.tasks.close()


async def acquaint(alice: Witness, bob: Witness) -> None:
    alice.endpoint.send(bob.endpoint.address, b"hello")
    await until(lambda: bool(bob.received))


@pytest.fixture(autouse=True)
def patient_resending(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the first payload however long the key exchange takes on a busy machine."""
    monkeypatch.setattr(datagram_security, "RESEND_WINDOW_S", 60.0)


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
async def test_a_payload_arrives_with_its_senders_address(host: str) -> None:
    async with a_witness(listen=Address(host, 0)) as alice, a_witness(listen=Address(host, 0)) as bob:
        largest = bytes(PAYLOAD_SIZE_BYTES_MAX)

        assert alice.endpoint.send(bob.endpoint.address, b"hi")
        await until(lambda: len(bob.received) == 1)
        assert alice.endpoint.send(bob.endpoint.address, largest)
        await until(lambda: len(bob.received) == 2)

        assert bob.received == [(alice.endpoint.address, b"hi"), (alice.endpoint.address, largest)]
        counters = bob.endpoint.counters
        assert (counters.received, counters.dropped_unproven, counters.resets) == (2, 0, 0)
        assert alice.endpoint.counters.key_exchanges == 1


async def test_datagrams_from_non_members_are_counted_and_dropped() -> None:
    async with a_witness() as alice, a_witness() as bob, a_witness(ca=FOREIGN_CA) as stranger:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as raw:
            raw.sendto(b"", bob.endpoint.address)
            raw.sendto(b"\x01" * 100, bob.endpoint.address)
            raw.sendto(DATA[:1] + b"\xff" * 100, bob.endpoint.address)
            raw.sendto(bytes(DATAGRAM_SIZE_BYTES_MAX + 1), bob.endpoint.address)
            raw.sendto(bytes(60_000), bob.endpoint.address)
        stranger.endpoint.send(bob.endpoint.address, b"let me in")
        alice.endpoint.send(bob.endpoint.address, b"hi")
        await until(lambda: bool(bob.received and stranger.network.counters.dials_foreign))

        assert [payload for _, payload in bob.received] == [b"hi"]
        counters = bob.endpoint.counters
        assert (counters.dropped_malformed, counters.dropped_foreign_version) == (2, 1)
        assert counters.dropped_oversized == 2


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
async def test_a_closed_port_is_reported_each_time_and_the_socket_stays_usable(host: str) -> None:
    async with a_witness(listen=Address(host, 0)) as alice, a_witness(listen=Address(host, 0)) as bob:
        async with a_witness(listen=Address(host, 0)) as stopped:
            await acquaint(alice, stopped)
            gone = stopped.endpoint.address

        for attempt in range(1, 4):
            assert alice.endpoint.send(gone, b"anybody?")
            await until(lambda: len(alice.unreachable) == attempt)  # noqa: B023 - awaited within the iteration
        alice.endpoint.send(gone, b"and again")
        assert alice.endpoint.send(bob.endpoint.address, b"hi")
        await until(lambda: bool(bob.received))
        bob.endpoint.send(alice.endpoint.address, b"hi back")
        await until(lambda: bool(alice.received))

        assert set(alice.unreachable) == {gone}
        assert alice.endpoint.counters.unreachable == 4


async def test_a_closed_port_is_reported_without_keys_too() -> None:
    async with a_witness() as alice:
        gone = Address("127.0.0.1", a_free_port())

        alice.endpoint.send(gone, b"anybody?")

        await until(lambda: alice.unreachable == [gone])


async def test_a_burst_larger_than_one_batch_is_read_to_its_end() -> None:
    async with a_witness() as alice, a_witness() as bob:
        await acquaint(alice, bob)
        for number in range(299):
            assert alice.endpoint.send(bob.endpoint.address, b"%d" % number)
        await until(lambda: len(bob.received) == 300)


async def test_replayed_datagrams_are_counted_and_dropped() -> None:
    async with a_witness() as alice, a_witness() as bob:
        await acquaint(alice, bob)
        now = asyncio.get_running_loop().time()
        recorded = alice.sealer.encrypt(b"once", bob.endpoint.address, now)
        assert recorded is not None
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as raw:
            for _ in range(3):
                raw.sendto(recorded, bob.endpoint.address)
        await until(lambda: bob.endpoint.counters.dropped_replayed == 2)

        assert [payload for _, payload in bob.received] == [b"hello", b"once"]


async def test_an_oversized_payload_is_not_sent() -> None:
    async with a_witness() as alice:
        assert not alice.endpoint.send(alice.endpoint.address, bytes(PAYLOAD_SIZE_BYTES_MAX + 1))
        assert alice.endpoint.counters.dropped_send_oversized == 1


async def test_binding_a_used_port_and_sending_after_close_both_fail() -> None:
    async with a_witness() as alice:
        with pytest.raises(CannotListen, match="already in use"):
            await Witness(CA, alice.endpoint.address).endpoint.__aenter__()

    assert not alice.endpoint.send(ANY_PORT, b"after close")
