"""A stack's *companions*: its volumes with confirmed writes, which are kept on one node where that is possible.

If a database outlived the node with its uploads, it would keep the rows of the last, unconfirmed requests, whose files
no replica has. On one node, both go back to their replicas together. Unlike a placement group, this is a preference.
"""

from collections.abc import Iterable

from swarmlet.model.databases import looks_like_database
from swarmlet.model.gated_volumes import is_gated
from swarmlet.model.ids import NodeId, StackName
from swarmlet.model.objects import Service
from swarmlet.model.revision_links import is_init_service
from swarmlet.model.spec import ServiceMode
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import PlacementGroup, VolumeUsage, claims_of, list_written_volumes
from swarmlet.model.volumes import OperationKind, Volume, VolumeClass
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.volumes.data_nodes import build_group_request, find_refusals, is_available
from swarmlet.workloads.controllers.volumes.provisioning import find_declared_options, list_pending_conversions
from swarmlet.workloads.controllers.volumes.waits import immovable_reason

GATHERING_LEVEL = 6


def list_companion_names(state: ClusterState, services: Iterable[Service]) -> set[str]:
    """Return the names of the companions that some services declare. The volumes need not exist yet."""
    names = set()
    for service in services:
        spec = service.spec
        if spec.mode is ServiceMode.GLOBAL or spec.job or is_init_service(spec):
            continue
        for claim in claims_of(state, service, slot=1):
            options = find_declared_options(service, claim)
            is_own = claim.mount.volume_class is VolumeClass.LOCAL and not claim.mount.is_external
            # A service with a volume for each replica is meant to be spread.
            is_spread = bool(claim.slot) and spec.replicas > 1
            if options and options.is_gated and is_own and not is_spread and not claim.mount.read_only:
                names.add(claim.name)
    return names


def list_other_companions(state: ClusterState, stack: StackName, group: PlacementGroup) -> list[Volume]:
    """Return the existing companions outside a placement group, sorted by name. Empty if the group has none itself."""
    names = list_companion_names(state, list_services(state, stack))
    if names.isdisjoint(group.volumes):
        return []
    volumes = [state.volumes[name].value for name in sorted(names.difference(group.volumes)) if name in state.volumes]
    return [volume for volume in volumes if volume.is_provisioned]


def find_destination(state: ClusterState, volume: Volume) -> NodeId:
    """Return the node that has a volume, or to which it is on its way."""
    operation = state.operation_of(volume)
    is_leaving = operation is not None and operation.kind in (OperationKind.MOVE, OperationKind.FAILOVER)
    return operation.target if operation and is_leaving else volume.node


def choose_conversion_node(inputs: ReconcileInput, usage: VolumeUsage, volume: Volume) -> NodeId:
    """Return the node on which a plain volume becomes btrfs: that of its companions if it can, or else its own.

    A conversion copies the data and restarts its services anyway, so the move costs no more downtime.
    """
    state = inputs.state
    group = usage.group_of(volumes=(volume.name,))
    others = list_other_companions(state, volume.stack, group)
    # A volume that is not converted would have to stay behind.
    converted_names = list_pending_conversions(state, [state.services[id_].value for id_ in group.services])
    stays_partly = any(name in state.volumes and name not in converted_names for name in group.volumes)
    if not others or stays_partly:
        return volume.node

    # Volumes that need no conversion stay in any case. Otherwise a database stays, and the rest comes to it.
    database_names = _list_database_volumes(state, volume.stack)
    companions = [*others, *(state.volumes[name].value for name in group.volumes if name in state.volumes)]
    anchor = min(
        companions,
        key=lambda other: (other.volume_class is VolumeClass.LOCAL, other.name not in database_names, other.name),
    )
    node = find_destination(state, anchor)
    return node if node != volume.node and may_join(inputs, usage, group, others, node) else volume.node


def may_join(
    inputs: ReconcileInput, usage: VolumeUsage, group: PlacementGroup, companions: Iterable[Volume], node: NodeId
) -> bool:
    """Return whether a group may be moved unasked to the node of its companions."""
    state = inputs.state
    if state.active_feature_level < GATHERING_LEVEL or not is_available(inputs, node):
        return False
    if not _may_move_unasked(state, group):
        return False
    # The group alone is checked for its anti-affinities. All together are checked for room, as they may move at once.
    whole = usage.group_of(volumes=[*group.volumes, *(companion.name for companion in companions)])
    return not (find_refusals(inputs, group)[node] or find_refusals(inputs, whole)[node])


def list_file_volumes(state: ClusterState, volume: Volume) -> list[Volume]:
    """Return the volumes with the files that a database's rows may name. Empty for a volume of anything else."""
    database_names = _list_database_volumes(state, volume.stack)
    if volume.name not in database_names:
        return []
    names = set[str]()
    for service in list_services(state, volume.stack):
        names.update(list_written_volumes(state, service))
    # The volumes of a database's placement group are from one instant with it anyway.
    names.difference_update(VolumeUsage(state).group_of(volumes=database_names).volumes)
    others = [state.volumes[name].value for name in sorted(names) if name in state.volumes]
    return [other for other in others if other.stack == volume.stack]


def list_databases_of(state: ClusterState, volume: Volume) -> list[Volume]:
    """Return the gated volumes of the databases whose rows may name the files of a gated volume."""
    if not is_gated(state, volume):
        return []
    names = sorted(_list_database_volumes(state, volume.stack))
    databases = [state.volumes[name].value for name in names if name in state.volumes]
    return [
        database for database in databases if is_gated(state, database) and volume in list_file_volumes(state, database)
    ]


def _list_database_volumes(state: ClusterState, stack: StackName) -> set[str]:
    names = set[str]()
    for service in list_services(state, stack):
        if looks_like_database(service.spec):
            names.update(list_written_volumes(state, service))
    return names


def _may_move_unasked(state: ClusterState, group: PlacementGroup) -> bool:
    """Return whether a group can be moved, and nothing suggests that it is on its node on purpose."""
    services = [state.services[id_].value for id_ in group.services]
    has_preference = any(
        service.spec.placement.preferences or service.spec.placement.affinities for service in services
    )
    is_on_host_ports = bool(build_group_request(state, group).host_ports)
    return not (immovable_reason(state, group) or has_preference or is_on_host_ports)
