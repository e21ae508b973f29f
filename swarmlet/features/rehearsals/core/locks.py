"""The durations of locks, from repeated observations of a database.

A lock counts from the first observation that shows it to the last, so its duration is short by up to two intervals.
Locks that follow each other count as one, unless an observation falls between them.
"""

from collections.abc import Iterable
from typing import NamedTuple

from swarmlet.features.databases.locks import HeldLock
from swarmlet.features.rehearsals.core.profiles import TableLock

TABLES_MAX = 10_000


class LockTracker:
    """The longest lock on each table of one server or one SQLite file."""

    def __init__(self) -> None:
        self.observation_count = 0
        self._observed_at_s = 0.0
        self._held: dict[tuple[str, str], _Period] = {}
        self._longest: dict[tuple[str, str], _Period] = {}

    def observe(self, now_s: float, locks: Iterable[HeldLock]) -> None:
        """Record all locks that are held at a moment. Any other lock has been released."""
        self.observation_count += 1
        elapsed_s = max(0.0, now_s - self._observed_at_s)
        self._observed_at_s = now_s
        held = {}
        # Of several locks on a table, the one that blocks reads is sorted last, and replaces the others.
        for lock in sorted(locks)[:TABLES_MAX]:
            table = (lock.database, lock.table)
            if (period := self._held.get(table)) is None:
                held[table] = _Period(0.0, 0.0)
                continue
            unreadable_s = elapsed_s if lock.blocks_reads else 0.0
            held[table] = _Period(period.unwritable_s + elapsed_s, period.unreadable_s + unreadable_s)
        self._held = held

        for table, period in held.items():
            has_room = table in self._longest or len(self._longest) < TABLES_MAX
            if period.unwritable_s > 0 and has_room:
                self._longest[table] = max(period, self._longest.get(table, period))

    def interrupt(self) -> None:
        """End the current locks, because the observations have stopped."""
        self._held = {}

    def list_locks(self) -> list[TableLock]:
        """Return each table's longest lock so far, the longest first. A lock that was seen only once is left out."""
        locks = []
        for (database, table), period in self._longest.items():
            # Many operations that allow reads end with an instant that does not.
            blocks_reads = period.unreadable_s >= period.unwritable_s / 2
            locks.append(TableLock(database, table, period.unwritable_s, blocks_reads))
        return sorted(locks, key=lambda lock: -lock.duration_s)


class _Period(NamedTuple):
    unwritable_s: float
    unreadable_s: float
