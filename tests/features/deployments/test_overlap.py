"""After an unsafe verdict, no old task runs beside a new one, whatever the services' update policies are."""

import pytest

from swarmlet.model.deployments import DeploymentStatus, Rehearsal
from swarmlet.model.observed import Phase
from swarmlet.model.rehearsals import RehearsalOutcome, RehearsalReport, RollbackVerdict
from swarmlet.model.service.rollout import Canary, RolloutPolicy
from swarmlet.model.spec import ServiceSpec
from tests.features.deployments.deployment_builders import service
from tests.features.deployments.test_snapshots import DATABASE, StatefulReleases

POLICIES = {
    "rolling": RolloutPolicy(),
    "stop-first": RolloutPolicy().with_stop_first_order(),
    "blue-green": RolloutPolicy(blue_green=True),
    "canary": RolloutPolicy(canary=Canary(steps=(30,), hold_s=3)),
}


def describe(version: str, policy: str, *, has_init: bool) -> list[ServiceSpec]:
    after = "migrate" if has_init else ""
    app = service(f"app:{version}", after=after, replicas=3, rollout=POLICIES[policy])
    migrations = [service(f"migrate:{version}")] if has_init else []
    return [DATABASE, app, service(f"worker:{version}"), *migrations]


def begin(verdict: RollbackVerdict, policy: str, *, has_init: bool, takes_snapshot: bool) -> StatefulReleases:
    cluster = StatefulReleases.of("n1")
    cluster.deploy_services(*describe("1", policy, has_init=has_init))
    report = RehearsalReport(outcome=RehearsalOutcome.NEEDS_APPROVAL, summary="", rollback=verdict)
    number = cluster.open(rehearsal=Rehearsal(applies=True, report=report))
    cluster.activate(*describe("2", policy, has_init=has_init), number=number, takes_snapshot=takes_snapshot)
    return cluster


def has_overlapped(cluster: StatefulReleases) -> bool:
    """Run a rollout to its end, and return whether an old task has run after the first new one was created."""
    has_overlap = False
    for _ in range(60):
        cluster.run(1)
        tasks = [stored.value for stored in cluster.state.tasks.values()]
        old_statuses = [cluster.status(task) for task in tasks if task.template.image.endswith(":1")]
        has_old = any(status and status.phase not in (Phase.STOPPED, Phase.EXITED) for status in old_statuses)
        has_overlap |= has_old and any(task.template.image.endswith(":2") for task in tasks)
        assert "postgres:17" in cluster.images()
    assert cluster.statuses() == ["healthy", "healthy"]
    return has_overlap


@pytest.mark.parametrize("takes_snapshot", [True, False])
@pytest.mark.parametrize("has_init", [True, False])
@pytest.mark.parametrize("policy", POLICIES)
def test_old_tasks_stop_before_any_new_one_starts(policy: str, has_init: bool, takes_snapshot: bool) -> None:
    assert not has_overlapped(begin(RollbackVerdict.UNSAFE, policy, has_init=has_init, takes_snapshot=takes_snapshot))


def test_untested_rollback_keeps_the_rolling_update() -> None:
    assert has_overlapped(begin(RollbackVerdict.NOT_TESTED, "rolling", has_init=True, takes_snapshot=True))


@pytest.mark.parametrize("takes_snapshot", [True, False])
def test_cancellation_starts_the_stopped_tasks_again(takes_snapshot: bool) -> None:
    cluster = begin(RollbackVerdict.UNSAFE, "rolling", has_init=True, takes_snapshot=takes_snapshot)
    cluster.stuck_images.add("worker:1")
    cluster.run(10)
    assert "app:1" not in cluster.images() and not cluster.stored(2).value.applied_at

    cluster.cancel(2)
    cluster.stuck_images.clear()
    cluster.run_until(2, DeploymentStatus.ROLLED_BACK)

    assert cluster.images() == {"postgres:17", "app:1", "worker:1"}
