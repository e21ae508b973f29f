"""A fake cluster whose leader runs test restores, with stand-ins for the nodes' volume operations."""

from msgspec.structs import replace

from swarmlet.cluster.pki.vault import Vault
from swarmlet.features.backup_records.records import records_of, tests_of
from swarmlet.features.backups.core.restore_tests import advance_test, select_next_test
from swarmlet.features.backups.restore_test_clone import build_test_clone
from swarmlet.features.clones.lifecycle import advance_clones
from swarmlet.features.volumes.core.operations import build_failure, build_success
from swarmlet.model.backups import (
    BackupRepository,
    RestoreTest,
    RestoreTestMode,
    RestoreTestRun,
    VolumeBackups,
)
from swarmlet.model.clone_purposes import ClonePurpose, name_temporary_clone
from swarmlet.model.clones import CLONES
from swarmlet.model.ids import StackName
from swarmlet.model.objects import STACKS
from swarmlet.model.secrets import Ciphertext, DataKeyId, StateKey
from swarmlet.model.spec import ServiceSpec
from swarmlet.model.transaction import build_write, merge_all
from swarmlet.model.volumes import OperationKind
from swarmlet.workloads.controllers.outcome import ReconcileInput
from tests.features.backups.support import a_backup
from tests.workloads.controllers.controllers_builders import FakeCluster, a_stack
from tests.workloads.controllers.volume_builders import stateful, volume

WEB = StackName("web")
CLONE = name_temporary_clone(ClonePurpose.BACKUP_TEST, WEB, "1a2b3c")
CIPHERTEXT = Ciphertext(by=DataKeyId("key"), text="")
KEY = StateKey(id="key", secret=CIPHERTEXT, first_encrypted_by=DataKeyId("key"))
ROUNDS_MAX = 20


def get_inputs(cluster: FakeCluster) -> ReconcileInput:
    return ReconcileInput(cluster.state, cluster.observed, cluster.now)


def a_cluster_with_a_queued_test(*services: ServiceSpec, mode: RestoreTestMode = RestoreTestMode.START) -> FakeCluster:
    """Return a cluster with the stack `web`, a backup of its volume, and a test of that backup in `CLONE`."""
    cluster = FakeCluster.of("n1")
    cluster.deploy(a_stack(*(services or [stateful()])))
    cluster.settle()
    backup = a_backup(volume(cluster).id, 1)
    objects = (
        BackupRepository(name="default", url="s3:backups.example/web", access=CIPHERTEXT),
        VolumeBackups(name="web_data", stack=WEB, created_at=0, backups=(backup,)),
        RestoreTestRun(name=CLONE, stack=WEB, set_id=backup.set_id, mode=mode, step_since=cluster.now),
    )
    assert cluster.commit(merge_all(build_write(value, None) for value in objects))
    return cluster


def begin_test(cluster: FakeCluster, *, as_version_4: bool = False) -> None:
    """Begin the next test. A leader of version 4 wrote no record of the clone, and no stack without services."""
    stored = select_next_test(get_inputs(cluster))
    assert stored is not None
    start = build_test_clone(get_inputs(cluster), Vault(), KEY, stored)
    if as_version_4:
        omitted = (CLONES, STACKS) if stored.value.mode is RestoreTestMode.FILES else (CLONES,)
        start = replace(
            start, operations=tuple(write for write in start.operations if not write.key.startswith(omitted))
        )
    assert cluster.commit(start)


def end_restores(cluster: FakeCluster, error: str = "") -> None:
    for stored in list(cluster.state.volume_operations.values()):
        operation = stored.value
        if operation.kind is OperationKind.RESTORE and not operation.is_finished:
            failure = build_failure(cluster.state, operation, error, cluster.now)
            assert cluster.commit(failure if error else build_success(cluster.state, operation, cluster.now))


def lead(cluster: FakeCluster, *, do_nodes_act: bool = True) -> None:
    """Run the leader's duties for services, clones and test restores until they write nothing more."""
    for _ in range(ROUNDS_MAX):
        revision = cluster.state.revision
        if do_nodes_act:
            cluster.settle()
            _initialize_volumes(cluster)
            _delete_volumes(cluster)
        else:
            cluster.reconcile()
        decisions = advance_clones(get_inputs(cluster))
        assert not decisions.faults
        transactions = list(decisions.transactions)
        for stored in tests_of(cluster.state).values():
            transactions += advance_test(get_inputs(cluster), stored)
        for transaction in transactions:
            cluster.commit(transaction)
        if cluster.state.revision == revision:
            return
    raise AssertionError("the leader does not settle")


def get_result(cluster: FakeCluster) -> RestoreTest | None:
    (backup,) = records_of(cluster.state)["web_data"].value.backups
    return backup.test


def list_remains(cluster: FakeCluster) -> list[str]:
    """Return the keys of the stored objects that belong to any test restore."""
    keys = []
    for prefix, table in cluster.state.tables.items():
        keys += [prefix + name for name in table.objects if "restore-test" in prefix + name]
    return keys + [task.key for task in cluster.state.tasks.values() if "restore-test" in task.value.service]


def _initialize_volumes(cluster: FakeCluster) -> None:
    for task in list(cluster.state.tasks.values()):
        for ref in task.value.volumes.values() if cluster.is_ready(task.value) else ():
            stored = cluster.state.volumes[ref.name]
            if not stored.value.is_initialized:
                assert cluster.commit(stored.build_update(is_initialized=True))


def _delete_volumes(cluster: FakeCluster) -> None:
    for stored in list(cluster.state.volume_operations.values()):
        if stored.value.kind is OperationKind.DELETE:
            volumes = [cluster.state.volumes.get(ref.name) for ref in stored.value.volumes]
            assert cluster.commit(merge_all(entry.build_delete() for entry in (stored, *volumes) if entry))
