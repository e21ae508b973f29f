"""Decide which node scans and what it does next. No I/O.

Nothing is downloaded or started until an image needs a scan. Every failure is stored with the time of its next retry,
so the backoff survives restarts and every node can report the cause.
"""

from collections.abc import Iterator
from enum import Enum, auto

from msgspec import Struct

from swarmlet._util.backoff import Backoff
from swarmlet.errors import escape_unprintable
from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Liveness, ObservedState
from swarmlet.model.policy import VulnerabilityAction
from swarmlet.model.scans import IMAGE_SCANS, SCANNER, ImageScan, ScanFailure, ScanStatus
from swarmlet.model.service.placement import normalize_architecture
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, build_write
from swarmlet.workloads.admission.policies.vulnerabilities import (
    assess_image,
    get_scan,
    get_scanner_state,
    get_vulnerability_policy,
    list_running_images,
)

RETRY = Backoff(60.0, 6 * 3600.0)
REASON_CHARS_MAX = 600


class Action(Enum):
    """A kind of work for the scanner."""

    ACCEPT_DATABASE = auto()
    CHECK_DATABASE = auto()
    SCAN = auto()
    FORGET = auto()
    """Delete the scan of an image that has left the registry."""


class Step(Struct, frozen=True):
    """A piece of work, and the Unix time from which it is due."""

    action: Action
    due_at: float = 0.0
    scan: ImageScan | None = None


def select_scanner(state: ClusterState, observed: ObservedState) -> NodeId | None:
    """Return the live voter with Podman that scans. It rarely changes, because it holds the unpacked database."""
    candidates = (
        id_
        for id_, node in observed.nodes.items()
        if node.liveness in (Liveness.ALIVE, Liveness.SUSPECT) and node.facts and node.facts.runtime == "podman"
    )
    return min((id_ for id_ in candidates if state.role_of(id_) is NodeRole.VOTER), default=None)


def list_architectures(observed: ObservedState) -> tuple[str, ...]:
    """Return the architectures of the nodes, as images name them."""
    machines = (node.facts.architecture for node in observed.nodes.values() if node.facts)
    return tuple(sorted(set(map(normalize_architecture, machines)) - {""}))


def plan_next_step(state: ClusterState, architectures: tuple[str, ...], now: float) -> Step | None:
    """Return the most urgent step that is due, or else the one that is due soonest."""
    return min(_list_steps(state, architectures), key=lambda step: max(step.due_at, now), default=None)


def build_scan_request(state: ClusterState, image: str, now: float) -> Transaction:
    """Request a scan of a pinned image unless its result is current, and end any backoff that would delay it."""
    assessment, scanner = assess_image(state, image, now), get_scanner_state(state)
    if (scan := assessment.scan) is None:
        return Transaction((), ())
    if assessment.status in (ScanStatus.CLEAN, ScanStatus.VULNERABLE) and has_referrers(state, scan):
        return Transaction((), ())
    requested = scan.model_copy(update={"is_requested": True, "failure": None})
    stored = state.tables[IMAGE_SCANS].objects.get(f"{scan.repository}@{scan.digest}")
    transaction = build_write(requested, stored, f"scan of {image} requested")
    if scanner.database_failure is None and scanner.tool_failure is None:
        return transaction
    return transaction.merge(build_scanner_update(state, database_failure=None, tool_failure=None))


def build_scanner_update(state: ClusterState, reason: str = "", **fields: object) -> Transaction:
    """Change fields of the `ScannerState`, unless it has changed since this state."""
    after = get_scanner_state(state).model_copy(update=fields)
    return build_write(after, state.tables[SCANNER].objects.get("state"), reason)


def has_referrers(state: ClusterState, scan: ImageScan) -> bool:
    """Return whether a scan's SBOMs and reports are still in the registry. Users can delete them."""
    manifests = state.image_manifests.get(scan.repository, {})
    return all(digest in manifests for part in scan.platforms for digest in (part.sbom, part.report) if digest)


def count_failure(previous: ScanFailure | None, reason: str, now: float) -> ScanFailure:
    """Return the record of another consecutive failure."""
    count = previous.count + 1 if previous else 1
    reason = escape_unprintable(reason)[:REASON_CHARS_MAX]
    return ScanFailure(reason=reason, count=count, retry_at=now + RETRY.delay_s(count))


def _list_steps(state: ClusterState, architectures: tuple[str, ...]) -> Iterator[Step]:
    """Yield all steps, the most urgent first."""
    scanner, wanted = get_scanner_state(state), {}
    for scan in (stored.value for stored in state.tables[IMAGE_SCANS].objects.values()):
        if scan.digest not in state.image_manifests.get(scan.repository, ()):
            yield Step(Action.FORGET, scan=scan)
        elif scan.is_requested:
            wanted[scan.key] = scan
    for service, images in list_running_images(state).items():
        scans = [scan for image in images if (scan := get_scan(state, image))]
        if scans and get_vulnerability_policy(state, service.partition(".")[0]).action != VulnerabilityAction.IGNORE:
            wanted |= {scan.key: scan for scan in scans}
    tools_due_at = _retry_time(scanner.tool_failure)
    if scanner.candidate is not None:
        yield Step(Action.ACCEPT_DATABASE, tools_due_at)
    elif wanted:
        yield Step(Action.CHECK_DATABASE, scanner.next_check_at)
    for scan in wanted.values():
        is_outdated = scanner.database is not None and (
            scan.database != scanner.database.digest
            or not set(architectures) <= set(scan.architectures)
            or not has_referrers(state, scan)
        )
        if scan.is_requested or is_outdated or (scan.failure is not None and scanner.database is not None):
            yield Step(Action.SCAN, max(tools_due_at, _retry_time(scan.failure)), scan)


def _retry_time(failure: ScanFailure | None) -> float:
    return failure.retry_at if failure else 0.0
