"""Lookups and writes of the backup records."""

from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from swarmlet.features.volumes.core.cluster import is_available, may_hold_data
from swarmlet.model.backups import (
    BACKUP_REPOSITORIES,
    RESTORE_TESTS,
    VOLUME_BACKUPS,
    Backup,
    BackupPolicy,
    BackupRepository,
    RestoreTestRun,
    RestoreTestStep,
    VolumeBackups,
)
from swarmlet.model.ids import NO_NODE, NodeId, StackName
from swarmlet.model.service.schedule import parse_schedule
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, build_write
from swarmlet.model.volume_claims import PlacementGroup, VolumeUsage
from swarmlet.model.volumes import VOLUMES, Volume, VolumeOperation
from swarmlet.workloads.controllers.outcome import ReconcileInput

IDLE = {"run": None, "request": None, "restore_operation": "", "restore_error": "", "is_pruning": False}
"""The field values of a backup record that has no backup, restore or pruning in progress."""


class BackupSet(NamedTuple):
    """The backups of all volumes of a stack that one run has taken."""

    id: str
    stack: StackName
    taken_at: float
    backups: dict[str, Backup]
    """By volume name."""


def list_complete_sets(records: Iterable[VolumeBackups], stack: StackName) -> list[BackupSet]:
    """Return a stack's sets of which the records have every backup, oldest first.

    The rest of a set that has lost a backup is never the stack's data, since it matches no other backup of that volume.
    Nor is the backup of a volume that the stack did not mount.
    """
    backups_by_set: dict[str, dict[str, Backup]] = {}
    for record in records:
        if record.stack != stack:
            continue
        for backup in record.backups:
            if backup.id not in record.missing and not backup.is_standalone:
                backups_by_set.setdefault(backup.set_id, {})[record.volume_name] = backup

    complete_sets = []
    for set_id, backups in backups_by_set.items():
        first = next(iter(backups.values()))
        if len(backups) == first.set_size:
            complete_sets.append(BackupSet(set_id, stack, first.created_at, dict(sorted(backups.items()))))
    return sorted(complete_sets, key=lambda backup_set: backup_set.taken_at)


def records_of(state: ClusterState) -> Mapping[str, Versioned[VolumeBackups]]:
    """Return the backup records by volume name."""
    return state.tables[VOLUME_BACKUPS].objects


def repositories_of(state: ClusterState) -> Mapping[str, Versioned[BackupRepository]]:
    """Return the repositories by name."""
    return state.tables[BACKUP_REPOSITORIES].objects


def tests_of(state: ClusterState) -> Mapping[str, Versioned[RestoreTestRun]]:
    """Return the test restores, by the name of the temporary stack into which each one restores."""
    return state.tables[RESTORE_TESTS].objects


def find_set(state: ClusterState, stack: StackName, set_id: str) -> dict[str, Backup]:
    """Return the backups that were taken together as one set, by the name of their volume's record."""
    backups = {}
    for _, stored in sorted(records_of(state).items()):
        record = stored.value
        if record.stack == stack and (backup := record.find_in_set(set_id)):
            backups[record.name] = backup
    return backups


def find_left_out(state: ClusterState, backup: Backup, members: Iterable[Volume]) -> Iterator[Volume]:
    """Yield the volumes of a group that have no backup from the same set (instant) as the given backup."""
    for member in members:
        record = record_of(state, member)
        backups = record.backups_of(member.id) if record else ()
        if all(part.set_id != backup.set_id for part in backups):
            yield member


def has_backups(state: ClusterState, repository: str) -> bool:
    """Return whether a repository holds a recorded backup, or is getting one."""
    for stored in records_of(state).values():
        record = stored.value
        if any(backup.repository == repository for backup in record.backups):
            return True
        if record.run and record.run.repository == repository:
            return True
    return False


def is_being_tested(state: ClusterState, record: VolumeBackups) -> bool:
    """Return whether one of a record's backups awaits the result of a test restore."""
    for stored in tests_of(state).values():
        test = stored.value
        if test.step is not RestoreTestStep.ENDED and test.stack == record.stack and record.find_in_set(test.set_id):
            return True
    return False


def find_restores(state: ClusterState, record: VolumeBackups) -> Iterator[tuple[VolumeOperation, Backup]]:
    """Yield the unfinished operations that read a record's backups, each with the backup."""
    for stored in state.volume_operations.values():
        operation = stored.value
        source = operation.restore_from
        if operation.is_finished or source is None:
            continue
        for volume, record_name in source.records.items():
            if record_name == record.name and (backup := record.find(source.names[volume])):
                yield operation, backup


def find_backups_in_use(state: ClusterState, record: VolumeBackups) -> set[str]:
    """Return the ids of the backups that a restore or a test reads, or is about to.

    If no restore is pending, the set also contains an empty id. Use `any(ids)` to test whether a backup is in use.
    """
    ids = {record.pending_restore}
    for test in tests_of(state).values():
        if tested := record.find_in_set(test.value.set_id):
            ids.add(tested.id)
    for _, restored in find_restores(state, record):
        ids.add(restored.id)
    return ids


def record_of(state: ClusterState, volume: Volume) -> VolumeBackups | None:
    """Return a volume's backup record, or None if it has none.

    Records are stored by volume name. If another stack has used that name since, the volume's own record is archived.
    """
    stored = records_of(state).get(volume.name)
    if stored and stored.value.stack == volume.stack:
        return stored.value
    archived = records_of(state).get(_archive_name(volume.name, volume.stack))
    return archived.value.model_copy(update={"name": volume.name}) if archived else None


def build_record_write(state: ClusterState, record: VolumeBackups, reason: str = "") -> Transaction:
    """Store a record under its volume's name, and archive the backups that another stack has under that name."""
    records = records_of(state)
    name = record.volume_name
    former = records.get(name)
    transaction = build_write(record.model_copy(update={"name": name}), former, reason)
    # The record takes the volume's name back, so the stack's archived record is no longer needed.
    if own_archive := records.get(_archive_name(name, record.stack)):
        transaction = transaction.merge(own_archive.build_delete())
    # Keep the other stack's backups under the name VOLUME@STACK.
    if former and former.value.stack != record.stack and former.value.backups:
        fields = {**IDLE, "pending_restore": "", "name": _archive_name(name, former.value.stack)}
        transaction = transaction.merge(build_write(former.value.model_copy(update=fields), None))
    return transaction


def _archive_name(volume: str, stack: StackName) -> str:
    return f"{volume}@{stack}"


def build_restore_release(state: ClusterState, stack: StackName) -> Transaction:
    """Let a stack's services start again although restores have failed. Restores in progress still block them."""
    transaction = Transaction((), ())
    for volume in state.tables[VOLUMES].by["stack"].get(stack, {}).values():
        if not volume.value.is_awaiting_restore:
            continue
        record = record_of(state, volume.value)
        is_in_progress = record and (record.pending_restore or record.restore_operation)
        if not is_in_progress:
            transaction = transaction.merge(volume.build_update(is_awaiting_restore=False))
    return transaction


def next_scheduled(policy: BackupPolicy, after: float) -> float:
    """Return the policy's first scheduled Unix time after the given one."""
    # Infinity stands for a schedule that never matches again.
    return parse_schedule(policy.schedule, policy.time_zone).next_after(after) or float("inf")


def scheduled_volumes(state: ClusterState) -> list[tuple[Volume, BackupPolicy]]:
    """Return the volumes that are backed up on a schedule. Unmounted volumes do not change, so they are left out."""
    declared = []
    for _, stored in sorted(state.volumes.items()):
        if policy := stored.value.options.backup:
            declared.append((stored.value, policy))
    if not declared:
        return []
    usage = VolumeUsage(state)
    return [(volume, policy) for volume, policy in declared if volume.is_provisioned and usage.services_of(volume)]


def find_state_nodes(inputs: ReconcileInput, repository: BackupRepository) -> list[NodeId]:
    """Return the available nodes on which a repository keeps backups, and therefore also the cluster state.

    A repository on S3 or SFTP is on no node, which gives `[NO_NODE]`.
    """
    if not repository.is_on_nodes:
        return [NO_NODE]
    holders = set[NodeId]()
    for stored in records_of(inputs.state).values():
        holders.update(backup.node for backup in stored.value.backups if backup.repository == repository.name)
    return sorted(node for node in holders if is_available(inputs, node))


def build_state_outdated(state: ClusterState, name: str, now: float) -> Transaction:
    """Have the leader save the cluster state in a repository whose list of backups has changed."""
    stored = repositories_of(state).get(name)
    if stored is None or stored.value.is_read_only:
        return Transaction((), ())
    # If the saved state is outdated already (a time other than 0), keep the earlier time.
    return stored.build_update(state_outdated_at=stored.value.state_outdated_at or now)


def find_storage_nodes(inputs: ReconcileInput, group: PlacementGroup, primary: NodeId) -> list[NodeId]:
    """Return the available nodes that may store a group's backups."""
    nodes = []
    for node in sorted(inputs.state.nodes):
        if node != primary and is_available(inputs, node) and may_hold_data(inputs, group, node):
            nodes.append(node)
    return nodes
