"""Bring back the volumes of a saved cluster state, for a restored cluster, and the backups of a restored stack.

A volume's record keeps naming its former node, so its services wait, and never start empty, until it is restored.
"""

from collections.abc import Container, Iterator, Mapping, Sequence
from typing import NamedTuple

from swarmlet.features.backup_records.records import (
    IDLE,
    BackupSet,
    build_record_write,
    find_latest,
    find_newest_set,
    records_of,
    repositories_of,
    tests_of,
)
from swarmlet.features.backup_records.schedules import list_set_volumes
from swarmlet.features.backups.core.retention import merge_retentions
from swarmlet.model.activity import RESTORE_ENTRY, Activity, ActivityKind
from swarmlet.model.alerts import INCIDENTS
from swarmlet.model.backups import BACKUPS_MAX, NODES_URL, Backup, RestoreTestStep, VolumeBackups
from swarmlet.model.ids import NO_NODE, NodeId, StackName
from swarmlet.model.quantities import format_time
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, build_write, merge_all
from swarmlet.model.volume_claims import VolumeUsage
from swarmlet.model.volumes import Volume

COPIED_DISK = NodeId("copied")
"""Stands for the new cluster's first node, in the listings of a repository that is in a directory there."""


class ClusterRestore(NamedTuple):
    """The changes to a saved state that make the new cluster restore its volumes."""

    transaction: Transaction
    backups: dict[str, Backup | None]
    """The backup for each volume that had data on a node, if it has one."""
    emptied: dict[str, str]
    """The volumes whose services get a new, empty one, each with the reason."""
    newer_code: dict[StackName, Backup]
    """The stacks that were deployed after their data was backed up, each with one backup of that set."""


def plan_cluster_restore(state: ClusterState, records: Sequence[VolumeBackups], node: NodeId) -> ClusterRestore:
    """Mark every stack's volumes for a restore from its newest complete set that the new cluster can reach.

    Args:
        state: The saved state, which becomes the new cluster's.
        records: The saved state's backup records, with the backups and copies that the repository lists.
        node: The new cluster's first node.
    """
    # Reduce each record to the backups that the new cluster can use.
    reachable_records = []
    for record in records:
        reachable = _list_reachable_backups(record, node)
        backups = tuple(backup for backup in reachable if backup.id not in record.missing)
        reachable_records.append(record.model_copy(update={"backups": backups}))

    # The clones of rehearsals and test restores are not restored.
    usage = VolumeUsage(state)
    volumes = [stored.value for stored in state.volumes.values() if not state.is_temporary_clone(stored.value.stack)]
    selected_backups = _select_backups(state, usage, reachable_records, volumes)
    backup_by_volume: dict[str, Backup | None] = {}
    emptied = {}
    for volume in volumes:
        if reason := _find_reason_to_start_empty(volume, selected_backups.get(volume.name)):
            emptied[volume.name] = reason
        elif volume.is_provisioned and volume.node:
            backup_by_volume[volume.name] = selected_backups.get(volume.name)
    steps = [state.volumes[name].build_delete() for name in emptied]

    # Mark the selected backups for a restore.
    for record in reachable_records:
        stored = records_of(state)[record.name]
        stored_volume = state.volumes.get(record.name)
        is_own_record = stored_volume is not None and stored_volume.value.stack == record.stack
        backup = backup_by_volume.get(record.name) if is_own_record else None
        epoch = stored_volume.value.epoch if stored_volume else 0
        pending = {"pending_restore": backup.id if backup else "", "pending_epoch": epoch}
        usable_backups = {"backups": record.backups, "missing": (), "discarded": (), "check_error": ""}
        # `IDLE` ends the backup, restore or pruning that was in progress when the state was saved.
        steps.append(stored.build_update(**IDLE, **usable_backups, **pending, copy_error=""))
    transaction = merge_all(steps, "restore the volumes from their backups")
    return ClusterRestore(transaction, backup_by_volume, emptied, _find_newer_code(state, backup_by_volume))


def _find_reason_to_start_empty(volume: Volume, backup: Backup | None) -> str:
    """Return why a volume's services need not wait for its data, or an empty string."""
    if volume.options.is_left_out_of_backups:
        return "it has 'backup: false'"
    # A backup is restored even so, since it belongs with the rest of its set.
    if volume.is_empty and backup is None:
        return "it was empty when the state was saved"
    return ""


def _find_newer_code(state: ClusterState, backups: Mapping[str, Backup | None]) -> dict[StackName, Backup]:
    """Return the stacks whose current deployment is newer than their backups, each with one of those."""
    backup_by_stack = {}
    for name, backup in backups.items():
        stack = state.volumes[name].value.stack
        deployment = state.current_deployment(stack)
        if backup and deployment and not backup.is_standalone and deployment.value.activated_at > backup.created_at:
            backup_by_stack[stack] = backup
    return backup_by_stack


def _select_backups(
    state: ClusterState, usage: VolumeUsage, records: Sequence[VolumeBackups], volumes: Sequence[Volume]
) -> dict[str, Backup]:
    """Return by volume name the backups to restore: for each stack, those of its newest complete set.

    A volume that no service mounts, or that was not backed up with that set, gets its own latest backup.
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
        backup_set = set_by_volume.get(volume.name)
        backup_in_set = backup_set.backups.get(volume.name) if backup_set else None
        backup = backup_in_set or find_latest(records, record, volume.id)
        if backup and record.owner_of(backup) == volume.id:
            backups[volume.name] = backup
    return backups


def _list_reachable_backups(record: VolumeBackups, node: NodeId) -> Iterator[Backup]:
    """Yield a volume's backups that the new cluster can read: remote backups, and backups copied to the new `node`."""
    for backup in record.backups:
        if COPIED_DISK in backup.copies:
            yield backup.model_copy(update={"copies": {node: backup.copies[COPIED_DISK]}})
        elif NO_NODE in backup.copies:
            yield backup.model_copy(update={"copies": {NO_NODE: backup.copies[NO_NODE]}})


def build_restored_state(state: ClusterState) -> Transaction:
    """Make a restored cluster's shared repositories read-only, and end the test restores that were in progress.

    The original cluster may still be writing to those repositories.
    """
    steps = []
    for repository in repositories_of(state).values():
        if repository.value.url != NODES_URL:
            steps.append(repository.build_update(is_read_only=True, state_outdated_at=0.0, state_changed_at=0.0))
    for test in tests_of(state).values():
        steps.append(test.build_update(step=RestoreTestStep.ENDED))
    return merge_all(steps)


def build_notification_history(state: ClusterState, saved_at: float, now: float) -> Transaction:
    """Keep a restored cluster from repeating the notifications of the original one.

    The restore omits the feed and the incidents. An entry dates the restore, so that earlier results are not sent. The
    open incidents of stacks return with their deliveries, since their causes are restored too.
    """
    text = f"the cluster was restored from its state of {format_time(saved_at, 'second')}"
    steps = [build_write(Activity(id=RESTORE_ENTRY, at=now, kind=ActivityKind.NODE, text=text), None)]
    for stored in state.tables[INCIDENTS].objects.values():
        incident = stored.value
        if incident.stack and incident.resolved_at is None and not incident.is_inhibited:
            steps.append(build_write(incident, None))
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
            copies = {node: id_ for node, id_ in backup.copies.items() if node == NO_NODE or node in nodes}
            if backup.repository == former_name and copies:
                backups.append(backup.model_copy(update={"repository": name, "copies": copies}))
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
    return f"the restored backup {backup.set_id} of {volume} is suspect ({backup.doubt}): {remedy}"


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
