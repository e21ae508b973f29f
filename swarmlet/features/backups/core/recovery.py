"""Bring back the volumes of a saved cluster state, for a restored cluster, and the backups of a restored stack.

A volume's record keeps naming its former node, so its services wait, and never start empty, until it is restored.
"""

from collections.abc import Container, Iterator, Sequence
from typing import NamedTuple

from swarmlet.features.backups.core.access import volume_path
from swarmlet.features.backups.core.retention import merge_retentions
from swarmlet.features.volumes.protection.records import (
    IDLE,
    BackupSet,
    build_record_write,
    find_latest,
    find_newest_set,
    records_of,
    repositories_of,
    tests_of,
)
from swarmlet.features.volumes.protection.schedules import list_set_volumes
from swarmlet.model.backups import BACKUPS_MAX, NODES_URL, Backup, RestoreTestStep, VolumeBackups
from swarmlet.model.ids import NodeId, StackName, is_test_copy
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, merge_all
from swarmlet.model.volume_claims import VolumeUsage, is_scratch_volume
from swarmlet.model.volumes import Volume


class ClusterRestore(NamedTuple):
    """The changes to a saved state that make the new cluster restore its volumes."""

    transaction: Transaction
    backups: dict[str, Backup | None]
    """The backup for each volume that had data on a node, if it has one."""


def plan_cluster_restore(
    state: ClusterState, records: Sequence[VolumeBackups], repository: str, node: NodeId, local_paths: Container[str]
) -> ClusterRestore:
    """Mark every stack's volumes for a restore from its newest complete set that the new cluster can reach.

    Args:
        state: The saved state, which becomes the new cluster's.
        records: The saved state's backup records, with the newer backups that the repository lists.
        repository: The repository that the state came from.
        node: The new cluster's first node.
        local_paths: The paths of the volumes' restic repositories that were copied to this node from a former node.
    """
    transaction = Transaction((), (), reason="restore the volumes from their backups")
    backup_by_volume: dict[str, Backup | None] = {}
    # List the volumes that had data. The temporary stacks of test restores are not restored.
    usage = VolumeUsage(state)
    for stored_volume in state.volumes.values():
        if is_test_copy(stored_volume.value.stack):
            continue
        if stored_volume.value.options.is_left_out_of_backups or is_scratch_volume(usage, stored_volume.value):
            transaction = transaction.merge(stored_volume.build_delete())  # its services get a new, empty volume
        elif stored_volume.value.is_provisioned and stored_volume.value.node:
            backup_by_volume[stored_volume.value.name] = None

    # Reduce each record to the backups that the new cluster can use.
    reachable_records = []
    for record in records:
        reachable = _list_reachable_backups(record, repository, node, local_paths)
        backups = tuple(backup for backup in reachable if backup.id not in record.missing)
        reachable_records.append(record.model_copy(update={"backups": backups}))
    restored_volumes = [state.volumes[name].value for name in backup_by_volume]
    backup_by_volume |= _select_backups(state, usage, reachable_records, restored_volumes)

    # Mark the selected backups for a restore.
    for record in reachable_records:
        stored = records_of(state)[record.name]
        volume = state.volumes.get(record.name)
        is_own_record = volume is not None and volume.value.stack == record.stack
        backup = backup_by_volume.get(record.name) if is_own_record else None
        pending = {"pending_restore": backup.id if backup else "", "pending_epoch": volume.value.epoch if volume else 0}
        usable_backups = {"backups": record.backups, "missing": (), "discarded": (), "check_error": ""}
        # `IDLE` ends the backup, restore or pruning that was in progress when the state was saved.
        transaction = transaction.merge(stored.build_update(**IDLE, **usable_backups, **pending))
    return ClusterRestore(transaction, backup_by_volume)


def _select_backups(
    state: ClusterState, usage: VolumeUsage, records: Sequence[VolumeBackups], volumes: Sequence[Volume]
) -> dict[str, Backup]:
    """Return by volume name the backups to restore: for each stack, those of its newest complete set.

    A volume that no service mounts belongs with no other, so it gets its own latest backup.
    """
    set_by_volume: dict[str, BackupSet | None] = {}
    for stack in {volume.stack for volume in volumes}:
        if set_volumes := list_set_volumes(state, stack, usage):
            newest_set = find_newest_set(records, set_volumes)
            set_by_volume |= dict.fromkeys((volume.name for volume in set_volumes), newest_set)

    records_by_name = {record.name: record for record in records}
    backups = {}
    for volume in volumes:
        record = records_by_name.get(volume.name)
        if record is None or record.stack != volume.stack:
            continue
        if volume.name in set_by_volume:
            backup_set = set_by_volume[volume.name]
            backup = backup_set.backups.get(volume.name) if backup_set else None
        else:
            backup = find_latest(records, record, volume.id)
        if backup and record.owner_of(backup) == volume.id:
            backups[volume.name] = backup
    return backups


def _list_reachable_backups(
    record: VolumeBackups, repository: str, node: NodeId, local_paths: Container[str]
) -> Iterator[Backup]:
    """Yield a volume's backups that the new cluster can read: remote backups, and backups copied to the new `node`."""
    is_copied_to_node = volume_path(record) in local_paths
    # The copied directory is taken to come from the node that stored the volume's newest backup in that repository.
    last_storage_node = next(
        (backup.node for backup in reversed(record.backups) if backup.repository == repository), ""
    )
    for backup in record.backups:
        if not backup.node:  # it is on S3 or SFTP
            yield backup
        elif is_copied_to_node and backup.repository == repository and backup.node == last_storage_node:
            yield backup.model_copy(update={"node": node})


def build_restored_state(state: ClusterState) -> Transaction:
    """Make a restored cluster's shared repositories read-only, and end the test restores that were in progress.

    The original cluster may still be writing to those repositories.
    """
    steps = []
    for repository in repositories_of(state).values():
        if repository.value.url != NODES_URL:
            steps.append(repository.build_update(is_read_only=True, state_outdated_at=0.0))
    for test in tests_of(state).values():
        steps.append(test.build_update(step=RestoreTestStep.ENDED))
    return merge_all(steps)


def select_saved_records(
    saved: ClusterState, stack: StackName, former_name: str, name: str, nodes: Container[NodeId]
) -> list[VolumeBackups]:
    """Return a stack's backup records from a saved state, reduced to the reachable backups of one repository.

    The saved state calls the repository `former_name`, and this cluster calls it `name`. Backups that are stored on a
    node are reachable only if that node is among `nodes`.
    """
    records = []
    for _, stored in sorted(records_of(saved).items()):
        record = stored.value
        if record.stack != stack:
            continue
        backups = []
        for backup in record.backups:
            if backup.repository == former_name and (not backup.node or backup.node in nodes):
                backups.append(backup.model_copy(update={"repository": name}))
        records.append(record.model_copy(update={"backups": tuple(backups)}))
    return records


def add_known_backups(state: ClusterState, saved: VolumeBackups) -> VolumeBackups:
    """Merge this cluster's knowledge into a record from a saved state: further backups, and lost or deleted backups."""
    stored = records_of(state).get(saved.name)
    if stored is None or stored.value.stack != saved.stack:
        return saved
    backups = {backup.id: backup for backup in (*saved.backups, *stored.value.backups)}
    lost_ids = [*saved.missing, *stored.value.missing]
    for backup in stored.value.discarded:
        lost_ids.append(backup.id)
    ordered = sorted(backups.values(), key=lambda backup: backup.created_at)
    return saved.model_copy(update={"backups": tuple(ordered), "missing": tuple(lost_ids)})


def describe_suspect_backup(volume: str, backup: Backup) -> str:
    """Return the warning for the restore of a backup that may be bad, or an empty string."""
    remedy = "check the data, and see 'swarmlet backup ls' for older backups"
    if not backup.doubt:
        return ""
    return f"the restored backup {backup.id} of {volume} is suspect ({backup.doubt}): {remedy}"


def build_backups_import(state: ClusterState, saved: VolumeBackups, now: float) -> Transaction:
    """Add the backups in a record from a saved state to the known ones."""
    name = saved.volume_name
    record = VolumeBackups(name=name, stack=saved.stack, created_at=now, heirs=saved.heirs)
    for stored in records_of(state).values():
        if (stored.value.stack, stored.value.volume_name) == (saved.stack, name):
            record = stored.value
    usable_backups = [backup for backup in saved.backups if backup.id not in saved.missing]
    backups_by_id = {backup.id: backup for backup in (*usable_backups, *record.backups)}
    merged = tuple(sorted(backups_by_id.values(), key=lambda backup: backup.created_at)[-BACKUPS_MAX:])
    keep = merge_retentions((record.keep, saved.keep))
    return build_record_write(state, record.model_copy(update={"backups": merged, "keep": keep}))
