"""A backup covers a whole stack, and every doubt about it is reported."""

import pytest

from swarmlet.cluster.pki.vault import Vault
from swarmlet.features.backup_records import records
from swarmlet.features.backup_records.problems import STATE_OVERDUE_AFTER_S, describe_problems
from swarmlet.features.backup_records.records import repositories_of
from swarmlet.features.backups.core.access import may_access, volume_path
from swarmlet.features.backups.core.listings import Location, merge_listings
from swarmlet.features.backups.core.recovery import describe_suspect_backup, plan_cluster_restore
from swarmlet.features.backups.core.requests import (
    build_backup_removal,
    build_backup_request,
    build_backup_restore,
    build_restore_as,
    build_test_request,
)
from swarmlet.features.backups.core.results import RunResult, build_result
from swarmlet.features.backups.core.scheduler import plan_backups
from swarmlet.features.backups.restore_test_clone import build_test_clone
from swarmlet.features.deployments.undo.timeline import list_restore_points
from swarmlet.features.volumes.core.requests import build_move
from swarmlet.model.backups import BackupMethod, BackupPolicy, BackupRequest, RestoreTestMode, Retention, VolumeBackups
from swarmlet.model.clones import Clone, CloneStep, Sanitizer
from swarmlet.model.ids import NO_NODE, StackName, VolumeId
from swarmlet.model.secrets import Ciphertext, DataKeyId, StateKey
from swarmlet.model.service.job import OneOffOverrides
from swarmlet.model.service.placement import Constraint, Placement
from swarmlet.model.transaction import build_write
from swarmlet.model.volumes import VolumeOptions
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.controllers.outcome import ReconcileInput
from tests.features.backups.support import (
    DATA,
    DAY_S,
    HOOK,
    OTHER,
    A,
    B,
    C,
    D,
    a_backup,
    change_service,
    cluster_with,
    end_tests,
    finish_deploy,
    lead,
    problem_kinds,
    problems,
    record,
    report,
    start_run,
)
from tests.features.volumes.core.simulation import STACK, Simulation

FILES = BackupPolicy(keep=Retention(last=1, daily=0, weekly=0, monthly=0))


def constrain(sim: Simulation, constraint: Constraint) -> None:
    change_service(sim, placement=Placement(constraints=(constraint,)))


@pytest.mark.parametrize("replicas", [(1, 1), (2, 2), (2, 1)])
def test_a_volume_without_a_policy_is_backed_up_and_restored_with_its_group(replicas: tuple[int, int]) -> None:
    sim = cluster_with(FILES, *replicas)

    run = start_run(sim)

    assert [ref.name for ref in sim.state.volume_operations[run.operation].value.volumes] == [DATA, OTHER]
    report(sim, run)
    restore = build_backup_restore(sim.inputs, OTHER, "latest").operation
    assert sorted(ref.name for ref in restore.volumes) == [DATA, OTHER]


@pytest.mark.parametrize(
    ("until_day", "expected"),
    [(1.2, {}), (1.5, {DATA: 1, OTHER: 1}), (2.2, {DATA: 1, OTHER: 1}), (2.5, {DATA: 2, OTHER: 2})],
)
def test_a_set_counts_from_the_time_of_its_last_backup(until_day: float, expected: dict[str, int]) -> None:
    sim = cluster_with(FILES, 1, 1)
    report(sim, start_run(sim))
    for name, days in {DATA: (1, 2), OTHER: (1.5, 2.5)}.items():
        backups = tuple(a_backup(sim.state.volumes[name].value.id, day, set_size=2) for day in days)
        assert sim.commit(records.records_of(sim.state)[name].build_update(backups=backups))

    points = list_restore_points(sim.inputs, STACK)

    found = next((point.volumes for point in points if point.taken_at <= until_day * DAY_S), {})
    assert {name: int(part.source) for name, part in found.items()} == expected


def test_a_volume_that_is_left_out_is_not_backed_up() -> None:
    sim = cluster_with(FILES, 1, 1)
    sim.commit(sim.state.volumes[OTHER].build_update(options=VolumeOptions(is_left_out_of_backups=True)))

    run = start_run(sim)

    assert [ref.name for ref in sim.state.volume_operations[run.operation].value.volumes] == [DATA]
    restore = plan_cluster_restore(sim.state, [record(sim)], C)
    assert list(restore.backups) == list(sim.state.after(restore.transaction).volumes) == [DATA]


def test_a_result_without_every_volume_is_a_failure() -> None:
    sim = cluster_with(FILES, 1, 1)
    run = start_run(sim)
    sim.settle()
    lead(sim)

    step = build_result(sim.state, A, RunResult(run=run.id, backups={DATA: a_backup("", 1, set_size=2)}), sim.now)

    assert step is not None and sim.commit(step)
    assert record(sim).backups == () and record(sim, OTHER).error


def test_a_set_that_has_lost_a_part_is_not_restored_in_place() -> None:
    sim = cluster_with(FILES, 1, 1)
    report(sim, run := start_run(sim))
    sim.commit(sim.state.tables["volume-backups/"].objects[OTHER].build_update(backups=()))

    with pytest.raises(AdmissionError, match="belongs with one of data1 that is gone"):
        build_backup_restore(sim.inputs, DATA, run.id)
    with pytest.raises(AdmissionError, match="has no backup 'latest'"):
        build_backup_restore(sim.inputs, DATA, "latest")


def test_sets_expire_and_are_removed_as_a_whole() -> None:
    sim = cluster_with(FILES, 1, 1)
    for _ in range(3):
        report(sim, start_run(sim))
    tested, newest = record(sim).backups

    sim.commit(build_backup_removal(sim.state, STACK, newest.set_id, sim.now))

    for name in (DATA, OTHER):
        assert ([backup.id for backup in record(sim, name).backups], len(record(sim, name).discarded)) == (
            [tested.id],
            2,
        )


def test_the_first_backup_follows_the_deploy_and_the_first_start() -> None:
    sim = cluster_with(HOOK)
    sim.commit(sim.state.volumes[DATA].build_update(is_initialized=False))
    finish_deploy(sim)
    assert lead(sim).run is None

    sim.step(10)

    run = lead(sim).run
    assert run is not None and run.is_tested
    report(sim, run)
    assert lead(sim).run is None


def test_a_new_volume_does_not_hide_the_backups_of_a_removed_namesake_at_once() -> None:
    sim = cluster_with(HOOK)
    sim.commit(sim.state.tables["volume-backups/"].objects[DATA].build_update(backups=(a_backup("removed", 1),)))
    finish_deploy(sim)

    assert lead(sim).run is None


def test_a_move_onto_a_copy_of_the_backups_is_reported_and_followed_by_another_backup() -> None:
    sim = cluster_with(HOOK)
    finish_deploy(sim)
    report(sim, first := start_run(sim))

    sim.request(lambda inputs: build_move(inputs, DATA, first.repository_nodes[0]))
    sim.settle()

    assert (
        "may not survive the loss of the node with its data and one other" in describe_problems(sim.state, sim.now)[0]
    )
    second = lead(sim).run
    assert second is not None and A in second.repository_nodes
    report(sim, second)
    assert "may not survive" not in " ".join(describe_problems(sim.state, sim.now))


def test_constraints_bind_backups_and_restores_beside_the_volume() -> None:
    sim = cluster_with(FILES)
    constrain(sim, Constraint(attribute="node.hostname", value="b", equal=False))

    report(sim, run := start_run(sim))

    assert run.repository_nodes == (C, D)
    with pytest.raises(AdmissionError, match="excluded by constraints"):
        build_restore_as(sim.inputs, DATA, "latest", "shop_copy", B)
    constrain(sim, Constraint(attribute="node.hostname", value="a"))
    assert "placement constraints" in lead(sim, DAY_S).error


def test_constraints_bind_a_test_restore_that_starts_no_service() -> None:
    sim = cluster_with(BackupPolicy(test=RestoreTestMode.FILES))
    constrain(sim, Constraint(attribute="node.hostname", value="b", equal=False))
    report(sim, start_run(sim))
    sim.commit(build_test_request(sim.inputs, STACK, "latest"))
    sim.inject("power", A, 600)
    sim.step(60)
    key = StateKey(id="key", secret=Ciphertext(by=DataKeyId("key"), text=""), first_encrypted_by=DataKeyId("key"))

    after = sim.state.after(build_test_clone(sim.inputs, Vault(), key, *records.tests_of(sim.state).values()))

    assert [stored.value.node for name, stored in after.volumes.items() if name != DATA] == [C]


@pytest.mark.parametrize(("sizes", "warning"), [((0,), "it is empty"), ((9 << 20, 1 << 20), "it has 1 MiB")])
def test_an_empty_or_much_smaller_backup_is_a_problem_and_expires_nothing(sizes: tuple[int, ...], warning: str) -> None:
    sim = cluster_with(FILES)
    for size_bytes in (1, 1, *sizes):
        report(sim, start_run(sim), size_bytes=size_bytes)

    assert warning in problems(sim) and problem_kinds(sim) == ["failed"]
    assert len(record(sim).backups) == 3


def test_a_smaller_size_stays_suspect_until_a_user_confirms_it() -> None:
    sim = cluster_with(FILES)
    for size_bytes in (9 << 20, 1, 1, 1):
        report(sim, start_run(sim), size_bytes=size_bytes)
    assert "it has 1 B" in problems(sim) and record(sim).backups[0].size_bytes == 9 << 20

    sim.commit(build_backup_request(sim.state, STACK, BackupRequest(), sim.now))
    report(sim, start_run(sim))

    assert problems(sim) == ""


def test_failing_tests_keep_the_earlier_backups_without_filling_the_repository() -> None:
    sim = cluster_with(FILES)
    for _ in range(7):  # until the next test is due
        report(sim, start_run(sim))
    earlier = record(sim).backups

    for _ in range(6):
        report(sim, start_run(sim), test_error="the disk is full")

    assert record(sim).backups[0] == earlier[0] and len(record(sim).backups) <= len(earlier) + 1


def test_a_passed_test_of_an_older_backup_does_not_hide_a_failed_one() -> None:
    sim = cluster_with(HOOK.model_copy(update={"test_interval_s": 0}))
    report(sim, older := start_run(sim))
    report(sim, start_run(sim), test_error="pack is damaged")

    sim.commit(build_test_request(sim.inputs, STACK, older.id))
    end_tests(sim)

    assert "pack is damaged" in problems(sim)
    assert "pack is damaged" in describe_suspect_backup(DATA, record(sim).backups[-1])


def test_a_set_that_has_lost_a_part_is_replaced_and_not_used_for_a_recovery() -> None:
    sim = cluster_with(BackupPolicy(), 1, 1)
    finish_deploy(sim)
    report(sim, whole := start_run(sim))
    report(sim, broken := start_run(sim))

    sim.commit(sim.state.tables["volume-backups/"].objects[OTHER].build_update(missing=(broken.id,)))

    assert [point.id for point in list_restore_points(sim.inputs, STACK)] == [whole.id]
    assert lead(sim).run is not None


def test_a_clone_is_not_dumped_before_its_sanitizer_has_succeeded() -> None:
    sim = cluster_with(HOOK)
    stack, sanitizer = sim.volume().stack, Sanitizer(service="db", overrides=OneOffOverrides())
    clone = Clone(name=stack, parent="live", author="ada", created_at=0, data_at=0, step_since=0, sanitizer=sanitizer)
    sim.commit(build_write(clone, None))
    sim.commit(build_backup_request(sim.state, STACK, BackupRequest(), sim.now))
    assert lead(sim).run is None

    sim.commit(sim.state.clones[stack].build_update(step=CloneStep.CREATED))

    assert lead(sim).run is not None


def test_an_automatic_dump_that_fails_is_replaced_by_the_files_at_once() -> None:
    sim = cluster_with(BackupPolicy())
    change_service(sim, image="postgres:17")
    dump = start_run(sim)

    report(sim, dump, error="password authentication failed")

    files = lead(sim).run
    assert files is not None and (dump.method, files.method) == (BackupMethod.POSTGRES, BackupMethod.FILES)
    assert problems(sim) == ""


def test_an_automatic_dump_that_fails_its_test_is_not_tried_again() -> None:
    sim = cluster_with(BackupPolicy())
    change_service(sim, image="postgres:17")

    report(sim, start_run(sim), test_error="extension is not available")

    for _ in range(2):
        report(sim, run := start_run(sim))
        assert run.method is BackupMethod.FILES


def test_every_automatic_dump_is_tested_and_none_is_chosen_without_tests() -> None:
    sim = cluster_with(BackupPolicy())
    change_service(sim, image="postgres:17")
    report(sim, start_run(sim))

    report(sim, second := start_run(sim))

    assert second.method is BackupMethod.POSTGRES and second.is_tested
    sim.commit(sim.state.volumes[DATA].build_update(options=VolumeOptions(backup=BackupPolicy(test="none"))))
    assert start_run(sim).method is BackupMethod.FILES


def test_dumps_resume_if_the_files_cannot_be_backed_up() -> None:
    sim = cluster_with(BackupPolicy())
    change_service(sim, image="postgres:17")
    report(sim, start_run(sim), test_error="the disk is full")

    report(sim, start_run(sim), error="the disk is full")

    assert start_run(sim).method is BackupMethod.POSTGRES


def test_an_explicit_dump_of_a_database_on_two_volumes_is_refused() -> None:
    sim = cluster_with(BackupPolicy(method=BackupMethod.POSTGRES), 1, 1)

    error = lead(sim, DAY_S).error

    assert "remove 'backup.method'" in error
    assert all(name in error for name in sim.state.volumes)


def test_a_slow_run_of_one_stack_does_not_keep_another_waiting() -> None:
    sim = cluster_with(HOOK)
    start_run(sim)
    bank = sim.volume().model_copy(update={"name": "bank", "id": VolumeId("bank"), "stack": StackName("bank")})
    state = sim.state.after(build_write(bank.model_copy(update={"options": VolumeOptions()}), None))
    state = state.after(build_backup_request(state, bank.stack, BackupRequest(), sim.now, "bank"))

    (step,) = plan_backups(ReconcileInput(state, sim.observed, sim.now)).transactions

    assert step.reason == "back up volume bank (files)"


def test_a_read_only_repository_is_reported_and_never_written() -> None:
    sim = cluster_with(HOOK)
    report(sim, run := start_run(sim))
    sim.commit(repositories_of(sim.state)["default"].build_update(is_read_only=True))

    assert lead(sim, DAY_S).run is None and "is read-only" in problems(sim)
    assert not may_access(sim.state, A, "default", volume_path(record(sim)), writes=True)
    with pytest.raises(AdmissionError, match="read-only"):
        build_backup_request(sim.state, STACK, BackupRequest(), sim.now)
    with pytest.raises(AdmissionError, match="read-only"):
        build_backup_removal(sim.state, STACK, run.id, sim.now)
    build_backup_restore(sim.inputs, DATA, "latest")


def test_a_cluster_state_that_stays_unsaved_is_overdue() -> None:
    sim = cluster_with(HOOK)
    sim.commit(repositories_of(sim.state)["default"].build_update(state_outdated_at=sim.now))
    assert problem_kinds(sim) == []

    sim.now += STATE_OVERDUE_AFTER_S + 1

    assert problem_kinds(sim) == ["overdue"]


def test_listings_mark_lost_backups_and_add_only_complete_sets() -> None:
    lost, kept, whole, partial = (a_backup("v", day, set_size=2) for day in range(1, 5))
    data, wal = (VolumeBackups(name=name, stack="shop", created_at=0, backups=(lost, kept)) for name in ("data", "wal"))
    listings = {
        Location("data", "default", NO_NODE): [kept, whole, partial],
        Location("wal", "default", NO_NODE): [lost, kept, whole],
    }

    merged = merge_listings([data, wal], listings)

    assert [(found.backups, found.missing) for found in merged] == [
        ((lost, kept, whole), (lost.id,)),
        ((lost, kept, whole), ()),
    ]
