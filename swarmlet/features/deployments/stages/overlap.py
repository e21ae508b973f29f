"""Stop the old tasks before any new one starts, if a rehearsal has shown that the old code fails on the new data.

A stop-first rollout is not enough. It replaces one replica at a time, and it lets the old tasks serve during an init
service's migration. So all changed services stop together, after their new images have been pulled and the bulk of the
snapshot has been copied. Their specs do not change, so the next deployment overlaps again.
"""

from swarmlet.features.deployments.undo.quiescence import is_pulling
from swarmlet.model.deployments import Deployment
from swarmlet.model.ids import StackName, stack_of
from swarmlet.model.objects import Service, Task
from swarmlet.model.observed import Phase
from swarmlet.model.transaction import Transaction, Versioned, merge_all
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks.commands import OVERLAP_HOLD
from swarmlet.workloads.controllers.volumes.data_nodes import is_available


def build_stops(inputs: ReconcileInput, stored: Versioned[Deployment]) -> Transaction | None:
    """Return the transaction that stops the old tasks. None if that is done, or while an image is being pulled."""
    deployment = stored.value
    services = _list_held_services(inputs, deployment)
    if deployment.stops_requested_at or any(is_pulling(inputs, service) for service in services):
        return None
    steps = [stored.build_update(stops_requested_at=inputs.now)]
    for service in services:
        # The leader stops every task of an earlier incarnation.
        fields = {"hold": OVERLAP_HOLD, "stops_on_hold": True, "incarnation": service.incarnation + 1}
        steps.append(inputs.state.services[service.id].build_update(**fields))
    return merge_all(steps, f"deployment {deployment.number} of {deployment.stack}: stop the old tasks")


def have_old_tasks_stopped(inputs: ReconcileInput, deployment: Deployment, wait_s_max: float) -> bool:
    """Return whether the tasks of the changed and removed services have stopped, or have had their time."""
    if not deployment.stops_requested_at:
        return False
    if inputs.now - deployment.stops_requested_at > wait_s_max:
        return True
    held_ids = {service.id for service in _list_held_services(inputs, deployment)}
    for stored in inputs.state.tasks.values():
        task = stored.value
        is_old = task.service in held_ids or task.service not in inputs.state.services
        if is_old and may_still_write(inputs, deployment.stack, task):
            return False
    return True


def may_still_write(inputs: ReconcileInput, stack: StackName, task: Task) -> bool:
    """Return whether a task of a stack's service may be running. One on a silent node is not awaited."""
    if stack_of(task.service) != stack or task.run or task.final_exit_code is not None:
        return False
    status = inputs.observed.status_of(task)
    has_ended = status is not None and status.phase in (Phase.STOPPED, Phase.EXITED)
    return not has_ended and is_available(inputs, task.node)


def _list_held_services(inputs: ReconcileInput, deployment: Deployment) -> list[Service]:
    services = list_services(inputs.state, deployment.stack)
    return [service for service in services if service.hold and service.spec.job is None]
