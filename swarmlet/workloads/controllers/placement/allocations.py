"""Track the node resources that each task holds, and build the scheduler's capacity ledger from them.

A task holds its resources until it is gone, even after it was told to stop. A task about to be replaced does not count
for spreading, so a rollout ends as balanced as a fresh deploy. An exited task counts for spreading but holds no
resources.

A node's account is rebuilt in a fixed order whenever it changes, so caching never alters floating-point results.

Placement explanations use the same nodes, tasks and rules as the leader's next pass. An existing task is left out of
the ledger, so its own node is judged like any other.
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
    """It holds resources but does not count for spreading: it is about to stop or be replaced, or is a one-off."""
    is_planned: bool
    """Its service or run exists and is not quarantined, so this pass may change it."""

    @property
    def node(self) -> NodeId:
        """The node that the task runs on."""
        return self.task.task.node


class Allocations:
    """A lazily updated cache of all tasks' allocations, by service and by node."""

    def __init__(self) -> None:
        self._by_service: dict[ServiceId, list[Allocation]] = {}
        self._on_node: dict[NodeId, dict[ServiceId, list[Allocation]]] = defaultdict(dict)
        self._accounts: dict[NodeId, SchedulerNode] = {}
        """The sum of each node's allocations. An entry is dropped when they change."""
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
        """Return a new, mutable account of all nodes' free capacity, leaving out the allocations in `without`."""
        self._rebuild_outdated(view)
        excluded_by_node: dict[NodeId, set[int]] = defaultdict(set)
        for allocation in without:
            excluded_by_node[allocation.node].add(id(allocation))
        accounts = []
        for record in view.nodes.values():
            excluded_ids = excluded_by_node.get(record.node.id, ())
            accounts.append(self._build_account(view, record, excluded_ids))
        return ClusterCapacity(accounts)

    def _rebuild_outdated(self, view: ClusterView) -> None:
        """Recompute the allocations of the invalidated services, and drop the node accounts that this changes."""
        while self._outdated:
            # A service is removed from the queue only afterwards, so that it stays outdated if this raises.
            service, plan = next(iter(self._outdated.items()))
            with view.service_scope(service):
                allocations = [*_allocate_replicas(view, service, plan), *_allocate_run_tasks(view, service)]
            del self._outdated[service]

            # Group them by node. The nodes that the service has left get an empty list.
            allocations_by_node: dict[NodeId, list[Allocation]] = {}
            for previous in self._by_service.pop(service, ()):
                allocations_by_node[previous.node] = []
            for allocation in allocations:
                allocations_by_node.setdefault(allocation.node, []).append(allocation)
            if allocations:
                self._by_service[service] = allocations

            for node, new_allocations in allocations_by_node.items():
                old_allocations = self._on_node[node].pop(service, ())
                if not _have_same_effect(old_allocations, new_allocations):
                    self._accounts.pop(node, None)
                if new_allocations:
                    self._on_node[node][service] = new_allocations

    def _build_account(self, view: ClusterView, record: NodeRecord, excluded_ids: Collection[int]) -> SchedulerNode:
        """Return the scheduler's view of a node with its tasks booked, except allocations whose `id()` is excluded."""
        # Only the bookings are cached. The node's own properties may change in every pass.
        node_id = record.node.id
        level = view.state.active_feature_level
        node = build_scheduler_node(record.node, record.observed, view.voters, view.now, level)
        node.stacks_with_data = view.volumes.stacks_by_node.get(node_id, frozenset())
        if not excluded_ids and node_id in self._accounts:
            return node.copy_reservations_from(self._accounts[node_id])

        # Add up in a fixed order, so that the floating-point sums do not depend on the cache's history.
        account = replace(node).copy_reservations_from(node)
        for _, allocations in sorted(self._on_node[node_id].items()):
            for allocation in allocations:
                if id(allocation) not in excluded_ids:
                    account.update_reservations(allocation.request, count=1, leaving=allocation.leaving)
        if excluded_ids:
            return account

        # The caller books further tasks on the result, so it gets a copy.
        self._accounts[node_id] = account
        return node.copy_reservations_from(account)


def _have_same_effect(before: Sequence[Allocation], after: Sequence[Allocation]) -> bool:
    """Return whether two allocation lists produce the same node account."""
    if len(before) != len(after):
        return False
    for old, new in zip(before, after, strict=True):
        if old.leaving != new.leaving or old.request != new.request:
            return False
    return True


def _allocate_replicas(view: ClusterView, service_id: ServiceId, plan: ServicePlan | None) -> Iterator[Allocation]:
    """Yield the allocations of a service's replicas."""
    # Replicas remain for a while after their service was removed or has become a job.
    stored = view.state.services.get(service_id)
    service = stored.value if stored and stored.value.spec.job is None else None
    spec = service.spec if service else None
    current_revision = service.revision if service else None
    is_planned = service is not None and service_id not in view.aside
    planned_stops = plan.stops if plan else {}

    request_by_revision: dict[RevisionHash, PlacementRequest] = {}
    for record in view.tasks_of(service_id):
        if holds_no_resources(view, record):
            continue
        revision = record.task.revision
        if record.readiness is TaskReadiness.ENDED:
            request = PlacementRequest(service_id)  # it counts for spreading, but reserves nothing
        else:
            if revision not in request_by_revision:
                request_by_revision[revision] = build_placement_request(service_id, record.task.template, spec)
            request = _with_task_devices(record, request_by_revision[revision])

        # Tasks that are on their way out do not count for spreading, so a rollout ends as balanced as a fresh deploy.
        is_stopping = not record.should_run or record.id in planned_stops
        awaits_replacement = revision != current_revision or bool(record.eviction_reason)
        yield Allocation(record, request, leaving=is_stopping or awaits_replacement, is_planned=is_planned)


def _allocate_run_tasks(view: ClusterView, service_id: ServiceId) -> Iterator[Allocation]:
    """Yield the allocations of the tasks of a job's runs, or of a service's one-off commands."""
    stored = view.state.services.get(service_id)
    spec = stored.value.spec if stored else None
    is_planned_job = spec is not None and spec.job is not None and service_id not in view.aside
    for record in view.run_tasks_of(service_id):
        # An exited job task does not count for spreading: the next one may take its place.
        if record.readiness is TaskReadiness.ENDED or record.is_gone or view.is_task_dead(record):
            continue
        request = build_placement_request(service_id, record.task.template, spec)
        yield Allocation(
            record,
            _with_task_devices(record, request),
            leaving=not record.should_run or record.task.is_one_off,
            is_planned=is_planned_job and record.task.run in view.state.job_runs,
        )


def holds_no_resources(view: ClusterView, record: TaskRecord) -> bool:
    """Return whether the task is gone, dead or stopped after exiting, and so has no allocation."""
    return (
        record.is_gone
        or view.is_task_dead(record)
        or (not record.should_run and record.readiness is TaskReadiness.ENDED)
    )


def _with_task_devices(record: TaskRecord, request: PlacementRequest) -> PlacementRequest:
    """Add the task's own device assignments to the request that its revision shares."""
    return replace(request, allocated=record.task.devices) if record.task.devices else request


def build_allocations(view: ClusterView, plans: ReconcilePlans) -> Allocations:
    """Build the allocations of all services from scratch."""
    allocations = Allocations()
    allocations.invalidate(plans, view.services_with_tasks())
    return allocations


class PlacementVerdicts(Struct, frozen=True):
    """The scheduler's verdict on every node for one task."""

    nodes: list[NodeVerdict]
    """Best first; rejecting nodes last."""
    eviction_reason: str = ""
    """Why the existing task must leave its node, if it must."""


def _next_slot(view: ClusterView, service: Service) -> int:
    """Return the lowest slot that has no task of the current revision."""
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

    def allocate(aside: Mapping[ServiceId, str]) -> tuple[ClusterView, list[Allocation], Allocations]:
        view = ClusterView.from_input(replace(inputs, aside=aside))
        allocations = build_allocations(view, ReconcilePlans.build(view))
        return view, allocations.all(view), allocations

    view, all_allocations, allocations = run_with_fault_isolation(allocate)

    # Leave an existing task out of the ledger, so that its node is judged like any other.
    own_allocations = [allocation for allocation in all_allocations if allocation.task.id == task]
    ledger = allocations.build_cluster_capacity(view, without=own_allocations)

    # A replica with volumes can run only on their node.
    if stored is not None:
        slot = inputs.state.tasks[task].value.slot if task else _next_slot(view, stored.value)
        data_nodes = frozenset(volume.node for volume in view.data_of(stored.value, slot))
        request = replace(request, data_nodes=data_nodes)

    eviction_reason = own_allocations[0].task.eviction_reason if own_allocations else ""
    return PlacementVerdicts(explain_node_verdicts(request, ledger.cluster), eviction_reason)
