"""The effects of a node's absence: which of its tasks can move first, and which services will be down.

Tasks with local data stay, because moving a volume takes longer than a reboot and stops its service too.

The user accepts a reboot's downtime once, and it is enforced to its end. So it follows from where a service must
run, and not only from its present tasks, of which a deploy or a move leaves none for a while.
"""

from collections.abc import Iterator
from functools import cached_property

from swarmlet.model.ids import NodeId, ServiceId, StackName, stack_of
from swarmlet.model.objects import Service, Task
from swarmlet.model.observed import Liveness
from swarmlet.model.revision_links import is_init_service
from swarmlet.model.spec import ServiceMode
from swarmlet.model.volume_claims import PlacementGroup, VolumeUsage, list_replicas
from swarmlet.workloads.controllers.nodes.eligibility import is_stop_first
from swarmlet.workloads.controllers.nodes.records import (
    build_placement_request,
    build_scheduler_node,
    merge_pod_request,
)
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks.deployments import has_completed
from swarmlet.workloads.controllers.view.pods import services_by_pod
from swarmlet.workloads.controllers.view.task import occupies_node
from swarmlet.workloads.controllers.view.volumes import VolumeRelations
from swarmlet.workloads.scheduler import ClusterCapacity, PlacementRequest, SchedulerNode
from swarmlet.workloads.scheduler.filters import ELIGIBILITY_FILTERS, FILTERS
from swarmlet.workloads.scheduler.rules import PreparedRules, SchedulerRules

_ALL_FILTERS = SchedulerRules(FILTERS, ())
_ELIGIBILITY_RULES = SchedulerRules(ELIGIBILITY_FILTERS, ())


def is_serving(inputs: ReconcileInput, task: Task) -> bool:
    """Return whether a task is a replica that its node confirms as ready."""
    status = inputs.observed.status_of(task)
    if status is None or task.run or not task.may_start:
        return False
    is_confirmed = inputs.observed.liveness(task.node) is Liveness.ALIVE and not status.is_unobserved
    return is_confirmed and status.ready


class ServerImpact:
    """Answers for one state of the cluster, with the scheduler's own filters."""

    def __init__(self, inputs: ReconcileInput) -> None:
        self._inputs = inputs
        self._state = inputs.state
        self._data_groups: dict[NodeId, PlacementGroup] = {}

    def list_active_tasks(self, node: NodeId) -> Iterator[Task]:
        """Yield the tasks that run on a node, or may still run there."""
        for task in self._state.tasks_on(node):
            if occupies_node(task, self._inputs.observed.status_of(task)):
                yield task

    def can_move(self, task: Task) -> bool:
        """Return whether a task needs nothing on its node, and another node has room for it now."""
        stored = self._state.services.get(task.service)
        if stored is None or task.run:
            return False
        service = stored.value
        if service.spec.mode is not ServiceMode.REPLICATED or service.id in self._volumes.pinned:
            return False

        return any(node != task.node for node in self._find_accepting_nodes(service, _ALL_FILTERS))

    def is_tied(self, service_id: ServiceId, node: NodeId) -> bool:
        """Return whether a service can run only on one node, whatever room or health the others gain."""
        stored = self._state.services.get(service_id)
        if stored is None:
            return False
        eligible_nodes = set(self._find_accepting_nodes(stored.value, _ELIGIBILITY_RULES))
        return eligible_nodes <= {node} or self._is_tied_by_data(service_id, node)

    def may_stop_first(self, task: Task) -> bool:
        """Return whether a task that moves may have to stop before its replacement is placed."""
        spec = self._state.services[task.service].value.spec
        return is_stop_first(spec) or task.service in self._volumes.writers or bool(task.template.pod)

    def is_served_elsewhere(self, service: ServiceId, node: NodeId) -> bool:
        """Return whether a service has a ready task on another node."""
        replicas = (stored.value for stored in self._state.tasks_of(service))
        return any(task.node != node and is_serving(self._inputs, task) for task in replicas)

    def build_request(self, service: Service) -> PlacementRequest:
        """Return the scheduler's request for a task of a service, together with the rest of its pod."""
        request = build_placement_request(service.id, service.spec.template, service.spec)
        pod_members = self._pods.get((service.stack, service.spec.template.pod))
        return merge_pod_request(request, pod_members) if pod_members else request

    def find_downtime(self, node: NodeId, *, loses_quorum: bool) -> tuple[ServiceId, ...]:
        """Return the services that will have no ready task while a node is away, sorted.

        The services of temporary clones have no clients, and are left out.
        """
        staying_services = set(self._find_expected_services(node))
        for task in self.list_active_tasks(node):
            if task.may_start and not task.run and not self.can_move(task):
                staying_services.add(task.service)

        down_services = set()
        for service in staying_services:
            # A task that serves elsewhere now may be about to follow its data to this node.
            if not self.is_served_elsewhere(service, node) or self._is_tied_by_data(service, node):
                down_services.add(service)

        # Without a leader no lease is renewed, so tasks that need one stop on the other nodes too.
        if loses_quorum:
            for stored in self._state.tasks.values():
                task = stored.value
                if task.may_start and not task.run and task.template.needs_lease:
                    down_services.add(task.service)
            down_services.update(service.id for service in self._servers if service.spec.template.needs_lease)
        return tuple(sorted(id_ for id_ in down_services if not self._state.is_temporary_clone(stack_of(id_))))

    def _find_expected_services(self, node: NodeId) -> Iterator[ServiceId]:
        """Yield the services that have their data on a node, and those without a task that fit nowhere else."""
        yield from self.server_ids.intersection(self._group_data_on(node).services)
        for service in self._unplaced_servers:
            fits_elsewhere = any(other != node for other in self._find_accepting_nodes(service, _ALL_FILTERS))
            if not fits_elsewhere and node in self._find_accepting_nodes(service, _ELIGIBILITY_RULES):
                yield service.id

    def _is_tied_by_data(self, service_id: ServiceId, node: NodeId) -> bool:
        stored = self._state.services.get(service_id)
        replicas = set(list_replicas(self._state, stored.value)) if stored else set()
        return bool(replicas) and replicas.issubset(self._group_data_on(node).replicas)

    def _group_data_on(self, node: NodeId) -> PlacementGroup:
        """Return the volumes that are on a node or on their way there, with the replicas that must be beside them."""
        if node in self._data_groups:
            return self._data_groups[node]
        names = []
        for name, stored in self._state.volumes.items():
            operation = self._state.operation_of(stored.value)
            if stored.value.node == node or (operation is not None and operation.target == node):
                names.append(name)
        self._data_groups[node] = self._volumes.usage.group_of(volumes=names)
        return self._data_groups[node]

    def _has_local_data(self, service: Service) -> bool:
        names = self._volumes.usage.group_of(replicas=list_replicas(self._state, service)).volumes
        return any(self._state.volumes[name].value.node for name in names if name in self._state.volumes)

    def _find_accepting_nodes(self, service: Service, filters: SchedulerRules) -> Iterator[NodeId]:
        rules = PreparedRules.for_request(self.build_request(service), self.capacity.cluster, filters)
        return (node.id for node in self._nodes.values() if not rules.rejection_reason(node))

    @cached_property
    def _servers(self) -> list[Service]:
        """The services that are meant to have a ready task. One that sleeps counts, since a request may wake it."""
        servers = []
        for service in (stored.value for stored in self._state.services.values()):
            runs_once = service.spec.job is not None or is_init_service(service.spec)
            is_wanted = service.spec.mode is ServiceMode.GLOBAL or service.spec.replicas > 0
            if is_wanted and not (runs_once or service.is_stopped or has_completed(self._state, service)):
                servers.append(service)
        return servers

    @cached_property
    def server_ids(self) -> frozenset[ServiceId]:
        """The ids of the services that are meant to have a ready task."""
        return frozenset(service.id for service in self._servers)

    @cached_property
    def _unplaced_servers(self) -> list[Service]:
        """The services that are meant to have a ready task, and that neither a task nor a volume ties to a node."""
        servers = []
        for service in self._servers:
            has_task = any(stored.value.may_start for stored in self._state.tasks_of(service.id))
            if not has_task and not self._has_local_data(service):
                servers.append(service)
        return servers

    @property
    def usage(self) -> VolumeUsage:
        """The index of the volumes' users."""
        return self._volumes.usage

    @cached_property
    def _volumes(self) -> VolumeRelations:
        return VolumeRelations.of(self._state)

    @cached_property
    def _pods(self) -> dict[tuple[StackName, str], list[Service]]:
        return services_by_pod(self._state)

    @cached_property
    def capacity(self) -> ClusterCapacity:
        """The scheduler's ledger. A caller that places tasks in it must release them again."""
        return ClusterCapacity(self._nodes.values())

    @cached_property
    def _nodes(self) -> dict[NodeId, SchedulerNode]:
        """The scheduler's view of all nodes, with the reservations of their tasks."""
        inputs = self._inputs
        level = self._state.active_feature_level
        nodes = {}
        for node, stored in self._state.nodes.items():
            observed = inputs.observed.nodes.get(node)
            nodes[node] = build_scheduler_node(stored.value, observed, inputs.voters, inputs.now, level)
            for task in self.list_active_tasks(node):
                service = self._state.services.get(task.service)
                spec = service.value.spec if service else None
                nodes[node].update_reservations(build_placement_request(task.service, task.template, spec))
        return nodes
