"""Decide which of a node's tasks wait for others, so that they start and stop in the order of `depends_on`. Pure.

- A task starts after its dependencies meet their conditions, on whichever node they run. That covers a boot, a lease
  that returns, and a task that replaces another. The restart after a crash does not wait, nor does a run of a job.
- At the host's shutdown, a task keeps serving until its direct and indirect dependents on this node have stopped, and
  so have those elsewhere that were told to stop. Other dependents keep running.
- Every wait has a limit, and a dependency keeps its own time to stop, up to half of what the whole shutdown has.
- A task that waits at a shutdown is simply not told about it yet. So it still stops in time if its lease expires.

The leader orders the stops that it decides itself (`controllers.stop_order`).
"""

from collections.abc import Collection, Mapping, Sequence

from msgspec import Struct

from swarmlet.model.ids import NodeId, ServiceId, TaskId, stack_of
from swarmlet.model.objects import DesiredTaskState, NodeStatus, Service, Task
from swarmlet.model.observed import Liveness, ObservedState, Phase, TaskStatus
from swarmlet.model.state import ClusterState
from swarmlet.node.settings import NodeSettings
from swarmlet.workloads.controllers.dependencies import find_dependencies
from swarmlet.workloads.controllers.dependency_status import (
    ORDER_WAIT_S,
    DependencyStatus,
    map_dependents,
)

STOP_SLACK_S = 10.0
"""What a stop may take beyond the task's drain time and grace period, on a busy host."""


class LocalTask(Struct, frozen=True):
    """What the node knows about one of its tasks."""

    task: Task
    status: TaskStatus | None
    is_active: bool = False
    """Whether its container runs, or may."""
    awaits_start: bool = True
    """Whether it is to be started for another reason than its own exit."""
    awaits_quorum: bool = False
    held_s: float = 0.0
    """For how long nothing but its dependencies has kept it from starting."""


class OrderInput(Struct, frozen=True):
    """Everything that the order of a node's tasks depends on."""

    node: NodeId
    tasks: Sequence[LocalTask]
    state: ClusterState
    observed: ObservedState
    settings: NodeSettings
    now: float
    """Unix time. The limits of the waits use durations instead, since a host's clock is often set just after a boot."""
    is_confirmed: bool = True
    """Whether a leader has confirmed the state since the agent started."""
    shutdown_s: float | None = None
    """For how long the host has been shutting down; None if it is not."""


def decide_waits(inputs: OrderInput) -> dict[TaskId, tuple[str, ...]]:
    """Return the tasks that must not start yet or, at a shutdown, stop yet, each with the services that it awaits."""
    if inputs.shutdown_s is None:
        return _decide_start_waits(inputs)
    return _decide_stop_waits(inputs, inputs.shutdown_s)


def _decide_start_waits(inputs: OrderInput) -> dict[TaskId, tuple[str, ...]]:
    starting_tasks = []
    services = {}
    for local in inputs.tasks:
        task = local.task
        stored = inputs.state.services.get(task.service)
        # A run has waited for its dependencies on the leader, unless the user has asked it not to.
        may_wait = local.awaits_start and task.may_start and not task.run and local.held_s < ORDER_WAIT_S
        if may_wait and stored is not None and stored.value.spec.depends_on:
            starting_tasks.append(local)
            services[task.service] = stored.value
    if not starting_tasks:
        return {}

    dependency_ids: set[ServiceId] = set()
    for service in services.values():
        dependency_ids.update(dependency.id for dependency in find_dependencies(inputs.state, [service]))
    status = _read_status(inputs, dependency_ids)
    waits = {}
    for local in starting_tasks:
        awaited = status.list_starting_dependencies(local.task, waits_since=inputs.now - local.held_s)
        if awaited:
            waits[local.task.id] = tuple(sorted({dependency.service.spec.name for dependency in awaited}))
    return waits


def _decide_stop_waits(inputs: OrderInput, shutdown_s: float) -> dict[TaskId, tuple[str, ...]]:
    dependents = map_dependents(inputs.state, {stack_of(local.task.service) for local in inputs.tasks})
    dependent_ids: set[ServiceId] = set()
    for services in dependents.values():
        dependent_ids.update(service.id for service in services)
    status = _read_status(inputs, dependent_ids)

    # Find the services that have yet to stop, and how long each may take. Tasks that have stopped keep their time,
    # because the limits count from the beginning of the shutdown.
    stopping_ids = {local.task.service for local in inputs.tasks if local.is_active}
    timed_tasks = [local.task for local in inputs.tasks]
    for id_ in dependent_ids:
        for task, _ in status.list_stopping_tasks(id_):
            stopping_ids.add(id_)
            timed_tasks.append(task)
    stop_times_s: dict[ServiceId, float] = {}
    for task in timed_tasks:
        stop_s = max(task.template.drain_s, inputs.settings.drain_s) + task.template.stop_grace_period_s
        stop_times_s[task.service] = max(stop_times_s.get(task.service, 0.0), stop_s + STOP_SLACK_S)

    waits = {}
    for local in inputs.tasks:
        task = local.task
        # Only a task that runs can be of use to its dependents, and nothing may start any more.
        is_serving = local.status is not None and local.status.phase is Phase.RUNNING
        names = [service.spec.name for service in dependents.get(task.service, ()) if service.id in stopping_ids]
        if not names or not is_serving or task.desired is not DesiredTaskState.RUN:
            continue
        if shutdown_s < _find_stop_wait_limit_s(inputs, task.service, dependents, stop_times_s):
            waits[task.id] = tuple(names)
    return waits


def _find_stop_wait_limit_s(
    inputs: OrderInput,
    service: ServiceId,
    dependents: Mapping[ServiceId, Sequence[Service]],
    stop_times_s: Mapping[ServiceId, float],
) -> float:
    """Return how long after the beginning of a shutdown a service's tasks must begin to stop."""
    dependents_s = sum(stop_times_s.get(dependent.id, 0.0) for dependent in dependents[service])
    dependencies = find_dependencies(inputs.state, [inputs.state.services[service].value])
    needed_s = stop_times_s[service] + sum(stop_times_s.get(dependency.id, 0.0) for dependency in dependencies)

    # Databases often have a grace period of minutes, of which they use seconds. Reserving all of it would leave their
    # dependents no time.
    budget_s = inputs.settings.shutdown_timeout_s
    return min(dependents_s, max(budget_s - needed_s, budget_s / 2))


def _read_status(inputs: OrderInput, services: Collection[ServiceId]) -> DependencyStatus:
    """Combine this node's own knowledge of some services' tasks with the other nodes' reports."""
    local_tasks = {local.task.id: local for local in inputs.tasks}
    statuses = {}
    absent_nodes = set()
    for service in services:
        for stored in inputs.state.all_tasks_of(service):
            task = stored.value
            if task.node == inputs.node:
                status = _read_local_status(task, local_tasks.get(task.id))
            elif inputs.observed.liveness(task.node) is Liveness.ALIVE:
                status = inputs.observed.status_of(task)
            else:
                status = None
                if _is_absent(inputs, task.node):
                    absent_nodes.add(task.node)

            # A task without a lease is pending until a leader appears. It is awaited as briefly as a silent one.
            lacks_lease = task.template.needs_lease and not inputs.is_confirmed
            if status is not None and not (lacks_lease and status.phase is Phase.PENDING):
                statuses[task.id] = status
    return DependencyStatus(inputs.state, statuses, absent_nodes, inputs.now)


def _read_local_status(task: Task, local: LocalTask | None) -> TaskStatus | None:
    """Return a local task's status, unless it dates from before a resumption or the task cannot start."""
    if local is None or local.status is None or local.awaits_quorum:
        return None
    return local.status if local.status.resumptions == task.resumptions else None


def _is_absent(inputs: OrderInput, node: NodeId) -> bool:
    """Return whether a node that is not alive is known to be away. After a power cut it may just be booting too."""
    stored = inputs.state.nodes.get(node)
    is_recorded_as_up = stored is not None and stored.value.status is NodeStatus.UP
    return not is_recorded_as_up or inputs.observed.liveness(node) in (Liveness.DEAD, Liveness.LEFT)
