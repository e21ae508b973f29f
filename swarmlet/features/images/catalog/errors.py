"""The error codes of the OCI Distribution Specification 1.1, as one exception."""

from enum import StrEnum

from swarmlet.errors import ErrorWithStatus


class ErrorCode(StrEnum):
    """An error code of the specification, or `UNKNOWN` for a failure of the server."""

    BLOB_UNKNOWN = "BLOB_UNKNOWN"
    BLOB_UPLOAD_INVALID = "BLOB_UPLOAD_INVALID"
    BLOB_UPLOAD_UNKNOWN = "BLOB_UPLOAD_UNKNOWN"
    DIGEST_INVALID = "DIGEST_INVALID"
    MANIFEST_BLOB_UNKNOWN = "MANIFEST_BLOB_UNKNOWN"
    MANIFEST_INVALID = "MANIFEST_INVALID"
    MANIFEST_UNKNOWN = "MANIFEST_UNKNOWN"
    NAME_INVALID = "NAME_INVALID"
    NAME_UNKNOWN = "NAME_UNKNOWN"
    SIZE_INVALID = "SIZE_INVALID"
    UNAUTHORIZED = "UNAUTHORIZED"
    DENIED = "DENIED"
    UNSUPPORTED = "UNSUPPORTED"
    TOOMANYREQUESTS = "TOOMANYREQUESTS"
    UNKNOWN = "UNKNOWN"


_STATUSES = {
    ErrorCode.BLOB_UNKNOWN: 404,
    ErrorCode.BLOB_UPLOAD_UNKNOWN: 404,
    ErrorCode.MANIFEST_UNKNOWN: 404,
    ErrorCode.NAME_UNKNOWN: 404,
    ErrorCode.DENIED: 403,
    ErrorCode.UNSUPPORTED: 405,
}


class CatalogError(ErrorWithStatus):
    """A registry request that cannot be fulfilled, with the specification's error code and HTTP status."""

    def __init__(self, code: ErrorCode, message: str, status: int = 0) -> None:
        super().__init__(message)
        self.code = code
        self.status = status or _STATUSES.get(code, 400)
        self.title = code
