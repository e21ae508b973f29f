"""The effects of a node's absence: which of its tasks can move first, and which services will be down.

Tasks with local data stay, because moving a volume takes longer than a reboot and stops its service too.
"""

from collections.abc import Iterator
from functools import cached_property

from swarmlet.model.ids import NodeId, ServiceId, StackName, stack_of
from swarmlet.model.objects import Service, Task
from swarmlet.model.observed import Liveness
from swarmlet.model.spec import ServiceMode
from swarmlet.workloads.controllers.nodes.eligibility import is_stop_first
from swarmlet.workloads.controllers.nodes.records import (
    build_placement_request,
    build_scheduler_node,
    merge_pod_request,
)
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.view.pods import services_by_pod
from swarmlet.workloads.controllers.view.task import occupies_node
from swarmlet.workloads.controllers.view.volumes import VolumeRelations
from swarmlet.workloads.scheduler import ClusterTopology, SchedulerNode
from swarmlet.workloads.scheduler.filters import FILTERS
from swarmlet.workloads.scheduler.rules import PreparedRules, SchedulerRules

_ALL_FILTERS = SchedulerRules(FILTERS, ())


def is_serving(inputs: ReconcileInput, task: Task) -> bool:
    """Return whether a task is a replica that its node confirms as ready."""
    status = inputs.observed.status_of(task)
    if status is None or task.run or not task.may_start:
        return False
    is_confirmed = inputs.observed.liveness(task.node) is Liveness.ALIVE and not status.is_unobserved
    return is_confirmed and status.ready


class RebootImpact:
    """Answers for one state of the cluster, with the scheduler's own filters."""

    def __init__(self, inputs: ReconcileInput) -> None:
        self._inputs = inputs
        self._state = inputs.state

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

        request = build_placement_request(service.id, service.spec.template, service.spec)
        if pod_members := self._pods.get((service.stack, service.spec.template.pod)):
            request = merge_pod_request(request, pod_members)
        rules = PreparedRules.for_request(request, self._topology, _ALL_FILTERS)
        other_nodes = (node for node in self._nodes.values() if node.id != task.node)
        return any(not rules.rejection_reason(node) for node in other_nodes)

    def may_stop_first(self, task: Task) -> bool:
        """Return whether a task that moves may have to stop before its replacement is placed."""
        spec = self._state.services[task.service].value.spec
        return is_stop_first(spec) or task.service in self._volumes.writers or bool(task.template.pod)

    def find_downtime(self, node: NodeId, *, loses_quorum: bool) -> tuple[ServiceId, ...]:
        """Return the services that will have no ready task while a node is away, sorted.

        The services of temporary clones have no clients, and are left out.
        """
        staying_services = set()
        for task in self.list_active_tasks(node):
            if task.may_start and not task.run and not self.can_move(task):
                staying_services.add(task.service)

        down_services = set()
        for service in staying_services:
            replicas = (stored.value for stored in self._state.tasks_of(service))
            if not any(task.node != node and is_serving(self._inputs, task) for task in replicas):
                down_services.add(service)

        # Without a leader no lease is renewed, so tasks that need one stop on the other nodes too.
        if loses_quorum:
            for stored in self._state.tasks.values():
                task = stored.value
                if task.may_start and not task.run and task.template.needs_lease:
                    down_services.add(task.service)
        return tuple(sorted(id_ for id_ in down_services if not self._state.is_temporary_clone(stack_of(id_))))

    @cached_property
    def _volumes(self) -> VolumeRelations:
        return VolumeRelations.of(self._state)

    @cached_property
    def _pods(self) -> dict[tuple[StackName, str], list[Service]]:
        return services_by_pod(self._state)

    @cached_property
    def _topology(self) -> ClusterTopology:
        return ClusterTopology(self._nodes.values())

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
