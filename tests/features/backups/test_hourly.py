"""Hourly backups add to the daily ones, and give way to everything that a user does."""

import pytest

from swarmlet.features.backup_records.records import list_sets, records_of
from swarmlet.features.backup_records.schedules import describe_schedule, find_schedules
from swarmlet.features.backups.core.requests import build_backup_request, build_backup_restore
from swarmlet.features.backups.core.retention import INTERIM_SETS_KEPT, select_expired_sets
from swarmlet.features.backups.core.scheduler import RETRY_DELAY_S
from swarmlet.features.volumes.core import requests
from swarmlet.model.backups import Backup, BackupMethod, BackupPolicy, BackupRequest, Retention, VolumeBackups
from swarmlet.model.deployments import Deployment, DeploymentStatus
from swarmlet.model.objects import Stack
from swarmlet.model.transaction import build_write
from swarmlet.model.volumes import OperationKind, OperationStep, VolumeOptions
from swarmlet.workloads.admission import AdmissionError
from tests.features.backups.support import (
    DATA,
    DAY_S,
    A,
    B,
    C,
    a_backup,
    add_volume,
    automatic_cluster,
    change_service,
    cluster_with,
    finish_deploy,
    lead,
    problem_kinds,
    problems,
    record,
    report,
    start_run,
    status_lines,
    take_snapshots,
    upgrade,
)
from tests.features.volumes.core.simulation import STACK, Simulation

HOUR_S = 3600


def back_up_after_midnight(sim: Simulation) -> None:
    """Take the first backup, early in a day and of data that is no longer young."""
    sim.now += 2 * DAY_S - sim.now % DAY_S
    report(sim, start_run(sim))


def schedule_of(sim: Simulation) -> str:
    return describe_schedule(sim.state, find_schedules(sim.state)[STACK])


def test_a_stack_is_backed_up_every_hour_and_its_dump_is_tested_once_a_day() -> None:
    sim = automatic_cluster()
    change_service(sim, image="postgres:17")
    back_up_after_midnight(sim)

    runs = []
    for _ in range(24):
        runs.append(start_run(sim))
        report(sim, runs[-1])

    assert runs[-1].started_at - runs[0].started_at == pytest.approx(23 * HOUR_S, abs=60)
    assert [run.is_tested for run in runs] == [False] * 23 + [True]
    assert (schedule_of(sim), problems(sim), status_lines(sim)) == ("@hourly", "", [])


def test_each_daily_backup_of_files_is_tested() -> None:
    sim = automatic_cluster()
    back_up_after_midnight(sim)

    runs = []
    for _ in range(48):
        runs.append(start_run(sim))
        report(sim, runs[-1])

    assert [run.is_tested for run in runs] == ([False] * 23 + [True]) * 2


@pytest.mark.parametrize(
    ("policy", "schedule"),
    [
        (BackupPolicy(), "@daily"),
        (BackupPolicy(schedule="@weekly"), "@weekly"),
        (BackupPolicy(is_hourly=True), "@hourly"),
    ],
)
def test_a_stored_schedule_keeps_its_meaning_after_the_upgrade(policy: BackupPolicy, schedule: str) -> None:
    sim = cluster_with(policy)
    finish_deploy(sim)
    back_up_after_midnight(sim)

    upgrade(sim)

    assert (lead(sim, 5 * HOUR_S).run is not None) == (schedule == "@hourly")
    assert (schedule_of(sim), problems(sim)) == (schedule, "")


@pytest.mark.parametrize("keep", [Retention(), Retention(last=14, daily=0, weekly=0, monthly=0)])
def test_hourly_backups_keep_all_that_daily_ones_would(keep: Retention) -> None:
    def list_kept_hours(step_hours: int) -> set[int]:
        backups = list[Backup]()
        for hour in range(0, 70 * 24 + 1, step_hours):
            names = {"id": f"{hour:08}", "set_id": str(hour)}
            backups.append(a_backup("v", hour / 24, is_interim=hour % 24 != 0, **names))
            if hour % 24 == 0:
                records = [VolumeBackups(name=DATA, stack=STACK, created_at=0, backups=tuple(backups))]
                expired = select_expired_sets(records, list_sets(records, STACK)[-1], keep)
                expired_ids = {backup_set.id for backup_set in expired}
                backups = [backup for backup in backups if backup.set_id not in expired_ids]
        return {int(backup.set_id) for backup in backups}

    daily, hourly = list_kept_hours(24), list_kept_hours(1)

    assert daily < hourly and len(hourly - daily) == INTERIM_SETS_KEPT
    assert hourly >= set(range(69 * 24, 70 * 24))


def test_untested_hourly_backups_do_not_hide_a_failed_test() -> None:
    sim = automatic_cluster()
    sim.now += DAY_S - sim.now % DAY_S
    report(sim, start_run(sim), test_error="it did not start")

    for _ in range(3):
        report(sim, start_run(sim))

    assert "it did not start" in problems(sim)
    assert lead(sim, DAY_S).run is not None and start_run(sim).is_tested


def test_a_dump_that_has_failed_is_not_tried_every_hour() -> None:
    sim = automatic_cluster()
    change_service(sim, image="postgres:17")
    back_up_after_midnight(sim)
    report(sim, start_run(sim), error="a dump would omit a replication slot")

    for _ in range(2):
        run = start_run(sim)
        assert (run.method, run.is_interim, run.is_tested) == (BackupMethod.FILES, True, False)
        report(sim, run)


def test_failing_hourly_backups_are_overdue_after_three_hours() -> None:
    sim = automatic_cluster()
    back_up_after_midnight(sim)
    report(sim, start_run(sim), error="no route")
    assert "overdue" not in problem_kinds(sim)

    sim.now += 2 * HOUR_S + 60

    assert "overdue" in problem_kinds(sim)
    assert lead(sim, RETRY_DELAY_S).run is not None


def test_backups_that_freeze_the_services_for_long_are_spaced_and_status_says_so() -> None:
    sim = automatic_cluster()
    back_up_after_midnight(sim)
    (backup,) = record(sim).backups
    sim.commit(records_of(sim.state)[DATA].build_update(backups=(backup.model_copy(update={"pause_s": 8.0}),)))

    assert lead(sim, 3 * HOUR_S).run is None
    assert schedule_of(sim) == "0 */4 * * *" and "is backed up only every 4" in status_lines(sim)[0]
    assert lead(sim, HOUR_S).run is not None


@pytest.mark.parametrize("policy", [None, BackupPolicy(schedule="@weekly")])
def test_one_backup_follows_a_failover(policy: BackupPolicy | None) -> None:
    sim = automatic_cluster(2)
    options = VolumeOptions(replicas=2, confirms_writes=False, backup=policy)  # this simulation runs no rounds
    sim.commit(sim.state.volumes[DATA].build_update(options=options))
    sim.step(30)
    report(sim, start_run(sim))
    # The copies of this set stay on two other nodes, so only the failover calls for a new one.
    (backup,) = record(sim).backups
    spread = backup.model_copy(update={"copies": dict.fromkeys(sim.hosts, backup.id)})
    sim.commit(records_of(sim.state)[DATA].build_update(backups=(spread,)))

    sim.inject("power", A, 1000)
    sim.step(150)
    assert sim.volume().node != A

    run = lead(sim).run
    assert run is not None and run.is_interim and run.node == sim.volume().node
    report(sim, run)
    assert lead(sim, 60).run is None


@pytest.mark.parametrize("kind", [OperationKind.MOVE, OperationKind.RESTORE, OperationKind.SNAPSHOT])
def test_a_user_s_operation_displaces_the_snapshot_of_a_scheduled_backup(kind: OperationKind) -> None:
    sim = automatic_cluster()
    add_volume(sim, "uploads", B)
    back_up_after_midnight(sim)
    displaced = start_run(sim)
    assert displaced.operation
    build = {
        OperationKind.MOVE: lambda inputs: requests.build_move(inputs, DATA, C),
        OperationKind.RESTORE: lambda inputs: build_backup_restore(inputs, DATA, "latest"),
        OperationKind.SNAPSHOT: lambda inputs: requests.build_snapshot(inputs, [DATA], "mine"),
    }[kind]

    operation = sim.request(build)

    assert operation is not None
    for _ in range(90):
        sim.step()
    assert sim.state.volume_operations[operation.id].value.step is OperationStep.DONE
    repeat = start_run(sim)
    assert repeat.id != displaced.id and (record(sim).error, problems(sim)) == ("", "")
    assert all(other.is_cancelled for other in sim.operations if other.step is OperationStep.FAILED)
    assert repeat.is_interim or kind is OperationKind.MOVE


def test_a_requested_backup_is_not_displaced() -> None:
    sim = automatic_cluster()
    back_up_after_midnight(sim)
    sim.commit(build_backup_request(sim.state, STACK, BackupRequest(), sim.now))
    start_run(sim)

    with pytest.raises(AdmissionError, match="snapshot in progress"):
        requests.build_move(sim.inputs, DATA, C)


@pytest.mark.parametrize("image", ["postgres:17", "app"])
def test_a_scheduled_backup_that_reads_live_data_gives_way_to_a_deployment(image: str) -> None:
    sim = automatic_cluster()
    change_service(sim, image=image)
    back_up_after_midnight(sim)
    start_run(sim)

    sim.now += 1
    deployment = Deployment(
        stack=STACK, number=1, created_at=sim.now, activated_at=sim.now, status=DeploymentStatus.ROLLING_OUT
    )
    stack = Stack(name=STACK, services=(), deployed_at=sim.now, deployment=1)
    sim.commit(build_write(deployment, None).merge(build_write(stack, None)))

    assert (lead(sim).run, record(sim).error, sim.volume().operation) == (None, "", "")
    sim.commit(sim.state.deployments[STACK][1].build_update(status=DeploymentStatus.HEALTHY))
    run = lead(sim).run
    assert run is not None and run.is_interim


def list_gaps_min(sim: Simulation, count: int) -> list[int]:
    """Take the next backups, which must be interim ones, and return the minutes that have passed before each."""
    gaps = []
    for _ in range(count):
        since = sim.now
        run = start_run(sim)
        assert run.is_interim and not run.is_tested
        gaps.append(round((run.started_at - since) / 60))
        report(sim, run)
    return gaps


def test_the_intervals_double_from_a_volume_s_creation_up_to_the_hour() -> None:
    sim = automatic_cluster()
    sim.now += DAY_S - sim.now % DAY_S
    sim.commit(sim.state.volumes[DATA].build_update(created_at=sim.now))
    report(sim, start_run(sim))

    assert list_gaps_min(sim, 7) == [5, 5, 10, 20, 40, 60, 60]
    assert (schedule_of(sim), status_lines(sim)) == ("@hourly", [])


def test_a_backup_soon_follows_the_restore_of_data_that_no_backup_has() -> None:
    sim = automatic_cluster()
    back_up_after_midnight(sim)
    sim.request(lambda inputs: requests.build_snapshot(inputs, [DATA], "mine"))
    take_snapshots(sim)
    sim.step(300)
    assert sim.request(lambda inputs: requests.build_snapshot_restore(inputs, DATA, "mine"))
    take_snapshots(sim)

    assert list_gaps_min(sim, 3) == [1, 5, 6]


def test_a_written_schedule_gets_no_early_backups() -> None:
    sim = cluster_with(BackupPolicy(schedule="@weekly"))
    upgrade(sim)
    finish_deploy(sim)
    report(sim, start_run(sim))

    assert lead(sim, 600).run is None


def test_frequent_backups_do_not_push_out_the_hourly_ones() -> None:
    hours = [0, *range(25, 47), *(47 + minute / 60 for minute in range(0, 60, 5)), 48]
    backups = []
    for index, hour in enumerate(hours):
        backups.append(a_backup("v", hour / 24, is_interim=hour % 24 != 0, id=f"{index:08}", set_id=str(index)))
    records = [VolumeBackups(name=DATA, stack=STACK, created_at=0, backups=tuple(backups))]

    assert select_expired_sets(records, list_sets(records, STACK)[-1], Retention()) == []
