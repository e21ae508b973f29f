"""Wait for vulnerability scans, and format their findings as SARIF 2.1.0."""

import sys
from collections.abc import Sequence
from http import HTTPStatus
from typing import TYPE_CHECKING
from urllib.parse import quote

from swarmlet.cli.output import ProgressPrinter
from swarmlet.cli.waiting import poll_until_timeout
from swarmlet.client import ApiClient, ApiError
from swarmlet.errors import ActionFailed
from swarmlet.features.scanning.endpoints import GET_SCAN, REQUEST_SCAN, ScanQuery
from swarmlet.features.scanning.schema import ScanRequest
from swarmlet.model.scans import IMAGE_SCANS, ScanStatus, Severity

if TYPE_CHECKING:
    from swarmlet.features.scanning.schema import ScanView

SCAN_TIMEOUT_S = 1800.0
"""How long to wait for a scan without any progress. The first scan also downloads and unpacks the database."""
SARIF_RATINGS = {
    Severity.NEGLIGIBLE: ("note", "0.1"),
    Severity.LOW: ("note", "2.0"),
    Severity.MEDIUM: ("warning", "5.5"),
    Severity.HIGH: ("error", "8.0"),
    Severity.CRITICAL: ("error", "9.5"),
    Severity.UNRATED: ("warning", ""),
}
"""For each severity, the SARIF level and the score by which GitHub sorts results."""
GRYPE_URL = "https://github.com/anchore/grype"


def wait_for_scan(client: ApiClient, image: str, *, may_request: bool = True) -> "ScanView":
    """Return an image's scan. If it is not current, request one if the caller may, and wait for it."""
    view = client.latest.call(GET_SCAN, query=ScanQuery(image=image))
    if may_request and view.status in (ScanStatus.PENDING, ScanStatus.UNKNOWN):
        _request_scan(client, image)

    progress = ProgressPrinter()
    shown_reasons = set[str]()
    for view in poll_until_timeout(
        lambda: client.latest.call(GET_SCAN, query=ScanQuery(image=image)),
        timeout_s=None,
        progress=progress,
        stall_s=SCAN_TIMEOUT_S,
    ):
        if view.status is not ScanStatus.PENDING:
            return view
        # Print each reason once, on standard error, because standard output may be reserved for an SBOM.
        if view.reason not in shown_reasons:
            shown_reasons.add(view.reason)
            progress.measure(view.reason)  # a new reason counts as progress, and restarts the timeout
            print(f"{image.partition('@')[0]}: {view.reason}", file=sys.stderr, flush=True)
    raise ActionFailed("ScanPending", f"the scan of {image} continues: see 'swarmlet image db inspect'")


def scan_refused_images(client: ApiClient, stack: str, refused: Sequence[str]) -> None:
    """Request and wait for the missing scans that made the cluster refuse a change. `refused` has their store keys."""
    images = dict.fromkeys(key.removeprefix(IMAGE_SCANS) for key in refused)
    # Request all scans before waiting for any. Otherwise another stack's scan would start between each two.
    for image in images:
        _request_scan(client, image, stack)
    for image in images:
        wait_for_scan(client, image, may_request=False)


def _request_scan(client: ApiClient, image: str, stack: str = "") -> None:
    """Request a scan. Refusals are ignored, because the scan's status then tells the user why there is no result."""
    try:
        client.call(REQUEST_SCAN, body=ScanRequest.model_construct(image=image, stack=stack))
    except ApiError as error:
        if error.problem.status not in (HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT):
            raise


def format_sarif(view: "ScanView") -> dict[str, object]:
    """Return a scan as a SARIF log. An incomplete scan is an unsuccessful invocation, so it does not pass for clean."""
    rules = {}
    results = []
    for finding in view.findings:
        level, score = SARIF_RATINGS[finding.severity]
        names = ", ".join((finding.id, *finding.aliases))
        rules[finding.id] = {
            "id": finding.id,
            "shortDescription": {"text": f"{names} ({finding.severity})"},
            **({"helpUri": finding.url} if finding.url.startswith("https://") else {}),
            "properties": {"security-severity": score} if score else {},
        }

        fix = f"fixed in {', '.join(finding.fixed_in)}" if finding.fixed_in else "no fix is known"
        location = {"artifactLocation": {"uri": quote(finding.path.lstrip("/") or finding.package)}}
        results.append(
            {
                "ruleId": finding.id,
                "level": level,
                "message": {"text": f"{finding.package} {finding.version} in {view.image} has {names}; {fix}"},
                "locations": [{"physicalLocation": {**location, "region": {"startLine": 1}}}],
            }
        )

    problems = [{"level": "error", "message": {"text": view.reason}}] if view.reason else []
    run = {
        "tool": {"driver": {"name": "grype", "informationUri": GRYPE_URL, "rules": list(rules.values())}},
        "invocations": [{"executionSuccessful": not problems, "toolExecutionNotifications": problems}],
        "results": results,
    }
    return {"$schema": "https://json.schemastore.org/sarif-2.1.0.json", "version": "2.1.0", "runs": [run]}
