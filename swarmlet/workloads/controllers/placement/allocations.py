"""Track the node resources that each task occupies (its allocation), and sum them up per node for the scheduler.

A task holds its resources until it is gone, even after it was told to stop. A task about to be replaced does not count
for spreading, so a rollout ends as balanced as a fresh deploy. An exited task counts for spreading but holds no
resources.

A node's account is rebuilt in a fixed order whenever it changes, so caching never alters floating-point results.

Placement explanations use the same nodes, tasks and rules as the leader's next pass. An existing task is left out of
the totals, so its own node is judged like any other.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.model.ids import NodeId, RevisionHash, ServiceId, TaskId
from swarmlet.model.objects import Service
from swarmlet.model.spec import TaskTemplate
from swarmlet.workloads.controllers.isolation import run_with_fault_isolation
from swarmlet.workloads.controllers.nodes.records import NodeRecord, build_placement_request, build_scheduler_node
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.plans import ReconcilePlans
from swarmlet.workloads.controllers.services.plan import ServicePlan
from swarmlet.workloads.controllers.view.cluster import ClusterView
from swarmlet.workloads.controllers.view.task import TaskReadiness, TaskRecord
from swarmlet.workloads.scheduler import (
    ClusterCapacity,
    NodeVerdict,
    PlacementRequest,
    SchedulerNode,
    explain_node_verdicts,
)


class Allocation(Struct, frozen=True):
    """The resources that one task holds on its node."""

    task: TaskRecord
    request: PlacementRequest
    leaving: bool
    """Whether the task is stopping, is about to be replaced, or is a one-off command.

    Such a task occupies resources, but does not count when the service's tasks are spread across nodes.
    """
    is_planned: bool
    """Whether the leader may stop the task: its service or job run still exists and is not skipped after an error."""

    @property
    def node(self) -> NodeId:
        """The node that the task runs on."""
        return self.task.task.node


class Allocations:
    """A lazily updated cache of all tasks' allocations, by service and by node."""

    def __init__(self) -> None:
        self._by_service: dict[ServiceId, list[Allocation]] = {}
        self._by_node: dict[NodeId, dict[ServiceId, list[Allocation]]] = defaultdict(dict)
        self._node_totals: dict[NodeId, SchedulerNode] = {}
        """A cache of each node's total reservations. An entry is dropped when the node's allocations change."""
        self._outdated: dict[ServiceId, ServicePlan | None] = {}
        """The services whose allocations must be rebuilt, each with its latest plan."""

    def invalidate(self, plans: ReconcilePlans, services: Iterable[ServiceId]) -> None:
        """Mark the services' allocations as stale. They are rebuilt on demand, since most passes place nothing."""
        for service in services:
            self._outdated[service] = plans.services.get(service)

    def all(self, view: ClusterView) -> list[Allocation]:
        """Return every task's allocation, ordered by service."""
        self._rebuild_outdated(view)
        allocations: list[Allocation] = []
        for service in sorted(self._by_service):
            allocations += self._by_service[service]
        return allocations

    def build_cluster_capacity(self, view: ClusterView, without: Iterable[Allocation] = ()) -> ClusterCapacity:
        """Return a new record of all nodes' free capacity for the scheduler, ignoring the allocations in `without`."""
        self._rebuild_outdated(view)
        excluded_by_node: dict[NodeId, set[int]] = defaultdict(set)  # the `id()` of each allocation to leave out
        for allocation in without:
            excluded_by_node[allocation.node].add(id(allocation))
        scheduler_nodes = []
        for record in view.nodes.values():
            excluded_ids = excluded_by_node.get(record.node.id, ())
            scheduler_nodes.append(self._build_node_with_reservations(view, record, excluded_ids))
        return ClusterCapacity(scheduler_nodes)

    def _rebuild_outdated(self, view: ClusterView) -> None:
        """Recompute the allocations of the invalidated services, and drop the cached totals of the affected nodes."""
        while self._outdated:
            # The entry is deleted only after the computation, so that the service stays outdated if that raises.
            service, plan = next(iter(self._outdated.items()))
            with view.service_scope(service):  # attributes an exception to this service
                allocations = [*_allocate_replicas(view, service, plan), *_allocate_run_tasks(view, service)]
            del self._outdated[service]

            # Group the new allocations by node. A node on which the service no longer has tasks gets an empty list, so
            # that its old allocations are removed below.
            allocations_by_node: dict[NodeId, list[Allocation]] = {}
            for previous in self._by_service.pop(service, ()):
                allocations_by_node[previous.node] = []
            for allocation in allocations:
                allocations_by_node.setdefault(allocation.node, []).append(allocation)
            if allocations:
                self._by_service[service] = allocations

            # Store them, keeping a node's cached total if the service's reservations there are unchanged.
            for node, new_allocations in allocations_by_node.items():
                old_allocations = self._by_node[node].pop(service, ())
                if not _have_same_effect(old_allocations, new_allocations):
                    self._node_totals.pop(node, None)
                if new_allocations:
                    self._by_node[node][service] = new_allocations

    def _build_node_with_reservations(
        self, view: ClusterView, record: NodeRecord, excluded_ids: Collection[int]
    ) -> SchedulerNode:
        """Return the scheduler's view of a node, with the resources of its tasks reserved.

        `excluded_ids` holds the Python `id()` of each allocation to leave out.
        """
        # Build the node anew, with its current liveness and images but no tasks. Only its reservations are cached.
        node_id = record.node.id
        feature_level = view.state.active_feature_level
        node = build_scheduler_node(record.node, record.observed, view.voters, view.now, feature_level)
        node.stacks_with_data = view.volumes.stacks_by_node.get(node_id, frozenset())
        can_use_cached_total = not excluded_ids and node_id in self._node_totals
        if can_use_cached_total:
            return node.copy_reservations_from(self._node_totals[node_id])

        # Sum the reservations on a copy of the node. The order is fixed, because floating-point sums depend on it, and
        # the result must be exactly the same whether or not it comes from the cache.
        node_total = replace(node)
        node_total.copy_reservations_from(node)  # `replace` alone would share the reservation tables with `node`
        for _, allocations in sorted(self._by_node[node_id].items()):
            for allocation in allocations:
                if id(allocation) not in excluded_ids:
                    node_total.update_reservations(allocation.request, count=1, leaving=allocation.leaving)
        if excluded_ids:
            return node_total  # a partial sum must not be cached

        # Return a copy of the sums, because the caller adds further reservations, which must not reach the cache.
        self._node_totals[node_id] = node_total
        return node.copy_reservations_from(node_total)


def _have_same_effect(before: Sequence[Allocation], after: Sequence[Allocation]) -> bool:
    """Return whether two lists of allocations add up to the same reservations on a node."""
    if len(before) != len(after):
        return False
    for old, new in zip(before, after, strict=True):
        if old.leaving != new.leaving or old.request != new.request:
            return False
    return True


def _allocate_replicas(view: ClusterView, service_id: ServiceId, plan: ServicePlan | None) -> Iterator[Allocation]:
    """Yield the allocations of a service's replicas."""
    # `service` is None if the service was removed or changed into a job. Its tasks occupy resources until they stop.
    stored = view.state.services.get(service_id)
    service = stored.value if stored and stored.value.spec.job is None else None
    spec = service.spec if service else None
    current_revision = service.revision if service else None
    # A quarantined service is left unchanged because reconciling it has failed.
    is_planned = service is not None and service_id not in view.quarantined
    planned_stops = plan.stops if plan else {}

    request_by_revision: dict[RevisionHash, PlacementRequest] = {}
    for record in view.tasks_of(service_id):
        if holds_no_resources(view, record):
            continue
        revision = record.task.revision
        if record.readiness is TaskReadiness.ENDED:
            # An exited replica needs no resources, but still counts when the replicas are spread across nodes.
            request = PlacementRequest(service_id)
        else:
            # All tasks of a revision have the same requirements, so their request is built once.
            if revision not in request_by_revision:
                request_by_revision[revision] = build_placement_request(service_id, record.task.template, spec)
            request = _with_task_devices(record, request_by_revision[revision])

        # A task that is stopping or will be replaced does not count for spreading. Otherwise the old tasks would push
        # the new ones to other nodes, and a rollout would end less balanced than a fresh deploy.
        is_stopping = not record.should_run or record.id in planned_stops
        awaits_replacement = revision != current_revision or bool(record.eviction_reason)
        yield Allocation(record, request, leaving=is_stopping or awaits_replacement, is_planned=is_planned)


def _allocate_run_tasks(view: ClusterView, service_id: ServiceId) -> Iterator[Allocation]:
    """Yield the allocations of the tasks of a job's runs, or of a service's one-off commands."""
    stored = view.state.services.get(service_id)
    spec = stored.value.spec if stored else None
    is_planned_job = spec is not None and spec.job is not None and service_id not in view.quarantined
    for record in view.run_tasks_of(service_id):
        # Unlike a replica, an exited job task does not count for spreading, so the next task may use the same node.
        if record.readiness is TaskReadiness.ENDED or record.is_gone or view.is_task_dead(record):
            continue
        request = build_placement_request(service_id, record.task.template, spec)
        # A `leaving` task occupies resources, but is ignored when the service's tasks are spread across nodes. That
        # also suits a one-off command (as in `docker compose run`), which is not a replica.
        yield Allocation(
            record,
            _with_task_devices(record, request),
            leaving=not record.should_run or record.task.is_one_off,
            is_planned=is_planned_job and record.task.run in view.state.job_runs,
        )


def holds_no_resources(view: ClusterView, record: TaskRecord) -> bool:
    """Return whether the task no longer counts on its node: it is stopped or lost, or has exited and should not run."""
    has_exited_for_good = not record.should_run and record.readiness is TaskReadiness.ENDED
    return record.is_gone or view.is_task_dead(record) or has_exited_for_good


def _with_task_devices(record: TaskRecord, request: PlacementRequest) -> PlacementRequest:
    """Return the request, which all tasks of a revision share, extended by the devices assigned to this task."""
    return replace(request, allocated=record.task.devices) if record.task.devices else request


def build_allocations(view: ClusterView, plans: ReconcilePlans) -> Allocations:
    """Return a new cache that covers all services. Their allocations are computed when it is first read."""
    allocations = Allocations()
    allocations.invalidate(plans, view.services_with_tasks())
    return allocations


class PlacementVerdicts(Struct, frozen=True):
    """The scheduler's verdict on every node for one task."""

    nodes: list[NodeVerdict]
    """Best first; rejecting nodes last."""
    eviction_reason: str = ""
    """Why the existing task must leave its node, if it must."""


def _next_replica_index(view: ClusterView, service: Service) -> int:
    """Return the lowest replica index that has no task of the current revision."""
    filled_slots = set()
    for record in view.tasks_of(service.id):
        if record.should_run and record.task.revision == service.revision:
            filled_slots.add(record.task.slot)
    slot = 1
    while slot in filled_slots:
        slot += 1
    return slot


def explain_task_placement(
    inputs: ReconcileInput, service: ServiceId, template: TaskTemplate, task: TaskId | None = None
) -> PlacementVerdicts:
    """Explain how the scheduler rates each node for an existing task, or for one more replica."""
    stored = inputs.state.services.get(service)
    request = build_placement_request(service, template, stored.value.spec if stored else None)

    def allocate(quarantined: Mapping[ServiceId, str]) -> tuple[ClusterView, list[Allocation], Allocations]:
        """Compute the allocations as the leader would, leaving the `quarantined` services unplanned."""
        view = ClusterView.from_input(replace(inputs, quarantined=quarantined))
        allocations = build_allocations(view, ReconcilePlans.build(view))
        # `all` fills the lazy cache now, so that any exception is raised inside this function.
        return view, allocations.all(view), allocations

    # If a service raises an exception, `allocate` is called again with that service quarantined.
    view, all_allocations, allocations = run_with_fault_isolation(allocate)

    # Ignore the task's own reservation. Otherwise its current node could be rejected for lacking the very resources
    # that the task occupies there.
    own_allocations = [allocation for allocation in all_allocations if allocation.task.id == task]
    capacity = allocations.build_cluster_capacity(view, without=own_allocations)

    # A replica with volumes can run only on their node.
    if stored is not None:
        replica_index = inputs.state.tasks[task].value.slot if task else _next_replica_index(view, stored.value)
        data_nodes = frozenset(volume.node for volume in view.data_of(stored.value, replica_index))
        request = replace(request, data_nodes=data_nodes)

    eviction_reason = own_allocations[0].task.eviction_reason if own_allocations else ""
    return PlacementVerdicts(explain_node_verdicts(request, capacity.cluster), eviction_reason)
