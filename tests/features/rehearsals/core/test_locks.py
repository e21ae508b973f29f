from swarmlet.features.databases.locks import HeldLock
from swarmlet.features.rehearsals.core.locks import LockTracker
from swarmlet.features.rehearsals.core.profiles import TableLock

UNWRITABLE = HeldLock("app", "t", blocks_reads=False)
UNREADABLE = HeldLock("app", "t", blocks_reads=True)


def track(*observations: list[HeldLock]) -> list[TableLock]:
    tracker = LockTracker()
    for now_s, locks in enumerate(observations):
        tracker.observe(now_s, locks)
    return tracker.list_locks()


def test_the_longest_unbroken_lock_counts() -> None:
    held = [UNREADABLE, UNWRITABLE]
    assert track(held, held, held, [], held, held) == [TableLock("app", "t", 2, True)]


def test_a_lock_that_was_seen_once_is_left_out() -> None:
    assert track([], [UNREADABLE], []) == []


def test_a_brief_exclusive_end_does_not_count_as_blocking_reads() -> None:
    assert track([UNWRITABLE], [UNWRITABLE], [UNWRITABLE], [UNREADABLE]) == [TableLock("app", "t", 3, False)]
