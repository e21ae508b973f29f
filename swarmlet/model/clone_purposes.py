"""What a clone is for, and the stack names that are reserved for temporary clones.

The purpose is not stored. No other stack can have a reserved name, so such a name also tells the purpose of the tasks
and volumes that outlast a clone's record. Only this module knows the form of those names.

Ask `ClusterState.purpose_of` about a stack. `find_reserved_purpose` is for a name that a stack is yet to get, and for
code that has no state.
"""

from enum import StrEnum

from swarmlet.model.ids import StackName


class ClonePurpose(StrEnum):
    """Why an isolated copy of a stack exists."""

    PREVIEW = "preview"
    """A user has asked for it: with `preview create`, with `restore --as`, or by a pull request."""
    REHEARSAL = "rehearsal"
    """A release is tried on it."""
    BACKUP_TEST = "backup-test"
    """A backup is restored into it, as a test."""


_PREFIXES = {ClonePurpose.REHEARSAL: "rehearsal--", ClonePurpose.BACKUP_TEST: "restore-test--"}
_TEST_STEM_MAX = 40
"""How much of the original stack's name appears in the name of a backup test's clone."""

TEMPORARY_PURPOSES = frozenset(_PREFIXES)
"""The cluster makes and removes such clones by itself, and only their results concern a user."""


def find_reserved_purpose(name: str) -> ClonePurpose | None:
    """Return the purpose for which a stack name is reserved, or None if any stack may have that name."""
    for purpose, prefix in _PREFIXES.items():
        if name.startswith(prefix):
            return purpose
    return None


def name_temporary_clone(purpose: ClonePurpose, stack: str, token: str) -> StackName:
    """Return the name of a rehearsal or a backup test of a stack. `token` makes it unique, and has no hyphen."""
    stem = identify_original(stack) if purpose is ClonePurpose.BACKUP_TEST else stack
    return StackName(f"{_PREFIXES[purpose]}{stem}-{token}")


def find_governing_stack(stack: str) -> str:
    """Return the stack whose permissions and policy apply to a stack. A rehearsal has those of its parent."""
    return _extract_stem(stack, ClonePurpose.REHEARSAL)


def identify_original(stack: str) -> str:
    """Return the part of the name that a stack has in common with the clones in which its backups are tested.

    Given such a clone, it returns the same value as for the original stack.
    """
    return _extract_stem(stack, ClonePurpose.BACKUP_TEST)[:_TEST_STEM_MAX]


def _extract_stem(name: str, purpose: ClonePurpose) -> str:
    """Return a name without its prefix and token if it is reserved for `purpose`, and otherwise unchanged."""
    if find_reserved_purpose(name) is not purpose:
        return name
    return name.removeprefix(_PREFIXES[purpose]).rpartition("-")[0]
