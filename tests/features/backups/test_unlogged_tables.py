"""A database whose unlogged tables have rows gets a dump, and a restore that would empty them needs force."""

import pytest

from swarmlet.features.backups.core.losses import list_backup_restore_losses
from swarmlet.features.backups.core.requests import build_backup_request, build_backup_restore
from swarmlet.model.backups import BackupMethod, BackupRequest
from tests.features.backups.support import (
    DATA,
    B,
    add_volume,
    automatic_cluster,
    change_service,
    lead,
    record,
    report,
    start_run,
    status_lines,
)
from tests.features.volumes.core.simulation import STACK, Simulation


def back_up_files(image: str = "postgres:17", unlogged_in: str = DATA) -> Simulation:
    """Return a stack of a database and uploads after its first backup."""
    sim = automatic_cluster()
    change_service(sim, image=image)
    add_volume(sim, "uploads", B)
    run = start_run(sim)
    assert run.method is BackupMethod.FILES
    report(sim, run, unlogged_in=unlogged_in)
    return sim


def test_a_tested_dump_follows_files_that_lack_rows_and_later_backups_are_dumps_too() -> None:
    sim = back_up_files()

    run = lead(sim).run

    assert run is not None and (run.method, run.is_tested) == (BackupMethod.POSTGRES, True)
    report(sim, run)
    assert (lead(sim).run, status_lines(sim)) == (None, [])
    assert record(sim, "uploads").backups[-1].set_id == run.id
    assert start_run(sim).method is BackupMethod.POSTGRES


@pytest.mark.parametrize(("image", "unlogged_in"), [("postgres:17", ""), ("timescaledb:2", DATA)])
def test_files_stay_if_they_lack_nothing_or_no_dump_is_known_to_load(image: str, unlogged_in: str) -> None:
    sim = back_up_files(image, unlogged_in)

    assert lead(sim).run is None and start_run(sim).method is BackupMethod.FILES


@pytest.mark.parametrize("is_requested", [False, True])
def test_all_volumes_fall_back_on_files_once_if_the_dump_fails(is_requested: bool) -> None:
    sim = back_up_files()
    if is_requested:
        sim.commit(build_backup_request(sim.state, STACK, BackupRequest(), sim.now))
    dump = start_run(sim)
    assert dump.method is BackupMethod.POSTGRES

    report(sim, dump, error="a dump would omit a replication slot")

    run = start_run(sim)
    assert (run.method, run.set_size) == (BackupMethod.FILES, 2)
    report(sim, run, unlogged_in=DATA)
    assert lead(sim, 60).run is None and "unlogged tables" in status_lines(sim)[0]


@pytest.mark.parametrize("unlogged_in", ["", DATA])
def test_restoring_files_that_lack_rows_loses_an_only_copy(unlogged_in: str) -> None:
    sim = back_up_files(unlogged_in=unlogged_in)
    restore = build_backup_restore(sim.inputs, DATA, "latest").operation

    losses = list_backup_restore_losses(sim.inputs, record(sim), record(sim).backups[-1], restore)

    assert any(loss.is_only_copy for loss in losses) == bool(unlogged_in)
