"""A bounded history of recent store changes, for watches that resume from a revision.

Rules:

- Whole transactions are dropped, oldest first, so that no reader sees part of one.
- The floor is the newest revision whose changes were dropped. A reader that has seen it misses nothing.
- The history is not replicated state. A replica restored from a snapshot starts with an empty history.
"""

from collections import deque
from collections.abc import Iterable

from swarmlet.cluster.store.objects import Change
from swarmlet.errors import SwarmletError

CHANGES_MAX = 10_000
SIZE_BYTES_MAX = 64 * 1024 * 1024
CHANGE_OVERHEAD_BYTES = 200
"""The approximate memory that a change uses in addition to its key, value and reason."""


class RevisionCompacted(SwarmletError):
    """The requested changes are no longer kept. The caller must reread the state and resume from its revision."""

    def __init__(self, revision: int, floor: int) -> None:
        super().__init__(f"not all changes after revision {revision} are kept here, only those after {floor}")
        self.revision = revision
        self.floor = floor


class ChangeHistory:
    """The store's most recent changes, limited by count and size."""

    def __init__(self, floor: int = 0, changes_max: int = CHANGES_MAX, size_bytes_max: int = SIZE_BYTES_MAX) -> None:
        self.floor = floor
        """The newest revision whose changes are no longer kept. All later changes are in the history."""
        self._changes_max = changes_max
        self._size_bytes_max = size_bytes_max
        self._changes: deque[Change] = deque()
        self._size_bytes = 0

    def record(self, changes: Iterable[Change]) -> None:
        """Append the changes of the newest transaction, evicting old transactions as needed."""
        for change in changes:
            self._changes.append(change)
            self._size_bytes += _size_bytes(change)
        while len(self._changes) > self._changes_max or self._size_bytes > self._size_bytes_max:
            self._drop_oldest_transaction()

    def changes_since(self, revision: int) -> list[Change]:
        """Return all changes after a revision, in order. Raises `RevisionCompacted` if some were dropped."""
        if revision < self.floor:
            raise RevisionCompacted(revision, self.floor)
        newer: list[Change] = []
        for change in reversed(self._changes):
            if change.revision <= revision:
                break
            newer.append(change)
        newer.reverse()
        return newer

    def _drop_oldest_transaction(self) -> None:
        self.floor = self._changes[0].revision
        while self._changes and self._changes[0].revision == self.floor:
            self._size_bytes -= _size_bytes(self._changes.popleft())


def _size_bytes(change: Change) -> int:
    return CHANGE_OVERHEAD_BYTES + len(change.key) + len(change.value or b"") + len(change.reason)
