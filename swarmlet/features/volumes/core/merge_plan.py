"""Plan the three-way merge of a deploy's files (a bundle) into a volume to which programs write as well. Pure.

The three sides are the bundle, the bundle that was last delivered, and the disk, which `storage.helper.merge` reads.
The disk may be behind the cluster's record after a failover or a restore, and ahead of it after an interrupted merge.
A file may therefore also be replaced if it has the content and exact modification time of any other deployed version.
The time shows that a merge wrote the file, rather than a program that happened to write the same content.

`removals` decides which of the files that the bundle lacks may be deleted.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence

from swarmlet.features.volumes.core.removals import Removal, SentHistory
from swarmlet.features.volumes.storage.helper.merge import ABSENT, Step, add_time
from swarmlet.model.bundles import DIRECTORY, Entry, Listing


class MergePlanner:
    """Collects the bundles that were sent to a directory, and plans the delivery of one."""

    def __init__(self) -> None:
        self._listings: list[Listing] = []
        self._versions_by_path: defaultdict[str, dict[int, Entry]] = defaultdict(dict)
        """Each deployed version of a path, by the position of its bundle in `_listings`."""
        self._last_position: int | None = None
        self._failed_positions: set[int] = set()
        self._database_paths: set[str] = set()
        self._last_entries: dict[str, Entry] = {}
        """The entries of the bundle that was delivered last, by path."""
        self._last_owner: tuple[int, int] | None = None

    def add_sent(self, listing: Listing, *, is_last: bool = False, has_failed: bool = False) -> None:
        """Record a bundle that may have been delivered. Call this in the order in which the bundles were deployed.

        `is_last` marks the latest one that is known to have been delivered, and `has_failed` one that only failed
        deployments have had.
        """
        position = len(self._listings)
        self._listings.append(listing)
        for entry in listing.entries:
            self._versions_by_path[entry.path][position] = entry
            if entry.is_database:
                self._database_paths.add(entry.path)
        if has_failed:
            self._failed_positions.add(position)
        if is_last:
            self._last_position = position
            self._last_entries = {entry.path: entry for entry in listing.entries}
            self._last_owner = listing.owner

    def plan_first(self, listing: Listing, *, is_unused: bool) -> list[Step]:
        """Return the steps that fill a new or empty directory. `is_unused` means that no program can write to it.

        They also remove what an interrupted fill has left of the bundles in `add_sent`, such as half a database.
        """

        def list_replaceable(path: str) -> list[str] | None:
            """Return None (anything) if no program can have written here, or else what a fill may have written."""
            versions = self._versions_by_path.get(path, {}).values()
            signatures = {ABSENT}
            for version in versions:
                is_directory = version.signature == DIRECTORY  # its time changes as it is filled
                signatures.add(DIRECTORY if is_directory else add_time(version.signature, version.mtime_ns))
            return None if is_unused else sorted(signatures)

        leftover_paths = self._versions_by_path.keys() - {entry.path for entry in listing.entries}
        steps = [Step(path, ABSENT, list_replaceable(path), is_changed=False) for path in sorted(leftover_paths)]
        for entry, offset in _with_offsets(listing):
            access = _resolve_access(entry, listing.owner)
            # If the entry exists already, set its mode, owner and group too. Each change is (position in `access`,
            # expected value, new value), and -1 expects any value. A negative id is unknown, so it is not set.
            changes = [(index, -1, value) for index, value in enumerate(access) if value >= 0]
            step = Step(
                entry.path,
                entry.signature,
                list_replaceable(entry.path),
                is_changed=True,
                offset=offset,
                size_bytes=entry.size_bytes,
                mtime_ns=entry.mtime_ns,
                access=access,
                access_changes=changes,
            )
            steps.append(step)
        return steps

    def plan_update(self, listing: Listing, conflicts: Collection[str], *, is_rollback: bool = False) -> list[Step]:
        """Return the steps that deliver the user's changes, and check the paths of earlier conflicts again.

        A rollback replaces only files that a merge wrote, as their modification times show. Equal content is not
        enough, because the last bundle may contain copies of files that a program wrote.
        """
        replaceable_versions = self._find_replaceable_versions(listing, is_rollback)
        steps = []
        for entry, offset in _with_offsets(listing):
            last = self._last_entries.get(entry.path)
            # The disk may hold another deployed version of the path, so even an unchanged entry may need a step.
            deployed_signatures = {version.signature for version in self._versions_by_path[entry.path].values()}
            other_signatures = deployed_signatures - {entry.signature}
            is_changed = last is None or last.signature != entry.signature or entry.path in conflicts
            changes = self._find_access_changes(entry, listing.owner)
            # A database's files are never updated, because files of two copies of it must not be mixed.
            if entry.is_database or not (is_changed or changes or other_signatures):
                continue
            # A file that a program has deleted comes back only if the user changes it.
            replaces = self._list_signatures(replaceable_versions.get(entry.path, {}), is_rollback)
            if is_changed:
                replaces.append(ABSENT)
            if DIRECTORY in other_signatures:  # an earlier deploy had a directory at this path
                replaces.append(DIRECTORY)
            step = Step(
                entry.path,
                entry.signature,
                replaces,
                is_changed,
                offset=offset,
                size_bytes=entry.size_bytes,
                mtime_ns=entry.mtime_ns,
                access=_resolve_access(entry, owner=None),  # by default, a new entry gets its directory's owner
                access_changes=changes,
            )
            steps.append(step)

        # Delete the paths that only earlier bundles had.
        for path in sorted(replaceable_versions.keys() - {entry.path for entry in listing.entries}):
            # The deletion is a change by the user if the last bundle still had the path, or if it is in conflict.
            is_changed = path in self._last_entries or path in conflicts
            replaces = self._list_signatures(replaceable_versions[path], is_rollback)
            steps.append(Step(path, ABSENT, replaces, is_changed))
        return [step for step in steps if step.path not in self._database_paths]

    def select_tracked(self, steps: Sequence[Step]) -> list[Step]:
        """Return the steps for paths that Git has had. An adopted volume gets no others."""
        tracked_steps = []
        for step in steps:
            if any(version.is_tracked for version in self._versions_by_path[step.path].values()):
                tracked_steps.append(step)
        return tracked_steps

    def _find_replaceable_versions(self, listing: Listing, is_rollback: bool) -> dict[str, dict[int, Entry]]:
        """Return the part of `_versions_by_path` that the delivery of a bundle may overwrite or delete."""
        history = SentHistory(self._listings)
        # Bundles are numbered in deploy order. `target` is the number of this one, which comes last if it is new.
        positions = (position for position, sent in enumerate(self._listings) if sent is listing)
        target = next(positions, len(self._listings))
        present_identities = {entry.identity for entry in listing.entries}  # an identity is a path and its file type

        # An old version may be overwritten if the bundle still has that entry. If the bundle lacks it, the history of
        # deploys decides whether it may be deleted.
        replaceable: defaultdict[str, dict[int, Entry]] = defaultdict(dict)
        for path, versions in self._versions_by_path.items():
            removals = dict[int, Removal]()
            for identity in {entry.identity for entry in versions.values()} - present_identities:
                removals |= history.find_deletable(identity, self._last_position, target, listing.origin)
            # A file that only a failed deployment has brought may be why it failed, and its sender still has it.
            if is_rollback and self._failed_positions.issuperset(versions):
                removals = dict.fromkeys(versions, Removal.DELETED)
            for position, entry in versions.items():
                removal = removals.get(position, Removal.KEPT)
                # A deploy is approved before it is committed, whereas nobody approves a rollback's deletions.
                is_approved = removal is Removal.NEEDS_APPROVAL and not is_rollback
                if entry.identity in present_identities or removal is Removal.DELETED or is_approved:
                    replaceable[path][position] = entry
        return dict(replaceable)

    def _list_signatures(self, versions: dict[int, Entry], is_rollback: bool) -> list[str]:
        """Return the signatures by which the merge recognizes these versions of a path on disk."""
        last = None if self._last_position is None else versions.get(self._last_position)
        replaceable = sorted({add_time(entry.signature, entry.mtime_ns) for entry in versions.values()})
        # The last delivered version may be replaced whatever its modification time. A rollback does require the time
        # for a file, since equal content does not show that a merge wrote it rather than a program.
        if last is not None and (last.signature == DIRECTORY or not is_rollback):
            replaceable.append(last.signature)
        return replaceable

    def _find_access_changes(self, entry: Entry, owner: tuple[int, int] | None) -> list[tuple[int, int, int]]:
        """Return the changes of an entry's mode, owner and group since the last delivery, for `Step.access_changes`."""
        if (last := self._last_entries.get(entry.path)) is None:
            return []
        is_changed = (last.mode != entry.mode, last.uid != entry.uid, last.gid != entry.gid)
        before = _resolve_access(last, self._last_owner)
        after = _resolve_access(entry, owner)
        changes = []
        for index in range(len(after)):
            if is_changed[index] and after[index] >= 0:  # an id of -1 is unknown, so it is not set
                changes.append((index, before[index], after[index]))
        return changes


def _with_offsets(listing: Listing) -> Iterator[tuple[Entry, int]]:
    """Yield each entry with the position of its content in the bundle's stream of contents."""
    offset = 0
    for entry in listing.entries:
        yield entry, offset
        offset += entry.size_bytes


def _resolve_access(entry: Entry, owner: tuple[int, int] | None) -> tuple[int, int, int]:
    """Return an entry's mode, user id and group id. An id of -1 stands for that of the parent directory."""
    return entry.mode, *entry.resolve_owner(owner or (-1, -1))
