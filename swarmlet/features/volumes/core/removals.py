"""Decide what happens to a delivered file that a later version of its directory lacks or replaces. Pure.

A file is deleted unasked only if Git has it. Any other is deleted only by the source that delivered it, because another
source may never have had it: a checkout lacks the uploads that came from an old server.

The node that merges (`merge_plan`) and the agent that plans a deploy both use this module, so a plan shows what the
node does.

An entry also counts as lacking if its type changes, since a directory or link in a file's place destroys the file.
"""

from collections import defaultdict
from collections.abc import Sequence
from enum import Enum, auto

from swarmlet.model.bundles import EMPTY_FILE, FILE, BundleOrigin, Entry, Listing, OriginKind

CHECKOUTS = (OriginKind.WORK_TREE, OriginKind.COMMIT)


class Removal(Enum):
    """The fate of an entry that a later version lacks."""

    DELETED = auto()
    NEEDS_APPROVAL = auto()
    """The entry is deleted, but the deploy must be approved before it is committed."""
    KEPT = auto()


def classify_removal(entry: Entry, sender: BundleOrigin, successor: BundleOrigin) -> Removal:
    """Return the fate of an entry that came from `sender`, if a version from `successor` lacks it."""
    if entry.is_tracked and successor.kind in CHECKOUTS:
        return Removal.DELETED  # Git's history has it
    if not sender.directory or sender.directory != successor.directory:
        return Removal.KEPT
    # The user may have deleted it, but so may `git clean`, a cron job, or someone who frees the space of an old copy.
    return Removal.NEEDS_APPROVAL


class SentHistory:
    """The versions of a directory that may have reached a volume. A version is named by its position among them."""

    def __init__(self, listings: Sequence[Listing]) -> None:
        """Index the listings, which are in the order in which they were deployed."""
        self._origins = [listing.origin for listing in listings]
        self._holders: defaultdict[str, dict[int, Entry]] = defaultdict(dict)
        """For each `Entry.identity`, the entry in each version that has it."""
        for position, listing in enumerate(listings):
            for entry in listing.entries:
                self._holders[entry.identity][position] = entry

    def find_deletable(self, identity: str, last: int | None, target: int, origin: BundleOrigin) -> dict[int, Removal]:
        """Return the versions whose copy of an entry may be deleted from the volume. None may if the entry is kept.

        Args:
            identity: The `Entry.identity` of an entry that the target version lacks.
            last: The version that the volume last received, if that is known.
            target: The version to deliver. One that is not stored yet has the position after all others.
            origin: The origin of the target version.
        """
        holders = self._holders[identity]
        deletable = dict[int, Removal]()
        for position in holders:
            removal = self._classify_copy(holders, position, last, target, origin)
            if removal is not Removal.KEPT:
                deletable[position] = removal
        # The source that delivered the entry most recently can protect every copy of it.
        newest = last if last in holders else max(holders)
        return deletable if newest in deletable else {}

    def is_overwrite_a_loss(self, entry: Entry, origin: BundleOrigin, *, is_emptied: bool) -> bool:
        """Return whether replacing a delivered entry by another content from `origin` needs an approval.

        An edit does not, or each deploy of a directory outside Git would. But emptying a file, as logrotate does,
        deletes its content. And a source that never had a file's content has not edited it: it has its own file of that
        name, such as a developer's key. Once deploys have changed a file, it is known to be the project's.
        """
        if not entry.signature.startswith(FILE) or entry.signature == EMPTY_FILE:
            return False
        holders = self._holders[entry.identity]
        copies = {position: copy for position, copy in holders.items() if copy.signature == entry.signature}
        if any(copy.is_tracked for copy in copies.values()):
            return False
        senders = {self._origins[position] for position in copies}
        if BundleOrigin() in senders:
            return False  # it was first sent as read-only configuration, which has no origin
        has_had_content = bool(origin.directory) and any(sender.directory == origin.directory for sender in senders)
        has_been_edited = len(copies) < len(holders)
        return is_emptied or not (has_had_content or has_been_edited)

    def _classify_copy(
        self, holders: dict[int, Entry], position: int, last: int | None, target: int, origin: BundleOrigin
    ) -> Removal:
        """Return the fate of the copy of an entry that the version at `position` delivered.

        `holders` has the entry in each version that contains it. The other arguments are those of `find_deletable`.
        """
        entry = holders[position]
        sender = self._origins[position]
        removal = classify_removal(entry, sender, origin)
        if position == last and removal is Removal.DELETED:
            return removal
        # An approval covers only the step forwards from the version that the volume has.
        if removal is Removal.NEEDS_APPROVAL and (position != last or target < position):
            return Removal.KEPT

        # An entry that one deploy has kept stays. Otherwise a later deploy would delete it without showing that.
        # So check the versions up to the target, and the one that the volume has, wherever they lack the entry.
        successors = set(range(position + 1, target))
        if last is not None:
            successors.add(last)
        for successor in successors - holders.keys():
            if classify_removal(entry, sender, self._origins[successor]) not in (Removal.DELETED, removal):
                return Removal.KEPT
        return removal
