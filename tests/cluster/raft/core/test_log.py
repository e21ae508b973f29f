from hypothesis import given
from hypothesis import strategies as st

from swarmlet.cluster.raft.core.durable import HardState, RestoredState, Snapshot
from swarmlet.cluster.raft.core.log import RaftLog
from tests.cluster.raft.core.raft_builders import a_membership, command


def a_raft_log(*terms: int, snapshot: Snapshot | None = None, first: int = 1) -> RaftLog:
    entries = tuple(command(index, term) for index, term in enumerate(terms, start=first))
    return RaftLog(RestoredState(HardState(0, None), snapshot, entries))


def a_snapshot(last_index: int, last_term: int = 1) -> Snapshot:
    return Snapshot(last_index, last_term, a_membership(), b"state")


def test_the_position_before_the_first_entry_has_term_0():
    log = a_raft_log(1, 1)

    assert [log.term_at(index) for index in range(4)] == [0, 1, 1, None]


def test_a_tail_before_the_snapshots_end_is_kept_and_its_first_entry_becomes_the_base():
    log = a_raft_log(1, 1, 2, 2, snapshot=a_snapshot(4), first=3)

    assert (log.base_index, log.base_term, log.last_index) == (3, 1, 6)
    assert [entry.index for entry in log.slice(4, 6)] == [4, 5, 6]


def test_a_log_that_ends_before_its_snapshot_restarts_after_the_snapshot():
    log = a_raft_log(1, 1, snapshot=a_snapshot(9, 3), first=3)

    assert (log.base_index, log.base_term, log.last_index) == (9, 3, 9)


def test_a_batch_has_at_least_one_entry_and_no_more_bytes_than_allowed():
    log = a_raft_log(1, 1, 1, 1)

    assert len(log.read_batch(1, bytes_max=1, entries_max=9)[0]) == 1
    assert len(log.read_batch(1, bytes_max=100, entries_max=9)[0]) == 2
    assert len(log.read_batch(2, bytes_max=10_000, entries_max=2)[0]) == 2
    assert log.read_batch(5, bytes_max=10_000, entries_max=9) == ((), 0)


def test_compaction_keeps_a_tail_bounded_in_entries_and_in_bytes():
    by_entries, by_bytes = a_raft_log(*[1] * 20), a_raft_log(*[1] * 20)

    assert by_entries.compact(a_snapshot(15), tail_entries=5, tail_bytes_max=10_000) == 10
    assert by_bytes.compact(a_snapshot(15), tail_entries=5, tail_bytes_max=100) == 13

    assert by_entries.last_index == by_bytes.last_index == 20
    assert by_entries.slice(11, 11) == (command(11, 1),)


def test_compaction_of_less_than_the_tail_drops_nothing():
    log = a_raft_log(1, 1, 1)

    assert log.compact(a_snapshot(3), tail_entries=5, tail_bytes_max=10_000) is None
    assert log.slice(1, 3)[0].index == 1


@given(st.lists(st.integers(1, 5)).map(sorted), st.integers(0, 12), st.integers(0, 6))
def test_last_index_with_term_at_most_matches_a_linear_scan(terms, index, term):
    log = a_raft_log(*terms)

    every = [0, *terms]
    positions = [at for at in range(min(index, len(terms)) + 1) if every[at] <= term]
    assert log.last_index_with_term_at_most(index, term) == positions[-1]
