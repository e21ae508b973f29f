"""Which volumes the output gate covers: those whose writes the ingress acknowledges only once a replica has them."""

from collections import defaultdict
from itertools import chain

from swarmlet.model.ids import NodeId, StackName, service_id, stack_of
from swarmlet.model.service.container import NetworkMode
from swarmlet.model.spec import default_network_name
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import VolumeUsage
from swarmlet.model.volumes import MANAGED_CLASSES, Volume, VolumeRef

GATE_LEVEL = 5


def is_gated(state: ClusterState, volume: Volume) -> bool:
    """Return whether the ingress holds responses for a volume."""
    is_managed = volume.volume_class in MANAGED_CLASSES
    return volume.options.is_gated and is_managed and state.active_feature_level >= GATE_LEVEL


def has_only_routes(state: ClusterState, stack: StackName) -> bool:
    """Return whether a stack is reached through the ingress, and by no port, route or network that bypasses the gate.

    Its WebSockets and its background work are not visible here, and bypass the gate too.
    """
    stored = state.stacks.get(stack)
    ids = [service_id(stack, name) for name in stored.value.services] if stored else []
    specs = [state.services[id_].value.spec for id_ in ids if id_ in state.services]
    routes = list(chain.from_iterable(spec.ingress for spec in specs))
    has_passthrough = any(route.policy and route.policy.is_passthrough for route in routes)
    has_ports = any(spec.template.published_ports for spec in specs)
    has_host_network = any(spec.template.options.network is NetworkMode.HOST for spec in specs)
    if not routes or has_passthrough or has_ports or has_host_network:
        return False
    networks = set(chain.from_iterable(spec.networks or [default_network_name(stack)] for spec in specs))
    other_specs = [service.value.spec for id_, service in state.services.items() if stack_of(id_) != stack]
    return all(networks.isdisjoint(spec.networks) for spec in other_specs)


def list_promotable_nodes(state: ClusterState, volume: Volume) -> list[NodeId]:
    """Return the replica nodes that lack no acknowledged write, or all of them for a volume without the gate."""
    if not is_gated(state, volume):
        return list(volume.replica_nodes)
    return [node for node in volume.replica_nodes if node in volume.synced_replicas]


def map_gated_volumes(state: ClusterState) -> dict[StackName, tuple[VolumeRef, ...]]:
    """Return the gated volumes to which each stack's services can write, sorted by name.

    This goes by the services and not by their tasks, since a request may arrive before the task that will serve it.
    """
    gated = {name: stored.value for name, stored in state.volumes.items() if is_gated(state, stored.value)}
    if not gated:
        return {}
    names_by_stack = defaultdict[StackName, set[str]](set)
    for replica, claims in VolumeUsage(state).claims.items():
        for claim in claims:
            if claim.name in gated and not claim.mount.read_only:
                names_by_stack[stack_of(replica.service)].add(claim.name)
    refs_by_stack = {}
    for stack, names in names_by_stack.items():
        refs_by_stack[stack] = tuple(gated[name].ref for name in sorted(names))
    return refs_by_stack
