"""Chooses the nodes that store the copies of a stack's backups, in a repository on `nodes`."""

from collections import Counter
from collections.abc import Container, Sequence

from swarmlet.features.backup_records.records import find_storage_nodes, record_of, records_of
from swarmlet.features.backup_records.redundancy import find_wanted_redundancy, measure_redundancy
from swarmlet.model.ids import NodeId
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import VolumeUsage
from swarmlet.model.volumes import Volume
from swarmlet.workloads.controllers.outcome import ReconcileInput


def choose_storage_nodes(
    inputs: ReconcileInput, usage: VolumeUsage, volumes: Sequence[Volume], full_nodes: Container[NodeId] = ()
) -> dict[str, tuple[NodeId, ...]]:
    """Return by volume name the fewest nodes that give its next backup the wanted redundancy, or the best possible.

    The first node is never the volume's own, since a backup counts once it has that copy. A volume for which no other
    node is available gets none.
    """
    state = inputs.state
    wanted = find_wanted_redundancy(state)
    nodes_by_volume = {}
    chosen_nodes = set[NodeId]()
    for volume in volumes:
        other_nodes = find_storage_nodes(inputs, usage.group_of(volumes=(volume.name,)), volume.node)
        nodes_with_room = [node for node in (*other_nodes, volume.node) if node not in full_nodes]
        candidates = _rank_nodes(state, nodes_with_room, volume, volumes, chosen_nodes)
        holders = [node for node in candidates if node != volume.node][:1]
        for node in candidates if holders else ():
            if node not in holders and measure_redundancy(set(holders), volumes) < wanted:
                holders.append(node)
        nodes_by_volume[volume.name] = tuple(holders)
        chosen_nodes.update(holders)
    return nodes_by_volume


def _rank_nodes(
    state: ClusterState,
    nodes: Sequence[NodeId],
    volume: Volume,
    volumes: Sequence[Volume],
    chosen_nodes: Container[NodeId],
) -> list[NodeId]:
    """Sort the nodes for one volume's backup, best first, given those that are chosen for others of `volumes`."""
    pool_nodes = {stored.value.node for stored in state.machines.values()}
    primaries = {member.node for member in volumes}
    record = record_of(state, volume)
    last_backup_at_by_node = dict[NodeId, float]()
    for backup in record.backups if record else ():
        last_backup_at_by_node |= dict.fromkeys(backup.nodes, backup.created_at)
    stored_bytes = Counter[NodeId]()
    for stored in records_of(state).values():
        for newest in stored.value.backups[-1:]:
            stored_bytes.update(dict.fromkeys(newest.nodes, newest.size_bytes))

    def rank(node: NodeId) -> tuple[bool, bool, bool, bool, float, bool, int]:
        """Return a sort key, lowest best."""
        return (
            state.nodes[node].value.drain is not None,
            node in pool_nodes,  # stored backups would keep the pool from deleting its node
            node in primaries,  # that copy would be lost just when the set is needed
            node not in chosen_nodes,
            -last_backup_at_by_node.get(node, 0),  # reusing the previous node keeps the backup incremental
            node in volume.replica_nodes,  # losing that node would lose two copies of the data
            stored_bytes[node],
        )

    return sorted(nodes, key=rank)
