"""Only the owner of a hold releases it, so that neither unsanitized nor unsaved data gets a new task."""

import pytest

from swarmlet.features.clones.lifecycle import advance_clones
from swarmlet.features.deployments.undo.quiescence import STOP_WAIT_S
from swarmlet.features.deployments.undo.rollback import build_rollback, plan_rollback
from swarmlet.model.clones import CloneStep, Sanitizer
from swarmlet.model.deployments import DeploymentStatus
from swarmlet.model.ids import StackName
from swarmlet.model.service.job import OneOffOverrides, RunState
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.stacks.commands import build_deploy
from swarmlet.workloads.controllers.stacks.holds import HoldOwner, build_hold_release, find_hold_owner
from tests.features.clones.clone_builders import create_clone, parse_compose
from tests.features.deployments.deployment_builders import STACK, Releases, a_cluster, service

CLONE = StackName("copy")
COMPOSE = "services: {app: {image: 'app:%d'}, db: {image: 'postgres:17'}}"


@pytest.fixture
def cluster() -> Releases:
    """A cluster with a clone whose sanitizer has yet to run, and whose service `app` waits for that."""
    cluster = a_cluster()
    cluster.deploy(parse_compose("shop", COMPOSE % 1))
    create_clone(cluster, sanitizer=["app", "scrub"])
    sanitizer = Sanitizer(service="app", overrides=OneOffOverrides())
    fields = {"step": CloneStep.SANITIZING, "sanitizer": sanitizer}
    assert cluster.commit(cluster.state.clones[CLONE].build_update(**fields))
    return cluster


def list_held(cluster: Releases, stack: StackName = CLONE) -> list[str]:
    return [held.spec.name for held in list_services(cluster.state, stack) if held.hold]


def set_status(cluster: Releases, stack: StackName, status: DeploymentStatus) -> None:
    stored = cluster.state.current_deployment(stack)
    assert stored and cluster.commit(stored.build_update(status=status))


def advance_clone(cluster: Releases) -> None:
    assert all(map(cluster.commit, advance_clones(cluster.inputs).transactions))


@pytest.mark.parametrize("step", [CloneStep.COPYING, CloneStep.SANITIZING, CloneStep.FAILED])
@pytest.mark.parametrize("status", [DeploymentStatus.ROLLING_BACK, DeploymentStatus.STOPPING])
def test_no_step_of_a_deployment_starts_a_service_on_unsanitized_data(
    cluster: Releases, step: CloneStep, status: DeploymentStatus
) -> None:
    assert cluster.commit(cluster.state.clones[CLONE].build_update(step=step))
    set_status(cluster, CLONE, status)
    cluster.now += STOP_WAIT_S + 1

    cluster.run(3)

    assert cluster.state.deployments[CLONE][1].value.status is not status
    assert list_held(cluster) == ["app"] and not cluster.state.tasks_of("copy.app")


def test_deploy_does_not_replace_the_holds_of_a_sanitizer(cluster: Releases) -> None:
    with pytest.raises(AdmissionError, match="the clone copy is not complete"):
        build_deploy(cluster.state, parse_compose(CLONE, COMPOSE % 2), cluster.now)


def test_rollback_does_not_replace_the_holds_of_a_sanitizer(cluster: Releases) -> None:
    planned = plan_rollback(cluster.state, cluster.observed, cluster.state.deployments[CLONE][1].value, cluster.now)

    with pytest.raises(AdmissionError, match="the clone copy is not complete"):
        build_rollback(cluster.state, planned, cluster.now)


@pytest.mark.parametrize(("outcome", "held_names"), [(RunState.SUCCEEDED, []), (RunState.FAILED, ["app"])])
def test_sanitizer_releases_its_holds_only_if_it_has_succeeded(
    cluster: Releases, outcome: RunState, held_names: list[str]
) -> None:
    cluster.run(10)
    advance_clone(cluster)
    (run,) = cluster.state.one_off_runs.values()
    assert cluster.commit(run.build_update(state=outcome))

    advance_clone(cluster)

    assert list_held(cluster) == held_names


def a_cluster_that_awaits_a_snapshot() -> Releases:
    cluster = a_cluster()
    cluster.release(service("app:1", has_volume=True))
    cluster.activate(service("app:2", has_volume=True), takes_snapshot=True)
    assert list_held(cluster, STACK) == ["app"]
    return cluster


def test_sanitizer_does_not_release_the_holds_of_a_snapshot() -> None:
    cluster = a_cluster_that_awaits_a_snapshot()

    release = build_hold_release(cluster.state, STACK, cluster.now, [HoldOwner.SANITIZER])

    assert find_hold_owner(cluster.state, STACK) is HoldOwner.SNAPSHOT and not release.operations


def test_deployment_does_not_release_the_holds_of_a_snapshot_that_was_never_taken() -> None:
    cluster = a_cluster_that_awaits_a_snapshot()
    cluster.cancel(2)

    release = build_hold_release(cluster.state, STACK, cluster.now)

    assert find_hold_owner(cluster.state, STACK) is HoldOwner.NEXT_DEPLOYMENT and not release.operations
