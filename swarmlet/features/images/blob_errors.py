"""Errors of storing and transferring blobs."""

import errno
from pathlib import Path

from swarmlet.errors import ErrorWithStatus
from swarmlet.features.images.catalog.errors import ErrorCode


class BlobError(ErrorWithStatus):
    """Base class of errors of storing and transferring blobs."""

    status = 503
    title = "Image content unavailable"


class BlobMissing(BlobError):
    """This node has no intact copy of a blob."""

    def __init__(self, digest: str) -> None:
        super().__init__(f"it has no intact copy of {digest[:19]}")


class BlobUnavailable(BlobError):
    """No node and no upstream registry delivered a blob. The message gives each source's reason."""


class NotReplicated(BlobError):
    """A blob could not be stored on enough nodes, or its record could not be written. It may be pushed again."""


class TransferFailed(BlobError):
    """A stream stalled, was too long, or was refused."""


class DigestMismatch(BlobError):
    """Content does not have the digest that it should have."""

    status = 400
    title = ErrorCode.DIGEST_INVALID

    def __init__(self, expected: str, actual: str) -> None:
        super().__init__(f"the content has digest {actual}, not {expected}")


class UploadUnavailable(BlobError):
    """An upload has ended, or is in use by another request."""

    status = 404
    title = ErrorCode.BLOB_UPLOAD_UNKNOWN

    def __init__(self, *, is_busy: bool) -> None:
        super().__init__("another request is writing to this upload" if is_busy else "the upload has ended: push again")
        self.is_busy = is_busy


class TooManyTransfers(BlobError):
    """The limit on unfinished uploads and downloads is reached."""

    status = 429
    title = "Too busy"

    def __init__(self, limit: int) -> None:
        super().__init__(f"this node has {limit} unfinished image transfers: try again later")


class StorageFailed(BlobError):
    """The image directory cannot be read or written."""

    status = 500
    title = "Disk failed"

    @staticmethod
    def from_os_error(directory: Path, error: OSError) -> "StorageFailed":
        """Return the error to report for a failed file operation."""
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            return DiskFull(directory)
        reason = error.strerror or "timed out"
        return StorageFailed(f"cannot use {directory}: {reason}: check the disk, or set images.dir")


class DiskFull(StorageFailed):
    """The image directory's disk is full, or would have less than `images.min_free` left."""

    status = 507
    title = "Disk full"

    def __init__(self, directory: Path) -> None:
        super().__init__(f"the disk of {directory} is full: free some space, or run 'swarmlet image prune'")
