"""Judge images by their recorded vulnerability scans.

- An image is clean only after a complete scan with the current database, which must not be stale.
- Only an image that a user adds to a service is blocked. Restarts, scaling and automatic rollbacks never are.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence

from msgspec import Struct

from swarmlet.model.ids import ServiceId, StackName
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.objects import SERVICES, DesiredTaskState
from swarmlet.model.policy import SecurityPolicy, VulnerabilityAction, VulnerabilityPolicy
from swarmlet.model.quantities import format_name_list
from swarmlet.model.scans import (
    DATABASE_AGE_MAX_S,
    IMAGE_SCANS,
    IMPORT_HINT,
    REASON_SEPARATOR,
    SCAN_PENDING,
    SCANNER,
    ImageScan,
    ScannerState,
    ScanStatus,
    to_rule_name,
)
from swarmlet.model.state import ClusterState
from swarmlet.model.warnings import WarningKind, WarningText
from swarmlet.workloads.admission.change import AdmissionReview, Initiator
from swarmlet.workloads.admission.policies.enforcement import effective_policy
from swarmlet.workloads.admission.policies.requirements import VULNERABILITIES
from swarmlet.workloads.admission.refusals import AdmissionRefusal, RefusalKind


class Assessment(Struct, frozen=True):
    """The current vulnerability status of an image."""

    status: ScanStatus
    reason: str = ""
    """Why the status is pending or unknown, with the user's next step."""
    scan: ImageScan | None = None
    """None if the image is not in the cluster's registry. Before the first scan, a record without results."""


def get_scanner_state(state: ClusterState) -> ScannerState:
    """Return the scanner's stored state, or an empty one."""
    stored = state.tables[SCANNER].objects.get("state")
    return stored.value if stored else ScannerState()


def get_scan(state: ClusterState, image: str) -> ImageScan | None:
    """Return the stored or an empty scan of a pinned image, or None if the image is not in the registry."""
    reference = ImageReference.parse(image) if "@" in image else None
    if reference is None or reference.digest not in state.image_manifests.get(reference.repository, ()):
        return None
    stored = state.tables[IMAGE_SCANS].objects.get(f"{reference.repository}@{reference.digest}")
    return stored.value if stored else ImageScan(repository=reference.repository, digest=reference.digest)


def get_vulnerability_policy(state: ClusterState, stack: str) -> VulnerabilityPolicy:
    """Return the vulnerability policy that applies to a stack."""
    return effective_policy(state, stack).vulnerabilities or VulnerabilityPolicy()


def list_running_images(state: ClusterState) -> dict[ServiceId, list[str]]:
    """Return each service's image, followed by other images that its tasks still use."""
    images_by_service = {}
    for id_, service in state.services.items():
        images = [service.value.spec.template.image]
        for task in state.tasks_of(id_):
            if task.value.desired is DesiredTaskState.RUN:
                images.append(task.value.template.image)
        images_by_service[id_] = list(dict.fromkeys(images))
    return images_by_service


def assess_image(state: ClusterState, image: str, now: float) -> Assessment:
    """Return whether an image is clean, vulnerable, waiting for a scan, or of unknown status."""
    scan = get_scan(state, image)
    scanner = get_scanner_state(state)
    if scan is None:
        return Assessment(ScanStatus.UNKNOWN, "it is not in the cluster's registry: add it with 'swarmlet image push'")
    database = scanner.database
    is_database_stale = database is None or now > database.built_at + DATABASE_AGE_MAX_S
    is_scan_outdated = database is not None and scan.database != database.digest

    # The status is pending while a database download or a scan is due, unless a recent failure delays the retry.
    failures = (scanner.tool_failure, scan.failure)
    recent_failure = next((failure for failure in failures if failure and now < failure.retry_at), None)
    if recent_failure is None:
        has_unchecked_database = scanner.candidate is not None
        is_database_update_due = has_unchecked_database or now >= scanner.next_check_at
        if is_database_stale and is_database_update_due:
            return Assessment(ScanStatus.PENDING, "waiting for the vulnerability database", scan)
        is_retry_due = scan.failure is not None and database is not None
        if scan.requested_by or is_scan_outdated or is_retry_due:
            return Assessment(ScanStatus.PENDING, "waiting for the scan", scan)

    # Only a complete scan with a current database gives a verdict. `scan.gap` says why a scan was incomplete.
    reasons = []
    if is_database_stale:
        database_problem = (
            "the vulnerability database is over 5 days old" if database else "there is no vulnerability database"
        )
        cause = f" ({scanner.database_failure.reason})" if scanner.database_failure else ""
        reasons.append(f"{database_problem}{cause}: {IMPORT_HINT}")
    needs_scan = is_database_stale or is_scan_outdated or scan.requested_by or scan.failure
    if recent_failure is not None and needs_scan:
        reasons.append(recent_failure.reason)
    if reasons or scan.gap:
        return Assessment(ScanStatus.UNKNOWN, REASON_SEPARATOR.join(reasons) or scan.gap, scan)
    has_findings = bool(scan.groups)
    return Assessment(ScanStatus.VULNERABLE if has_findings else ScanStatus.CLEAN, "", scan)


def find_violations(state: ClusterState, service: ServiceId, scan: ImageScan, now: float) -> list[str]:
    """Return the vulnerabilities, as `ID[/ALIAS…]`, that the service's policy objects to and has no exception for."""
    stack, _, service_name = service.partition(".")
    policy = get_vulnerability_policy(state, stack)
    excepted_rules = _excepted_rules(effective_policy(state, stack), service_name, now)
    if policy.action is VulnerabilityAction.IGNORE or VULNERABILITIES in excepted_rules:
        return []

    violations = []
    # A scan groups its findings by severity and by whether a fix exists.
    for group in scan.groups:
        is_severe = group.severity.rank >= policy.severity.rank
        if not is_severe or (policy.only_fixable and not group.is_fixable):
            continue
        for vulnerability in group.vulnerabilities.split():
            if not excepted_rules or not _is_excepted(vulnerability, excepted_rules):
                violations.append(vulnerability)
    return violations


def name_vulnerabilities(vulnerabilities: Sequence[str]) -> list[str]:
    """Return the best known name of each `ID[/ALIAS…]`: its only alias, which is usually a CVE, or else its id."""
    names = []
    for vulnerability in vulnerabilities:
        id_, *aliases = vulnerability.split("/")
        names.append(aliases[0] if len(aliases) == 1 else id_)
    return list(dict.fromkeys(names))


def check_vulnerabilities(review: AdmissionReview) -> Iterator[AdmissionRefusal]:
    """Reject a new image that a blocking policy objects to, or whose vulnerabilities are unknown."""
    if review.initiator is not Initiator.PERSON:
        return  # the cluster's own changes, such as autoscaling and automatic rollbacks, are never blocked
    for id_, spec in review.change.services.items():
        if spec.template.image not in review.context.unbuilt:  # a dry run builds nothing that could be scanned
            yield from check_image(review.state, id_, spec.template.image, review.now)


def check_image(
    state: ClusterState, id_: ServiceId, image: str, now: float, exception_duration: str = "30d"
) -> Iterator[AdmissionRefusal]:
    """Yield a refusal if the stack's policy blocks vulnerable images and this image is not known to be acceptable.

    The image that the service already has is always allowed.
    """
    stack, _, service_name = id_.partition(".")
    stored = state.services.get(id_)
    if stored is not None and stored.value.spec.template.image == image:
        return
    if get_vulnerability_policy(state, stack).action is not VulnerabilityAction.BLOCK:
        return
    if VULNERABILITIES in _excepted_rules(effective_policy(state, stack), service_name, now):
        return

    # The policy blocks, and no exception covers the service. So an image without a verdict is refused too.
    assessment = assess_image(state, image, now)
    if assessment.scan is not None and assessment.status is ScanStatus.PENDING:
        message = f"'{id_}' needs a vulnerability scan: run 'swarmlet image scan {image}', then try again"
        yield AdmissionRefusal(SCAN_PENDING, assessment.scan.key, message, RefusalKind.CONFLICT)
        return

    if assessment.scan is None or assessment.status is ScanStatus.UNKNOWN:
        rule = VULNERABILITIES
        problem = f"the vulnerabilities of its image are unknown, as {assessment.reason}"
    elif names := name_vulnerabilities(find_violations(state, id_, assessment.scan, now)):
        rule = names[0]  # an exception can name a single vulnerability, so suggest one for the first
        problem = f"its image has {format_name_list(names)}; see 'swarmlet image scan {image}'"
    else:
        return
    message = (
        f"'{id_}' breaks the policy rule {VULNERABILITIES}: {problem}. "
        f"An admin can allow it: swarmlet policy allow {id_} {rule} --for {exception_duration}"
    )
    yield AdmissionRefusal(f"policy:{VULNERABILITIES}", SERVICES + id_, message, key="image")


def vulnerability_warnings(
    before: ClusterState, state: ClusterState, stack: StackName, now: float
) -> Iterator[WarningText]:
    """Yield a deploy's warnings about those of the stack's images that are in the cluster's registry.

    Services whose images lack a verdict for the same reason share one warning.

    Args:
        state: The cluster after the deploy.
    """
    if not state.image_manifests or get_vulnerability_policy(state, stack).action is VulnerabilityAction.IGNORE:
        return
    services_by_problem: dict[str, list[str]] = defaultdict(list)
    for id_, service in sorted(state.services.items()):
        if service.value.stack != stack:
            continue
        assessment = assess_image(state, service.value.spec.template.image, now)
        if assessment.scan is None:
            continue
        if names := name_vulnerabilities(find_violations(state, id_, assessment.scan, now)):
            yield WarningKind.VULNERABLE_IMAGE.describe(
                f"{id_}: its image has {format_name_list(names)}: see 'swarmlet image scan {id_}'"
            )
        # Every new image lacks a verdict at first, so repeating that would teach users to ignore warnings.
        if stack in before.stacks:
            continue
        if assessment.status is ScanStatus.UNKNOWN:
            services_by_problem[f"vulnerabilities are unknown, as {assessment.reason}"].append(id_)
        elif assessment.status is ScanStatus.PENDING:
            services_by_problem["not scanned for vulnerabilities yet: see 'swarmlet image scan'"].append(id_)

    for problem, services in services_by_problem.items():
        yield WarningKind.UNSCANNED_IMAGE.describe(f"{format_name_list(services)}: {problem}")


def _excepted_rules(policy: SecurityPolicy, service: str, now: float) -> set[str]:
    """Return the rules and vulnerability ids for which a service, or its whole stack, has an unexpired exception."""
    rules = set()
    for exception in policy.exceptions:
        if exception.service in ("", service) and now < exception.ends_at:
            rules.add(exception.rule)
    return rules


def _is_excepted(vulnerability: str, excepted: set[str]) -> bool:
    """Return whether a vulnerability (`ID[/ALIAS…]`) has an exception, either for its id or for all of its aliases."""
    id_, *aliases = map(to_rule_name, vulnerability.split("/"))
    return id_ in excepted or (bool(aliases) and excepted.issuperset(aliases))
