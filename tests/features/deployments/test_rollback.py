"""Rollbacks of deployments, with the real reconciler and simulated nodes."""

import pytest

from swarmlet.features.deployments.stages.start import SNAPSHOT_WAIT_S
from swarmlet.features.deployments.undo.rollback_requests import (
    build_service_rollback,
    choose_service_target,
    find_repeated_rollback,
)
from swarmlet.model.deployments import SPECS, DeploymentStatus
from swarmlet.model.ids import ServiceId
from swarmlet.model.service.job import JobPolicy
from swarmlet.model.service.rollout import FailureAction, RolloutPolicy, UpdatePolicy
from swarmlet.model.spec import ServiceSpec, TaskTemplate
from swarmlet.model.volumes import OperationKind, OperationStep, VolumeClass, VolumeOptions
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.controllers.services.revision_history import abort_rollout
from swarmlet.workloads.controllers.stacks.commands import (
    build_deploy,
    build_scale,
    build_stack_removal,
    record_service_rollback,
)
from swarmlet.workloads.controllers.stacks.lifecycle import ACTIVATED_KEPT_MAX
from tests.features.deployments.deployment_builders import STACK, Releases, a_cluster, migrated, service
from tests.workloads.controllers.controllers_builders import APP, a_stack
from tests.workloads.controllers.volume_builders import VOLUME, begin_move, finish_move, mounting, report


@pytest.fixture
def cluster() -> Releases:
    return a_cluster()


def test_failed_deploy_rolls_back_every_service_and_says_that_the_migration_stays(cluster: Releases) -> None:
    cluster.release(*migrated("1"))

    cluster.release(*migrated("2", app="bad"), service("extra:1"))

    assert cluster.images() == {"worker:1", "app:1"}
    assert cluster.outcomes() == [("healthy", 0), ("rolled back", 0), ("healthy", 1)]
    assert cluster.history()[1].reason.startswith("app: 1 new task of 1 failed")
    assert "migrate, worker may have changed the data, and that is NOT undone" in cluster.history()[2].notes[0]
    assert cluster.count_tasks("migrate:1") == 1, "the old migration has not run again"


def test_failed_migration_rolls_back_and_runs_again_with_the_next_deploy(cluster: Releases) -> None:
    cluster.release(*migrated("1"))

    for attempts in (1, 2):
        cluster.release(*migrated("bad"))
        assert (cluster.count_tasks("migrate:bad"), cluster.images()) == (attempts, {"worker:1", "app:1"})

    assert cluster.outcomes()[-1] == ("healthy", 3)
    assert build_deploy(cluster.state, a_stack(*migrated("1")), cluster.now).operations == ()


def test_new_service_that_fails_is_removed_with_the_rest_of_its_deploy(cluster: Releases) -> None:
    cluster.release(service("app:1"))

    cluster.release(service("app:2"), service("extra:bad"))

    assert (cluster.images(), list(cluster.state.services)) == ({"app:1"}, ["web.app"])


def test_first_deploy_and_pausing_services_are_not_rolled_back(cluster: Releases) -> None:
    pausing = RolloutPolicy(update=UpdatePolicy(failure_action=FailureAction.PAUSE))
    cluster.release(service("app:bad"))
    cluster.release(service("app:1"), service("worker:1"))

    cluster.release(service("app:bad", rollout=pausing), service("worker:2"))

    assert cluster.outcomes() == [("failed", 0), ("healthy", 0), ("failed", 0)]
    assert cluster.images() == {"app:1", "worker:2"}


def test_rollback_brings_back_removed_services_and_keeps_later_scaling(cluster: Releases) -> None:
    cluster.release(service("app:1"), service("worker:1"), service("migrate:1", job=JobPolicy()))
    cluster.release(service("app:2"), service("extra:1"), service("migrate:2", job=JobPolicy()))
    assert cluster.commit(build_scale(cluster.state, ServiceId("web.app"), 3))

    cluster.roll_back()

    assert (cluster.images(), len(cluster.ready())) == ({"app:1", "worker:1"}, 3)
    assert len(cluster.state.job_runs) == 2 and cluster.outcomes()[-1] == ("healthy", 1)


def test_old_database_image_is_never_started_on_files_that_the_new_one_has_had(cluster: Releases) -> None:
    cluster.release(service("redis:7", has_volume=True), service("app:1"))

    cluster.release(service("redis:bad", has_volume=True), service("app:2"))

    assert cluster.count_tasks("redis:7") == 1 and cluster.images() == {"app:1"}
    assert "redis keeps its new image redis:bad" in cluster.history()[-1].notes[0]
    assert cluster.outcomes()[-1] == ("failed", 1)


@pytest.mark.parametrize(("name", "images"), [("postgres", {"postgres:1"}), ("app", set())])
def test_writer_without_a_snapshot_is_rolled_back_only_if_it_cannot_have_upgraded_its_files(
    cluster: Releases, name: str, images: set[str]
) -> None:
    cluster.release(service(f"{name}:1", has_volume=True))

    cluster.release(service(f"{name}:bad", has_volume=True))

    assert cluster.images() == images


def test_upgraded_database_stays_when_another_service_fails(cluster: Releases) -> None:
    cluster.release(service("redis:7", has_volume=True), service("app:1"))

    cluster.release(service("redis:8", has_volume=True), service("app:bad"))

    assert cluster.images() == {"redis:8", "app:1"}


def test_upgraded_files_are_recognized_after_their_database_was_renamed_or_removed(cluster: Releases) -> None:
    cluster.release(service("redis:7", has_volume=True, name="cache"), service("app:1"))
    cluster.release(service("redis:8", has_volume=True), service("app:2"))
    cluster.roll_back(1)
    assert cluster.images() == {"redis:8", "app:1"}

    cluster.release(service("app:3"))
    cluster.roll_back(1)

    assert cluster.images() == {"redis:8", "app:1"}


def test_kept_database_does_not_wait_for_a_service_that_the_rollback_removes(cluster: Releases) -> None:
    cluster.release(service("redis:7", has_volume=True), service("app:1"))

    cluster.release(service("redis:8", has_volume=True, after="migrate"), service("migrate:1"), service("app:bad"))

    assert cluster.outcomes()[-1] == ("healthy", 1) and "web.migrate" not in cluster.state.services


def test_deployment_is_not_healthy_while_an_earlier_deploy_s_service_is_broken(cluster: Releases) -> None:
    cluster.release(service("redis:7", has_volume=True), service("app:1"))
    cluster.release(service("redis:bad", has_volume=True), service("app:1"))

    cluster.release(service("redis:bad", has_volume=True), service("app:2"))

    assert (cluster.outcomes(), cluster.images()) == ([("healthy", 0), ("failed", 0), ("failed", 0)], {"app:2"})


def test_deploy_starts_nothing_and_is_undone_if_its_snapshot_cannot_be_taken(cluster: Releases) -> None:
    for image in ("redis:6", "redis:7"):
        cluster.release(*migrated("1"), service(image, has_volume=True))
    report(cluster, "n1", role="missing", epoch=0)

    cluster.release(*migrated("2"), service("redis:8", has_volume=True), takes_snapshot=True)
    with pytest.raises(AdmissionError, match="deployment 3 of web is snapshotting"):
        cluster.release(service("app:3"))
    cluster.now += SNAPSHOT_WAIT_S
    cluster.run()

    assert not any(map(cluster.count_tasks, ("migrate:2", "app:2", "redis:8")))
    assert cluster.outcomes()[2] == ("rolled back", 0) and "--no-snapshot" in cluster.history()[2].reason
    assert cluster.history()[3].rollback_to == 2 and not cluster.history()[3].notes
    assert not any(stored.value.hold for stored in cluster.state.services.values())


def test_migration_waits_for_the_conversion_to_btrfs_and_then_for_the_snapshot(cluster: Releases) -> None:
    cluster.release(*migrated("1"), service("postgres:17", has_volume=True))
    report(cluster, "n1", role="primary", epoch=1)
    database = service("postgres:17", has_volume=True, volume_options={"web_data": VolumeOptions(btrfs=True)})

    cluster.release(*migrated("2"), database, takes_snapshot=True)
    assert not cluster.state.volume_operations
    begin_move(cluster, step=OperationStep.PREPARING)
    cluster.now += 2 * SNAPSHOT_WAIT_S
    cluster.run()
    finish_move(cluster, "n1")
    assert cluster.commit(cluster.state.volumes["web_data"].build_update(volume_class=VolumeClass.BTRFS))
    report(cluster, "n1", role="primary", epoch=2)
    cluster.run()

    assert [stored.value.kind for stored in cluster.state.volume_operations.values()] == [OperationKind.SNAPSHOT]
    assert not cluster.count_tasks("migrate:2")


def test_deploy_waits_for_the_slow_snapshot_of_a_backup(cluster: Releases) -> None:
    cluster.release(*migrated("1"), service("postgres:17", has_volume=True))
    begin_move(cluster, step=OperationStep.PREPARING, kind=OperationKind.SNAPSHOT)
    (operation,) = cluster.state.volume_operations.values()
    assert cluster.commit(operation.build_update(snapshot="for-backup-1"))

    cluster.release(*migrated("2"), service("postgres:17", has_volume=True), takes_snapshot=True)
    cluster.now += 2 * SNAPSHOT_WAIT_S
    cluster.run()

    assert cluster.history()[-1].status is DeploymentStatus.SNAPSHOTTING


def test_history_is_bounded_shares_unchanged_specs_and_goes_with_its_stack(cluster: Releases) -> None:
    cluster.release(service("app:1"), service("worker:1"))
    for version in range(2, ACTIVATED_KEPT_MAX + 4):
        cluster.deploy(a_stack(service(f"app:{version}"), service("worker:1")))
    cluster.reconcile()

    assert [deployment.number for deployment in cluster.history()] == [1, *range(4, ACTIVATED_KEPT_MAX + 4)]
    assert len(cluster.state.tables[SPECS].objects) == ACTIVATED_KEPT_MAX + 2
    assert cluster.commit(build_stack_removal(cluster.state, STACK))
    cluster.run(3)
    assert not cluster.state.deployments and not cluster.state.tables[SPECS].objects


def test_rollback_to_an_unknown_deployment_lists_the_known_ones(cluster: Releases) -> None:
    for version in "12":
        cluster.release(service(f"app:{version}"))

    with pytest.raises(AdmissionError, match="has no deployment 7 in its history; available: 1, 2"):
        cluster.roll_back(7)


def test_rollback_after_a_requested_or_an_automatic_one_is_a_repeat(cluster: Releases) -> None:
    def find_repeat() -> int | None:
        repeat = find_repeated_rollback(cluster.state, STACK)
        return repeat.number if repeat else None

    for version in "12":
        cluster.release(service(f"app:{version}"))
    assert find_repeat() is None

    cluster.roll_back()
    assert find_repeat() == 3

    cluster.release(service("app:bad"))
    assert find_repeat() == 5


def test_rollback_never_returns_to_a_release_that_was_undone(cluster: Releases) -> None:
    for version in "123":
        cluster.release(service(f"app:{version}"))
    cluster.roll_back()
    # The running specs now equal those of the rollback, so the search goes on, past deployment 3.
    cluster.release(service("app:2", replicas=2))
    assert cluster.commit(build_scale(cluster.state, APP, 1))

    cluster.roll_back()

    assert cluster.images() == {"app:1"}


def test_failed_deploy_after_a_failed_rollback_does_not_return_to_the_undone_release(cluster: Releases) -> None:
    for version in "12":
        cluster.release(service(f"app:{version}"))
    cluster.bad_images.add("app:1")
    cluster.roll_back()
    assert cluster.statuses() == ["healthy", "healthy", "failed"]
    cluster.bad_images.remove("app:1")

    cluster.release(service("app:bad"))

    assert cluster.history()[-1].rollback_to == 1


def roll_back_one(cluster: Releases, name: str, to: int | None = None) -> None:
    target = choose_service_target(cluster.inputs, STACK, name, to)
    transaction = build_service_rollback(cluster.inputs, target, name, "bob")
    assert transaction is not None and cluster.commit(transaction)
    cluster.run()


def test_each_service_goes_back_once_to_its_own_previous_release(cluster: Releases) -> None:
    for app, worker in ("11", "22", "23"):
        cluster.release(service(f"app:{app}"), service(f"worker:{worker}"))

    roll_back_one(cluster, "app")
    assert find_repeated_rollback(cluster.state, STACK, "worker") is None
    roll_back_one(cluster, "worker")

    assert cluster.images() == {"app:1", "worker:2"}
    assert find_repeated_rollback(cluster.state, STACK, "app") == cluster.stored(4).value
    roll_back_one(cluster, "worker", to=3)
    assert cluster.images() == {"app:1", "worker:3"}
    assert build_service_rollback(cluster.inputs, cluster.stored(3).value, "worker", "bob") is None


def test_rollback_of_one_service_is_a_deployment(cluster: Releases) -> None:
    for version in "12":
        cluster.release(service(f"app:{version}"), service(f"worker:{version}"))
    cluster.open(DeploymentStatus.HELD)

    roll_back_one(cluster, "app")

    deployment = cluster.history()[-1]
    assert (deployment.author, deployment.rolled_back_service, list(deployment.changed)) == ("bob", "app", ["app"])
    assert cluster.statuses() == ["healthy", "healthy", "superseded", "healthy"]
    assert cluster.images() == {"app:1", "worker:2"}

    cluster.roll_back(2)
    assert cluster.images() == {"app:2", "worker:2"}


def test_aborted_rollout_is_a_deployment_that_waits_for_the_other_rollouts(cluster: Releases) -> None:
    cluster.release(service("app:1"), service("worker:1"))
    cluster.stuck_images |= {"app:2", "worker:2"}
    cluster.activate(service("app:2"), service("worker:2"))
    cluster.run(2)

    abort = abort_rollout(cluster.state, APP, cluster.now)
    assert cluster.commit(record_service_rollback(cluster.state, abort, APP, "bob", cluster.now))
    cluster.run()
    assert cluster.statuses() == ["healthy", "superseded", "rolling out"]

    cluster.stuck_images.clear()
    cluster.run_until(3, DeploymentStatus.HEALTHY)
    assert cluster.images() == {"app:1", "worker:2"}


@pytest.mark.parametrize(("source", "note_count"), [("web_renamed", 1), (VOLUME.source, 0)])
def test_rollback_across_a_renamed_volume_names_the_data_that_it_leaves_behind(
    cluster: Releases, source: str, note_count: int
) -> None:
    cluster.release(mounting(VOLUME))
    cluster.release(mounting(VOLUME.model_copy(update={"source": source})), service("worker:1"))

    cluster.roll_back(1)

    assert sum(source in note for note in cluster.history()[-1].notes) == note_count


def a_mounting_service(image: str, *, read_only: bool) -> ServiceSpec:
    mount = VOLUME.model_copy(update={"read_only": read_only})
    return service(image, template=TaskTemplate(image=image, mounts=(mount,)))


def warns_of_changed_data(cluster: Releases) -> bool:
    return any("NOT undone" in note for note in cluster.history()[-1].notes)


def test_rollback_does_not_warn_of_changes_to_a_volume_that_is_only_read(cluster: Releases) -> None:
    for version in "12":
        cluster.release(a_mounting_service(f"app:{version}", read_only=True))

    cluster.roll_back()

    assert list(cluster.state.volumes) == ["web_data"] and not warns_of_changed_data(cluster)


def test_rollback_warns_of_changes_that_a_reader_may_have_made_through_another_service(cluster: Releases) -> None:
    for version in "12":
        cluster.release(a_mounting_service(f"app:{version}", read_only=True), service("redis:7", has_volume=True))

    cluster.roll_back()

    assert warns_of_changed_data(cluster)


def test_rollback_warns_of_changes_by_a_release_in_between_that_could_write(cluster: Releases) -> None:
    for version in "123":
        cluster.release(a_mounting_service(f"app:{version}", read_only=version != "2"))

    cluster.roll_back(1)

    assert warns_of_changed_data(cluster)
