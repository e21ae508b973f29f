"""The leader's decisions about backups, on the simulated cluster. Its volume `data0` starts on node `a`."""

from datetime import UTC, datetime
from functools import partial

import pytest

from swarmlet.features.backup_records.records import list_sets, records_of
from swarmlet.features.backups.core import scheduler
from swarmlet.features.backups.core.access import STATE_PATH, derive_password, may_access, volume_path
from swarmlet.features.backups.core.listings import Location, merge_listings
from swarmlet.features.backups.core.methods import choose_method
from swarmlet.features.backups.core.recovery import COPIED_DISK, plan_cluster_restore
from swarmlet.features.backups.core.requests import build_backup_request, build_backup_restore, build_repository_removal
from swarmlet.features.backups.core.results import RunResult, build_result
from swarmlet.features.backups.core.retention import select_expired, select_expired_sets
from swarmlet.features.backups.core.scheduler import RETRIES, RETRY_DELAY_S
from swarmlet.features.volumes.core.requests import build_move, build_snapshot
from swarmlet.model.backups import (
    BackupMethod,
    BackupPolicy,
    BackupRequest,
    Retention,
    VolumeBackups,
)
from swarmlet.model.ids import NodeId, StackName, VolumeId
from swarmlet.model.machines import Machine, MachineOffer, MachineState
from swarmlet.model.transaction import build_write
from swarmlet.workloads.admission import AdmissionError
from tests.features.backups.support import (
    DATA,
    DAY_S,
    HOOK,
    A,
    B,
    C,
    a_backup,
    change_service,
    cluster_with,
    lead,
    problem_kinds,
    report,
    start_run,
)


def test_a_backup_starts_on_schedule_and_goes_to_another_node_each_time() -> None:
    sim = cluster_with(HOOK)
    assert lead(sim).run is None

    first = start_run(sim)
    report(sim, first)
    second = start_run(sim)

    assert (first.started_at % DAY_S, second.started_at - first.started_at) == (0, DAY_S)
    assert (first.node, first.repository_nodes, second.repository_nodes) == (A, (B, C), (B, C))
    assert (first.is_tested, second.is_tested) == (True, False)


@pytest.mark.parametrize("permanent", [B, C])
def test_a_backup_avoids_the_nodes_of_pools(permanent: NodeId) -> None:
    sim = cluster_with(HOOK)
    offer = MachineOffer(size="small", cpus=1, memory_bytes=1)
    for node in sim.state.nodes.keys() - {A, permanent}:
        machine = Machine(id=node, pool="pool", offer=offer, state=MachineState.JOINED, since=0, reason="", node=node)
        sim.commit(build_write(machine, None))

    assert start_run(sim).repository_nodes == (permanent, A)


def test_a_backup_of_files_waits_for_its_snapshot() -> None:
    sim = cluster_with(BackupPolicy(schedule="*/5 * * * * *"))

    run = start_run(sim)

    assert run.method is BackupMethod.FILES
    assert sim.state.volume_operations[run.operation].value.snapshot == run.snapshot
    assert not may_access(sim.state, A, "default", volume_path(lead(sim)), writes=True)
    sim.settle()
    path = volume_path(lead(sim))
    assert may_access(sim.state, A, "default", path, writes=True)


@pytest.mark.parametrize(
    ("image", "replicas", "method"),
    [
        ("docker.io/library/postgres:17@sha256:ab", (1,), "postgres"),
        ("registry:5000/mariadb", (1,), "mysql"),
        ("postgres", (1, 1), "files"),
        ("postgres", (2,), "files"),
        ("postgres-exporter", (1,), "files"),
        ("redis", (1,), "files"),
    ],
)
def test_a_dump_is_chosen_only_for_a_database_on_one_local_volume(
    image: str, replicas: tuple[int], method: str
) -> None:
    sim = cluster_with(BackupPolicy(), *replicas)
    change_service(sim, image=image)

    assert start_run(sim).method == method


def test_the_files_of_a_stopped_database_are_copied_instead_of_dumped() -> None:
    sim = cluster_with(BackupPolicy(method=BackupMethod.POSTGRES))
    for stored in list(sim.state.tasks.values()):
        sim.commit(stored.build_delete())

    assert choose_method(sim.state, sim.volume(), [sim.volume()], avoids_dump=False) is BackupMethod.FILES


def test_failures_are_reported_and_retried_a_few_times_and_end_as_overdue() -> None:
    """coolify#7779: uploads failed for weeks while mails reported success."""
    sim = cluster_with(HOOK)
    for _ in range(1 + RETRIES):
        report(sim, start_run(sim), error="access denied")
        assert problem_kinds(sim) == ["failed"]

    assert lead(sim, 20 * RETRY_DELAY_S).run is None
    assert (lead(sim).backups, problem_kinds(sim)) == ((), ["failed", "overdue"])
    report(sim, start_run(sim))
    assert problem_kinds(sim) == []


def test_a_failed_test_restore_is_a_problem_until_one_passes() -> None:
    sim = cluster_with(HOOK)
    report(sim, start_run(sim), test_error="pack is damaged")
    assert problem_kinds(sim) == ["failed"]

    report(sim, start_run(sim))

    assert problem_kinds(sim) == []


def test_a_run_starts_again_when_its_volume_changes_and_its_late_result_is_ignored() -> None:
    sim = cluster_with(HOOK)
    run = start_run(sim)
    assert build_result(sim.state, B, RunResult(run=run.id), sim.now) is None

    sim.request(lambda inputs: build_move(inputs, DATA, C))
    sim.settle()

    retry = lead(sim).run
    assert retry is not None and (retry.node, retry.is_requested) == (C, False)
    assert problem_kinds(sim) == []
    assert build_result(sim.state, A, RunResult(run=run.id), sim.now) is None


def test_a_requested_run_that_fails_during_a_move_is_requested_again() -> None:
    sim = cluster_with(HOOK)
    sim.commit(build_backup_request(sim.state, sim.volume().stack, BackupRequest(), sim.now))
    run = start_run(sim)

    sim.request(lambda inputs: build_move(inputs, DATA, C))
    report(sim, run, error="the container has stopped")
    assert (lead(sim).run, problem_kinds(sim)) == (None, [])
    sim.settle()

    retry = lead(sim).run
    assert retry is not None and (retry.node, retry.is_requested) == (C, True)


def test_a_backup_that_moves_keep_interrupting_becomes_overdue() -> None:
    sim = cluster_with(HOOK)
    start_run(sim)

    for node in (C, A):
        sim.request(partial(build_move, name=DATA, node=node))
        sim.settle()
        lead(sim, DAY_S / 2)

    assert problem_kinds(sim) == ["overdue"]


def test_a_worker_opens_only_the_repository_of_its_present_run_or_restore() -> None:
    sim = cluster_with(HOOK)
    run, path = start_run(sim), volume_path(lead(sim))

    def readers(at: str = path, repository: str = "default", *, writes: bool = False) -> list[NodeId]:
        return [node for node in sim.hosts if may_access(sim.state, node, repository, at, writes=writes)]

    assert readers(writes=True) == [A]
    assert readers(STATE_PATH) == readers(f"volumes/bank/{DATA}") == readers(repository="other") == []
    report(sim, run)
    assert readers() == []
    sim.commit(build_backup_restore(sim.inputs, DATA, "latest").transaction)
    assert (readers(), readers(writes=True)) == ([A], [])
    assert len({derive_password("main", other_path) for other_path in (path, path + "2", STATE_PATH)}) == 3


def test_a_restored_cluster_restores_only_the_backups_that_it_can_reach() -> None:
    sim = cluster_with(HOOK)
    report(sim, run := start_run(sim))

    assert plan_cluster_restore(sim.state, [lead(sim)], C).backups == {DATA: None}
    on_disk = lead(sim).backups[0].model_copy(update={"copies": {COPIED_DISK: "1" * 8}})
    records = merge_listings([lead(sim)], {Location(DATA, "default", COPIED_DISK): [on_disk]})
    restore = plan_cluster_restore(sim.state, records, C)
    sim.commit(restore.transaction)

    record = lead(sim)
    assert (restore.backups, record.backups[0].copies) == ({DATA: record.backups[0]}, {C: "1" * 8})
    source = sim.state.volume_operations[record.restore_operation].value.restore_from
    assert source is not None
    assert source.names == {DATA: run.id}
    assert record.newest_of(VolumeId("another")) is None


def test_a_pending_restore_does_not_replace_data_that_has_arrived_since() -> None:
    sim = cluster_with(HOOK)
    report(sim, start_run(sim))
    backup = lead(sim).backups[0]
    sim.commit(records_of(sim.state)[DATA].build_update(pending_restore=backup.id, pending_epoch=sim.volume().epoch))

    sim.request(lambda inputs: build_move(inputs, DATA, C))
    sim.step(60)

    record = lead(sim)
    assert (record.pending_restore, record.restore_operation) == ("", "")
    assert "was changed or removed" in record.restore_error
    assert problem_kinds(sim) == ["failed"]


def test_a_run_that_a_restore_interrupts_has_not_failed() -> None:
    sim = cluster_with(HOOK)
    report(sim, start_run(sim))
    start_run(sim)

    sim.commit(build_backup_restore(sim.inputs, DATA, "latest").transaction)

    assert (lead(sim).run, lead(sim).error) == (None, "")


def test_a_volume_owns_the_backups_of_the_volumes_that_it_was_restored_from() -> None:
    first, second, third, unrelated = map(VolumeId, ("first", "second", "third", "unrelated"))
    backups = tuple(a_backup(id_, day) for day, id_ in enumerate((first, second, unrelated)))
    record = VolumeBackups(name=DATA, stack="shop", created_at=0, backups=backups)

    for backup, volume in ((backups[0], second), (backups[0], third)):
        record = record.model_copy(update={"heirs": record.heirs_after_restore(backup, volume)})

    assert [record.owner_of(backup) for backup in backups] == [third, third, unrelated]
    assert record.newest_of(third) == backups[1]


def test_a_repository_that_a_policy_uses_is_not_removed() -> None:
    with pytest.raises(AdmissionError, match="is used by data0"):
        build_repository_removal(cluster_with(HOOK).state, "default")


def test_retention_keeps_the_newest_of_each_period_that_has_a_backup() -> None:
    names = ("01-15 00", "01-31 00", "02-01 00", "02-10 00", "03-04 00", "03-04 12", "03-05 00", "03-05 06", "03-05 12")
    times = {name: datetime.fromisoformat(f"2026-{name}:00").replace(tzinfo=UTC).timestamp() for name in names}

    expired = select_expired(times, Retention(last=2, daily=2, weekly=2, monthly=3))

    assert expired == {"01-15 00", "02-01 00", "03-04 00", "03-05 00"}


def test_backups_and_tests_resume_after_a_clock_that_was_ahead_is_corrected() -> None:
    """restic#21956: a snapshot with a date in the future stayed the latest one."""
    sim = cluster_with(HOOK)
    early = lead(sim, 365 * DAY_S).run
    assert early is not None
    report(sim, early)

    run = lead(sim, -364 * DAY_S).run

    assert run is not None and run.is_tested
    report(sim, run)
    assert lead(sim).run is None
    source = build_backup_restore(sim.inputs, DATA, "latest").operation.restore_from
    assert source is not None and source.names == {DATA: run.id}


@pytest.mark.parametrize("change", [{"volume_id": "former"}, {"method": BackupMethod.FILES}, {"repository": "nas"}])
def test_the_first_backup_of_a_new_volume_method_or_repository_is_tested(change: dict[str, object]) -> None:
    """longhorn#545: a new volume inherited the backup status of a deleted one with its name."""
    sim = cluster_with(HOOK)
    report(sim, start_run(sim))
    stored = records_of(sim.state)[DATA]
    sim.commit(stored.build_update(backups=(stored.value.backups[0].model_copy(update=change),)))

    assert start_run(sim).is_tested


@pytest.mark.parametrize("name", ["for-backup-20260301", "for-export-20260301"])
def test_a_user_s_snapshot_cannot_have_a_name_that_nodes_delete(name: str) -> None:
    with pytest.raises(AdmissionError, match="is reserved"):
        build_snapshot(cluster_with(HOOK).inputs, [DATA], name)


@pytest.mark.parametrize(
    ("days", "keep", "expired_days"),
    [
        ((1, 2, 3), Retention(last=2, daily=0, weekly=0, monthly=0), [1]),
        ((1, 400, 401, 2, 3), Retention(last=2, daily=0, weekly=0, monthly=0), [1]),
    ],
    ids=["usual", "dates in the future"],
)
def test_only_past_backups_expire(days: tuple[int, ...], keep: Retention, expired_days: list[int]) -> None:
    record = VolumeBackups(name=DATA, stack="shop", created_at=0, backups=tuple(a_backup("v", day) for day in days))
    (new,) = (found for found in list_sets([record], record.stack) if found.id == f"set{days[-1]}")

    expired = select_expired_sets([record], new, keep)

    assert [found.taken_at / DAY_S for found in expired] == expired_days


@pytest.mark.parametrize(("has_own", "day"), [(True, 1), (False, 2)])
def test_latest_is_a_removed_namesake_s_backup_only_if_the_volume_has_none(has_own: bool, day: int) -> None:
    sim = cluster_with(HOOK)
    backups = (a_backup(sim.volume().id if has_own else "removed", 1), a_backup("removed", 2))
    sim.commit(records_of(sim.state)[DATA].build_update(backups=backups))

    source = build_backup_restore(sim.inputs, DATA, "latest").operation.restore_from

    assert source is not None and int(source.names[DATA]) == day


def test_a_stack_that_reuses_a_name_neither_erases_nor_gets_the_former_stack_s_backups() -> None:
    sim = cluster_with(HOOK)
    report(sim, run := start_run(sim))
    former = lead(sim)

    sim.commit(sim.state.volumes[DATA].build_update(stack=StackName("bank")))

    assert (lead(sim).stack, lead(sim).backups) == ("bank", ())
    archived = records_of(sim.state)[f"{DATA}@shop"].value
    assert (archived.backups, volume_path(archived)) == (former.backups, volume_path(former))
    for name, refusal in ((DATA, "has no backups"), (archived.name, "another volume is now named")):
        with pytest.raises(AdmissionError, match=refusal):
            build_backup_restore(sim.inputs, name, run.id)
    sim.commit(sim.state.volumes[DATA].build_update(stack=former.stack))
    assert (lead(sim).backups, list(records_of(sim.state))) == (former.backups, [DATA])


def test_an_archived_backup_creates_its_volume_again_once_the_name_is_free() -> None:
    sim = cluster_with(HOOK)
    sim.commit(build_write(VolumeBackups(name="v@shop", stack="shop", created_at=0, backups=(a_backup("a", 1),)), None))
    sim.commit(build_write(VolumeBackups(name="v", stack="bank", created_at=0, backups=(a_backup("b", 2),)), None))

    restore = build_backup_restore(sim.inputs, "v@shop", "latest")

    assert (restore.operation.stack, restore.operation.volumes[0].name) == ("shop", "v")
    assert sim.commit(restore.transaction)
    stacks = {name: stored.value.stack for name, stored in records_of(sim.state).items()}
    assert stacks == {DATA: "shop", "v": "shop", "v@bank": "bank"}


def test_the_last_backup_that_passed_a_test_restore_does_not_expire() -> None:
    sim = cluster_with(HOOK)
    for _ in range(3):
        report(sim, start_run(sim))
    record, keep = lead(sim), Retention(last=1, daily=0, weekly=0, monthly=0)
    _tested, untested, new = list_sets([record], record.stack)

    assert select_expired_sets([record], new, keep) == [untested]


def test_an_exception_about_one_stack_fails_only_that_stack(monkeypatch: pytest.MonkeyPatch) -> None:
    sim = cluster_with(HOOK)
    lead(sim)
    orphan = VolumeBackups(name="removed", stack="other", created_at=0)
    sim.commit(build_write(orphan, None))
    monkeypatch.setattr(scheduler._SchedulingPass, "_find_scheduled_attempt", lambda *_: 1 / 0)

    plan = scheduler.plan_backups(sim.inputs)

    assert list(plan.faults) == ["stack shop"]
    assert plan.transactions == [records_of(sim.state)[orphan.name].build_delete()]
