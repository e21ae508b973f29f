"""Read the output of syft and grype, and summarize it for the store. No I/O.

grype succeeds with no findings when it could not check anything. Such a scan gets a `gap` here, which makes it unknown.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Sequence

import msgspec
from msgspec import Struct

from swarmlet.errors import quote_for_message
from swarmlet.model.scans import Finding, FindingGroup, ScanReport, Severity

SUMMARY_CHARS_MAX = 200_000
"""About 10,000 vulnerabilities, well within the store's limit for one object."""
OS_PACKAGE_TYPES = frozenset({"alpm", "apk", "deb", "portage", "rpm"})
UNSUPPORTED_DISTRIBUTION_LOG = b"no OS found in the DB"
"""grype reports this only in its debug log."""
UNSUPPORTED_INVENTORY = msgspec.json.encode(
    {
        "artifacts": [{"id": "1", "name": "libc6", "version": "1", "type": "deb"}],
        "source": {"type": "directory", "metadata": {"path": "/"}},
        "distro": {"id": "debian", "versionID": "9999"},
        "schema": {"version": "16.0.0", "url": "https://raw.githubusercontent.com/anchore/syft/main/schema/json/"},
    }
)
"""A test SBOM of a distribution that no database covers.

grype must log `UNSUPPORTED_DISTRIBUTION_LOG` for it. A release that does not would also stay silent about a real image
with an unsupported distribution, and that image would seem clean.
"""


# The fields that are read from the JSON output of syft and grype.
class _Location(Struct):
    path: str


class _Package(Struct):
    name: str
    version: str
    type: str
    locations: list[_Location] | None = None


class _Inventory(Struct):
    artifacts: list[_Package]


class _Fix(Struct):
    versions: list[str] | None = None


class _Vulnerability(Struct, rename="camel"):
    id: str
    severity: str = ""
    data_source: str = ""
    fix: _Fix | None = None


class _Match(Struct, rename="camel"):
    vulnerability: _Vulnerability
    artifact: _Package
    related_vulnerabilities: list[_Vulnerability] | None = None


class _Distribution(Struct):
    name: str = ""
    version: str = ""


class _Output(Struct):
    matches: list[_Match]
    distro: _Distribution


def parse_report(inventory: bytes, output: bytes, debug_log: bytes, platform: str) -> ScanReport:
    """Build a report from syft's JSON and from grype's JSON and log. Raises `ValueError`."""
    try:
        package_types = {package.type for package in msgspec.json.decode(inventory, type=_Inventory).artifacts}
        parsed = msgspec.json.decode(output, type=_Output)
    except msgspec.DecodeError as error:
        raise ValueError(str(error)) from error

    # grype also reports no findings when it could not check anything. `gap` explains why the result may be incomplete,
    # so that such an image is not mistaken for a clean one.
    has_os_packages = bool(package_types & OS_PACKAGE_TYPES)
    should_have_os_packages = parsed.distro.name not in ("", "busybox")  # BusyBox has no package manager
    gap = ""
    if not package_types:
        gap = "syft recognized no package in it: keep the package manager's metadata in the image"
    elif should_have_os_packages and not has_os_packages:
        gap = "syft recognized its distribution but none of its packages: keep the package manager's metadata"
    elif has_os_packages and not parsed.distro.name:
        gap = "its distribution is not recognized: keep /etc/os-release, or use another base image"
    elif has_os_packages and UNSUPPORTED_DISTRIBUTION_LOG in debug_log:
        name = quote_for_message(f"{parsed.distro.name} {parsed.distro.version}".strip()[:60])
        gap = f"the vulnerability database does not cover its distribution {name}: use another base image"
    findings = (_to_finding(match, platform) for match in parsed.matches)
    return ScanReport(findings=tuple(sorted(findings, key=_severity_sort_key)), gap=gap)


def summarize_reports(reports: Sequence[ScanReport]) -> tuple[tuple[FindingGroup, ...], str]:
    """Return the findings of all platforms in groups, the most severe first, and why they may be incomplete."""
    gap = next((report.gap for report in reports if report.gap), "")
    findings: list[Finding] = []
    for report in reports:
        findings += report.findings

    # Group by (severity, has a fix). The inner dictionaries serve as ordered sets of vulnerability names.
    names_by_group: dict[tuple[Severity, bool], dict[str, None]] = defaultdict(dict)
    summary_chars = 0
    for finding in sorted(findings, key=_severity_sort_key):
        # Slashes and spaces are the summary's separators, so an id must contain neither.
        name = "/".join(re.sub(r"[^\w:.-]", "-", part) for part in (finding.id, *finding.aliases))
        group = (finding.severity, bool(finding.fixed_in))
        if name in names_by_group.get(group, ()):
            continue
        summary_chars += len(name) + 1
        if summary_chars > SUMMARY_CHARS_MAX:
            gap = "it has too many vulnerabilities to record: use a newer or smaller base image"
            break
        names_by_group[group][name] = None

    groups = (
        FindingGroup(severity=severity, is_fixable=is_fixable, vulnerabilities=" ".join(names))
        for (severity, is_fixable), names in names_by_group.items()
    )
    return tuple(groups), gap


def list_vulnerabilities(groups: Iterable[FindingGroup]) -> list[str]:
    """Return the distinct `ID[/ALIAS…]` of all groups."""
    names = []
    for group in groups:
        names += group.vulnerabilities.split()
    return list(dict.fromkeys(names))


def _to_finding(match: _Match, platform: str) -> Finding:
    vulnerability = match.vulnerability
    package = match.artifact
    severity = vulnerability.severity.lower()
    return Finding(
        id=vulnerability.id,
        aliases=tuple(sorted({related.id for related in match.related_vulnerabilities or ()} - {vulnerability.id})),
        severity=Severity(severity) if severity in set(Severity) else Severity.UNRATED,
        package=package.name,
        version=package.version,
        type=package.type,
        fixed_in=tuple(vulnerability.fix.versions or ()) if vulnerability.fix else (),
        path=package.locations[0].path if package.locations else "",
        url=vulnerability.data_source,
        platform=platform,
    )


def _severity_sort_key(finding: Finding) -> tuple[int, str, str]:
    return -finding.severity.rank, finding.id, finding.package
