"""The activity feed: what has happened in the cluster, as one sentence for each event.

The leader derives most entries from other stored objects, and deletes old entries (`features.activity.core`). If an
event leaves no other trace in the store, its transaction must include the result of `build_activity`.
"""

from enum import StrEnum
from hashlib import sha256

from swarmlet.errors import escape_unprintable
from swarmlet.model.clone_purposes import TEMPORARY_PURPOSES, find_reserved_purpose
from swarmlet.model.frozen import StoredModel
from swarmlet.model.texts import EncryptedText, PublicName
from swarmlet.model.transaction import Transaction, put

ACTIVITY = "activity/"
TEXT_BYTES_MAX = 400
RESTORE_ENTRY = "restored"
"""The id of the entry that dates the cluster's restore from a backup. It never expires."""


class ActivityKind(StrEnum):
    """The topic of an entry."""

    DEPLOY = "deploy"
    """The result of a deploy or a rollback. Receivers are notified of it."""
    ROLLOUT = "rollout"
    CRASH = "crash"
    VOLUME = "volume"
    BACKUP = "backup"
    NODE = "node"
    ALERT = "alert"


class Activity(StoredModel, key=ACTIVITY + "{id}"):
    """One entry of the feed. Every reader of its stack sees the text, so it must hold no secret."""

    id: PublicName
    at: float
    """Unix time."""
    stack: PublicName = ""
    """Empty if it concerns the cluster."""
    kind: ActivityKind
    text: EncryptedText
    is_failure: bool = False
    sent_to: tuple[PublicName, ...] = ()
    """The names of the alert receivers to which this entry has been delivered."""


def create_activity(event: str, at: float, stack: str, text: str, kind: ActivityKind, is_failure: bool) -> Activity:
    """Create an entry with one line of bounded text. `event` identifies it among the entries of its stack and kind."""
    line = escape_unprintable(text).encode()
    if len(line) > TEXT_BYTES_MAX:
        line = line[: TEXT_BYTES_MAX - len(b"...")] + b"..."
    # The id is derived from the event, so recording the same event twice yields one entry.
    id_ = sha256(repr((stack, kind.value, event)).encode()).hexdigest()[:16]
    return Activity(id=id_, at=at, stack=stack, kind=kind, text=line.decode(errors="ignore"), is_failure=is_failure)


def build_activity(
    now: float, stack: str, text: str, *, kind: ActivityKind = ActivityKind.DEPLOY, is_failure: bool = False
) -> Transaction:
    """Build a transaction without preconditions that adds an entry to the feed. The stack need not exist."""
    entry = create_activity(f"{now} {text}", now, stack, text, kind, is_failure)
    is_omitted = find_reserved_purpose(stack) in TEMPORARY_PURPOSES  # only the results of such clones are events
    return Transaction((), () if is_omitted else (put(entry.key, entry),), reason="record an event")


def add_event(change: Transaction, now: float, stack: str, text: str) -> Transaction:
    """Return a requested change with an entry that tells of it, unless it changes nothing.

    Without a stack, the entry is about a node.
    """
    if not change.operations:
        return change
    return change.merge(build_activity(now, stack, text, kind=ActivityKind.ROLLOUT if stack else ActivityKind.NODE))
