"""Turn requests to stop, start and restart services into transactions, with Docker Compose's choice of services.

A stop or restart raises the service's `incarnation`. The leader then stops the tasks of earlier incarnations,
dependents first, and resumes them in dependency order (see `dependencies` and `kept_containers`). The spec stays the
same, so replica counts and volumes are kept, and a task that has completed runs again only if its service is named.
"""

from collections.abc import Collection, Iterable, Iterator
from enum import StrEnum
from functools import reduce

from swarmlet.model.ids import ServiceId, StackName, service_id
from swarmlet.model.objects import DesiredTaskState, Service
from swarmlet.model.observed import ObservedState, Phase
from swarmlet.model.revisions import RolloutState
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.admission.refusals import require_service, require_stack
from swarmlet.workloads.controllers.dependencies import find_dependencies
from swarmlet.workloads.controllers.jobs.triggers import rerun_failed_jobs
from swarmlet.workloads.controllers.services.revision_history import resume_rollout


class StackAction(StrEnum):
    """A change to whether services run."""

    STOP = "stop"
    START = "start"
    RESTART = "restart"


def build_action(
    state: ClusterState,
    observed: ObservedState,
    stack: StackName,
    action: StackAction,
    service_names: Collection[str],
    now: float,
) -> Transaction:
    """Return the transaction that applies an action to the named services, or to all. Raises `AdmissionError`."""
    affected = select_affected(state, stack, action, service_names)
    steps: list[Transaction] = []
    if action is StackAction.STOP:
        for service in affected:
            if service.is_stopped:
                continue
            # `incarnation` is a counter that each task copies from its service. Raising it makes the leader stop the
            # tasks with an older value.
            stored = state.services[service.id]
            steps.append(stored.build_update(is_stopped=True, incarnation=service.incarnation + 1))
    else:
        # Dependencies are started if they are stopped, but are not restarted.
        restarted = _select_services(state, stack, action, service_names) if action is StackAction.RESTART else ()
        steps += _start_services(state, affected, now, restarted)
        steps += _rerun_exited_tasks(state, observed, affected, service_names, now)

    # Merge all steps into one transaction, which commits only if the stack is unchanged.
    subject = ", ".join(service.id for service in affected) if service_names else stack
    stack_guard = Transaction((state.stacks[stack].unchanged_precondition,), (), reason=f"{action} {subject}")
    return reduce(Transaction.merge, steps, stack_guard)


def build_dependency_start(state: ClusterState, service: ServiceId, now: float) -> Transaction:
    """Return the transaction that starts a service's stopped dependencies for a one-off command.

    Raises `AdmissionError`.
    """
    dependencies = find_dependencies(state, [require_service(state, service).value])
    stopped_dependencies = [dependency for dependency in dependencies if dependency.is_stopped]
    steps = _start_services(state, stopped_dependencies, now)
    return reduce(Transaction.merge, steps, Transaction((), ()))


def select_affected(
    state: ClusterState, stack: StackName, action: StackAction, service_names: Collection[str]
) -> list[Service]:
    """Return the services that an action applies to. A start or restart includes their dependencies.

    Raises `AdmissionError`.
    """
    services = _select_services(state, stack, action, service_names)
    if action is not StackAction.STOP:
        services += find_dependencies(state, services)
    services_by_id = {service.id: service for service in services}
    return sorted(services_by_id.values(), key=lambda service: service.id)


def _select_services(
    state: ClusterState, stack: StackName, action: StackAction, service_names: Collection[str]
) -> list[Service]:
    """Return the named services with the other members of their pods, and the dependents that restart with them."""
    all_names = require_stack(state, stack).value.services
    all_services = [state.services[service_id(stack, name)].value for name in all_names]
    if not service_names:
        return all_services
    selected = [require_service(state, service_id(stack, name)).value for name in service_names]

    # A dependent with `restart: true` restarts with its dependency.
    if action is StackAction.RESTART:
        for service in all_services:
            restarts_with_named = not set(service.spec.restarts_with).isdisjoint(service_names)
            if restarts_with_named and not service.is_stopped:
                selected.append(service)

    # The services of a pod always stop and start together.
    selected_ids = {service.id for service in selected}
    selected_pods = {service.spec.template.pod for service in selected if service.spec.template.pod}
    return [
        service for service in all_services if service.id in selected_ids or service.spec.template.pod in selected_pods
    ]


def _start_services(
    state: ClusterState, services: Collection[Service], now: float, restarted: Iterable[Service] = ()
) -> Iterator[Transaction]:
    """Yield the transactions that start those of `services` that are stopped, and restart those in `restarted`."""
    restarted_ids = {service.id for service in restarted if service.spec.job is None}  # jobs are not restarted
    yield from rerun_failed_jobs(state, services)
    for service in services:
        is_restarted = service.id in restarted_ids
        if not service.is_stopped and not is_restarted:
            continue
        # A restart raises the counter `incarnation`, which makes the leader stop the tasks created at an older value. A
        # plain start leaves it unchanged, because the preceding stop has already raised it.
        incarnation = service.incarnation + 1 if is_restarted else service.incarnation
        yield state.services[service.id].build_update(is_stopped=False, incarnation=incarnation)
        yield from restart_rollout_deadlines(state, service.id, now)
        # Wake the service if it is scaled to zero.
        if service.id in state.asleep:
            yield state.asleep[service.id].build_delete()


def restart_rollout_deadlines(state: ClusterState, service: ServiceId, now: float) -> Iterator[Transaction]:
    """Yield the transaction that restarts a rollout's deadlines, so that time spent stopped does not fail it.

    A paused rollback is resumed as well. Any other paused rollout stays paused, since it might spread a bad revision.
    """
    rollout = state.rollouts.get(service)
    if rollout is None:
        return
    if rollout.value.state is RolloutState.PAUSED and rollout.value.rollback:
        yield resume_rollout(state, service, now)
    else:
        yield from restart_timers(state, service, now)


def restart_timers(state: ClusterState, service: ServiceId, now: float) -> Iterator[Transaction]:
    """Yield the transaction that records a request, from which the judge then counts the service's time."""
    rollout = state.rollouts.get(service)
    if rollout is not None and rollout.value.state is not RolloutState.PAUSED:
        yield rollout.build_update(failures_count_from=now)


def _rerun_exited_tasks(
    state: ClusterState,
    observed: ObservedState,
    services: Iterable[Service],
    service_names: Collection[str],
    now: float,
) -> Iterator[Transaction]:
    """Yield the transactions that rerun exited tasks: all failed ones, and successful ones of the named services."""
    for service in services:
        if service.spec.job is not None:
            continue
        is_named = service.spec.name in service_names
        # A service is skipped, and gets no task, if its revision has already run to completion on the current data.
        # Naming it makes it run again.
        if service.is_skipped and is_named:
            yield state.services[service.id].build_update(is_skipped=False, is_stopped=False)

        for stored in state.tasks_of(service.id):
            task = stored.value
            status = observed.status_of(task)
            exit_code = status.exit_code if status and status.phase is Phase.EXITED else task.final_exit_code
            if exit_code is None or task.desired is not DesiredTaskState.RUN:
                continue  # the task has not exited, or is already marked to stop
            # A successful task, such as a migration, is repeated only if the user names its service. Once the task is
            # stopped, the leader resumes it.
            if exit_code != 0 or is_named:
                yield stored.build_update(desired=DesiredTaskState.STOP, stop_reason="started again", stopped_at=now)
