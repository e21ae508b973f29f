"""What the leader knows about the nodes that hold volumes, and which nodes could take a placement group."""

from collections.abc import Iterable, Sequence
from math import inf

from msgspec.structs import replace

from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.objects import NodeStatus
from swarmlet.model.observed import ZONE_LABEL, Liveness
from swarmlet.model.service.placement import Constraint, Placement
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import PlacementGroup
from swarmlet.model.volumes import CopyReport, CopyRole, Volume
from swarmlet.workloads.controllers.nodes.records import (
    build_placement_request,
    build_scheduler_node,
    merge_pod_request,
)
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.scheduler import ClusterTopology, PlacementRequest, SchedulerNode
from swarmlet.workloads.scheduler.filters import ELIGIBILITY_FILTERS, FILTERS
from swarmlet.workloads.scheduler.rules import PreparedRules, SchedulerRules

_ALL_FILTERS = SchedulerRules(FILTERS, ())
_ELIGIBILITY_RULES = SchedulerRules(ELIGIBILITY_FILTERS, ())


def node_name(state: ClusterState, node: NodeId) -> str:
    """Return a node's name, or its id if the cluster does not know it."""
    stored = state.nodes.get(node) or state.identities.get(node)
    return str(stored.value.name) if stored else node


def is_available(inputs: ReconcileInput, node: NodeId) -> bool:
    """Return whether a node is up and responding."""
    return absence_s(inputs, node) is None and inputs.observed.liveness(node) is Liveness.ALIVE


def absence_s(inputs: ReconcileInput, node: NodeId) -> float | None:
    """Return how long a node has been down or without its agent: infinite if it was removed, None if it is up."""
    stored = inputs.state.nodes.get(node)
    if stored is None:
        return inf
    return None if stored.value.status is NodeStatus.UP else max(0.0, inputs.now - stored.value.status_since)


def is_lost(inputs: ReconcileInput, node: NodeId, grace_s: float) -> bool:
    """Return whether a node has been away for `grace_s`.

    If the whole host is down, and not only its agent, the wait is at most the time after which its tasks are replaced.
    """
    if inputs.state.is_down(node):
        grace_s = min(grace_s, inputs.settings.replace_after_s)
    away_s = absence_s(inputs, node)
    return away_s is not None and away_s >= grace_s


def live_report(inputs: ReconcileInput, node: NodeId, volume: Volume) -> CopyReport | None:
    """Return a node's report on a volume, unless the node is unavailable and the report may be out of date."""
    return inputs.observed.copy_report(node, volume.id) if is_available(inputs, node) else None


def has_role(inputs: ReconcileInput, node: NodeId, volume: Volume, role: CopyRole) -> bool:
    """Return whether an available node reports a role at the volume's current epoch."""
    report = live_report(inputs, node, volume)
    return report is not None and report.role is role and report.epoch == volume.epoch


def is_missing(inputs: ReconcileInput, volume: Volume) -> bool:
    """Return whether a volume's primary is available but has lost the data."""
    report = live_report(inputs, volume.node, volume)
    return report is not None and report.role is CopyRole.MISSING


def is_data_lost(inputs: ReconcileInput, volume: Volume) -> bool:
    """Return whether a volume has had data that is now out of reach, because its node is away or has lost it."""
    return volume.is_provisioned and (is_lost(inputs, volume.node, grace_s=0) or is_missing(inputs, volume))


def zone_of(inputs: ReconcileInput, node: NodeId) -> str:
    """Return a node's failure domain; empty if it has none."""
    stored = inputs.state.nodes.get(node)
    observed_node = inputs.observed.nodes.get(node)
    declared_zone = observed_node.facts.zone if observed_node and observed_node.facts else ""
    return stored.value.labels.get(ZONE_LABEL, declared_zone) if stored else declared_zone


def group_volumes_on_node(state: ClusterState, group: PlacementGroup, node: NodeId) -> list[Volume]:
    """Return the volumes of a group that have data on a node."""
    volumes = []
    for name in group.volumes:
        stored = state.volumes.get(name)
        if stored and stored.value.node == node and stored.value.is_provisioned:
            volumes.append(stored.value)
    return volumes


def find_refusals(inputs: ReconcileInput, group: PlacementGroup) -> dict[NodeId, str]:
    """Return why each node could not run all service replicas of a placement group, or "" if it could."""
    state = inputs.state
    group_slots = {(replica.service, replica.slot) for replica in group.replicas}
    scheduler_nodes = {node: _build_scheduler_node(inputs, node) for node in state.nodes}

    # Reserve the resources of all tasks but the group's own, which would move with it.
    for stored in state.tasks.values():
        task = stored.value
        if task.may_start and task.node in scheduler_nodes and (task.service, task.slot) not in group_slots:
            service = state.services.get(task.service)
            request = build_placement_request(task.service, task.template, service.value.spec if service else None)
            scheduler_nodes[task.node].update_reservations(replace(request, allocated=task.devices))

    rules = PreparedRules.for_request(
        build_group_request(state, group), ClusterTopology(scheduler_nodes.values()), _ALL_FILTERS
    )
    refusals = {}
    for node, scheduler_node in scheduler_nodes.items():
        refusals[node] = rules.rejection_reason(scheduler_node) or ""
    return refusals


def may_hold_data(inputs: ReconcileInput, group: PlacementGroup, node: NodeId) -> bool:
    """Return whether the placement constraints of all a group's services allow a node to have a copy of its data."""
    state = inputs.state
    constraints: list[Constraint] = []
    for service in group.services:
        placement = state.services[service].value.spec.placement
        constraints.extend(placement.constraints)
    if node not in state.nodes:
        return False
    if not constraints:
        return True

    scheduler_node = _build_scheduler_node(inputs, node)
    # Ask the scheduler about an imaginary task that has these constraints and needs no resources.
    request = PlacementRequest(service=ServiceId(""), placement=Placement(constraints=tuple(constraints)))
    rules = PreparedRules.for_request(request, ClusterTopology([scheduler_node]), _ELIGIBILITY_RULES)
    return not rules.rejection_reason(scheduler_node)


def rank_targets(inputs: ReconcileInput, nodes: Iterable[NodeId], volumes: Sequence[Volume]) -> list[NodeId]:
    """Sort nodes as targets for volumes: those with replicas of them first, then those with the fewest volumes."""

    def rank(node: NodeId) -> tuple[int, int, str]:
        replica_count = sum(has_role(inputs, node, volume, CopyRole.REPLICA) for volume in volumes)
        return -replica_count, len(inputs.state.volumes_on(node)), node_name(inputs.state, node)

    return sorted(nodes, key=rank)


def _build_scheduler_node(inputs: ReconcileInput, node: NodeId) -> SchedulerNode:
    state = inputs.state
    observed_node = inputs.observed.nodes.get(node)
    feature_level = state.active_feature_level
    return build_scheduler_node(state.nodes[node].value, observed_node, inputs.voters, inputs.now, feature_level)


def build_group_request(state: ClusterState, group: PlacementGroup) -> PlacementRequest:
    """Return one scheduling request for all service replicas of a group, as if they were a single pod."""
    services = [state.services[replica.service].value for replica in group.replicas]
    if not services:
        return PlacementRequest(service=ServiceId(""))
    first = services[0]
    request = merge_pod_request(build_placement_request(first.id, first.spec.template, first.spec), services)
    # Drop the affinities to services of the same group. Those are not on the target yet, but will move there too.
    affinities = tuple(rule for rule in request.placement.affinities if rule.anti or rule.service not in group.services)
    return replace(request, placement=request.placement.model_copy(update={"affinities": affinities}))
