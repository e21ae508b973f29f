"""Defer the stops of an eviction or of a volume's move, restore or conversion until `depends_on` allows them.

A task may need its dependencies while it stops, for example to flush a buffer. So:

- A dependency keeps serving while a task of a direct or indirect dependent stops, on any node.
- A dependent keeps running while a dependency that has just been stopped or replaced is on its way back.

Dependents that need not stop are left running. A deferred task stays desired, so it keeps its routes and its lease.
A failover never waits, and nor does a task that is not running or whose node is silent. Each wait has a limit
(`dependency_status`), and none holds up an operation or a drain's deadline for more than `ORDER_WAIT_S`.
"""

from collections.abc import Collection, Iterator, Mapping
from math import inf

from swarmlet.model.ids import ServiceId
from swarmlet.model.objects import Service, StopCode, Task
from swarmlet.model.observed import Phase
from swarmlet.model.volume_claims import volume_problem
from swarmlet.workloads.controllers.changes.steps import StopDecision
from swarmlet.workloads.controllers.dependency_status import (
    ORDER_WAIT_S,
    AwaitedService,
    DependencyStatus,
    find_planned_operation,
    map_dependents,
)
from swarmlet.workloads.controllers.services.eviction import is_drain_overdue
from swarmlet.workloads.controllers.services.plan import ServicePlan
from swarmlet.workloads.controllers.view.cluster import ClusterView
from swarmlet.workloads.controllers.view.task import TaskRecord


def defer_stops(view: ClusterView, plans: Mapping[ServiceId, ServicePlan]) -> None:
    """Move the stops that must wait for another service from the finished plans' `stops` to `deferred_stops`."""
    candidates = []
    for plan in plans.values():
        for stop in plan.stops.values():
            limit = _find_wait_limit(view, plan.service, stop)
            if limit > view.now:
                candidates.append((plan, stop, limit))
    if not candidates:
        return

    dependents = map_dependents(view.state, {plan.service.stack for plan, _, _ in candidates})
    related_ids = set(dependents)
    for services in dependents.values():
        related_ids.update(service.id for service in services)
    status = _read_status(view, related_ids)
    # A stop counts even if it is deferred itself. The waits still end, because `depends_on` has no cycles.
    leaving_ids = set()
    for id_, plan in plans.items():
        if any(_is_running(stop.record) for stop in plan.stops.values()):
            leaving_ids.add(id_)

    for plan, stop, limit in candidates:
        with view.service_scope(plan.service.id):
            awaited = list(_find_stopping_dependents(status, dependents.get(plan.service.id, ()), leaving_ids))
            event = "has stopped"
            if not awaited and not is_drain_overdue(view, stop.record):
                awaited = list(_find_returning_dependencies(status, stop.record.task, leaving_ids))
                event = "is back"
            if not awaited:
                continue
            plan.deferred_stops[stop.record.id] = plan.stops.pop(stop.record.id)
            plan.report.add_message(f"keeps running until {awaited[0].service.spec.name} {event}")
            view.schedule_reconcile(min(limit, awaited[0].until))


def _find_wait_limit(view: ClusterView, service: Service, stop: StopDecision) -> float:
    """Return the time after which a stop waits for nothing, or minus infinity for a stop that never waits."""
    record = stop.record
    if not _is_running(record) or volume_problem(view.state, record.task):
        return -inf
    if stop.code is StopCode.VOLUME and record.task.template.pod and not record.task.volumes:
        return inf  # it follows its pod's volumes, and holds up no operation itself
    if stop.code is StopCode.VOLUME:
        operation = find_planned_operation(view.state, record.task)
        return -inf if operation is None else operation.step_since + ORDER_WAIT_S

    # A stop or restart of the service has its own order.
    if stop.code is not StopCode.OTHER or not record.eviction_reason or record.is_retired(service):
        return -inf
    drain = record.node.node.drain if record.node else None
    return inf if drain is None or drain.deadline is None else drain.deadline + ORDER_WAIT_S


def _find_stopping_dependents(
    status: DependencyStatus, dependents: Collection[Service], leaving_ids: Collection[ServiceId]
) -> Iterator[AwaitedService]:
    for dependent in dependents:
        if dependent.id in leaving_ids:
            yield AwaitedService(dependent, until=inf)  # its time begins when its stop is committed
        for _, gone_at in status.list_stopping_tasks(dependent.id):
            yield AwaitedService(dependent, gone_at)


def _find_returning_dependencies(
    status: DependencyStatus, task: Task, leaving_ids: Collection[ServiceId]
) -> Iterator[AwaitedService]:
    """Yield the dependencies that are between two tasks, unless they can return only after this task has stopped."""
    state = status.state
    own_operation = find_planned_operation(state, task)
    for awaited in status.list_starting_dependencies(task):
        dependency = awaited.service
        tasks = [stored.value for stored in state.tasks_of(dependency.id)]
        shares_pod = bool(task.template.pod) and task.template.pod == dependency.spec.template.pod
        shares_operation = own_operation is not None and any(
            find_planned_operation(state, other) == own_operation for other in tasks
        )
        if shares_pod or shares_operation or dependency.id in leaving_ids:
            continue
        # A task that keeps failing to start would otherwise renew the wait with each attempt.
        replaced_at = max(max(other.created_at, other.stopped_at) for other in tasks)
        until = min(awaited.until, replaced_at + ORDER_WAIT_S)
        if until > status.now:
            yield AwaitedService(dependency, until)


def _read_status(view: ClusterView, services: Collection[ServiceId]) -> DependencyStatus:
    """Return the status of some services' replicas. Runs are left out, since each ends by itself."""
    statuses = {}
    absent_nodes = set()
    for service in services:
        for record in view.tasks_of(service):
            if record.node is None or not record.node.is_up:
                absent_nodes.add(record.task.node)
            elif record.status is not None and record.node.is_alive:
                statuses[record.id] = record.status
    return DependencyStatus(view.state, statuses, absent_nodes, view.now)


def _is_running(record: TaskRecord) -> bool:
    return record.phase is Phase.RUNNING and record.node is not None and record.node.is_alive
