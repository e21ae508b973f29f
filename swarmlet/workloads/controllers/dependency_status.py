"""Tell whether a task's dependencies (`depends_on`) are on their way, and whether its dependents are still stopping.

These rules order the stops and starts that no deploy has asked for. A node applies them at a boot and at a shutdown
(`node.tasks.order`), and the leader in a drain and in a volume's move (`stop_order`). Deploys and restarts are ordered
by `dependencies`, which may wait for ever, because a user awaits their outcome. Here nobody does, so:

- Only a dependency that is on its way is awaited: never one that is stopped, gone, failing or on an absent node.
- Every wait ends at a time that follows from the stored state and the reports.
- One task that meets the condition is enough, since it can serve. In a pod, that must be the task of the same instance.
"""

from collections.abc import Collection, Iterator, Mapping
from math import inf

from msgspec import Struct

from swarmlet.model.ids import NodeId, ServiceId, TaskId, service_id
from swarmlet.model.objects import DesiredTaskState, Service, Task
from swarmlet.model.observed import Health, Phase, TaskStatus
from swarmlet.model.spec import DependencyCondition, ServiceMode
from swarmlet.model.state import ClusterState
from swarmlet.model.volumes import OperationKind, VolumeOperation
from swarmlet.workloads.controllers.dependencies import find_dependencies

ORDER_WAIT_S = 300.0
"""The longest wait for another service. It leaves a database time to recover from a power cut."""
REPORT_WAIT_S = 30.0
"""The wait for a step that should follow at once, such as a task's first report or the creation of its successor."""


class AwaitedService(Struct, frozen=True):
    """A service that must start or stop first."""

    service: Service
    until: float
    """The Unix time after which it is not awaited any longer, unless it makes progress."""


class DependencyStatus(Struct, frozen=True):
    """The state of a stack's tasks at one moment, as far as their order depends on it."""

    state: ClusterState
    statuses: Mapping[TaskId, TaskStatus]
    """The current reports. A task has none if its node is silent."""
    absent_nodes: Collection[NodeId]
    """The nodes that are known to have failed or left."""
    now: float
    """Unix time."""

    def list_starting_dependencies(self, task: Task, waits_since: float = -inf) -> list[AwaitedService]:
        """Return the dependencies that do not meet a task's conditions yet, but may soon.

        A dependency without any report is awaited for a short time, from its creation or from `waits_since`.
        """
        awaited = []
        for dependency, condition in self._list_conditions(task.service):
            until = self._find_end_of_wait(task, dependency, condition, waits_since)
            if until > self.now:
                awaited.append(AwaitedService(dependency, until))
        return awaited

    def list_stopping_tasks(self, service: ServiceId) -> list[tuple[Task, float]]:
        """Return a service's tasks that were told to stop and still run, each with the time when it should be gone."""
        stopping = []
        for stored in self.state.all_tasks_of(service):
            task = stored.value
            status = self.statuses.get(task.id)
            is_running = status is not None and status.phase in (Phase.RUNNING, Phase.STOPPING)
            gone_at = task.stopped_at + task.template.stop_timeout_s + REPORT_WAIT_S
            if task.desired is DesiredTaskState.STOP and is_running and gone_at > self.now:
                stopping.append((task, gone_at))
        return stopping

    def _list_conditions(self, dependent: ServiceId) -> Iterator[tuple[Service, DependencyCondition]]:
        """Yield a service's long-running dependencies. Those of its init services count too, which do not run again."""
        unvisited = [dependent]
        visited = {dependent}
        while unvisited:  # each service is added once
            stored = self.state.services.get(unvisited.pop())
            if stored is None:
                continue
            for name, condition in sorted(stored.value.spec.depends_on.items()):
                dependency = self.state.services.get(service_id(stored.value.stack, name))
                if dependency is None:
                    continue
                if condition is not DependencyCondition.COMPLETED:
                    yield dependency.value, condition
                elif dependency.value.id not in visited:
                    visited.add(dependency.value.id)
                    unvisited.append(dependency.value.id)

    def _find_end_of_wait(
        self, dependent: Task, dependency: Service, condition: DependencyCondition, waits_since: float
    ) -> float:
        """Return until when a task waits for one dependency, or minus infinity if it does not."""
        has_replicas = dependency.spec.mode is ServiceMode.GLOBAL or self.state.desired_replicas_of(dependency) > 0
        if dependency.spec.job is not None or dependency.is_stopped or dependency.is_skipped or not has_replicas:
            return -inf

        tasks = [stored.value for stored in self.state.tasks_of(dependency.id)]
        if dependent.template.pod and dependent.template.pod == dependency.spec.template.pod:
            tasks = [task for task in tasks if _is_same_replica(task, dependent)]
        wanted_tasks = [task for task in tasks if task.desired is DesiredTaskState.RUN]
        if any(_meets_condition(self.statuses.get(task.id), condition) for task in wanted_tasks):
            return -inf
        if wanted_tasks:
            return max(self._find_end_of_start(task, waits_since) for task in wanted_tasks)
        last_task = max(tasks, key=lambda task: task.stopped_at, default=None)
        return -inf if last_task is None else self._find_end_of_gap(last_task, dependency)

    def _find_end_of_start(self, task: Task, waits_since: float) -> float:
        """Return until when a dependency's task counts as starting."""
        if task.node in self.absent_nodes or not task.may_start:
            return -inf
        status = self.statuses.get(task.id)
        if status is None:
            return max(task.created_at, waits_since) + REPORT_WAIT_S
        if _is_failing(status):
            return -inf
        # However long a task has been pending, it may start now: after a partition, all leases return together.
        may_start_until = waits_since + REPORT_WAIT_S if status.phase is Phase.PENDING else -inf
        return max(status.changed_at + ORDER_WAIT_S, may_start_until)

    def _find_end_of_gap(self, last_task: Task, dependency: Service) -> float:
        """Return until when a dependency without a task is expected to get the successor of its last one."""
        if last_task.node in self.absent_nodes:
            return -inf
        status = self.statuses.get(last_task.id)
        is_stopping = status is not None and status.phase in (Phase.RUNNING, Phase.STOPPING)
        if is_stopping or find_planned_operation(self.state, last_task) is not None:
            return last_task.stopped_at + ORDER_WAIT_S

        # The leader creates the successor once the task has stopped and its volumes have arrived.
        times = [last_task.stopped_at, status.changed_at if status else -inf]
        volume_names = {ref.name for ref in last_task.volumes.values()}
        for stored in self.state.volume_operations.values():
            operation = stored.value
            if operation.stack == dependency.stack and any(ref.name in volume_names for ref in operation.volumes):
                times.append(operation.step_since)
        return max(times) + REPORT_WAIT_S


def find_planned_operation(state: ClusterState, task: Task) -> VolumeOperation | None:
    """Return the move, restore or conversion that needs a task to be stopped now. A failover is not planned."""
    for ref in task.volumes.values():
        stored = state.volumes.get(ref.name)
        operation = state.operation_of(stored.value) if stored else None
        if operation and operation.blocks_tasks and operation.kind in (OperationKind.MOVE, OperationKind.RESTORE):
            return operation
    return None


def map_dependents(state: ClusterState, stacks: Collection[str]) -> dict[ServiceId, list[Service]]:
    """Return the direct and indirect dependents of each service in some stacks that has any, sorted by id."""
    dependents: dict[ServiceId, list[Service]] = {}
    services = [stored.value for stored in state.services.values() if stored.value.stack in stacks]
    for service in sorted(services, key=lambda service: service.id):
        for dependency in find_dependencies(state, [service]):
            dependents.setdefault(dependency.id, []).append(service)
    return dependents


def _is_same_replica(task: Task, other: Task) -> bool:
    """Return whether two tasks have the same replica index, or the same node if they are global (index 0)."""
    return task.slot == other.slot and (task.slot != 0 or task.node == other.node)


def _meets_condition(status: TaskStatus | None, condition: DependencyCondition) -> bool:
    if status is None:
        return False
    if condition is DependencyCondition.HEALTHY:
        return status.ready and not status.is_provisional
    return status.phase is Phase.RUNNING


def _is_failing(status: TaskStatus) -> bool:
    """Return whether a report shows that waiting for the task is futile.

    A backoff alone does not, since every task passes through one after a boot.
    """
    cannot_start = status.is_image_unavailable or status.is_engine_damaged or status.is_misconfigured
    keeps_crashing = status.crash_looping or status.parked
    return cannot_start or keeps_crashing or status.health is Health.UNHEALTHY or status.phase is Phase.EXITED
