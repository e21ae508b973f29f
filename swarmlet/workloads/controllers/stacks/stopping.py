"""Turn requests to stop, start and restart services into transactions, with Docker Compose's choice of services.

A stop or restart raises the service's `incarnation`. The leader then stops the tasks of earlier incarnations,
dependents first, and starts new ones in dependency order (see `dependencies`). The spec and the revision stay the same,
so replica counts and volumes are kept, and a task that has completed runs again only if its service is named.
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
    names: Collection[str],
    now: float,
) -> Transaction:
    """Return the transaction that applies an action to the named services, or to all. Raises `AdmissionError`."""
    affected = select_affected(state, stack, action, names)
    steps: list[Transaction] = []
    if action is StackAction.STOP:
        for service in affected:
            if service.is_stopped:
                continue
            stored = state.services[service.id]
            steps.append(stored.build_update(is_stopped=True, incarnation=service.incarnation + 1))
    else:
        # Dependencies are started if they are stopped, but are not restarted.
        restarted = _select_services(state, stack, action, names) if action is StackAction.RESTART else ()
        steps += _start_services(state, affected, now, restarted)
        steps += _rerun_exited(state, observed, affected, names, now)

    subject = ", ".join(service.id for service in affected) if names else stack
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
    state: ClusterState, stack: StackName, action: StackAction, names: Collection[str]
) -> list[Service]:
    """Return the services that an action concerns: those that start need their dependencies.

    Raises `AdmissionError`.
    """
    services = _select_services(state, stack, action, names)
    if action is not StackAction.STOP:
        services += find_dependencies(state, services)
    services_by_id = {service.id: service for service in services}
    return sorted(services_by_id.values(), key=lambda service: service.id)


def _select_services(
    state: ClusterState, stack: StackName, action: StackAction, names: Collection[str]
) -> list[Service]:
    """Return the named services with the other members of their pods, and the dependents that restart with them."""
    all_names = require_stack(state, stack).value.services
    all_services = [state.services[service_id(stack, name)].value for name in all_names]
    if not names:
        return all_services
    selected = [require_service(state, service_id(stack, name)).value for name in names]

    # A dependent with `restart: true` restarts with its dependency.
    if action is StackAction.RESTART:
        for service in all_services:
            restarts_with_named = not set(service.spec.restarts_with).isdisjoint(names)
            if restarts_with_named and not service.is_stopped:
                selected.append(service)

    selected_ids = {service.id for service in selected}
    selected_pods = {service.spec.template.pod for service in selected if service.spec.template.pod}
    return [
        service for service in all_services if service.id in selected_ids or service.spec.template.pod in selected_pods
    ]


def _start_services(
    state: ClusterState, services: Collection[Service], now: float, restarted: Iterable[Service] = ()
) -> Iterator[Transaction]:
    """Yield the steps that start the stopped ones among the services, and replace the tasks of `restarted`."""
    restarted_ids = {service.id for service in restarted if service.spec.job is None}
    yield from rerun_failed_jobs(state, services)
    for service in services:
        is_restarted = service.id in restarted_ids
        if not service.is_stopped and not is_restarted:
            continue
        # A plain start keeps the incarnation, which the stop has raised already.
        incarnation = service.incarnation + 1 if is_restarted else service.incarnation
        yield state.services[service.id].build_update(is_stopped=False, incarnation=incarnation)
        yield from restart_rollout_deadlines(state, service.id, now)
        if service.id in state.asleep:
            yield state.asleep[service.id].build_delete()


def restart_rollout_deadlines(state: ClusterState, service: ServiceId, now: float) -> Iterator[Transaction]:
    """Yield the step that keeps an unfinished rollout from failing because of the time that its service was stopped.

    A rollback that has paused gets another attempt. Any other paused rollout might spread a bad revision.
    """
    rollout = state.rollouts.get(service)
    if rollout is None:
        return
    if rollout.value.state is RolloutState.RUNNING:
        yield rollout.build_update(failures_count_from=now)
    elif rollout.value.state is RolloutState.PAUSED and rollout.value.rollback:
        yield resume_rollout(state, service, now)


def _rerun_exited(
    state: ClusterState, observed: ObservedState, services: Iterable[Service], names: Collection[str], now: float
) -> Iterator[Transaction]:
    """Yield the steps that replace tasks which have failed for good, and those of named services that have exited."""
    for service in services:
        if service.spec.job is not None:
            continue
        is_named = service.spec.name in names
        if service.is_skipped and is_named:
            yield state.services[service.id].build_update(is_skipped=False, is_stopped=False)

        for stored in state.tasks_of(service.id):
            task = stored.value
            status = observed.status(task.node, task.id)
            exit_code = status.exit_code if status and status.phase is Phase.EXITED else task.final_exit_code
            if exit_code is None or task.desired is not DesiredTaskState.RUN:
                continue
            # A success, such as that of a migration, is repeated only on request. The next pass refills the slot.
            if exit_code != 0 or is_named:
                yield stored.build_update(desired=DesiredTaskState.STOP, stop_reason="started again", stopped_at=now)
