"""The order in which a migration applies workloads, and when it stops waiting for them."""

from typing import Any

import pytest

from swarmlet.features.kubernetes.commands.migration.core.readiness import Namespace
from swarmlet.features.kubernetes.commands.migration.core.startup import STUCK_S, Outcome, Startup
from swarmlet.model.kubernetes import ExportedDependency, ExportedWorkload

TIMEOUT_S = 300.0
CRASHING = {"containerStatuses": [{"name": "main", "state": {"waiting": {"reason": "CrashLoopBackOff"}}}]}
NOT_PULLED = {"containerStatuses": [{"name": "main", "state": {"waiting": {"reason": "ImagePullBackOff"}}}]}
PULLING = {"containerStatuses": [{"name": "main", "state": {"waiting": {"reason": "ContainerCreating"}}}]}
UNSCHEDULABLE = {"conditions": [{"type": "PodScheduled", "reason": "Unschedulable"}]}
Objects = list[dict[str, Any]]


def a_workload(name: str, *, must_complete: bool = False, **conditions: str) -> ExportedWorkload:
    dependencies = []
    for pod, condition in conditions.items():
        kind = "job" if condition == "completed_successfully" else "deployment"
        dependencies.append(ExportedDependency(pod=pod, workload=f"{kind}/{pod}", condition=f"service_{condition}"))
    return ExportedWorkload(name=name, must_complete=must_complete, dependencies=tuple(dependencies))


def a_deployment(name: str, pod_status: dict[str, Any], ready: int = 0) -> Objects:
    status = {"observedGeneration": 1, "updatedReplicas": 1, "readyReplicas": ready}
    metadata = {"name": name, "uid": name, "generation": 1}
    pod_metadata = {"name": f"{name}-1", "uid": f"{name}-1", "ownerReferences": [{"uid": name}]}
    return [
        {"kind": "Deployment", "metadata": metadata, "spec": {"replicas": 1}, "status": status},
        {"kind": "Pod", "metadata": pod_metadata, "spec": {}, "status": pod_status},
    ]


def a_job(name: str, **status: object) -> Objects:
    return [{"kind": "Job", "metadata": {"name": name, "uid": name}, "spec": {"parallelism": 1}, "status": status}]


def start(*workloads: ExportedWorkload) -> Startup:
    startup = Startup(workloads, TIMEOUT_S, stable_s=0, now=0)
    startup.advance(Namespace([]), 0)
    return startup


def test_each_workload_is_applied_once_its_own_conditions_are_met() -> None:
    startup = start(
        a_workload("deployment/web", migrate="completed_successfully"),
        a_workload("job/migrate", must_complete=True, db="healthy"),
        a_workload("deployment/agent", db="started"),
        a_workload("deployment/db"),
    )
    ready_db = a_deployment("db", {"phase": "Running"}, ready=1)
    states = [
        a_deployment("db", {"phase": "Pending"}),
        a_deployment("db", {"phase": "Running"}),
        ready_db,
        ready_db + a_job("migrate", ready=1),
        ready_db + a_job("migrate", completionTime="now"),
    ]

    applied = [startup.advance(Namespace(objects), 1).to_apply for objects in states]

    assert applied == [[], ["deployment/agent"], ["job/migrate"], [], ["deployment/web"]]


@pytest.mark.parametrize("condition", ["FailureTarget", "Failed"])
def test_a_failed_job_ends_the_wait_at_once(condition: str) -> None:
    startup = start(a_workload("job/migrate", must_complete=True), a_workload("deployment/db"))

    step = startup.advance(Namespace(a_job("migrate", conditions=[{"type": condition, "status": "True"}])), 1)

    assert (step.outcome, step.unready) == (Outcome.FAILED, ["job/migrate"])


def test_a_server_that_is_never_restarted_need_not_complete() -> None:
    step = start(a_workload("job/server")).advance(Namespace(a_job("server", ready=1)), 1)

    assert step.outcome is Outcome.READY


@pytest.mark.parametrize("pod_status", [CRASHING, NOT_PULLED, UNSCHEDULABLE])
def test_a_repeated_failure_ends_the_wait_before_the_timeout(pod_status: dict[str, Any]) -> None:
    startup = start(a_workload("deployment/db"), a_workload("deployment/web", db="healthy"))
    namespace = Namespace(a_deployment("db", pod_status))

    outcomes = [startup.advance(namespace, now).outcome for now in (1, 1 + STUCK_S)]

    assert outcomes == [Outcome.WAITING, Outcome.STUCK]


@pytest.mark.parametrize(
    "objects",
    [
        a_deployment("web", CRASHING) + a_deployment("db", PULLING),
        [
            *a_deployment("web", UNSCHEDULABLE),
            *a_deployment("db", CRASHING),
            {"kind": "Event", "involvedObject": {"uid": "web-1"}, "reason": "TriggeredScaleUp"},
        ],
    ],
)
def test_a_wait_that_may_still_succeed_lasts_until_the_timeout(objects: Objects) -> None:
    startup = start(a_workload("deployment/db"), a_workload("deployment/web"))

    outcomes = [startup.advance(Namespace(objects), now).outcome for now in (1, TIMEOUT_S - 1, TIMEOUT_S)]

    assert outcomes == [Outcome.WAITING, Outcome.WAITING, Outcome.TIMED_OUT]


def test_two_brief_failures_around_a_long_pull_do_not_end_the_wait() -> None:
    startup = start(a_workload("deployment/db"))
    states = {1: UNSCHEDULABLE, 2: PULLING, 99: PULLING, 100: NOT_PULLED}

    steps = [startup.advance(Namespace(a_deployment("db", status)), now) for now, status in states.items()]

    assert steps[-1].outcome is Outcome.WAITING


def test_a_start_is_not_ready_while_a_workload_is_unapplied() -> None:
    """kubectl lists one kind after another, so a pod's state can be older than its workload's."""
    startup = start(a_workload("deployment/db"), a_workload("deployment/web", db="started"))

    step = startup.advance(Namespace(a_deployment("db", {"phase": "Pending"}, ready=1)), 1)

    assert step.outcome is Outcome.WAITING
