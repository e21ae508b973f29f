"""The data that a drain leaves on a node and that exists nowhere else: backups, snapshots and former content."""

from collections import defaultdict

from swarmlet.model.backups import VOLUME_BACKUPS
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import ObservedState
from swarmlet.model.state import ClusterState
from swarmlet.model.volumes import CopyRole


def describe_retained_data(state: ClusterState, observed: ObservedState) -> dict[NodeId, list[str]]:
    """Describe each node's retained data, including backups in progress. A removed node's backups are given up."""
    descriptions = defaultdict[NodeId, list[str]](list)
    for _, stored_record in sorted(state.tables[VOLUME_BACKUPS].objects.items()):
        record = stored_record.value
        backup_nodes = set(record.run.repository_nodes if record.run else ())
        for backup in record.backups:
            backup_nodes.update(backup.nodes)
        # Only the nodes that are still members have a role.
        for node in filter(state.role_of, backup_nodes):
            descriptions[node].append(f"backups of volume {record.name}")

    names = {stored.value.id: name for name, stored in state.volumes.items()}
    for node, observed_node in observed.nodes.items():
        for id_, report in observed_node.volumes.items():
            if id_ in names and (report.snapshots or (report.role is CopyRole.STALE and report.has_data)):
                descriptions[node].append(f"snapshots or former data of volume {names[id_]}")
    return dict(descriptions)
