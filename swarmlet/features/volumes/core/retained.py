"""The data that a drain leaves on a node and that exists nowhere else: backups, snapshots and former content."""

from collections import defaultdict

from swarmlet.model.backups import BACKUP_REPOSITORIES, BACKUP_SNAPSHOT_PREFIX, VOLUME_BACKUPS, Backup, VolumeBackups
from swarmlet.model.ids import NO_NODE, NodeId
from swarmlet.model.objects import NodeStatus
from swarmlet.model.observed import ObservedState
from swarmlet.model.state import ClusterState
from swarmlet.model.volumes import CopyRole


def describe_retained_data(state: ClusterState, observed: ObservedState) -> dict[NodeId, list[str]]:
    """Describe each node's retained data, including backups in progress. A removed node's backups are given up."""
    descriptions = defaultdict[NodeId, list[str]](list)
    for _, stored_record in sorted(state.tables[VOLUME_BACKUPS].objects.items()):
        record = stored_record.value
        backup_nodes = set(record.run.repository_nodes if record.run and not record.run.is_unasked else ())
        for backup in record.backups:
            backup_nodes.update(node for node in backup.nodes if not is_expendable_copy(state, record, backup, node))
        # Only the nodes that are still members have a role.
        for node in filter(state.role_of, backup_nodes):
            descriptions[node].append(f"backups of volume {record.name}")

    names = {stored.value.id: name for name, stored in state.volumes.items()}
    for node, observed_node in observed.nodes.items():
        for id_, report in observed_node.volumes.items():
            has_snapshots = any(not info.name.startswith(BACKUP_SNAPSHOT_PREFIX) for info in report.snapshots)
            if id_ in names and (has_snapshots or (report.role is CopyRole.STALE and report.has_data)):
                descriptions[node].append(f"snapshots or former data of volume {names[id_]}")
    return dict(descriptions)


def is_expendable_copy(state: ClusterState, record: VolumeBackups, backup: Backup, node: NodeId) -> bool:
    """Return whether a node's copy of a backup may go with the node, as it might be deleted for lack of room.

    That holds if nobody has asked for the backup, and it or a newer, sound one stays within reach elsewhere.
    """
    repository = state.tables[BACKUP_REPOSITORIES].objects.get(backup.repository)
    if not (backup.is_unasked and repository and repository.value.is_automatic):
        return False
    for other in reversed(record.backups_of(record.owner_of(backup))):
        is_substitute = other.id == backup.id or (other.created_at >= backup.created_at and not other.doubt)
        if is_substitute and any(_is_lasting(state, holder) for holder in other.copies if holder != node):
            return True
    return False


def _is_lasting(state: ClusterState, holder: NodeId) -> bool:
    """Return whether a copy is on S3 or SFTP, or on a node that is up and not about to leave."""
    stored = state.nodes.get(holder)
    if stored is None:
        return holder == NO_NODE
    return stored.value.status is NodeStatus.UP and stored.value.drain is None
