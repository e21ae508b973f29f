"""Begin a test restore: choose the services that it starts, and deploy their clone on the backups under test."""

from swarmlet.cluster.pki.vault import Vault
from swarmlet.features.backup_records.records import find_set
from swarmlet.features.backups.core.methods import BackupFailed, find_writers
from swarmlet.features.backups.core.requests import build_backup_sources
from swarmlet.features.backups.core.restore_tests import list_completed_services
from swarmlet.features.clones.stack_copies import CopyRequest, SourceCluster, StackCopier, build_record
from swarmlet.model.backups import RestoreTestMode, RestoreTestRun, RestoreTestStep
from swarmlet.model.clones import Clone
from swarmlet.model.ids import service_id
from swarmlet.model.secrets import StateKey
from swarmlet.model.transaction import Transaction, Versioned, merge_all
from swarmlet.model.volume_claims import VolumeUsage
from swarmlet.workloads.admission import AdmissionContext
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks.commands import Release
from swarmlet.workloads.stack_isolation import select_services


def build_test_clone(
    inputs: ReconcileInput, vault: Vault, key: StateKey, stored: Versioned[RestoreTestRun]
) -> Transaction:
    """Deploy a clone of the stack's current services on the backups under test. Raises `SwarmletError`."""
    state = inputs.state
    test = stored.value
    tested_backups = find_set(state, test.stack, test.set_id)
    if not tested_backups:
        raise BackupFailed("the backup was removed")
    for backup in tested_backups.values():
        # An empty backup with a warning fails the test at once. A service might start well on an empty volume, and
        # the test would then pass.
        if backup.warning and not backup.size_bytes:
            raise BackupFailed(backup.warning)

    # The test starts the stack's running services that write to the tested volumes.
    writers = {}
    for name in tested_backups:
        if name in state.volumes:
            for writer in find_writers(state, state.volumes[name].value):
                writers[writer.service.id] = writer.service
    completed_names = list_completed_services(state, test.stack, tested_backups, inputs.now)
    servers = []
    for service in writers.values():
        if service.stack == test.stack and service.spec.job is None:
            servers.append(service)
    services_to_start = []
    if test.mode is RestoreTestMode.START:
        for service in servers:
            if service.spec.replicas and not service.is_stopped and service.spec.name not in completed_names:
                services_to_start.append(service)
    # A dump needs its service to load it, even if the test starts none.
    dump_loaders = servers if any(backup.method.is_dump for backup in tested_backups.values()) else []
    needed_services = services_to_start or dump_loaders
    services = select_services(state, test.stack, [service.id for service in needed_services])

    replicas = VolumeUsage(state).group_of(volumes=tested_backups).replicas
    request = CopyRequest(
        test.stack,
        test.name,
        build_backup_sources(inputs, state, tested_backups, is_compared=True),
        services,
        replicas,
        starts=bool(services_to_start),
        release=Release(skipped=completed_names),
    )
    copier = StackCopier(inputs, vault, key, AdmissionContext(is_copy=True))
    deploy_and_restore = copier.build_copy(SourceCluster(state, vault), request, required=tested_backups)
    clone = Clone(
        name=test.name,
        parent=test.stack,
        parent_created=state.stacks[test.stack].created if test.stack in state.stacks else 0,
        author="",
        created_at=inputs.now,
        data_at=min(backup.created_at for backup in tested_backups.values()),
        has_routes=False,
        step_since=inputs.now,
    )
    started_service_ids = tuple(service_id(test.name, service.spec.name) for service in services_to_start)
    start = stored.build_update(step=RestoreTestStep.RESTORING, step_since=inputs.now, services=started_service_ids)
    return merge_all([deploy_and_restore, build_record(clone, deploy_and_restore), start], deploy_and_restore.reason)
