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
    """Which replicas mount which volumes."""
    users: frozenset[ServiceId]
    """Services and jobs that mount a volume."""
    writers: frozenset[ServiceId]
    """Services that write to a volume, so that an old task must stop before its replacement starts.

    This overrides the order in their rollout policy.
    """
    pinned: frozenset[ServiceId]
    """Replicated services, but not jobs, that local volumes tie to particular nodes, and the rest of their pods."""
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

        # A claim is one mount of one replica, with the name of the volume behind it.
        for replica, claims in usage.claims.items():
            service = replica.service
            users.add(service)
            for claim in claims:
                if excludes_earlier_writers(state, claim):
                    writers.add(service)

                # Only a node-local volume ties a replica to a node. A global service's tasks have fixed nodes anyway.
                is_global = bool(replica.node)  # only a global service's replicas name a node
                if is_global or not is_node_local(state, claim):
                    continue
                is_job = state.services[service].value.spec.job is not None
                if not is_job:
                    pinned.add(service)
                # Note for the scheduler that this stack has data on the volume's node.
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
    """Return whether a task with this mount may start only after the volume's previous writer has stopped.

    That applies to writable mounts of node-local volumes, and of volumes whose single writer is enforced by a lease (a
    time-limited permission to run). Other network shares are meant for concurrent writers.
    """
    return not claim.mount.read_only and (claim.mount.needs_lease or is_node_local(state, claim))
