"""Decides how many lost nodes the backups in a repository on `nodes` survive, and how many they should.

A set survives the loss of some nodes if each of its backups has a copy elsewhere. It should survive the loss of any one
node. In a cluster of three or more, it should survive the loss of any node with the stack's data and any other at once.
"""

from collections.abc import Collection, Iterable, Set
from enum import IntEnum

from swarmlet.features.backup_records.records import BackupSet, repositories_of
from swarmlet.model.backups import NODES_URL
from swarmlet.model.ids import NodeId
from swarmlet.model.state import ClusterState
from swarmlet.model.volumes import Volume


class Redundancy(IntEnum):
    """The loss that backups survive."""

    NONE = 0
    ANY_NODE = 1
    DATA_NODE_AND_ANOTHER = 2


def measure_redundancy(holders: Set[NodeId], volumes: Iterable[Volume]) -> Redundancy:
    """Return the redundancy of a backup that has a copy on each of `holders`. `volumes` are its stack's data."""
    if len(holders) < 2:
        return Redundancy.NONE
    if all(len(holders - {volume.node}) >= 2 for volume in volumes):
        return Redundancy.DATA_NODE_AND_ANOTHER
    return Redundancy.ANY_NODE


def measure_set_redundancy(state: ClusterState, backup_set: BackupSet, volumes: Collection[Volume]) -> Redundancy:
    """Return the redundancy of a set's weakest backup, without the copies on removed nodes."""
    redundancies = []
    for backup in backup_set.backups.values():
        redundancies.append(measure_redundancy(state.nodes.keys() & backup.nodes, volumes))
    return min(redundancies)


def find_wanted_redundancy(state: ClusterState) -> Redundancy:
    """Return the redundancy that a cluster of this size should have."""
    # Copies would keep a pool from deleting its node, and a draining node may be about to leave.
    pool_nodes = {stored.value.node for stored in state.machines.values()}
    lasting_count = 0
    for node, stored in state.nodes.items():
        if node not in pool_nodes and stored.value.drain is None:
            lasting_count += 1
    if lasting_count >= 3:
        return Redundancy.DATA_NODE_AND_ANOTHER
    return Redundancy.ANY_NODE if len(state.nodes) > 1 else Redundancy.NONE


def is_spread_over_nodes(state: ClusterState, backup_set: BackupSet) -> bool:
    """Return whether a set is in a repository for which the cluster chooses the nodes."""
    stored = repositories_of(state).get(backup_set.repository)
    return stored is not None and stored.value.url == NODES_URL
