"""Find the tasks that fit on no node, by running the leader's own planning and placement without committing them."""

from collections.abc import Iterable, Iterator, Mapping

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.model.ids import NodeId
from swarmlet.model.objects import Service
from swarmlet.model.spec import ServiceMode
from swarmlet.model.volume_claims import Replica
from swarmlet.workloads.controllers.isolation import run_with_fault_isolation
from swarmlet.workloads.controllers.nodes.records import build_placement_request, merge_pod_request
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.placement.allocations import Allocation, Allocations
from swarmlet.workloads.controllers.plans import ReconcilePlans
from swarmlet.workloads.controllers.reconcile import place_planned_tasks
from swarmlet.workloads.controllers.services.plan import MissingTask, Plan
from swarmlet.workloads.controllers.view.cluster import ClusterView
from swarmlet.workloads.controllers.view.pods import pod_key_of
from swarmlet.workloads.controllers.view.task import TaskReadiness
from swarmlet.workloads.scheduler import ClusterCapacity, PlacementRequest, SchedulerNode, Unplaceable
from swarmlet.workloads.scheduler.filters import resources_fit
from swarmlet.workloads.scheduler.rules import rule_display_name


class Demand(Struct, frozen=True):
    """The cluster's pending tasks, and its nodes as they will be once all planned tasks have started or stopped."""

    view: ClusterView
    nodes: Mapping[NodeId, SchedulerNode]
    allocations: list[Allocation]
    """The resource reservations of the tasks that keep running."""
    pending: list[PlacementRequest]
    """The tasks that fit on no node: one request per task, or per group of tasks that must share a node."""
    global_requests: list[PlacementRequest]
    """One request per global service. Such a service runs a task on every node, including a new one."""
    is_changing: bool
    """Whether the leader is about to create tasks."""

    @classmethod
    def measure(cls, inputs: ReconcileInput) -> "Demand":
        """Compute the demand, leaving out services that the leader fails to reconcile."""
        return run_with_fault_isolation(lambda quarantined: _measure(replace(inputs, quarantined=quarantined)))

    def copy_nodes(self, without: NodeId | None = None) -> list[SchedulerNode]:
        """Return copies of the nodes with their reservations, except node `without`, for a simulation to modify."""
        copies = []
        for node_id, node in self.nodes.items():
            if node_id != without:
                # `replace` copies the node's fields, and the reservations are then copied separately.
                copies.append(replace(node).copy_reservations_from(node))
        return copies

    def add_global_tasks(self, node: SchedulerNode) -> SchedulerNode:
        """Reserve resources for the global services' tasks on an empty node, and return the node."""
        cluster_capacity = ClusterCapacity([node])
        for request in self.global_requests:
            result = cluster_capacity.place_on(node.id, request)
            # A global task that is too large for the node is reserved anyway, so its resources never count as free.
            if isinstance(result, Unplaceable) and result.rule == rule_display_name(resources_fit):
                cluster_capacity.assign(node.id, request)
        return node

    def find_displaced(self, node: NodeId) -> list[PlacementRequest]:
        """Return the tasks that a drain would have to place on other nodes."""
        requests = dict[object, PlacementRequest]()
        for allocation in self.allocations:
            record = allocation.task  # the stored task (`record.task`) together with its observed status
            # The request is for a new node, so it must not keep the devices that the task was assigned on this one.
            request = replace(allocation.request, allocated={})
            if allocation.node != node or request.is_global or record.readiness is TaskReadiness.ENDED:
                continue

            # The members of a pod move together, so they share one request, keyed by the pod instead of the task's ID.
            pod = pod_key_of(record.task)
            members = self.view.pods.members.get((pod.stack, pod.pod), ()) if pod else ()
            requests[pod or record.id] = merge_pod_request(request, members) if members else request
        return sort_requests(requests.values())


def has_unplaceable_tasks(inputs: ReconcileInput) -> bool:
    """Return whether a service reports a task that fits on no node, or a one-off run has not started.

    This is a cheap test before the expensive `Demand.measure`. An outdated report only wastes that measurement.
    """
    for node in inputs.observed.nodes.values():
        for problem in node.problems.values():
            if problem.unplaceable:
                return True
    for stored in inputs.state.one_off_runs.values():
        if stored.value.state.is_active and not stored.value.started:
            return True
    return False


def place_all(nodes: Iterable[SchedulerNode], requests: Iterable[PlacementRequest]) -> list[PlacementRequest]:
    """Simulate scheduling the tasks onto `nodes`, which this modifies, and return the tasks that do not fit."""
    cluster_capacity = ClusterCapacity(nodes)
    unplaced = []
    for request in requests:
        if cluster_capacity.try_place(request) is None:
            unplaced.append(request)
    return unplaced


def sort_requests(requests: Iterable[PlacementRequest]) -> list[PlacementRequest]:
    """Sort tasks for bin packing: by priority, then tasks with a required affinity last, then the largest first."""

    def rank(request: PlacementRequest) -> tuple[int, bool, int, float, str]:
        needs_other_service = any(affinity.required and not affinity.anti for affinity in request.placement.affinities)
        size = request.reservations
        return -request.priority, needs_other_service, -size.memory_bytes, -size.cpus, request.service

    return sorted(requests, key=rank)


def _measure(inputs: ReconcileInput) -> Demand:
    """Run the leader's planning and placement without committing anything, and collect the unplaced tasks."""
    view = ClusterView.from_input(inputs)
    allocations = Allocations()
    planned = ReconcilePlans.build(view)
    place_planned_tasks(view, planned, allocations, None)
    plans: list[Plan] = [*planned.services.values(), *planned.runs.values()]

    # Compute the nodes' future capacity. First, release the resources of the tasks that are about to stop.
    stopping_ids = set[str]()
    for plan in plans:
        stopping_ids.update(plan.stops)
    current_allocations = allocations.all(view)
    remaining_allocations = {}
    for allocation in current_allocations:
        if allocation.task.should_run and allocation.task.id not in stopping_ids:
            remaining_allocations[allocation.task.id] = allocation
    stopping_allocations = (
        allocation for allocation in current_allocations if allocation.task.id not in remaining_allocations
    )
    cluster_capacity = allocations.build_cluster_capacity(view, stopping_allocations)

    # Then reserve resources for the tasks that are about to be created. A vacancy (a replica that needs a new task) for
    # which placement found no node is pending demand.
    pending = dict[object, PlacementRequest]()
    for plan in plans:
        for creation in plan.creations:
            request = replace(_build_request(creation.vacancy.service), allocated=creation.task.devices)
            cluster_capacity.assign(creation.task.node, request)
        if not plan.report.unplaceable:
            continue
        placed_keys = {creation.vacancy.key for creation in plan.creations}
        for vacancy in plan.vacancies:
            if vacancy.key not in placed_keys:
                pending.update(_build_pending_request(view, plan, vacancy))

    global_requests = []
    for service_plan in planned.services.values():
        if service_plan.service.spec.mode is ServiceMode.GLOBAL:
            global_requests.append(_build_request(service_plan.service))

    return Demand(
        view=view,
        nodes=cluster_capacity.cluster.nodes,
        allocations=list(remaining_allocations.values()),
        pending=sort_requests(pending.values()),
        global_requests=global_requests,
        is_changing=any(plan.creations for plan in plans),
    )


def _build_request(service: Service) -> PlacementRequest:
    return build_placement_request(service.id, service.spec.template, service.spec)


def _build_pending_request(
    view: ClusterView, plan: Plan, vacancy: MissingTask
) -> Iterator[tuple[object, PlacementRequest]]:
    """Yield one (key, request) pair for an unplaced task, or nothing if a new node could not run the task.

    The key is equal for all tasks that must share a node, so that they count once.
    """
    state = view.state
    service = vacancy.service
    pod = vacancy.pod
    # A new node is of no use to a task that must run on a given node, or whose pod already runs on one and stays there.
    is_pod_placed = pod in view.pods.anchors  # a pod's anchor is its oldest task
    is_pod_staying_on_node = is_pod_placed and pod not in view.pods.leaving
    if vacancy.node or is_pod_staying_on_node:
        return

    # The members of a pod share the pod's key. Any other task has a key of its own.
    key: object = pod or (service.id, plan.run_id, vacancy.key)
    members = list(view.pods.members[pod.stack, pod.pod]) if pod else [service]
    request = _build_request(service)

    # Volumes tie a task to the nodes that have their data, and to the other replicas that mount them.
    if any(view.volumes.concerns(member.id) for member in members):
        slot_index, _ = vacancy.key
        replicas = [Replica(member.id, slot_index) for member in members]
        group = view.volumes.usage.group_of(replicas=replicas)
        data_nodes = _find_volume_holders(view, group.volumes) or _find_host_path_holders(view, group.replicas)
        request = replace(request, data_nodes=frozenset(data_nodes))
        # Replicas that share a volume must run on one node, so they become a single request.
        if len(group.replicas) > 1:
            key = frozenset(group.replicas)
            members = [state.services[replica.service].value for replica in group.replicas]

    if len(members) > 1:
        request = merge_pod_request(request, members)
    yield key, request


def _find_volume_holders(view: ClusterView, volume_names: Iterable[str]) -> set[NodeId]:
    """Return the nodes on which the named volumes are provisioned."""
    holders = set()
    for name in volume_names:
        stored = view.state.volumes.get(name)
        if stored is not None and stored.value.node and stored.value.is_provisioned:
            holders.add(stored.value.node)
    return holders


def _find_host_path_holders(view: ClusterView, replicas: Iterable[Replica]) -> set[NodeId]:
    """Return the nodes that report content in a host path that one of the replicas mounts."""
    paths = set()
    for replica in replicas:
        for claim in view.volumes.usage.claims.get(replica, ()):
            paths.add(claim.host_path)

    holders = set()
    for node_id, record in view.nodes.items():
        # `host_paths` maps each path that the node has checked to whether it has content.
        if record.observed and any(map(record.observed.host_paths.get, paths)):
            holders.add(node_id)
    return holders
