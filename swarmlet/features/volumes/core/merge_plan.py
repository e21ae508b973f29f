"""Plan how a bundle gets into a directory that programs write as well: a three-way merge. Pure.

The three sides are the bundle, the bundle that was last delivered, and the disk, which `storage.helper.merge` reads.
The disk may be behind the cluster's record after a failover or a restore, and ahead of it after an interrupted merge.
So a file is also the user's if it has the content and the exact modification time of any other version that was sent.
The time shows that a merge wrote it, rather than a program that happened to write the same.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator

from swarmlet.features.volumes.storage.helper.merge import ABSENT, Step, add_time
from swarmlet.model.bundles import DIRECTORY, Entry, Listing

DELETIONS_ALWAYS_ALLOWED = 10


class MergePlanner:
    """Collects the bundles that were sent to a directory, and plans the delivery of one."""

    def __init__(self) -> None:
        self._sent: defaultdict[str, set[tuple[str, int]]] = defaultdict(set)
        """The signatures and modification times of each path's versions."""
        self._databases: set[str] = set()
        self._last: dict[str, Entry] = {}
        self._last_owner: tuple[int, int] | None = None

    def add_sent(self, listing: Listing, *, is_last: bool = False) -> None:
        """Take a bundle that may have been delivered. `is_last` marks the one that certainly was, most recently."""
        for entry in listing.entries:
            self._sent[entry.path].add((entry.signature, entry.mtime_ns))
            if entry.is_database:
                self._databases.add(entry.path)
        if is_last:
            self._last = {entry.path: entry for entry in listing.entries}
            self._last_owner = listing.owner

    def plan_first(self, listing: Listing, *, is_unused: bool) -> list[Step]:
        """Return the steps that fill a new or empty directory. `is_unused` means that no program can write to it."""
        steps = []
        for entry, offset in _with_offsets(listing):
            access = _resolve_access(entry, listing.owner)
            changes = [(index, -1, value) for index, value in enumerate(access) if value >= 0]
            replaces = None if is_unused else [ABSENT]
            fields = offset, entry.size_bytes, entry.mtime_ns, access, changes
            steps.append(Step(entry.path, entry.signature, replaces, True, *fields))
        return steps

    def plan_update(self, listing: Listing, conflicts: Collection[str], *, is_rollback: bool = False) -> list[Step]:
        """Return the steps that deliver the user's changes, and check the paths of earlier conflicts again.

        A rollback undoes only what merges wrote: the last bundle may have had copies of a program's files.
        """
        steps = []
        for entry, offset in _with_offsets(listing):
            last = self._last.get(entry.path)
            other_signatures = {signature for signature, _ in self._sent.get(entry.path, ())} - {entry.signature}
            is_changed = last is None or last.signature != entry.signature or entry.path in conflicts
            changes = self._find_access_changes(entry, listing.owner)
            if entry.is_database or not (is_changed or changes or other_signatures):
                continue
            # A file that a program has deleted comes back only if the user changes it.
            replaces = self._list_replaceable(entry.path, is_rollback)
            if is_changed:
                replaces.append(ABSENT)
            if DIRECTORY in other_signatures:
                replaces.append(DIRECTORY)
            fields = offset, entry.size_bytes, entry.mtime_ns, _resolve_access(entry, None), changes
            steps.append(Step(entry.path, entry.signature, replaces, is_changed, *fields))

        # Delete the paths that only earlier bundles had.
        for path in sorted(self._sent.keys() - {entry.path for entry in listing.entries}):
            is_changed = path in self._last or path in conflicts
            steps.append(Step(path, ABSENT, self._list_replaceable(path, is_rollback), is_changed))
        return [step for step in steps if step.path not in self._databases]

    def _list_replaceable(self, path: str, is_rollback: bool) -> list[str]:
        last = self._last.get(path)
        replaceable = sorted(add_time(*version) for version in self._sent.get(path, ()))
        # The last version may be replaced whatever its time. In a rollback, that holds only for a directory.
        if last is not None and (last.signature == DIRECTORY or not is_rollback):
            replaceable.append(last.signature)
        return replaceable

    def _find_access_changes(self, entry: Entry, owner: tuple[int, int] | None) -> list[tuple[int, int, int]]:
        if (last := self._last.get(entry.path)) is None:
            return []
        is_changed = (last.mode != entry.mode, last.uid != entry.uid, last.gid != entry.gid)
        before = _resolve_access(last, self._last_owner)
        after = _resolve_access(entry, owner)
        changes = []
        for index in range(len(after)):
            if is_changed[index] and after[index] >= 0:
                changes.append((index, before[index], after[index]))
        return changes


def count_allowed_deletions(listing: Listing) -> int:
    """Return how many files a delivery may delete.

    A checkout that lacks most of a directory usually never had it, as with uploads that were sent once from the old
    server. A build that renames all its files stays within the limit.
    """
    return DELETIONS_ALWAYS_ALLOWED + 2 * sum(entry.signature != DIRECTORY for entry in listing.entries)


def _with_offsets(listing: Listing) -> Iterator[tuple[Entry, int]]:
    offset = 0
    for entry in listing.entries:
        yield entry, offset
        offset += entry.size_bytes


def _resolve_access(entry: Entry, owner: tuple[int, int] | None) -> tuple[int, int, int]:
    return entry.mode, *entry.resolve_owner(owner or (-1, -1))
