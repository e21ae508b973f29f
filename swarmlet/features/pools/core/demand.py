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
    pending: list[PlacementRequest]
    """One request per task, or per group of tasks that must share a node."""
    global_requests: list[PlacementRequest]
    is_changing: bool
    """The leader is about to create tasks."""

    @classmethod
    def measure(cls, inputs: ReconcileInput) -> "Demand":
        """Compute the demand, leaving out services that the leader fails to reconcile."""
        return run_with_fault_isolation(lambda quarantined: _measure(replace(inputs, quarantined=quarantined)))

    def copy_nodes(self, without: NodeId | None = None) -> list[SchedulerNode]:
        """Return node accounts that a simulation may modify."""
        copies = []
        for node_id, node in self.nodes.items():
            if node_id != without:
                copies.append(replace(node).copy_reservations_from(node))
        return copies

    def add_global_tasks(self, node: SchedulerNode) -> SchedulerNode:
        """Book the global services on an empty node, even those that it is too small for, and return it."""
        ledger = ClusterCapacity([node])
        for request in self.global_requests:
            result = ledger.place_on(node.id, request)
            if isinstance(result, Unplaceable) and result.rule == rule_display_name(resources_fit):
                ledger.assign(node.id, request)
        return node

    def find_displaced(self, node: NodeId) -> list[PlacementRequest]:
        """Return the tasks that a drain would have to place on other nodes."""
        requests = dict[object, PlacementRequest]()
        for allocation in self.allocations:
            record = allocation.task
            request = replace(allocation.request, allocated={})
            if allocation.node != node or request.is_global or record.readiness is TaskReadiness.ENDED:
                continue

            # The members of a pod move together, so they share one request.
            pod = pod_key_of(record.task)
            members = self.view.pods.members.get((pod.stack, pod.pod), ()) if pod else ()
            requests[pod or record.id] = merge_pod_request(request, members) if members else request
        return sort_requests(requests.values())


def has_unplaceable_tasks(inputs: ReconcileInput) -> bool:
    """Return whether demand is worth measuring. A stale report only costs time."""
    for node in inputs.observed.nodes.values():
        for problem in node.problems.values():
            if problem.unplaceable:
                return True
    for stored in inputs.state.one_off_runs.values():
        if stored.value.state.is_active and not stored.value.started:
            return True
    return False


def place_all(nodes: Iterable[SchedulerNode], requests: Iterable[PlacementRequest]) -> list[PlacementRequest]:
    """Book tasks on nodes with the scheduler, and return the tasks that do not fit."""
    ledger = ClusterCapacity(nodes)
    unplaced = []
    for request in requests:
        if ledger.try_place(request) is None:
            unplaced.append(request)
    return unplaced


def sort_requests(requests: Iterable[PlacementRequest]) -> list[PlacementRequest]:
    """Sort tasks for packing: by priority, then those that follow others last, then the largest first."""

    def rank(request: PlacementRequest) -> tuple[int, bool, int, float, str]:
        follows = any(affinity.required and not affinity.anti for affinity in request.placement.affinities)
        size = request.reservations
        return -request.priority, follows, -size.memory_bytes, -size.cpus, request.service

    return sorted(requests, key=rank)


def _measure(inputs: ReconcileInput) -> Demand:
    view = ClusterView.from_input(inputs)
    allocations = Allocations()
    planned = ReconcilePlans.build(view)
    place_planned_tasks(view, planned, allocations, None)
    plans: list[Plan] = [*planned.services.values(), *planned.runs.values()]

    # Book the nodes as they will be: without the tasks that stop, and with those that are about to be created.
    stopping_ids = set[str]()
    for plan in plans:
        stopping_ids.update(plan.stops)
    residents = allocations.all(view)
    staying = {}
    for resident in residents:
        if resident.task.should_run and resident.task.id not in stopping_ids:
            staying[resident.task.id] = resident
    leaving = (resident for resident in residents if resident.task.id not in staying)
    ledger = allocations.build_cluster_capacity(view, leaving)

    pending = dict[object, PlacementRequest]()
    for plan in plans:
        for creation in plan.creations:
            request = replace(_build_request(creation.vacancy.service), allocated=creation.task.devices)
            ledger.assign(creation.task.node, request)
        if not plan.report.unplaceable:
            continue
        placed_keys = {creation.vacancy.key for creation in plan.creations}
        for vacancy in plan.vacancies:
            if vacancy.key not in placed_keys:
                pending.update(_describe_vacancy(view, plan, vacancy))

    global_requests = []
    for service_plan in planned.services.values():
        if service_plan.service.spec.mode is ServiceMode.GLOBAL:
            global_requests.append(_build_request(service_plan.service))

    return Demand(
        view=view,
        nodes=ledger.cluster.nodes,
        allocations=list(staying.values()),
        pending=sort_requests(pending.values()),
        global_requests=global_requests,
        is_changing=any(plan.creations for plan in plans),
    )


def _build_request(service: Service) -> PlacementRequest:
    return build_placement_request(service.id, service.spec.template, service.spec)


def _describe_vacancy(view: ClusterView, plan: Plan, vacancy: MissingTask) -> Iterator[tuple[object, PlacementRequest]]:
    """Yield a missing task's request, with a key that is equal for all tasks that must share its node."""
    state = view.state
    service = vacancy.service
    pod = vacancy.pod
    if vacancy.node or (pod in view.pods.anchors and pod not in view.pods.leaving):
        return  # only one existing node will do

    key: object = pod or (service.id, plan.run_id, vacancy.key)
    members = list(view.pods.members[pod.stack, pod.pod]) if pod else [service]
    request = _build_request(service)

    # Volumes tie a task to the nodes that have their data, and to the other replicas that mount them.
    if any(view.volumes.concerns(member.id) for member in members):
        replicas = [Replica(member.id, vacancy.key[0]) for member in members]
        group = view.volumes.usage.group_of(replicas=replicas)
        data_nodes = _find_volume_holders(view, group.volumes) or _find_host_path_holders(view, group.replicas)
        request = replace(request, data_nodes=frozenset(data_nodes))
        if len(group.replicas) > 1:
            key = frozenset(group.replicas)
            members = [state.services[replica.service].value for replica in group.replicas]

    if len(members) > 1:
        request = merge_pod_request(request, members)
    yield key, request


def _find_volume_holders(view: ClusterView, volume_names: Iterable[str]) -> set[NodeId]:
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
        if record.observed and any(map(record.observed.host_paths.get, paths)):
            holders.add(node_id)
    return holders
