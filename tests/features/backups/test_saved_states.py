"""The cluster state is saved soon after a change, and a restored cluster waits only for volumes that held data."""

import pytest

from swarmlet.features.backup_records.problems import STATE_OVERDUE_AFTER_S
from swarmlet.features.backup_records.records import records_of, repositories_of
from swarmlet.features.backups.core.recovery import plan_cluster_restore
from swarmlet.features.backups.core.saved_states import (
    CHANGE_DELAY_S,
    DEPLOYMENT_DELAY_S,
    find_save_time,
    has_unnoticed_changes,
    summarize_changes,
)
from swarmlet.features.volumes.core.health import find_faults
from swarmlet.model.backups import BackupRepository
from swarmlet.model.deployments import Deployment, DeploymentStatus
from swarmlet.model.objects import Stack
from swarmlet.model.secrets import SECRETS, Secret, SecretKind
from swarmlet.model.transaction import build_write
from tests.features.backups.support import DATA, HOOK, A, C, a_backup, cluster_with, problems, record, report, start_run
from tests.features.volumes.core.simulation import STACK, Simulation

SECRET = Secret(kind=SecretKind.SECRET, name="pin")


def repository_of(sim: Simulation) -> BackupRepository:
    return repositories_of(sim.state)["default"].value


def update_repository(sim: Simulation, **fields: object) -> None:
    assert sim.commit(repositories_of(sim.state)["default"].build_update(**fields))


def save_state(sim: Simulation) -> None:
    update_repository(sim, saved_changes=summarize_changes(sim.state), state_saved_at=sim.now)


def deploy(sim: Simulation, status: DeploymentStatus) -> None:
    deployment = Deployment(stack=STACK, number=1, status=status, created_at=sim.now, activated_at=sim.now)
    sim.commit(build_write(Stack(name=STACK, services=(), deployed_at=0, deployment=1), sim.state.stacks.get(STACK)))
    sim.commit(build_write(deployment, None))


def test_a_new_or_deleted_secret_is_an_unsaved_change_but_routine_work_is_not() -> None:
    sim = cluster_with(HOOK)
    save_state(sim)
    report(sim, start_run(sim))
    assert not has_unnoticed_changes(sim.state, repository_of(sim))

    sim.commit(build_write(SECRET, None))
    assert has_unnoticed_changes(sim.state, repository_of(sim))

    deploy(sim, DeploymentStatus.HEALTHY)
    save_state(sim)
    sim.commit(sim.state.tables[SECRETS].objects[SECRET.id].build_delete())
    assert has_unnoticed_changes(sim.state, repository_of(sim))


@pytest.mark.parametrize(
    ("status", "delay_s"),
    [
        (DeploymentStatus.HEALTHY, CHANGE_DELAY_S),
        (DeploymentStatus.HELD, CHANGE_DELAY_S),
        (DeploymentStatus.ROLLING_OUT, DEPLOYMENT_DELAY_S),
    ],
)
def test_a_change_is_saved_soon_even_if_a_deployment_never_ends(status: DeploymentStatus, delay_s: float) -> None:
    sim = cluster_with(HOOK)
    save_state(sim)
    deploy(sim, status)

    update_repository(sim, state_changed_at=sim.now)

    assert find_save_time(sim.state, repository_of(sim), sim.now) == sim.now + delay_s
    assert problems(sim) == ""
    sim.now += STATE_OVERDUE_AFTER_S + 1
    assert "has been out of date since" in problems(sim)


@pytest.mark.parametrize("is_empty", [True, False], ids=["measured as empty", "data or not measured"])
def test_a_restored_cluster_waits_for_a_volume_without_a_backup_unless_it_was_empty(is_empty: bool) -> None:
    sim = cluster_with(HOOK)
    sim.commit(sim.state.volumes[DATA].build_update(is_empty=is_empty))

    restore = plan_cluster_restore(sim.state, [record(sim)], C)

    assert (DATA in sim.state.after(restore.transaction).volumes) != is_empty
    assert (DATA in restore.emptied, DATA in restore.backups) == (is_empty, not is_empty)


def test_a_volume_that_has_become_empty_gets_its_backup_and_newer_code_is_named() -> None:
    sim = cluster_with(HOOK)
    backup = a_backup(sim.volume().id, 0)
    sim.commit(records_of(sim.state)[DATA].build_update(backups=(backup,)))
    sim.commit(sim.state.volumes[DATA].build_update(is_empty=True))
    assert plan_cluster_restore(sim.state, [record(sim)], C).newer_code == {}
    deploy(sim, DeploymentStatus.HEALTHY)

    restore = plan_cluster_restore(sim.state, [record(sim)], C)

    assert (restore.backups, restore.emptied, restore.newer_code) == ({DATA: backup}, {}, {STACK: backup})


def test_a_volume_whose_restore_is_pending_is_not_advised_to_be_restored_or_given_up() -> None:
    sim = cluster_with(HOOK)
    sim.commit(records_of(sim.state)[DATA].build_update(backups=(a_backup(sim.volume().id, 0),)))
    sim.commit(sim.state.nodes[A].build_delete())

    sim.commit(plan_cluster_restore(sim.state, [record(sim)], C).transaction)

    (fault,) = find_faults(sim.inputs, sim.volume())
    assert fault.advice == "its backup is being restored, see 'swarmlet backup ls'"
