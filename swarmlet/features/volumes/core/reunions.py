"""Decide whether a failover has separated files from their database, so that they are moved back to it.

Volumes that were apart before, or that a move has separated since, stay where they are: a person may have wanted that.
"""

from collections.abc import Sequence

from swarmlet.features.volumes.core.operations import find_origins
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import PlacementGroup, VolumeUsage
from swarmlet.model.volumes import CopyRole, OperationKind, Volume
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.volumes.companions import list_databases_of, list_other_companions, may_join
from swarmlet.workloads.controllers.volumes.data_nodes import has_role


def find_database_to_join(inputs: ReconcileInput, group: PlacementGroup, volumes: Sequence[Volume]) -> Volume | None:
    """Return the database to whose node a group of files should move now."""
    state = inputs.state
    files = volumes[0]
    if all(volume.node == files.node for volume in state.volumes_of_stack(files.stack)):
        return None
    databases = list_databases_of(state, files)
    if not databases or any(database.node == files.node for database in databases):
        return None
    companions = list_other_companions(state, files.stack, group)
    for database in databases:
        is_idle = has_role(inputs, database.node, database, CopyRole.PRIMARY) and not state.operation_of(database)
        if not is_idle or database not in companions or not _has_failover_separated(state, files, database):
            continue
        if may_join(inputs, VolumeUsage(state), group, [database], database.node):
            return database
    return None


def _has_failover_separated(state: ClusterState, first: Volume, second: Volume) -> bool:
    """Return whether two volumes on different nodes shared one until the last change of either, a failover."""
    origins = find_origins(state)
    operations = state.volume_operations
    revisions = {id_: operations[origin.id].revision for id_, origin in origins.items()}
    earlier, later = sorted((first, second), key=lambda volume: revisions.get(volume.id, 0))
    last_change = origins.get(later.id)
    if last_change is None or last_change.kind is not OperationKind.FAILOVER:
        return False

    # The other volume has stayed on the lost node, or has left it by a failover of its own.
    other_change = origins.get(earlier.id)
    has_failed_over = other_change is not None and other_change.kind is OperationKind.FAILOVER
    former_node = other_change.source if other_change and has_failed_over else earlier.node
    return last_change.source in (earlier.node, former_node)
