"""Gossip records: writes by the owner, copies on peers, and convergence."""

from random import Random

import pytest

from swarmlet.cluster.gossip.core.events import RecordChanged, RecordRefused, SetRecord
from swarmlet.cluster.gossip.core.messages import NodeDelta, Record
from swarmlet.cluster.gossip.core.records import RecordStore
from swarmlet.cluster.gossip.core.settings import RECORD_VALUE_BYTES_MAX
from swarmlet.cluster.gossip.core.shared import GossipCounters
from tests.cluster.gossip.core.gossip_builders import START, a_core, node

OWNER = node("o")


def an_owner(generation: int = 1) -> RecordStore:
    return RecordStore(OWNER, generation, GossipCounters(), signers=None)


def a_peer() -> RecordStore:
    return RecordStore(node("p"), 1, GossipCounters(), signers=None)


def written(owner: RecordStore, key: str, value: bytes | None) -> Record:
    record = owner.delete_local_record(key, 0.0) if value is None else owner.set_local_record(key, value, 0.0)
    assert record is not None
    return record


def delta(holder: RecordStore, peer: RecordStore) -> NodeDelta:
    """Return the delta of the owner's records that `holder` would send to `peer`."""
    found = holder.get_copy(OWNER).delta_for(peer.digest(OWNER))
    assert found is not None
    return found


def test_a_no_op_write_does_not_advance_the_version() -> None:
    owner = an_owner()
    written(owner, "k", b"v")

    assert owner.set_local_record("k", b"v", 0.0) is None
    assert owner.delete_local_record("other", 0.0) is None
    assert owner.own.version == 1


def test_copies_agree_in_whatever_order_writes_arrive() -> None:
    owner = an_owner()
    rng = Random(1)
    writes = [written(owner, f"k{rng.randrange(5)}", b"%d" % number) for number in range(30)]
    rng.shuffle(writes)
    peer = a_peer()

    for record in writes + writes:
        peer.apply_write(record, True, 0.0)

    assert dict(peer.values(OWNER)) == owner.own.values
    assert peer.digest(OWNER).fingerprint == owner.own.digest().fingerprint


def test_a_superseded_write_does_not_leave_the_copy_behind() -> None:
    owner, peer = an_owner(), a_peer()
    written(owner, "k", b"lost")
    peer.apply_write(written(owner, "k", b"came"), True, 0.0)
    assert peer.get_copy(OWNER).is_behind(owner.own.digest())

    assert peer.get_copy(OWNER).compare_digest(owner.own.digest(), from_owner=True)

    assert peer.digest(OWNER) == owner.own.digest()
    assert not peer.get_copy(OWNER).is_behind(owner.own.digest())


def test_a_lost_write_is_detected_even_if_a_later_one_arrived() -> None:
    owner, peer = an_owner(), a_peer()
    written(owner, "lost", b"1")
    peer.apply_write(written(owner, "came", b"2"), True, 0.0)

    assert peer.digest(OWNER).top == owner.own.version
    assert peer.get_copy(OWNER).compare_digest(owner.own.digest(), from_owner=True)
    assert peer.get_copy(OWNER).is_behind(owner.own.digest())


def test_a_delayed_older_write_does_not_undo_a_deletion() -> None:
    owner, peer = an_owner(), a_peer()
    put, deleted = written(owner, "k", b"v"), written(owner, "k", None)

    assert peer.apply_write(deleted, True, 0.0) == []
    assert peer.apply_write(put, True, 0.0) is None
    assert peer.values(OWNER) == {}


def test_a_stale_peer_cannot_resurrect_a_record_after_its_tombstone_is_purged() -> None:
    owner, peer, stale = an_owner(), a_peer(), a_peer()
    put = written(owner, "k", b"v")
    stale.apply_write(put, True, 0.0)
    peer.apply_write(written(owner, "k", None), True, 0.0)
    peer.purge_tombstones(learned_before=1.0)

    assert peer.apply_write(put, from_owner=False, now=2.0) is None
    changes, _ = stale.merge(delta(peer, stale), False, 2.0)

    assert changes == [("k", None)]
    assert stale.digest(OWNER).fingerprint == peer.digest(OWNER).fingerprint


def test_a_delta_from_the_owner_corrects_a_stale_copy() -> None:
    owner, peer = an_owner(), a_peer()
    peer.apply_write(written(owner, "gone", b"1"), True, 0.0)
    written(owner, "gone", None)
    written(owner, "kept", b"2")
    owner.purge_tombstones(learned_before=1.0)

    changes, _ = peer.merge(delta(owner, peer), True, 2.0)

    assert sorted(changes) == [("gone", None), ("kept", b"2")]
    assert peer.digest(OWNER) == owner.own.digest()


def test_a_higher_generation_replaces_everything_and_a_lower_one_nothing() -> None:
    peer, first, second = a_peer(), an_owner(1), an_owner(2)
    old = written(first, "old", b"1")
    peer.apply_write(old, True, 0.0)

    changes = peer.apply_write(written(second, "new", b"2"), True, 0.0)

    assert changes == [("old", None), ("new", b"2")]
    assert peer.apply_write(old, True, 0.0) is None
    assert dict(peer.values(OWNER)) == {"new": b"2"}


def test_a_key_rewritten_in_a_new_generation_is_reported_as_one_change() -> None:
    peer, first, second = a_peer(), an_owner(1), an_owner(2)
    peer.apply_write(written(first, "k", b"1"), True, 0.0)

    assert peer.apply_write(written(second, "k", b"2"), True, 0.0) == [("k", b"2")]


def test_remote_writes_to_local_records_are_ignored() -> None:
    owner = an_owner()

    assert owner.apply_write(Record(OWNER, 9, 9, "k", b"v"), True, 0.0) is None
    assert owner.own.values == {}


def test_a_delta_contains_only_missing_records() -> None:
    owner, peer = an_owner(), a_peer()
    peer.apply_write(written(owner, "known", b"1"), True, 0.0)
    written(owner, "lacking", b"2")

    lacking = delta(owner, peer)

    assert [entry.key for entry in lacking.entries] == ["lacking"]
    peer.merge(lacking, True, 0.0)
    assert owner.own.delta_for(peer.digest(OWNER)) is None


def test_records_beyond_a_limit_are_refused_with_a_reason() -> None:
    core = a_core()

    with pytest.raises(RecordRefused, match="65536"):
        core.step(SetRecord("k", bytes(RECORD_VALUE_BYTES_MAX + 1)), START)
    with pytest.raises(RecordRefused, match="its key"):
        core.step(SetRecord("", b"v"), START)
    with pytest.raises(RecordRefused, match="its key"):
        core.step(SetRecord("k" * 300, b"v"), START)
    with pytest.raises(RecordRefused, match="its key"):
        core.step(SetRecord("\ud800", b"v"), START)
    with pytest.raises(RecordRefused, match="records would exceed"):
        for number in range(20):
            core.step(SetRecord(f"k{number}", bytes(RECORD_VALUE_BYTES_MAX)), START)
    assert len(core.records.values(core.node_id)) == 15


def test_a_node_reports_its_own_records_too() -> None:
    core = a_core()

    effects = core.step(SetRecord("k", b"v"), START)

    assert RecordChanged(core.node_id, "k", b"v") in effects
    assert dict(core.records.values(core.node_id)) == {"k": b"v"}


def test_many_deletions_keep_memory_bounded_and_copies_consistent() -> None:
    owner, peer = an_owner(), a_peer()
    for number in range(3000):
        for value in (b"v", None):
            record = written(owner, f"task/{number}", value)
            peer.apply_write(record, True, 0.0)

    assert len(owner.own.entries()) <= 1024
    assert peer.digest(OWNER) == owner.own.digest()
