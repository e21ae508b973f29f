"""`depends_on` becomes a start order, and a Job waits for its dependencies by itself."""

from swarmlet.features.kubernetes.core import KubernetesExport
from tests.features.kubernetes.core.kubernetes_builders import exported, notes_of, only_manifest

SHOP = """
services:
  db: {image: x, healthcheck: {test: [CMD, check]}}
  cache: {image: x}
  migrate: {image: x, depends_on: {db: {condition: service_healthy}, cache: {condition: service_started}}}
  web: {image: x, depends_on: {migrate: {condition: service_completed_successfully}}}
"""


def list_order(found: KubernetesExport) -> set[tuple[str, str, str]]:
    order = set()
    for workload in found.workloads:
        order.update((workload.services[0], entry.pod, entry.condition) for entry in workload.dependencies)
    return order


def test_the_export_has_the_order_and_its_conditions() -> None:
    found = exported(SHOP)

    assert list_order(found) == {
        ("migrate", "cache", "service_started"),
        ("migrate", "db", "service_healthy"),
        ("web", "migrate", "service_completed_successfully"),
    }
    assert [workload.services for workload in found.workloads if workload.must_complete] == [("migrate",)]


def test_a_job_waits_for_names_that_resolve_only_once_its_conditions_are_met() -> None:
    found = exported(SHOP)

    (wait,) = only_manifest(found, "Job")["spec"]["template"]["spec"]["initContainers"]

    assert wait["command"][-2:] == ["cache-started", "db-ready"]
    assert only_manifest(found, "Service", "cache-started")["spec"]["publishNotReadyAddresses"]
    assert "publishNotReadyAddresses" not in only_manifest(found, "Service", "db-ready")["spec"]
    assert "depends_on" not in notes_of(found, "breaks")


def test_a_job_after_a_job_is_reported() -> None:
    seed = "  seed: {image: x, restart: 'no', depends_on: {migrate: {condition: service_completed_successfully}}}"

    assert "seed: depends_on: may fail for good unless it is applied after migrate" in notes_of(
        exported(SHOP + seed), "breaks"
    )


def test_nothing_waits_for_a_service_that_starts_no_pod() -> None:
    found = exported("""
        services:
          idle: {image: x, deploy: {replicas: 0}}
          nightly: {image: x, x-swarmlet: {job: {schedule: "@daily"}}}
          once: {image: x, restart: "no", depends_on: [idle, nightly]}
    """)

    assert list_order(found) == set()
    assert "initContainers" not in only_manifest(found, "Job")["spec"]["template"]["spec"]


def test_pods_that_depend_on_each_other_do_not_wait_for_ever() -> None:
    found = exported("""
        services:
          db: {image: x, x-swarmlet: {pod: main}}
          migrate: {image: x, depends_on: [db]}
          web: {image: x, x-swarmlet: {pod: main}, depends_on: {migrate: {condition: service_completed_successfully}}}
    """)

    assert list_order(found) == {("migrate", "main-pod", "service_started")}
    assert "since they depend on each other" in notes_of(found, "breaks")


def test_an_omitted_dependency_has_no_workload() -> None:
    found = exported("services: {db: {image: x, user: unknown}, web: {image: x, depends_on: [db]}}")

    (web,) = found.workloads

    assert [(entry.pod, entry.workload) for entry in web.dependencies] == [("db", "")]
