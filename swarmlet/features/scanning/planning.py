"""Decide which node scans and what it does next. No I/O.

Nothing is downloaded or started until an image needs a scan. Every failure is stored with the time of its next retry,
so the backoff survives restarts and every node can report the cause.
"""

from collections.abc import Iterator, Mapping
from enum import Enum, auto

from msgspec import Struct

from swarmlet._util.backoff import Backoff
from swarmlet.errors import escape_unprintable
from swarmlet.model.frozen import FieldOf
from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import NodeId, stack_of
from swarmlet.model.objects import DesiredTaskState
from swarmlet.model.observed import Liveness, NodeUsage, ObservedState, Phase
from swarmlet.model.policy import VulnerabilityAction
from swarmlet.model.scans import IMAGE_SCANS, SCANNER, ImageScan, ScanFailure, ScannerState, ScanStatus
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
TURN_RETENTION_S = 86_400
FREE_MEMORY_UNIT_BYTES = 256 << 20
"""Smaller differences in free memory do not count when the scanner is chosen."""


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
    stack: str | None = None
    """The stack that a scan is charged to. The scanner serves stacks in rotation (see `end_turn`)."""


def list_scanners(state: ClusterState, observed: ObservedState) -> list[NodeId]:
    """Return the nodes that could scan: the live voters with Podman."""
    scanners = []
    for node_id, node in observed.nodes.items():
        is_live = node.liveness in (Liveness.ALIVE, Liveness.SUSPECT)
        has_podman = node.facts and node.facts.runtime == "podman"
        if is_live and has_podman and state.role_of(node_id) is NodeRole.VOTER:
            scanners.append(node_id)
    return sorted(scanners)


def may_scan(state: ClusterState, observed: ObservedState, node: NodeId) -> bool:
    """Return whether a node is the cluster's scanner, or should become it because it has the most free memory.

    If every voter has reported a lack of memory or disk space, all of them keep trying. Nodes may disagree about free
    memory, which they learn by gossip, so a node scans only after it has recorded itself as the scanner in the store.
    """
    scanner = get_scanner_state(state)
    candidates = list_scanners(state, observed)

    def score_free_memory(candidate: NodeId) -> int:
        facts = observed.nodes[candidate].facts
        usage = observed.usage.get(candidate, NodeUsage())
        assert facts is not None
        used_bytes = sum(kibibytes for _, kibibytes in usage.tasks.values()) * 1024
        free_bytes = facts.memory_bytes - used_bytes - count_unused_reservations(state, observed, candidate)
        free_units = free_bytes // FREE_MEMORY_UNIT_BYTES
        if candidate != scanner.node:
            return free_units
        # Favour the current scanner by doubling its score, because a successor would have to unpack the database again.
        credited_units = max(free_units, 2)  # doubling a score near zero would give no advantage
        return 2 * credited_units

    # `shortages` has the nodes that have reported a lack of memory or disk space.
    best = max((id_ for id_ in candidates if id_ not in scanner.shortages), key=score_free_memory, default=None)
    if node not in candidates:
        return False
    if best is None:
        return True  # every candidate lacks memory or disk space, so all of them keep trying
    # The current scanner continues until the best candidate has taken over.
    return node in (scanner.node, best)


def count_unused_reservations(state: ClusterState, observed: ObservedState, node: NodeId) -> int:
    """Return the bytes of memory that the scheduler has promised to a node's tasks, and that they do not use yet."""
    unused_bytes = 0
    for task in state.tasks_on(node):
        status = observed.status_of(task)
        usage = observed.usage_of(node, task.id)
        if task.desired is DesiredTaskState.RUN and (status is None or status.phase is not Phase.EXITED):
            unused_bytes += max(0, task.template.reservations.memory_bytes - (usage.memory_bytes if usage else 0))
    return unused_bytes


def describe_shortage(state: ClusterState, observed: ObservedState) -> str:
    """Return what each voter lacks if none has the memory and disk space to scan, or else an empty string."""
    shortages = get_scanner_state(state).shortages
    candidates = list_scanners(state, observed)
    some_voter_has_room = any(node not in shortages for node in candidates)
    if some_voter_has_room:
        return ""
    return "; ".join(f"{observed.nodes[node].name} {shortages[node]}" for node in candidates)


def list_architectures(observed: ObservedState) -> tuple[str, ...]:
    """Return the architectures of the nodes, as images name them."""
    machines = (node.facts.architecture for node in observed.nodes.values() if node.facts)
    return tuple(sorted(set(map(normalize_architecture, machines)) - {""}))


def plan_next_step(
    state: ClusterState, architectures: tuple[str, ...], now: float, turns: Mapping[str, float] = {}
) -> Step | None:
    """Return the most urgent step that is due, or else the step that is due soonest.

    Among the scans that are due, the stack with the earliest time in `turns` goes first (see `end_turn`).
    """

    def rank(step: Step) -> tuple[float, float]:
        """Rank all due steps as due now, so that the turn decides. A step that belongs to no stack goes first."""
        return max(step.due_at, now), 0.0 if step.stack is None else turns.get(step.stack, 0.0)

    return min(_list_steps(state, architectures), key=rank, default=None)


def end_turn(turns: Mapping[str, float], stack: str, started_at: float, now: float) -> dict[str, float]:
    """Return the stacks' places in the scan queue after one stack's scan. A place is a time; the earliest goes first.

    The stack's new place lies as far in the future as its scan took, so other stacks get the scanner for as long. With
    plain round robin, a stack with slow scans would delay every single image of another stack's deploy.
    """
    recent = {name: turn for name, turn in turns.items() if turn > now - TURN_RETENTION_S}
    return recent | {stack: now + (now - started_at)}


def build_scan_request(state: ClusterState, image: str, stack: str, now: float) -> Transaction:
    """Request a scan of a pinned image unless its result is current, and end any backoff that would delay it."""
    assessment = assess_image(state, image, now)
    scanner = get_scanner_state(state)
    if (scan := assessment.scan) is None:  # the image is not in the cluster's registry, so it cannot be scanned
        return Transaction((), ())
    # There is nothing to write either if the result is current, and its reports are still in the registry.
    if assessment.status in (ScanStatus.CLEAN, ScanStatus.VULNERABLE) and has_referrers(state, scan):
        return Transaction((), ())
    # Add the stack to those that wait for the scan. A recorded failure delays the next attempt, so clear all failures.
    requested = scan.model_copy(update={"requested_by": tuple(sorted({*scan.requested_by, stack})), "failure": None})
    stored = state.tables[IMAGE_SCANS].objects.get(f"{scan.repository}@{scan.digest}")
    transaction = build_write(requested, stored, f"scan of {image} requested")
    if scanner.database_failure is None and scanner.tool_failure is None:
        return transaction
    return transaction.merge(build_scanner_update(state, database_failure=None, tool_failure=None))


def build_scanner_update(state: ClusterState, reason: str = "", **fields: FieldOf[ScannerState]) -> Transaction:
    """Change fields of the `ScannerState`, unless it has changed since this state."""
    after = get_scanner_state(state).model_copy(update=fields)
    return build_write(after, state.tables[SCANNER].objects.get("state"), reason)


def build_takeover(state: ClusterState, node: NodeId, grype_image: str) -> Transaction | None:
    """Build the transaction that makes a node the scanner and records its grype image, or None if both are recorded."""
    scanner = get_scanner_state(state)
    if (scanner.node, scanner.grype_image) == (node, grype_image) and node not in scanner.shortages:
        return None
    # Forget the shortages of this node, which is taking over, and of nodes that have left the cluster.
    shortages = {}
    for other, shortage in scanner.shortages.items():
        is_member = state.role_of(other) is not None
        if other != node and is_member:
            shortages[other] = shortage
    fields: dict[str, object] = {"node": node, "shortages": shortages, "grype_image": grype_image}
    # A different grype image may accept a database that the previous image rejected, so clear the failures.
    if scanner.grype_image not in ("", grype_image):
        fields |= {"checked_at": 0.0, "database_failure": None, "tool_failure": None}
        fields |= {"version_problem": "", "version_note": ""}
    return build_scanner_update(state, reason="", **fields)


def has_referrers(state: ClusterState, scan: ImageScan) -> bool:
    """Return whether a scan's SBOMs and reports are still in the registry. Users can delete them."""
    manifests = state.image_manifests.get(scan.repository, {})
    for platform in scan.platforms:
        for digest in (platform.sbom, platform.report):
            if digest and digest not in manifests:
                return False
    return True


def count_failure(previous: ScanFailure | None, reason: str, now: float) -> ScanFailure:
    """Return the record of another consecutive failure."""
    count = previous.count + 1 if previous else 1
    reason = escape_unprintable(reason)[:REASON_CHARS_MAX]
    return ScanFailure(reason=reason, count=count, retry_at=now + RETRY.delay_s(count))


def _list_steps(state: ClusterState, architectures: tuple[str, ...]) -> Iterator[Step]:
    """Yield all steps, the most urgent first."""
    scanner = get_scanner_state(state)

    # Pair each scan with every stack that needs it, because the stack has requested the scan or runs the image.
    needed_scans = list[tuple[ImageScan, str]]()
    for stored in state.tables[IMAGE_SCANS].objects.values():
        scan = stored.value
        if scan.digest not in state.image_manifests.get(scan.repository, ()):
            yield Step(Action.FORGET, scan=scan)
        else:
            needed_scans += ((scan, stack) for stack in scan.requested_by)
    for service, images in list_running_images(state).items():
        scans = list(filter(None, (get_scan(state, image) for image in images)))
        if scans and get_vulnerability_policy(state, stack_of(service)).action != VulnerabilityAction.IGNORE:
            needed_scans += ((scan, stack_of(service)) for scan in scans)

    # After syft or grype could not be started, the steps that run them wait for the retry. Otherwise this is 0.
    tools_due_at = _retry_time(scanner.tool_failure)
    if scanner.candidate is not None:  # a new database waits for grype to validate it
        yield Step(Action.ACCEPT_DATABASE, tools_due_at)
    elif needed_scans:  # no database is downloaded until an image needs a scan
        yield Step(Action.CHECK_DATABASE, scanner.next_check_at)

    # Scan an image on request, after a failure, or when its result is outdated: the database has changed, a node with a
    # new architecture has joined, or the stored reports were deleted.
    for scan, stack in needed_scans:
        is_outdated = scanner.database is not None and (
            scan.database != scanner.database.digest
            or not set(architectures) <= set(scan.architectures)
            or not has_referrers(state, scan)
        )
        needs_retry = scan.failure is not None and scanner.database is not None
        if scan.requested_by or is_outdated or needs_retry:
            yield Step(Action.SCAN, max(tools_due_at, _retry_time(scan.failure)), scan, stack)


def _retry_time(failure: ScanFailure | None) -> float:
    return failure.retry_at if failure else 0.0
