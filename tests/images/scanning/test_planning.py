"""The scanner's choice of work: nothing without need, and little while something is unreachable."""

from collections import Counter

from swarmlet.images.scanning.planning import (
    Action,
    build_scan_request,
    build_scanner_update,
    count_failure,
    plan_next_step,
)
from swarmlet.model.scans import PlatformScan, ScanStatus, VulnerabilityDatabase
from swarmlet.model.transaction import Delete, Transaction
from swarmlet.workloads.admission.policies.vulnerabilities import assess_image, get_scanner_state, list_running_images
from tests.images.scanning.scan_builders import (
    ARCHITECTURES,
    NEW,
    OLD,
    REPOSITORY,
    a_scanning_cluster,
    set_database,
    set_scan,
)
from tests.workloads.controllers.controllers_builders import FakeCluster
from tests.workloads.controllers.policy_builders import parse_app

DAY_S = 86_400


def running(action: str = "warn") -> FakeCluster:
    cluster = a_scanning_cluster(action)
    cluster.deploy(parse_app(f"image: {OLD}").spec)
    return cluster


def due(cluster: FakeCluster, architectures: tuple[str, ...] = ARCHITECTURES) -> Action | None:
    step = plan_next_step(cluster.state, architectures, cluster.now)
    return step.action if step and step.due_at <= cluster.now else None


def fail_for_a_day(cluster: FakeCluster) -> Counter[Action]:
    """Let every step fail, and count them."""
    attempts, now = Counter[Action](), cluster.now
    while (step := plan_next_step(cluster.state, ARCHITECTURES, now)) and step.due_at < cluster.now + DAY_S:
        now, field = (
            max(now, step.due_at),
            "database_failure" if step.action is Action.CHECK_DATABASE else "tool_failure",
        )
        failure = count_failure(getattr(get_scanner_state(cluster.state), field), "unreachable", now)
        assert cluster.commit(build_scanner_update(cluster.state, "", **{field: failure}))
        attempts[step.action] += 1
    return attempts


def test_nothing_is_planned_for_unused_images_or_under_an_ignoring_policy() -> None:
    for cluster in (a_scanning_cluster("warn"), running("ignore")):
        assert plan_next_step(cluster.state, ARCHITECTURES, cluster.now) is None


def test_unreachable_database_costs_a_dozen_requests_on_the_first_day_and_starts_no_tool() -> None:
    cluster = running()

    assert fail_for_a_day(cluster) == {Action.CHECK_DATABASE: 12}
    assessment = assess_image(cluster.state, OLD, cluster.now)
    assert assessment.status is ScanStatus.UNKNOWN
    assert "(unreachable)" in assessment.reason and "swarmlet image db import" in assessment.reason


def test_unreachable_scanner_images_back_off_without_further_downloads() -> None:
    cluster = running()
    assert cluster.commit(build_scanner_update(cluster.state, candidate=VulnerabilityDatabase(digest="new")))

    assert fail_for_a_day(cluster) == {Action.ACCEPT_DATABASE: 12}
    assert assess_image(cluster.state, OLD, cluster.now).status is ScanStatus.UNKNOWN


def test_request_ends_the_backoff() -> None:
    cluster = running()
    fail_for_a_day(cluster)

    assert cluster.commit(build_scan_request(cluster.state, NEW, cluster.now))

    assert due(cluster) is Action.CHECK_DATABASE
    assert assess_image(cluster.state, NEW, cluster.now).status is ScanStatus.PENDING


def test_running_image_is_scanned_again_for_a_new_database_architecture_or_a_deleted_report() -> None:
    cluster = running()
    set_database(cluster)
    set_scan(cluster, OLD)
    assert due(cluster) is None and build_scan_request(cluster.state, OLD, cluster.now).operations == ()

    assert due(cluster, ("amd64", "arm64")) is Action.SCAN
    set_scan(cluster, OLD, database="yesterday")
    assert due(cluster) is Action.SCAN
    set_scan(cluster, OLD, platforms=(PlatformScan(subject="a", platform="", sbom="deleted"),))
    assert due(cluster) is Action.SCAN


def test_image_of_replaced_tasks_no_longer_counts_as_running() -> None:
    cluster = running()
    cluster.settle()

    cluster.deploy(parse_app(f"image: {NEW}").spec)
    assert list(list_running_images(cluster.state).values()) == [[NEW, OLD]]
    cluster.settle()
    assert list(list_running_images(cluster.state).values()) == [[NEW]]


def test_scan_is_forgotten_with_its_image() -> None:
    cluster = a_scanning_cluster()
    set_scan(cluster, OLD)

    assert cluster.commit(Transaction((), (Delete(f"image-manifests/{REPOSITORY}@{OLD.partition('@')[2]}"),)))

    assert due(cluster) is Action.FORGET
