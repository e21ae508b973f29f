"""What a destructive request discards, as a value.

The route computes its losses once. The dry run, the question, the reply and the dashboard all show that list.

A loss is the *only copy* if it was made in the cluster, such as a service's writes or a generated password, and nothing
else is known to hold it. The agent then refuses the request unless it is forced. A value that the user has supplied is
no only copy.
"""

import hashlib
from collections.abc import Iterable, Sequence
from enum import StrEnum

from swarmlet.errors import Remedy, SwarmletError
from swarmlet.model.frozen import CheckedModel

FINGERPRINT_CHARS = 16


class LossKind(StrEnum):
    """The kind of thing that is lost."""

    VOLUME = "volume"
    WRITES = "writes"
    """The part of a volume's content that is newer than the data that replaces it."""
    SNAPSHOT = "snapshot"
    BACKUP = "backup"
    FILES = "files"
    """Files outside volumes, in a container or on a host."""
    VARIABLE = "variable"
    SECRET = "secret"  # nosec B105 # the name of a kind
    KEY = "key"
    """A key or password that opens other data, such as a backup repository."""
    CREDENTIAL = "credential"
    """A way to log in or to join."""
    IMAGE = "image"
    STACK = "stack"
    NODE = "node"
    SETTING = "setting"
    WORK = "work"
    """A run or an operation that is cut short."""


class Loss(CheckedModel):
    """One thing that a request deletes, overwrites or puts out of the cluster's reach."""

    kind: LossKind
    subject: str
    """Its name, such as that of the volume. It is the same in the dry run and in the real request."""
    text: str
    """What happens to it, in whole sentences."""
    is_only_copy: bool = False
    """True if nothing else is known to hold it. The request then needs `force`."""


class LossRefused(SwarmletError):
    """A destructive request was not carried out, because its caller has not accepted these losses."""

    def __init__(self, message: str, losses: Sequence[Loss]) -> None:
        super().__init__(message)
        self.losses = list(losses)


class OnlyCopyRefused(LossRefused):
    """A request without `force` would lose the only copy of something."""

    def __init__(self, losses: Sequence[Loss]) -> None:
        subjects = dict.fromkeys(loss.subject for loss in losses if loss.is_only_copy)
        cause = f"This would lose the only copy of {', '.join(subjects)}."
        super().__init__(f"Nothing was changed. {cause}", losses)
        self.attached_remedy = Remedy("to give that up, force the request", "force", True)


class LossesChanged(LossRefused):
    """A request would lose other things than its caller has confirmed."""

    def __init__(self, losses: Sequence[Loss]) -> None:
        cause = "The losses are no longer those that you have confirmed."
        super().__init__(f"Nothing was changed. {cause} Review them, and try again.", losses)


def check_losses(losses: Sequence[Loss], *, is_forced: bool, confirmed: str = "") -> None:
    """Raise `LossRefused` unless the caller has accepted the losses.

    Args:
        confirmed: The fingerprint of the losses that the caller was shown, if it has asked for a dry run first.
    """
    if not is_forced and any(loss.is_only_copy for loss in losses):
        raise OnlyCopyRefused(losses)
    if confirmed and confirmed != fingerprint_losses(losses):
        raise LossesChanged(losses)


def fingerprint_losses(losses: Iterable[Loss]) -> str:
    """Return a short hash of what is lost. It leaves out the texts, whose sizes and ages change all the time."""
    lines = sorted(f"{loss.kind} {loss.subject} {loss.is_only_copy}" for loss in losses)
    return hashlib.sha256("\n".join(lines).encode(errors="replace")).hexdigest()[:FINGERPRINT_CHARS]
