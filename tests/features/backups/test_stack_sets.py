"""A stack with volumes on several nodes is backed up as one set, and by default once there is a destination."""

import pytest

from swarmlet.features.backup_records.records import (
    BackupSet,
    list_complete_sets,
    list_stack_records,
    records_of,
    repositories_of,
)
from swarmlet.features.backup_records.schedules import describe_omitted_data, find_schedules
from swarmlet.features.backups.core.automatic import wants_default_repository
from swarmlet.features.backups.core.recovery import plan_cluster_restore
from swarmlet.features.backups.core.requests import (
    build_backup_request,
    build_backup_restore,
    build_test_request,
    require_backup,
)
from swarmlet.features.backups.core.restore_tests import build_test_start, select_next_test
from swarmlet.features.backups.core.results import build_result
from swarmlet.features.backups.core.saved_states import find_save_time
from swarmlet.features.backups.core.scheduler import RETRY_DELAY_S, plan_backups
from swarmlet.features.volumes.core.requests import build_move
from swarmlet.model.backups import BackupMethod, BackupPolicy, BackupRepository, BackupRequest, Retention
from swarmlet.model.clones import Clone
from swarmlet.model.deployments import Deployment, DeploymentStatus
from swarmlet.model.ids import NodeId, service_id
from swarmlet.model.objects import Stack
from swarmlet.model.reboots import Reboot, RebootStep
from swarmlet.model.secrets import Ciphertext, DataKeyId
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import build_write
from swarmlet.model.volume_claims import VolumeUsage
from swarmlet.model.volumes import VolumeOptions
from swarmlet.workloads.admission import AdmissionError
from tests.features.backups.support import (
    DATA,
    DAY_S,
    HOOK,
    A,
    B,
    C,
    D,
    add_volume,
    change_service,
    cluster_with,
    end_tests,
    finish_deploy,
    lead,
    problem_kinds,
    record,
    report,
    report_from,
    start_run,
    status_lines,
    take_snapshots,
)
from tests.features.volumes.core.simulation import REVISION, STACK, Simulation

UPLOADS = "uploads"
BOTH = [DATA, UPLOADS]
KEEP_ONE = BackupPolicy(keep=Retention(last=1, daily=0, weekly=0, monthly=0), test="none")
BUCKET = BackupRepository(name="default", url="s3:host/bucket", access=Ciphertext(by=DataKeyId("key"), text=""))
LEFT_OUT = VolumeOptions(is_left_out_of_backups=True)


def two_node_stack(policy: BackupPolicy = KEEP_ONE) -> Simulation:
    """Return a cluster with `data0` on node `a`, and `uploads` of another service on node `b`."""
    sim = cluster_with(policy)
    add_volume(sim, UPLOADS, B)
    finish_deploy(sim)
    return sim


def cluster_without_destination() -> Simulation:
    sim = Simulation(1, replicas=(1,), is_scripted=True)
    sim.settle()
    finish_deploy(sim)
    return sim


def complete_sets(sim: Simulation) -> list[BackupSet]:
    return list_complete_sets(list_stack_records(sim.state, STACK), STACK)


def unmount(sim: Simulation, volume: str) -> None:
    sim.commit(sim.state.services[service_id(STACK, volume)].build_delete())


def test_volumes_on_two_nodes_are_snapshotted_as_one_set_and_stored_on_the_other_two() -> None:
    sim = two_node_stack()

    run = start_run(sim)

    operations = [operation for operation in sim.operations if operation.snapshot == run.snapshot]
    assert [operation.target for operation in operations] == [A, B]
    assert operations[0].set_id == operations[1].set_id
    report(sim, run)
    (backup_set,) = complete_sets(sim)
    assert [backup.nodes for backup in backup_set.backups.values()] == [[C, D], [C, D]]
    assert backup_set.is_one_instant and backup_set.taken_at > run.started_at


def test_a_set_is_recorded_only_once_every_node_has_stored_its_part() -> None:
    sim = two_node_stack()
    run = start_run(sim)
    take_snapshots(sim)

    report_from(sim, run, A)
    assert lead(sim).backups == ()
    report_from(sim, run, B)

    assert len(lead(sim).backups) == len(complete_sets(sim)) == 1


def test_a_failure_on_one_node_discards_the_other_part_and_the_retry_covers_both() -> None:
    sim = two_node_stack()
    run = start_run(sim)
    take_snapshots(sim)
    report_from(sim, run, A)

    report_from(sim, run, B, error="the disk is full")

    assert (lead(sim).backups, len(record(sim).discarded), problem_kinds(sim)) == ((), 1, ["failed"])
    retry = lead(sim, RETRY_DELAY_S).run
    assert retry is not None
    report(sim, retry)
    assert [list(backup_set.backups) for backup_set in complete_sets(sim)] == [BOTH]


def test_no_part_is_backed_up_while_the_node_of_another_is_down() -> None:
    sim = two_node_stack()
    report(sim, start_run(sim))
    sim.inject("power", B, 10 * DAY_S)
    sim.step(60)

    failed = lead(sim, DAY_S)

    assert failed.run is None and "which has volume uploads, is not available" in failed.error


def test_scheduled_backup_waits_for_a_node_that_has_only_just_gone() -> None:
    sim = two_node_stack()
    report(sim, start_run(sim))
    end_tests(sim)
    sim.now = plan_backups(sim.inputs).wake_at - 60
    sim.inject("power", B, 120)
    sim.step(30)

    assert (lead(sim, 60).run, problem_kinds(sim)) == (None, [])
    sim.step(120)
    assert lead(sim).run is not None


@pytest.mark.parametrize("step", [RebootStep.REBOOTING, RebootStep.RECOVERING])
def test_scheduled_backup_and_its_test_wait_for_a_planned_reboot(step: RebootStep) -> None:
    sim = two_node_stack(BackupPolicy())
    backup_set = lead(sim).run
    assert backup_set is not None
    report(sim, backup_set)
    sim.commit(build_test_start(sim.state, STACK, backup_set.id, [sim.volume()], sim.now))
    reboot = Reboot(id="1", nodes=(C,), node=C, step=step, step_started_at=sim.now, health_timeout_s=600)
    sim.commit(build_write(reboot, None))

    assert (lead(sim, DAY_S).run, record(sim).error, select_next_test(sim.inputs)) == (None, "", None)

    assert sim.state.reboot is not None
    sim.commit(sim.state.reboot.build_update(node=None, step=RebootStep.WAITING))
    assert lead(sim).run is not None and select_next_test(sim.inputs) is not None


def test_a_failure_is_not_reported_for_ever_for_a_volume_that_has_left_the_stack() -> None:
    sim = two_node_stack()
    report(sim, start_run(sim), error="the disk is failing")
    unmount(sim, UPLOADS)

    report(sim, start_run(sim))

    assert problem_kinds(sim) == []


@pytest.mark.parametrize("status", [DeploymentStatus.HEALTHY, DeploymentStatus.ROLLING_OUT])
def test_a_scheduled_backup_waits_for_a_rollout_but_does_not_become_overdue(status: DeploymentStatus) -> None:
    sim = two_node_stack()
    report(sim, start_run(sim))
    sim.now += DAY_S - sim.now % DAY_S
    times = {"created_at": sim.now, "activated_at": sim.now}
    rollout = Deployment(stack=STACK, number=1, status=DeploymentStatus.ROLLING_OUT, **times)
    sim.commit(build_write(Stack(name=STACK, services=(), deployed_at=0, deployment=1), sim.state.stacks.get(STACK)))
    sim.commit(build_write(rollout, None))
    assert lead(sim).run is None

    sim.commit(sim.state.deployments[STACK][1].build_update(status=status))
    run = start_run(sim)

    assert (run.started_at == rollout.activated_at) == status.is_outcome
    assert problem_kinds(sim) == []


@pytest.mark.parametrize(("is_empty", "awaited"), [(True, [DATA]), (False, [DATA, UPLOADS])])
def test_a_restored_cluster_drops_the_anonymous_volume_of_a_migration_only_if_it_was_empty(
    is_empty: bool, awaited: list[str]
) -> None:
    sim = two_node_stack()
    migration = sim.state.services[service_id(STACK, UPLOADS)]
    spec = migration.value.spec
    template = spec.template.model_copy(update={"linked_revisions": {"web": REVISION}})
    sim.commit(migration.build_update(spec=spec.model_copy(update={"template": template})))
    sim.commit(sim.state.volumes[UPLOADS].build_update(service=migration.value.id, target="/data"))
    report(sim, start_run(sim))
    sim.commit(sim.state.volumes[UPLOADS].build_update(is_empty=is_empty))

    restore = plan_cluster_restore(sim.state, list_stack_records(sim.state, STACK), C)

    assert list(restore.backups) == list(sim.state.after(restore.transaction).volumes) == awaited


@pytest.mark.parametrize("uploads_node", [A, B])
def test_a_move_onto_the_backups_starts_a_backup_of_the_whole_stack(uploads_node: NodeId) -> None:
    sim = cluster_with(KEEP_ONE)
    add_volume(sim, UPLOADS, uploads_node)
    finish_deploy(sim)
    report(sim, start_run(sim))

    sim.request(lambda inputs: build_move(inputs, DATA, C))
    sim.step(90)

    run = lead(sim).run
    assert run is not None and run.set_size == 2


def test_a_new_volume_starts_a_backup_of_the_whole_stack() -> None:
    sim = cluster_with(KEEP_ONE)
    finish_deploy(sim)
    report(sim, start_run(sim))

    add_volume(sim, UPLOADS, B)

    run = lead(sim).run
    assert run is not None and run.set_size == 2


def test_a_restore_of_one_volume_ends_the_whole_run() -> None:
    sim = two_node_stack()
    report(sim, start_run(sim))
    start_run(sim)
    take_snapshots(sim)

    restore = build_backup_restore(sim.inputs, DATA, "latest")
    sim.commit(restore.transaction)
    lead(sim)

    assert [ref.name for ref in restore.operation.volumes] == [DATA]
    assert (record(sim, UPLOADS).run, record(sim, UPLOADS).error) == (None, "")


def test_a_mounted_volume_is_not_backed_up_alone() -> None:
    sim = two_node_stack()

    with pytest.raises(AdmissionError, match="only with its stack"):
        build_backup_request(sim.state, STACK, BackupRequest(), sim.now, UPLOADS)


def test_the_backups_of_an_unmounted_volume_are_never_the_stack_s_and_do_not_expire() -> None:
    sim = two_node_stack()
    unmount(sim, UPLOADS)
    report(sim, scheduled := start_run(sim))

    for _ in range(3):
        sim.commit(build_backup_request(sim.state, STACK, BackupRequest(), sim.now, UPLOADS))
        lead(sim)
        run = record(sim, UPLOADS).run
        assert run is not None and record(sim).run is None
        report(sim, run)

    assert [backup_set.id for backup_set in complete_sets(sim)] == [scheduled.id]
    assert len(record(sim, UPLOADS).backups) == 3


def test_a_database_beside_another_volume_is_not_dumped_automatically() -> None:
    sim = two_node_stack(BackupPolicy())
    change_service(sim, image="postgres:17")

    assert start_run(sim).method is BackupMethod.FILES


def test_files_are_snapshotted_only_after_a_declared_dump_is_stored() -> None:
    sim = two_node_stack(HOOK)
    run = start_run(sim)
    assert not any(operation.snapshot == run.snapshot for operation in sim.operations)

    report_from(sim, run, A)
    lead(sim)

    assert [ref.name for ref in sim.operations[-1].volumes] == [UPLOADS]
    report(sim, run)
    assert [backup_set.is_one_instant for backup_set in complete_sets(sim)] == [False]


def test_a_repeated_report_on_a_dump_does_not_fail_the_files_of_the_same_node() -> None:
    sim = cluster_with(HOOK)
    add_volume(sim, UPLOADS, A)
    run = start_run(sim)
    dump_result = report_from(sim, run, A)
    lead(sim)
    take_snapshots(sim)

    assert build_result(sim.state, A, dump_result, sim.now) is None


def test_sets_expire_as_a_whole_but_the_last_one_of_a_former_volume_stays() -> None:
    sim = two_node_stack()
    report(sim, start_run(sim))
    report(sim, last_with_uploads := start_run(sim))
    unmount(sim, UPLOADS)

    report(sim, start_run(sim))
    report(sim, newest := start_run(sim))

    assert [backup_set.id for backup_set in complete_sets(sim)] == [last_with_uploads.id, newest.id]
    assert [len(record(sim, name).backups) for name in BOTH] == [2, 1]


def test_every_choice_of_the_newest_backup_skips_a_set_that_has_lost_a_part() -> None:
    sim = two_node_stack(BackupPolicy())
    sim.commit(build_write(BUCKET, repositories_of(sim.state)["default"]))
    report(sim, whole := start_run(sim))
    report(sim, broken := start_run(sim))

    sim.commit(records_of(sim.state)[UPLOADS].build_update(missing=(broken.id,)))

    restore = plan_cluster_restore(sim.state, list_stack_records(sim.state, STACK), C)
    assert [backup and backup.set_id for backup in restore.backups.values()] == [whole.id, whole.id]
    assert require_backup(sim.state, DATA, "latest")[1].set_id == whole.id
    with pytest.raises(AdmissionError, match="has lost a volume"):
        build_test_request(sim.inputs, STACK, broken.id)


def test_a_setting_under_one_volume_applies_to_the_stack() -> None:
    sim = cluster_with(BackupPolicy(exclusions=("tmp",)))
    add_volume(sim, UPLOADS, B, BackupPolicy(schedule="@hourly", repository="nas"))

    policy = find_schedules(sim.state)[STACK].policy

    assert (policy.schedule, policy.repository) == ("@hourly", "nas")


def test_an_opted_out_volume_is_named_as_omitted() -> None:
    sim = two_node_stack()
    sim.commit(sim.state.volumes[UPLOADS].build_update(options=LEFT_OUT))

    assert list(describe_omitted_data(sim.state, VolumeUsage(sim.state), STACK)) == ["uploads (backup: false)"]


def test_a_stack_is_reported_without_an_alert_until_a_destination_starts_its_daily_backups() -> None:
    sim = cluster_without_destination()
    (line,) = status_lines(sim)
    assert line.startswith("Nothing is backed up, including the data of shop.") and "'nodes'" in line
    assert problem_kinds(sim) == [] and not wants_default_repository(sim.state)

    sim.commit(build_write(BUCKET, None))

    first = lead(sim).run
    assert first is not None and status_lines(sim) == []
    report(sim, first)
    assert start_run(sim).started_at % DAY_S == 0


def test_one_server_is_not_advised_or_given_a_repository_on_other_nodes() -> None:
    sim = cluster_without_destination()
    sim.commit(sim.state.volumes[DATA].build_update(options=VolumeOptions(backup=BackupPolicy())))
    assert wants_default_repository(sim.state)

    for node in sim.state.nodes.keys() - {A}:
        sim.state = sim.state.after(sim.state.nodes[node].build_delete())

    assert "nodes" not in status_lines(sim)[0] and not wants_default_repository(sim.state)
    with pytest.raises(AdmissionError, match="no place for backups"):
        build_backup_request(sim.state, STACK, BackupRequest(), sim.now)


@pytest.mark.parametrize("is_clone", [False, True], ids=["opted out", "clone"])
def test_a_stack_that_opts_out_or_is_a_copy_is_neither_reported_nor_backed_up(is_clone: bool) -> None:
    sim = cluster_without_destination()
    clone = Clone(name=STACK, parent="live", author="ada", created_at=0, data_at=0, step_since=0)
    sim.commit(build_write(clone, None) if is_clone else sim.state.volumes[DATA].build_update(options=LEFT_OUT))
    assert status_lines(sim) == []

    sim.commit(build_write(BUCKET, None))

    assert find_schedules(sim.state) == {}


@pytest.mark.parametrize(
    ("fields", "is_due"),
    [
        ({}, True),
        ({"state_saved_at": 9.5 * DAY_S}, False),
        ({"state_saved_at": 9 * DAY_S}, True),
        ({"state_saved_at": 400 * DAY_S}, True),
        ({"is_read_only": True}, False),
        ({"name": "nas"}, False),
        ({"name": "nas", "state_outdated_at": 9 * DAY_S}, True),
    ],
)
def test_the_cluster_state_is_saved_daily_without_any_volume(fields: dict[str, object], is_due: bool) -> None:
    assert (find_save_time(ClusterState(), BUCKET.model_copy(update=fields), 10 * DAY_S) <= 10 * DAY_S) == is_due


def test_a_new_backup_ends_the_pause_after_a_failed_save_of_the_cluster_state() -> None:
    sim = cluster_with(HOOK)
    run = start_run(sim)
    sim.commit(repositories_of(sim.state)["default"].build_update(state_failed_at=sim.now))

    report(sim, run)

    assert repositories_of(sim.state)["default"].value.state_failed_at == 0
