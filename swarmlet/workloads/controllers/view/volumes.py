"""The relations between services and volumes that a reconcile pass looks up, derived from committed state."""

from collections.abc import Mapping

from msgspec import Struct

from swarmlet.model.ids import NodeId, ServiceId, StackName, stack_of
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import VolumeClaim, VolumeUsage, is_node_local
from swarmlet.workloads.controllers.view.pods import include_pod_members


class VolumeRelations(Struct, frozen=True):
    """The services that mount volumes, by the rules that apply to them."""

    usage: VolumeUsage
    users: frozenset[ServiceId]
    """Services and jobs that mount a volume."""
    writers: frozenset[ServiceId]
    """Services whose tasks must not overlap with their predecessors, whatever their rollout policy says."""
    pinned: frozenset[ServiceId]
    """Replicated services that volumes tie to particular nodes, and all that share a pod with them."""
    stacks_by_node: Mapping[NodeId, frozenset[StackName]]
    """The stacks whose replicated services have a volume on each node."""

    @classmethod
    def of(cls, state: ClusterState) -> "VolumeRelations":
        """Derive the relations. They stay valid until a service, a volume or a node changes."""
        usage = VolumeUsage(state)
        users: set[ServiceId] = set()
        writers: set[ServiceId] = set()
        pinned: set[ServiceId] = set()
        stacks_by_node: dict[NodeId, frozenset[StackName]] = {}
        for replica, claims in usage.claims.items():
            service = replica.service
            users.add(service)
            for claim in claims:
                if excludes_earlier_writers(state, claim):
                    writers.add(service)

                # A volume restricts the choice of node only if it is local, and a global task has no choice anyway.
                is_global = bool(replica.node)
                if is_global or not is_node_local(state, claim):
                    continue
                if state.services[service].value.spec.job is None:
                    pinned.add(service)
                if stored := state.volumes.get(claim.name):
                    node = stored.value.node
                    stacks_by_node[node] = stacks_by_node.get(node, frozenset()) | {stack_of(service)}
        return cls(
            usage,
            users=frozenset(users),
            writers=frozenset(writers),
            pinned=include_pod_members(state, pinned),
            stacks_by_node=stacks_by_node,
        )

    def concerns(self, service: ServiceId) -> bool:
        """Return whether a service, or another member of its pod, mounts a volume."""
        return service in self.users or service in self.pinned


def excludes_earlier_writers(state: ClusterState, claim: VolumeClaim) -> bool:
    """Return whether a claim's task waits for earlier writers. Network shares without a lease are made for many."""
    return not claim.mount.read_only and (claim.mount.needs_lease or is_node_local(state, claim))
