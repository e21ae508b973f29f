"""The errors of storing and transferring the data of volumes."""

from swarmlet.errors import ErrorWithStatus, SwarmletError


class StorageError(SwarmletError):
    """A storage operation failed. It is safe to repeat."""


class CopyMissing(StorageError):
    """This node does not have the requested copy or snapshot."""


class CopyMismatch(StorageError):
    """The copy on this node does not have the epoch or role that the request needs."""


class TransferFailed(StorageError):
    """A transfer stalled, was cut, failed on the other node or did not pass verification."""


class PeerFailed(TransferFailed):
    """The other side of a transfer reported an error."""


class PermanentError(StorageError):
    """Repeating the action would fail in the same way, so its operation is given up."""


class NotEnoughSpace(PermanentError):
    """A copy would use the space that is reserved for the services."""


class StackUnclear(ErrorWithStatus):
    """The name of a new volume does not show which stack owns it."""

    status = 422
    title = "Unprocessable Entity"


class VolumeExists(ErrorWithStatus):
    """An import would replace the content of a volume without being asked to."""

    status = 409
    title = "Conflict"
