"""Pairwise encryption of gossip datagrams. Threat numbers: docs/internals/gossip-security.md."""

from random import Random

import pytest
from msgspec.structs import replace

from swarmlet.cluster.gossip.core.settings import DATAGRAM_SIZE_BYTES_MAX
from swarmlet.cluster.gossip.encryption import pairwise_cipher
from swarmlet.cluster.gossip.encryption.pairwise_cipher import DATA, HEADER, RENEWAL_GRACE_S, RESET, PairwiseCipher
from swarmlet.cluster.pki import datagram_security
from swarmlet.cluster.pki.authority import CERTIFICATE_LIFETIME_S, ClusterCa
from swarmlet.cluster.pki.datagram_security import DatagramDecryptResult, DropReason
from swarmlet.model.ids import Address, NodeId
from tests.cluster.gossip.encryption.certified_nodes import TODAY, CertifiedNode, certified_nodes


def at(name: str) -> Address:
    return Address(name, 8421)


class Wire:
    """An in-memory network that delivers datagrams and keys between ciphers instantly."""

    def __init__(self, nodes: dict[str, CertifiedNode]) -> None:
        self.nodes, self.now = nodes, 100.0
        self.sealers: dict[str, PairwiseCipher] = {}
        self.desired: list[Address] = []
        self.exchanges = 0
        self.last = b""
        self.refusals: list[DropReason] = []
        for name in nodes:
            self.start(name)

    def start(self, name: str) -> None:
        self.sealers[name] = PairwiseCipher(self.nodes[name].signers, self.desired.append)

    def encrypt(self, sender: str, receiver: str) -> bytes:
        return self.sealers[sender].encrypt(b"news", at(receiver), self.now) or b""

    def bring(self, source: str, receiver: str, datagram: bytes) -> DatagramDecryptResult:
        return self.sealers[receiver].decrypt(datagram, at(source), self.now)

    def exchange(self, client: str, server: str) -> list[bytes]:
        self.exchanges += 1
        for one, other in ((client, server), (server, client)):
            self.nodes[one].signers.add_peer_certificate(NodeId(f"id-{other}"), self.nodes[other].signers.certificate)
        keys = self.sealers[server].issue_keys(NodeId(f"id-{client}"), self.now)
        return self.sealers[client].accept_keys(NodeId(f"id-{server}"), at(server), keys, self.now)

    def say(self, sender: str, receiver: str, after_s: float = 1.0) -> list[str | None]:
        """Send a payload, exchange keys at most once, and return the authenticated sender of each delivery."""
        self.now += after_s
        self.desired.clear()
        self.refusals, self.exchanges = [], 0
        senders = self._deliver(sender, receiver, [self.encrypt(sender, receiver)])
        return senders + self._deliver(sender, receiver, self.exchange(sender, receiver) if self.desired else [])

    def _deliver(self, sender: str, receiver: str, packets: list[bytes]) -> list[str | None]:
        senders: list[str | None] = []
        for packet in filter(None, packets):
            self.last, opened = packet, self.bring(sender, receiver, packet)
            if opened.reply:
                self.bring(receiver, sender, opened.reply)
            self.refusals += [opened.refusal] if opened.refusal else []
            senders += [opened.sender] if opened.payload == b"news" else []
        return senders


@pytest.fixture
def wire() -> Wire:
    """Return a network in which voters a and b have just exchanged keys; w is a worker."""
    found = Wire(certified_nodes("ab", "w"))
    assert found.say("a", "b") == ["id-a"]
    return found


def test_one_exchange_serves_both_directions(wire: Wire) -> None:
    for sender, receiver in ("ba", "ab"):
        assert wire.say(sender, receiver) == [f"id-{sender}"]
        assert wire.exchanges == 0


def test_a_full_datagram_fits_an_mtu_of_1400() -> None:
    assert 40 + 8 + pairwise_cipher.OVERHEAD_BYTES + DATAGRAM_SIZE_BYTES_MAX <= 1400


@pytest.mark.parametrize("restarted", "ab")
def test_a_restart_loses_nothing(wire: Wire, restarted: str) -> None:
    wire.start(restarted)

    assert wire.say("a", "b") == ["id-a"]
    assert wire.say("b", "a") == ["id-b"]
    assert wire.exchanges == 0


def test_simultaneous_exchanges_succeed(wire: Wire) -> None:
    wire.exchange("a", "w")
    wire.exchange("w", "a")

    assert wire.say("a", "w") + wire.say("w", "a") == ["id-a", "id-w"]
    assert wire.exchanges == 0


def test_a_host_may_answer_from_another_address(wire: Wire) -> None:
    assert wire.bring("another", "b", wire.encrypt("a", "b")).sender == "id-a"

    assert wire.bring("b", "a", wire.encrypt("b", "another")).sender == "id-b"


def test_keys_are_renewed_each_day_and_work_until_then(wire: Wire) -> None:
    assert wire.say("a", "b", after_s=datagram_security.SESSION_S) == ["id-a", "id-a"]
    assert wire.exchanges == 1
    assert wire.say("b", "a") == ["id-b"]
    assert wire.exchanges == 0


def test_keys_that_are_not_renewed_expire(wire: Wire) -> None:
    wire.now += datagram_security.SESSION_S + RENEWAL_GRACE_S - 1
    last = wire.encrypt("a", "b")
    wire.now += 2

    assert wire.bring("a", "b", last).refusal is DropReason.UNPROVEN
    assert not wire.encrypt("a", "b")


def test_t3_1_an_expired_certificate_is_rejected() -> None:
    wire = Wire(certified_nodes("a", "w", signed_at=TODAY - CERTIFICATE_LIFETIME_S - 1))
    wire.nodes["a"].has_not_heard_of(wire.nodes["w"])

    assert wire.say("w", "a") + wire.say("a", "w") == []


def test_t3_1_modified_truncated_and_random_datagrams_are_rejected(wire: Wire) -> None:
    rng, data = Random(1), wire.encrypt("a", "b")
    changed = [data[:n] + bytes([data[n] ^ 1]) + data[n + 1 :] for n in range(len(data))]
    cut = [data[:n] for n in range(len(data))]
    noise = [prefix + rng.randbytes(rng.randrange(1000)) for prefix in (DATA, RESET, DATA[:1]) for _ in range(50)]

    assert all(wire.bring("a", "b", packet).refusal for packet in changed + cut + noise)
    assert wire.bring("a", "b", data).payload == b"news"


def test_t3_2_a_worker_cannot_replace_another_nodes_session(wire: Wire) -> None:
    keys = replace(wire.sealers["w"].issue_keys(NodeId("id-a"), wire.now), session_id=HEADER.unpack_from(wire.last)[1])

    wire.sealers["a"].accept_keys(NodeId("id-w"), at("w"), keys, wire.now)

    assert wire.say("b", "a") == ["id-b"]
    assert wire.exchanges == 0


def test_t3_2_a_forged_source_address_diverts_nothing(wire: Wire) -> None:
    wire.say("w", "a")

    assert wire.bring("b", "a", wire.encrypt("w", "a")).sender == "id-w"
    assert wire.say("a", "b") == ["id-a"]
    assert wire.exchanges == 0


def test_t3_2_a_forged_source_address_before_the_first_exchange_loses_nothing(wire: Wire) -> None:
    wire.start("a")
    wire.say("w", "a")
    wire.bring("b", "a", wire.encrypt("w", "a"))

    assert wire.say("a", "b") == ["id-a"]


@pytest.mark.parametrize("after_s", [0, 3, 60])
def test_t3_3_replayed_datagrams_are_rejected(wire: Wire, after_s: float) -> None:
    wire.now += after_s

    assert wire.bring("a", "b", wire.last).refusal is DropReason.REPLAYED


def test_t3_3_replayed_datagrams_are_rejected_after_a_restart(wire: Wire) -> None:
    wire.start("b")

    assert wire.bring("a", "b", wire.last).refusal is DropReason.UNPROVEN


def test_t3_3_a_delayed_datagram_is_rejected(wire: Wire) -> None:
    held = wire.encrypt("a", "b")
    wire.now += datagram_security.DATAGRAM_AGE_MAX_S + 1

    assert wire.bring("a", "b", held).refusal is DropReason.UNPROVEN


def test_t3_3_a_reflected_or_redirected_datagram_is_rejected(wire: Wire) -> None:
    wire.say("a", "w")
    data = wire.encrypt("a", "b")

    assert wire.bring("b", "a", data).refusal is DropReason.FOREIGN
    assert wire.bring("a", "w", data).refusal is DropReason.UNPROVEN


def test_t3_3_a_node_has_no_session_with_itself(wire: Wire) -> None:
    assert wire.say("a", "a") == []


def test_t3_4_a_forged_reset_does_not_end_the_session(wire: Wire) -> None:
    wire.bring("b", "a", RESET + HEADER.unpack_from(wire.last)[1])

    assert wire.say("a", "b") == ["id-a"]
    assert wire.exchanges == 0


def test_t3_5_a_removed_node_cannot_send_or_receive(wire: Wire) -> None:
    wire.nodes["a"].learns_of_removal(wire.nodes["b"])

    assert wire.say("b", "a") == []
    assert wire.refusals == [DropReason.REMOVED]
    assert wire.say("a", "b") == []


def test_t3_5_a_node_certified_only_by_a_retired_root_is_rejected(wire: Wire) -> None:
    wire.nodes["a"].has_not_heard_of(wire.nodes["w"])
    assert wire.say("w", "a")

    wire.nodes["a"].roots = (ClusterCa.generate().certificate,)

    assert wire.say("w", "a") + wire.say("a", "w") == []


def test_t3_6_unauthenticated_datagrams_cause_no_amplification_and_no_key_exchange(wire: Wire) -> None:
    wire.desired.clear()

    for datagram in (prefix + bytes(size) for prefix in (DATA, RESET) for size in range(1400)):
        assert len(wire.bring("x", "a", datagram).reply or b"") < len(datagram)
    assert not wire.desired
