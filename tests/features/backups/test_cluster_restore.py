"""What a restored cluster does with volumes that no service uses, and with the original cluster's notifications."""

from swarmlet.features.activity.core import RETENTION_S
from swarmlet.features.backup_records.records import list_stack_records, records_of
from swarmlet.features.backups.core.methods import find_writers, recall_writers
from swarmlet.features.backups.core.recovery import build_notification_history, plan_cluster_restore
from swarmlet.features.backups.core.requests import build_pending_restore
from swarmlet.model.alerts import INCIDENTS, AlertDelivery, Incident
from swarmlet.model.backups import BackupPolicy
from swarmlet.model.deployments import Deployment
from swarmlet.model.ids import NO_NODE
from swarmlet.model.objects import Stack
from swarmlet.model.transaction import build_write, merge_all
from tests.features.activity.test_core import store, update
from tests.features.backups.support import (
    DATA,
    HOOK,
    A,
    B,
    C,
    a_backup,
    add_volume,
    cluster_with,
    finish_deploy,
    record,
    report,
    start_run,
)
from tests.features.volumes.core.simulation import SERVICE, STACK, Simulation
from tests.workloads.controllers.controllers_builders import FakeCluster

UPLOADS = "uploads"


def lose_unused_volumes() -> Simulation:
    """Return a cluster that has backed up volumes on two nodes as a set, and has lost their services and nodes."""
    sim = cluster_with(BackupPolicy(test="none"))
    add_volume(sim, UPLOADS, B)
    finish_deploy(sim)
    report(sim, start_run(sim))
    gone = [*sim.state.services.values(), *sim.state.tasks.values(), sim.state.nodes[A], sim.state.nodes[B]]
    assert sim.commit(merge_all(stored.build_delete() for stored in gone))
    for stored in list(records_of(sim.state).values()):
        remote = [backup.model_copy(update={"copies": {NO_NODE: backup.id}}) for backup in stored.value.backups]
        assert sim.commit(stored.build_update(backups=tuple(remote)))
    return sim


def list_first_restore(sim: Simulation) -> list[str]:
    """Restore the cluster, and return the volumes that come back together with the first one."""
    assert sim.commit(plan_cluster_restore(sim.state, list_stack_records(sim.state, STACK), C).transaction)
    operation = build_pending_restore(sim.inputs, record(sim)).operation
    assert operation.target not in (A, B)
    return [ref.name for ref in operation.volumes]


def test_unused_volumes_of_two_lost_nodes_return_on_one_node() -> None:
    assert list_first_restore(lose_unused_volumes()) == [DATA, UPLOADS]


def test_an_unused_volume_with_a_newer_backup_does_not_get_that_of_its_former_set() -> None:
    sim = lose_unused_volumes()
    stored = records_of(sim.state)[UPLOADS]
    newer = a_backup(UPLOADS, 99_999, is_standalone=True)
    sim.commit(stored.build_update(backups=(*stored.value.backups, newer)))

    assert list_first_restore(sim) == [DATA]
    assert record(sim, UPLOADS).pending_restore == newer.id


def test_a_removed_volume_of_the_set_stays_removed() -> None:
    sim = lose_unused_volumes()
    sim.commit(sim.state.volumes[UPLOADS].build_delete())

    assert list_first_restore(sim) == [DATA]


def test_the_dump_of_an_unused_volume_is_loaded_by_its_last_service() -> None:
    sim = cluster_with(HOOK)
    spec = sim.state.services[SERVICE].value.spec
    with_database = Deployment(
        stack=STACK, number=1, position=1, services={spec.name: spec}, status="healthy", created_at=0
    )
    without = with_database.model_copy(update={"number": 2, "position": 2, "services": {}})
    stack = Stack(name=STACK, services=(), deployed_at=0, deployment=2)
    writes = [build_write(value, None) for value in (with_database, without, stack)]
    assert sim.commit(merge_all([*writes, sim.state.services[SERVICE].build_delete()]))

    (writer,) = find_writers(recall_writers(sim.state, sim.volume()), sim.volume())

    assert writer.service.spec == spec


def test_the_time_of_the_restore_outlasts_the_feed() -> None:
    cluster = FakeCluster.of("n1")
    restored_at = cluster.now
    assert cluster.commit(build_notification_history(cluster.state, 0, restored_at))

    cluster.now += 2 * RETENTION_S
    update(cluster)

    assert cluster.state.restored_at == restored_at


def test_a_stacks_open_alert_returns_as_delivered() -> None:
    saved = FakeCluster.of("n1")
    fields = {"severity": "warning", "summary": "", "command": "", "opened_at": 0}
    deliveries = {"chat": AlertDelivery(is_sent=True)}
    held = Incident(id="held", rule="deployment-held", subject="shop", stack="shop", deliveries=deliveries, **fields)
    store(saved, held, Incident(id="lost", rule="node-lost", subject="n2", **fields))
    restored = FakeCluster.of("n1")

    assert restored.commit(build_notification_history(saved.state, 0, 1))

    assert [stored.value for stored in restored.state.tables[INCIDENTS].objects.values()] == [held]


def test_a_volume_outside_the_newest_set_gets_its_own_backup() -> None:
    sim = cluster_with(BackupPolicy(test="none"))
    add_volume(sim, UPLOADS, B)
    records = [
        record(sim).model_copy(update={"backups": (a_backup(sim.volume().id, 2),)}),
        record(sim).model_copy(update={"name": UPLOADS, "backups": (a_backup(UPLOADS, 1),)}),
    ]
    sim.commit(build_write(records[1], records_of(sim.state).get(UPLOADS)))

    backups = plan_cluster_restore(sim.state, records, C).backups

    assert [backup and backup.set_id for backup in backups.values()] == ["set2", "set1"]
