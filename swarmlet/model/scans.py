"""The records of vulnerability scanning: the database, and the result for each image.

SBOMs and full reports are referrers in the registry. Users can push referrers too, so only the digests in these records
are trusted. Times are in seconds since the Unix epoch.
"""

import re
from enum import StrEnum

from pydantic import Field

from swarmlet.model.frozen import FrozenModel, StoredModel
from swarmlet.model.ids import NodeId
from swarmlet.model.texts import EncryptedText, PublicLocation, PublicName

IMAGE_SCANS = "image-scans/"
SCANNER = "scanner/"
DATABASE_AGE_MAX_S = 5 * 86_400
"""The age at which a vulnerability database is too old to use. The scanner, grype, has the same limit."""
DATABASE_CHECK_INTERVAL_S = 6 * 3600
SCAN_PENDING = "scan-pending"
"""The rule name of an admission refusal that only awaits a scan. The refusal's object is the key of the `ImageScan`."""
REASON_SEPARATOR = "; also, "
"""Joins the reasons why an image is unknown: first the database's problem, then the scan's."""
IMPORT_HINT = "import one with 'swarmlet image db import FILE'"


class Severity(StrEnum):
    """The severity of a vulnerability, in ascending order."""

    NEGLIGIBLE = "negligible"
    LOW = "low"
    MEDIUM = "medium"
    HIGH = "high"
    CRITICAL = "critical"
    UNRATED = "unrated"
    """The database has no rating. The vulnerability may be critical, so it counts as above every threshold."""

    @property
    def rank(self) -> int:
        """The position in ascending order."""
        return list(Severity).index(self)


class ScanStatus(StrEnum):
    """What is known about an image's vulnerabilities."""

    PENDING = "pending"
    UNKNOWN = "unknown"
    """The image may have more vulnerabilities than were found."""
    VULNERABLE = "vulnerable"
    CLEAN = "clean"


class Finding(FrozenModel):
    """A vulnerability in one package, as grype reports it."""

    id: str
    aliases: tuple[str, ...] = ()
    severity: Severity
    package: str
    version: str
    type: str
    fixed_in: tuple[str, ...] = ()
    path: str = ""
    url: str = ""
    platform: str = ""


class ScanReport(FrozenModel):
    """The content of a report's blob."""

    findings: tuple[Finding, ...] = ()
    gap: str = ""
    """Why the findings may be incomplete."""


class FindingGroup(FrozenModel):
    """The vulnerabilities of an image that policies treat alike."""

    severity: Severity
    is_fixable: bool
    vulnerabilities: PublicName
    """`ID[/ALIAS…]` entries, separated by spaces. One string is compact, and every node keeps thousands in memory."""


class ScanFailure(FrozenModel):
    """The last of one or more consecutive failures."""

    reason: EncryptedText
    count: int
    retry_at: float


class PlatformScan(FrozenModel):
    """The digests of one platform's image manifest, and of the SBOM and scan report that are attached to it."""

    subject: PublicName
    platform: PublicName
    sbom: PublicName
    report: PublicName = ""


class ImageScan(StoredModel, key=IMAGE_SCANS + "{repository}@{digest}"):
    """The latest scan of an image or an index."""

    repository: PublicLocation
    digest: PublicName
    requested_by: tuple[PublicName, ...] = ()
    """The stacks that wait for this scan. The empty name stands for users of the whole cluster."""
    failure: ScanFailure | None = None
    scanned_at: float = 0.0
    database: PublicName = ""
    """The digest of the database that was used. Empty if there was none."""
    architectures: tuple[PublicName, ...] = ()
    """The CPU architectures of the cluster's nodes at the time of the scan."""
    platforms: tuple[PlatformScan, ...] = ()
    groups: tuple[FindingGroup, ...] = ()
    """The most severe first."""
    new: PublicName = ""
    """The vulnerabilities that the image's first scan did not find, separated by spaces."""
    gap: EncryptedText = ""
    """Why the findings may be incomplete."""


class VulnerabilityDatabase(FrozenModel):
    """An archive of grype's database in the registry."""

    digest: PublicName
    """The digest of the artifact's manifest. Its layers, concatenated, are the archive."""
    built_at: float = 0.0
    """When the database was built. It is 0 until grype has accepted the database."""


class ScannerState(StoredModel, key=SCANNER + "state"):
    """The vulnerability database, and the failures that affect all scans."""

    database: VulnerabilityDatabase | None = None
    candidate: VulnerabilityDatabase | None = None
    """Downloaded or imported, but not yet accepted by grype."""
    checked_at: float = 0.0
    """When the last check for a newer database succeeded."""
    database_failure: ScanFailure | None = None
    """The last failure to download or accept a database."""
    tool_failure: ScanFailure | None = None
    """The last failure that prevents all scans, such as a scanning tool that cannot be started."""
    node: NodeId | None = None
    """The voter that scans, and holds the unpacked database."""
    shortages: dict[NodeId, EncryptedText] = Field(default_factory=dict)
    """For each voter that could not run a scan, the resource that it lacked."""
    grype_image: PublicLocation = ""
    version_problem: EncryptedText = ""
    """Why `grype_image` is too old for the last database that it was given."""
    version_note: EncryptedText = ""
    """Set if the database has compatible additions that `grype_image` ignores."""

    @property
    def next_check_at(self) -> float:
        """When to look for a newer database, provided that an image needs one."""
        return self.database_failure.retry_at if self.database_failure else self.checked_at + DATABASE_CHECK_INTERVAL_S


def to_rule_name(name: str) -> str:
    """Return the name under which a vulnerability gets a policy exception. Other rule names stay unchanged."""
    return re.sub("[:.]", "-", name.lower()) if is_vulnerability_id(name) else name


def is_vulnerability_id(name: str) -> bool:
    """Return whether a name looks like `CVE-2019-10906`, `GHSA-462w-v97r-4m45` or `RHSA-2024:1234`."""
    return re.fullmatch(r"ghsa(-\w{4}){3}|[a-z][a-z0-9-]*-\d{3}[\w:.-]*", name, re.IGNORECASE | re.ASCII) is not None
