"""Scuttlebutt: digests list known versions, and deltas carry missing ones, newest first within a size budget."""

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmlet.cluster.gossip.core.codec import decode_exchange, encode_exchange
from swarmlet.cluster.gossip.core.events import (
    ExchangeReply,
    ExchangeRequested,
    ExchangeResponseReceived,
    SetRecord,
    StartPushPull,
)
from swarmlet.cluster.gossip.core.exchange import trim_deltas_to_budget
from swarmlet.cluster.gossip.core.gossip import Gossip
from swarmlet.cluster.gossip.core.messages import Digest, ExchangeState, KnownVersions, NodeDelta, Record, RecordEntry
from swarmlet.cluster.gossip.core.records import RecordStore
from swarmlet.cluster.gossip.core.settings import GossipSettings
from swarmlet.cluster.gossip.core.shared import GossipCounters
from tests.cluster.gossip.core.gossip_builders import START, a_core, alive, node, receive_messages

OWNER = node("o")


def known(*spans: tuple[int, int]) -> KnownVersions:
    versions = KnownVersions()
    for first, last in spans:
        versions.add(first, last)
    return versions


def an_owner_with(writes: int, keys: int = 1000) -> tuple[RecordStore, list[Record]]:
    owner = RecordStore(OWNER, 1, GossipCounters(), signers=None)
    created = [owner.set_local_record(f"k{number % keys}", b"%d" % number, 0.0) for number in range(writes)]
    return owner, [record for record in created if record is not None]


def a_peer(*heard: Record) -> RecordStore:
    peer = RecordStore(node("p"), 1, GossipCounters(), signers=None)
    for record in heard:
        peer.apply_write(record, True, 0.0)
    return peer


def versions(delta: NodeDelta | None) -> list[int]:
    return [entry.version for entry in delta.entries] if delta else []


def test_known_versions_reports_gaps_between_spans() -> None:
    assert known((1, 10), (14, 20)).spans() == [(1, 10), (14, 20)]
    assert known((1, 20)).spans_missing_from(known((1, 10), (14, 18))) == [(11, 13), (19, 20)]


def test_filling_a_gap_merges_the_spans() -> None:
    assert known((1, 10), (14, 20), (11, 13)).spans() == [(1, 20)]
    assert known((5, 9), (1, 4)).spans() == [(1, 9)]


def test_of_several_gaps_only_the_newest_span_is_remembered() -> None:
    assert known((1, 1), (5, 6), (9, 9)).spans() == [(1, 1), (9, 9)]
    assert known((1, 1), (9, 9), (5, 6)).spans() == [(1, 1), (9, 9)]


@given(st.lists(st.tuples(st.integers(1, 30), st.integers(0, 8)), max_size=20))
def test_known_versions_never_includes_a_version_that_was_not_added(added: list[tuple[int, int]]) -> None:
    versions, really = KnownVersions(), set[int]()
    for first, length in added:
        versions.add(first, first + length)
        really |= set(range(first, first + length + 1))

    claimed = {version for first, last in versions.spans() for version in range(first, last + 1)}

    assert claimed <= really
    assert versions.base <= versions.top
    assert not really or versions.top == max(really)


def test_a_delta_contains_exactly_the_versions_missing_from_the_digest() -> None:
    owner, writes = an_owner_with(6)
    peer = a_peer(writes[0], writes[1], writes[4])

    delta = owner.own.delta_for(peer.digest(OWNER))

    assert versions(delta) == [6, 4, 3]


def test_an_up_to_date_peer_gets_no_delta() -> None:
    owner, writes = an_owner_with(6)

    assert owner.own.delta_for(a_peer(*writes).digest(OWNER)) is None


def test_the_newest_writes_go_first_within_the_budget() -> None:
    owner, _ = an_owner_with(100)
    peer = a_peer()
    whole = owner.own.delta_for(peer.digest(OWNER))
    assert whole is not None

    (cut,), truncated = trim_deltas_to_budget([whole], 400)

    assert truncated
    assert versions(cut) == list(range(100, 100 - len(cut.entries), -1))
    assert 5 <= len(cut.entries) < 30
    assert cut.spans == ((cut.entries[-1].version, 100),)


def test_a_small_delta_budget_is_shared_evenly_between_nodes() -> None:
    deltas = [
        NodeDelta(node(letter), 1, ((1, 50),), tuple(RecordEntry(f"k{v}", v, b"v" * 20) for v in range(50, 0, -1)))
        for letter in "bcd"
    ]

    cut, truncated = trim_deltas_to_budget(deltas, 1000)

    assert truncated
    assert len(cut) == 3
    assert max(len(delta.entries) for delta in cut) - min(len(delta.entries) for delta in cut) <= 1


@pytest.mark.parametrize("seed", range(5))
def test_repeated_small_deltas_converge(seed: int) -> None:
    rng = Random(seed)
    owner, writes = an_owner_with(300, keys=120)
    peer = a_peer(*rng.sample(writes, 60))

    for _ in range(60):
        delta = owner.own.delta_for(peer.digest(OWNER))
        if delta is None:
            break
        (cut,), _ = trim_deltas_to_budget([delta], 300)
        peer.merge(cut, True, 0.0)

    assert dict(peer.values(OWNER)) == owner.own.values
    assert peer.digest(OWNER).fingerprint == owner.own.digest().fingerprint


def test_a_peer_relays_another_nodes_records() -> None:
    owner, writes = an_owner_with(10)
    middle, peer = a_peer(*writes[:8]), a_peer(*writes[:3])

    delta = middle.get_copy(OWNER).delta_for(peer.digest(OWNER))
    assert delta is not None
    peer.merge(delta, False, 0.0)

    assert peer.digest(OWNER) == middle.digest(OWNER)
    assert versions(owner.own.delta_for(peer.digest(OWNER))) == [10, 9]


def test_a_tombstone_is_kept_while_older_versions_are_missing() -> None:
    owner, writes = an_owner_with(2)
    deletion = owner.delete_local_record("k1", 0.0)
    assert deletion is not None
    peer = a_peer(deletion)

    peer.purge_tombstones(learned_before=100.0)
    delta = owner.own.delta_for(peer.digest(OWNER))
    assert delta is not None
    peer.merge(delta, from_owner=False, now=101.0)

    assert dict(peer.values(OWNER)) == {"k0": b"0"}
    assert writes[1].version < deletion.version


def test_a_diverged_copy_with_no_missing_versions_is_fetched_again() -> None:
    owner, writes = an_owner_with(3)
    core = a_core()
    receive_messages(core, "o", [alive("o")])
    wrong = Record(OWNER, 1, 2, "other", b"x")
    receive_messages(core, "o", [writes[0], wrong, writes[2]])
    assert core.counters.copies_diverged == 0

    receive_messages(core, "o", [Digest((owner.own.digest(),))], START + 1)

    assert core.counters.copies_diverged == 1
    state = ExchangeState(OWNER, True, digests=(owner.own.digest(),))
    answer = _answered(core, state)
    (lacking,) = [digest for digest in answer.digests if digest.node_id == OWNER]
    assert lacking.top == 0


def test_an_exchange_carries_deltas_both_ways() -> None:
    core = a_core(settings=GossipSettings(deltas_size_bytes_max=300))
    receive_messages(core, "o", [alive("o")])
    owner, writes = an_owner_with(4)
    receive_messages(core, "o", writes[:2])
    for number in range(50):
        core.step(SetRecord(f"own{number}", b"v"), START)

    answer = _answered(core, ExchangeState(OWNER, True, digests=(owner.own.digest(),)))

    assert answer.truncated
    (delta,) = answer.deltas
    assert delta.node_id == core.node_id
    assert versions(delta)[0] == 50
    assert [digest.node_id for digest in answer.digests] == [OWNER]
    push = owner.own.delta_for(answer.digests[0])
    assert push is not None
    core.step(ExchangeRequested(encode_exchange(ExchangeState(OWNER, False, deltas=(push,)), "test")), START)
    assert len(core.records.values(OWNER)) == 4


def test_the_exchange_initiator_pushes_records_that_the_responder_is_missing() -> None:
    core = a_core()
    receive_messages(core, "b", [alive("b")])
    core.step(SetRecord("mine", b"v"), START)
    digest = RecordStore(core.node_id, 0, GossipCounters(), signers=None).own.digest()

    effects = core.step(
        ExchangeResponseReceived(encode_exchange(ExchangeState(node("b"), False, digests=(digest,)), "test")), START
    )

    states = [decode_exchange(effect.payload, "test") for effect in effects if isinstance(effect, StartPushPull)]
    assert [entry.key for state in states for delta in state.deltas for entry in delta.entries] == ["mine"]


def _answered(core: Gossip, state: ExchangeState) -> ExchangeState:
    effects = core.step(ExchangeRequested(encode_exchange(state, "test")), START + 2)
    (reply,) = [effect for effect in effects if isinstance(effect, ExchangeReply)]
    return decode_exchange(reply.payload, "test")
