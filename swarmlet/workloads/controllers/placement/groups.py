"""Find the nodes that can run a whole placement group: the tasks that share local volumes and so need the same node.

A node qualifies if the scheduler's filters accept every member in turn, each with the reservations of the earlier ones
booked. The members' current tasks, stopping tasks and tasks that the group may preempt do not count against it.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import PlacementGroup, Replica
from swarmlet.workloads.controllers.nodes.records import build_placement_request
from swarmlet.workloads.controllers.placement.allocations import Allocation
from swarmlet.workloads.scheduler import ClusterCapacity, PlacementRequest

_NO_TASK = PlacementRequest(ServiceId(""))
"""An empty request for a group of volumes that no service mounts. It still needs a node that is up and uncordoned."""


def group_refusals(
    state: ClusterState,
    group: PlacementGroup,
    ledger: ClusterCapacity,
    existing: Iterable[Allocation],
    *,
    may_preempt: bool,
) -> dict[NodeId, str]:
    """Return the nodes that cannot run the whole group, each with the reason for the first member that it rejects.

    Args:
        state: The stored cluster state.
        group: The volumes and replicas that must be on one node.
        ledger: The nodes' current reservations. It is not modified.
        existing: The resources that existing tasks occupy.
        may_preempt: Whether the resources of lower-priority tasks count as available.
    """
    requests = _build_member_requests(state, group)
    filters = [ledger.prepare_filters(request) for request in requests]

    # Work on copies of the nodes' reservations, so that the caller's stay unchanged.
    trial_nodes = {}
    for node, scheduler_node in ledger.cluster.nodes.items():
        trial_node = replace(scheduler_node)
        trial_node.copy_reservations_from(scheduler_node)  # `replace` alone would share the reservation tables
        trial_nodes[node] = trial_node

    # Release the resources of the tasks that would not be in the group's way: the members' own current tasks, tasks
    # that could be preempted, and tasks that are stopping.
    members = frozenset(group.replicas)
    group_priority = min(request.priority for request in requests)
    for allocation in existing:
        task = allocation.task.task
        # A replicated service's task is identified by its replica index (`slot`), and a global service's by its node.
        is_replicated_member = Replica(task.service, task.slot) in members
        is_global_member = Replica(task.service, slot=0, node=task.node) in members
        is_member = is_replicated_member or is_global_member
        # A pod member is never preempted, because the rest of its pod would be useless without it.
        is_victim = may_preempt and allocation.request.priority < group_priority and not task.template.pod
        is_stopping = not allocation.task.should_run
        gives_way = is_member or is_victim or is_stopping
        if gives_way and allocation.node in trial_nodes:
            scheduler_node = trial_nodes[allocation.node]
            scheduler_node.update_reservations(allocation.request, count=-1, leaving=allocation.leaving)

    # On each node, reserve the resources of one member after another until a filter rejects a member.
    refusals = {}
    for node, scheduler_node in trial_nodes.items():
        for request, member_filters in zip(requests, filters, strict=True):
            if reason := member_filters.rejection_reason(scheduler_node):
                refusals[node] = f"{reason} (for {request.service})" if len(requests) > 1 else reason
                break
            scheduler_node.update_reservations(request)
    return refusals


def _build_member_requests(state: ClusterState, group: PlacementGroup) -> list[PlacementRequest]:
    """Return a placement request for each member of the group.

    Affinities between members are dropped, because members that run on one node always satisfy them. Anti-affinities
    are kept.
    """
    member_services = group.services
    requests = []
    for replica in group.replicas:
        spec = state.services[replica.service].value.spec
        affinities = tuple(
            affinity
            for affinity in spec.placement.affinities
            if affinity.anti or affinity.service not in member_services
        )
        placement = spec.placement.model_copy(update={"affinities": affinities})
        request = build_placement_request(replica.service, spec.template, spec)
        requests.append(replace(request, placement=placement))
    return requests or [_NO_TASK]
