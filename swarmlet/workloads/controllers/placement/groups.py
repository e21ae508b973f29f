"""Find the nodes that can run a whole placement group: the services, pods and jobs that volumes connect.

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
"""Stands in for the members of a group that has none, which still needs a node that is up and not cordoned."""


def group_refusals(
    state: ClusterState,
    group: PlacementGroup,
    ledger: ClusterCapacity,
    existing: Iterable[Allocation],
    *,
    may_preempt: bool,
) -> dict[NodeId, str]:
    """Return, for each node that cannot run the whole group, the first member that it rejects and why."""
    requests = _build_member_requests(state, group)
    filters = [ledger.prepare_filters(request) for request in requests]

    # Try the group on copies of the nodes' accounts, so that the ledger stays unchanged.
    trial_accounts = {}
    for node, account in ledger.cluster.nodes.items():
        trial_accounts[node] = replace(account).copy_reservations_from(account)

    # Free the resources of the tasks that would make way for the group.
    members = frozenset(group.replicas)
    group_priority = min(request.priority for request in requests)
    for allocation in existing:
        task = allocation.task.task
        # A replicated task is identified by its slot, and a global one by its node.
        is_member = Replica(task.service, task.slot) in members or Replica(task.service, 0, task.node) in members
        is_victim = may_preempt and allocation.request.priority < group_priority and not task.template.pod
        is_stopping = not allocation.task.should_run
        if (is_member or is_victim or is_stopping) and allocation.node in trial_accounts:
            account = trial_accounts[allocation.node]
            account.update_reservations(allocation.request, count=-1, leaving=allocation.leaving)

    # Book one member after another on each node, until a filter rejects one.
    refusals = {}
    for node, account in trial_accounts.items():
        for request, member_filters in zip(requests, filters, strict=True):
            if reason := member_filters.rejection_reason(account):
                refusals[node] = f"{reason} (for {request.service})" if len(requests) > 1 else reason
                break
            account.update_reservations(request)
    return refusals


def _build_member_requests(state: ClusterState, group: PlacementGroup) -> list[PlacementRequest]:
    """Return a request for each member, without affinities to other members, which one node always satisfies."""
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
