"""The in-memory Raft log, from the compaction point onwards.

The base is the position just before the first retained entry. Its term is kept for the consistency check on that entry.
Apart from compaction, every operation costs the size of its result or O(log n), never O(n).
"""

from bisect import bisect_right
from collections.abc import Sequence
from operator import attrgetter

from swarmlet.cluster.raft.core.durable import Entry, RestoredState, Snapshot

ENTRY_OVERHEAD_BYTES = 32
"""The approximate size of an entry in addition to its data, in memory and on the wire."""


def entry_size_bytes(entry: Entry) -> int:
    """Return the approximate size of a log entry, including its overhead."""
    return len(entry.data) + ENTRY_OVERHEAD_BYTES


class RaftLog:
    """The log entries that a Raft server keeps in memory, and its latest snapshot."""

    def __init__(self, restored: RestoredState) -> None:
        self.snapshot: Snapshot | None = restored.snapshot
        self.base_index = self.snapshot.last_index if self.snapshot else 0
        self.base_term = self.snapshot.last_term if self.snapshot else 0
        self._entries = list(restored.entries)
        if self._entries and self._entries[-1].index < self.base_index:
            # The log's tail was lost. The remainder ends before the snapshot and cannot be continued.
            self._entries.clear()
        elif self._entries and self._entries[0].index <= self.base_index:
            # The entries overlap the snapshot. The first one becomes the base, since its term is known.
            first = self._entries.pop(0)
            self.base_index = first.index
            self.base_term = first.term
        assert not self._entries or self._entries[0].index == self.base_index + 1, "the log has a hole"
        self.persisted_index = self.last_index
        """The highest index known to be on disk. The server updates it when writes complete."""

    @property
    def last_index(self) -> int:
        """The index of the last entry, or the base index if no entries are retained."""
        return self.base_index + len(self._entries)

    @property
    def last_term(self) -> int:
        """The term of the last entry, or the base term if no entries are retained."""
        return self._entries[-1].term if self._entries else self.base_term

    def term_at(self, index: int) -> int | None:
        """Return the term of the entry at `index`, or None if it is compacted or beyond the end."""
        if index == self.base_index:
            return self.base_term
        position = index - self.base_index - 1
        if 0 <= position < len(self._entries):
            return self._entries[position].term
        return None

    def slice(self, first_index: int, last_index: int) -> tuple[Entry, ...]:
        """Return the entries in an inclusive index range, stopping at the end of the log."""
        assert first_index > self.base_index, f"entry {first_index} is compacted"
        start = first_index - self.base_index - 1
        return tuple(self._entries[start : max(start, last_index - self.base_index)])

    def read_batch(self, first_index: int, bytes_max: int, entries_max: int) -> tuple[tuple[Entry, ...], int]:
        """Return entries from `first_index` within the limits, and their size. The first may exceed `bytes_max`."""
        start = first_index - self.base_index - 1
        end = start
        stop = min(len(self._entries), start + entries_max)
        total = 0
        while end < stop:
            size = entry_size_bytes(self._entries[end])
            if end > start and total + size > bytes_max:
                break
            total += size
            end += 1
        return tuple(self._entries[start:end]), total

    def last_index_with_term_at_most(self, index: int, term: int) -> int | None:
        """Return the last index up to `index` whose term is at most `term`, or None if compacted."""
        position = min(index, self.last_index) - self.base_index
        if position < 0:
            return None
        # Terms never decrease along the log, so a binary search counts the entries with a term up to `term`.
        count = bisect_right(self._entries, term, lo=0, hi=position, key=attrgetter("term"))
        if count == 0 and self.base_term > term:
            return None  # even the last compacted entry has a higher term
        return self.base_index + count

    def is_no_newer_than(self, last_index: int, last_term: int) -> bool:
        """Return whether this log is no more up to date than another with the given last index and term (§5.4.1)."""
        return (last_term, last_index) >= (self.last_term, self.last_index)

    def append(self, entries: Sequence[Entry]) -> None:
        """Append entries that directly follow the last index."""
        assert entries[0].index == self.last_index + 1, "the log has no holes"
        assert entries[0].term >= self.last_term, "terms never decrease along a log"
        self._entries.extend(entries)

    def truncate(self, from_index: int) -> None:
        """Delete the entry at `from_index` and all later entries."""
        assert from_index > self.base_index, "what is compacted was committed"
        del self._entries[from_index - self.base_index - 1 :]
        # The replacements will have the same indices, but are not on disk yet.
        self.persisted_index = min(self.persisted_index, from_index - 1)

    def compact(self, snapshot: Snapshot, tail_entries: int, tail_bytes_max: int) -> int | None:
        """Store a snapshot of an applied index and drop the entries it covers, except for a bounded tail.

        Returns the last dropped index, or None if nothing was dropped.
        """
        self.snapshot = snapshot
        # Walk back from the snapshot to keep a tail of entries, which spares a slightly lagging follower a snapshot
        # transfer.
        new_base = snapshot.last_index
        tail_bytes = 0
        while new_base > max(self.base_index, snapshot.last_index - tail_entries):
            tail_bytes += entry_size_bytes(self._entries[new_base - self.base_index - 1])
            if tail_bytes > tail_bytes_max:
                break
            new_base -= 1
        if new_base == self.base_index:
            return None
        dropped = new_base - self.base_index
        self.base_term = self._entries[dropped - 1].term
        self.base_index = new_base
        del self._entries[:dropped]
        return new_base

    def reset_to_snapshot(self, snapshot: Snapshot) -> None:
        """Replace the whole log with a snapshot received from the leader."""
        self.snapshot = snapshot
        self.base_index = snapshot.last_index
        self.base_term = snapshot.last_term
        self._entries.clear()
        # Nothing may be applied until the snapshot is on disk. The server advances this index when that write ends.
        self.persisted_index = 0
