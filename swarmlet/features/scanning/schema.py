"""Models for vulnerability scans and the vulnerability database."""

from pydantic import Field

from swarmlet.api.schema import ApiModel, RequestModel
from swarmlet.model.scans import ScanStatus, Severity

CYCLONEDX = "application/vnd.cyclonedx+json"
DATABASE_PART_BYTES = 3 << 20
"""A database is imported in parts, each of which fits into one request."""


class ScanSummary(ApiModel):
    """What is known about the vulnerabilities of an image."""

    image: str
    service: str = ""
    status: ScanStatus
    reason: str
    """Why it is pending or unknown, with the next step."""
    scanned_at: float | None
    counts: dict[Severity, int]
    """The number of vulnerabilities by severity, the highest first."""
    violations: list[str]
    """The vulnerabilities that the policy objects to, and that have no exception."""
    is_affected: bool | None = None
    """Whether it has the vulnerability that the request names. Null if that is unknown."""


class FindingView(ApiModel):
    """A vulnerability in one package."""

    id: str
    aliases: list[str]
    severity: Severity
    package: str
    version: str
    type: str
    fixed_in: list[str]
    path: str
    url: str
    platform: str


class ScanView(ScanSummary):
    """An image's scan with all its findings. Unless the status is `clean` or `vulnerable`, there may be more."""

    platforms: list[str]
    """The platforms that have an SBOM."""
    findings: list[FindingView]


class ScanRequest(RequestModel):
    """A request to scan an image in the registry, or a service's image."""

    image: str = Field(min_length=1, max_length=512)
    stack: str = Field(default="", max_length=64)
    """The stack that waits for the scan. Stacks take turns."""


class DatabaseView(ApiModel):
    """The state of the vulnerability database."""

    digest: str | None
    built_at: float | None
    is_stale: bool
    candidate: str | None
    """The digest of a database that the scanner has yet to check."""
    database_problem: str
    """Why the last download or import failed."""
    scanner_problem: str
    """Why no scan can run."""
    version_problem: str
    """Why the configured grype is too old for the database."""
    version_note: str = ""
    """Set if the database has compatible additions that the configured grype ignores."""


class DatabasePartView(ApiModel):
    """An uploaded part of a database archive."""

    digest: str


class DatabaseImportRequest(RequestModel):
    """The digests of the uploaded parts of a database archive, in order."""

    parts: list[str] = Field(min_length=1, max_length=1_000)
