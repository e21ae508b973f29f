"""Default protection deletes nothing that a user wanted to keep, and alerts only about problems that exist."""

import pytest

from swarmlet.features.backup_records.records import records_of
from swarmlet.features.backups.core.recovery import build_backups_import
from swarmlet.features.backups.core.requests import build_backup_request, build_repository_removal
from swarmlet.features.volumes.core.requests import build_database_conversion
from swarmlet.model.backups import BackupPolicy, BackupRequest, Retention
from swarmlet.model.ids import service_id
from swarmlet.model.transaction import build_write
from swarmlet.model.volumes import OperationStep, RestoreSource, RestoreSourceKind, VolumeOptions
from tests.features.backups.support import (
    DATA,
    B,
    add_volume,
    change_service,
    cluster_with,
    problems,
    record,
    report,
    start_run,
)
from tests.features.volumes.core.simulation import STACK, Simulation

UPLOADS = "uploads"
LONG = BackupPolicy(keep=Retention(last=50))
LARGE_BYTES = 9 << 20
EXPIRING_DAYS = 16
"""After this many daily backups, the default retention has deleted some."""


def declare(sim: Simulation, policy: BackupPolicy | None) -> None:
    sim.commit(sim.state.volumes[DATA].build_update(options=VolumeOptions(backup=policy)))


def default_cluster() -> Simulation:
    sim = cluster_with(BackupPolicy())
    declare(sim, None)
    return sim


def back_up(sim: Simulation, *sizes: int) -> None:
    for size_bytes in sizes:
        report(sim, start_run(sim), size_bytes=size_bytes)


def list_sizes(sim: Simulation) -> list[int]:
    return [backup.size_bytes for backup in record(sim).backups]


@pytest.mark.parametrize("leaver", ["key", "volume"])
def test_only_a_declared_keep_shortens_the_retention(leaver: str) -> None:
    sim = cluster_with(LONG if leaver == "key" else BackupPolicy())
    add_volume(sim, UPLOADS, B, LONG if leaver == "volume" else None)
    back_up(sim, *[1] * EXPIRING_DAYS)

    declare(sim, None)
    sim.commit(sim.state.services[service_id(STACK, UPLOADS)].build_delete())
    back_up(sim, 1, 1)
    assert record(sim).discarded == ()

    declare(sim, BackupPolicy(keep=Retention()))
    back_up(sim, 1)
    assert record(sim).discarded != ()


def test_the_default_retention_returns_after_a_shorter_one() -> None:
    sim = cluster_with(BackupPolicy(keep=Retention(last=1, daily=0, weekly=0, monthly=0)))
    back_up(sim, 1)

    declare(sim, None)
    back_up(sim, 1, 1, 1)

    assert record(sim).discarded == ()


def test_imported_backups_bring_their_retention() -> None:
    sim = cluster_with(LONG)
    back_up(sim, *[1] * EXPIRING_DAYS)
    saved = record(sim)
    declare(sim, None)
    sim.commit(records_of(sim.state)[DATA].build_delete())

    sim.commit(build_backups_import(sim.state, saved, sim.now))
    back_up(sim, 1)

    assert record(sim).discarded == ()


def test_an_unused_volume_is_no_problem_by_default() -> None:
    sim = default_cluster()

    back_up(sim, 0, 0)

    assert problems(sim) == ""


def test_files_that_shrink_to_a_third_are_a_problem_by_default_until_confirmed() -> None:
    sim = default_cluster()
    back_up(sim, LARGE_BYTES, LARGE_BYTES // 2)
    assert problems(sim) == ""

    back_up(sim, 1 << 20, 1 << 20)
    assert "it has 1 MiB" in problems(sim)

    sim.commit(build_backup_request(sim.state, STACK, BackupRequest(), sim.now))
    back_up(sim, 1 << 20)
    assert problems(sim) == ""


def test_a_shrinking_dump_is_a_problem_by_default() -> None:
    sim = default_cluster()
    change_service(sim, image="postgres:17")

    back_up(sim, LARGE_BYTES, 1 << 10)

    assert "it has 1 KiB" in problems(sim)


@pytest.mark.parametrize("size_bytes", [1, LARGE_BYTES])
def test_vanished_data_is_a_problem_until_confirmed_and_its_last_backup_stays(size_bytes: int) -> None:
    sim = default_cluster()
    back_up(sim, size_bytes, 0, 0)
    assert "suspect" in problems(sim)

    sim.commit(build_backup_request(sim.state, STACK, BackupRequest(), sim.now))
    back_up(sim, *[0] * EXPIRING_DAYS)

    assert problems(sim) == ""
    assert record(sim).discarded != () and size_bytes in list_sizes(sim)


def test_the_last_much_larger_backup_does_not_expire() -> None:
    sim = default_cluster()

    back_up(sim, LARGE_BYTES + 1, LARGE_BYTES, 1)
    sim.commit(build_backup_request(sim.state, STACK, BackupRequest(), sim.now))
    back_up(sim, *[1] * EXPIRING_DAYS)

    assert [size_bytes for size_bytes in list_sizes(sim) if size_bytes > 1] == [LARGE_BYTES]


def test_a_failed_test_is_not_reported_for_a_volume_that_has_left_the_stack() -> None:
    sim = default_cluster()
    add_volume(sim, UPLOADS, B)
    report(sim, start_run(sim), test_error="uploads did not start")
    sim.commit(sim.state.services[service_id(STACK, UPLOADS)].build_delete())
    assert "did not start" in problems(sim)

    back_up(sim, 1)

    assert problems(sim) == ""


def test_the_errors_of_a_removed_repository_are_forgotten() -> None:
    sim = default_cluster()
    report(sim, start_run(sim), error="access denied")
    sim.commit(records_of(sim.state)[DATA].build_update(prune_error="access denied"))

    assert sim.commit(build_repository_removal(sim.state, "default"))

    assert problems(sim) == ""


def back_up_databases(sim: Simulation, *database_ids: str) -> None:
    report(sim, start_run(sim), size_bytes=LARGE_BYTES, database_ids=database_ids)


def test_a_database_that_was_initialized_again_is_a_problem_until_confirmed() -> None:
    sim = default_cluster()
    back_up_databases(sim)
    back_up_databases(sim, "first")
    back_up_databases(sim, "first")
    assert problems(sim) == ""

    back_up_databases(sim, "second")
    back_up_databases(sim, "second")
    assert "a database in it was initialized after the backup of" in problems(sim)

    sim.commit(build_backup_request(sim.state, STACK, BackupRequest(), sim.now))
    back_up_databases(sim, "second")
    assert problems(sim) == ""


def test_another_database_is_expected_after_a_restore() -> None:
    sim = default_cluster()
    back_up_databases(sim, "first")
    sim.commit(records_of(sim.state)[DATA].build_update(restored_at=sim.now + 1))

    back_up_databases(sim, "second")

    assert problems(sim) == ""


def test_another_database_is_expected_after_a_conversion() -> None:
    sim = default_cluster()
    back_up_databases(sim, "first")
    # The simulated disks cannot convert, so this only records that a conversion has begun the present epoch.
    operation = build_database_conversion(sim.inputs, DATA).operation
    earlier = tuple(ref.model_copy(update={"epoch": ref.epoch - 1}) for ref in operation.volumes)
    origin = operation.model_copy(update={"volumes": earlier, "step": OperationStep.DONE, "step_since": sim.now + 1})
    sim.state = sim.state.after(build_write(origin, None))

    back_up_databases(sim, "second")

    assert problems(sim) == ""


@pytest.mark.parametrize(("is_refresh", "size_bytes"), [(True, LARGE_BYTES // 100), (False, LARGE_BYTES)])
def test_another_database_is_expected_after_the_restore_of_a_snapshot(is_refresh: bool, size_bytes: int) -> None:
    sim = default_cluster()
    back_up_databases(sim, "first")
    operation = build_database_conversion(sim.inputs, DATA).operation
    earlier = tuple(ref.model_copy(update={"epoch": ref.epoch - 1}) for ref in operation.volumes)
    source = RestoreSource(kind=RestoreSourceKind.SNAPSHOT, origins={DATA: earlier[0]} if is_refresh else {})
    fields = {"volumes": earlier, "step": OperationStep.DONE, "step_since": sim.now + 1, "restore_from": source}
    sim.state = sim.state.after(build_write(operation.model_copy(update=fields), None))

    report(sim, start_run(sim), size_bytes=size_bytes, database_ids=("second",))

    assert problems(sim) == ""
