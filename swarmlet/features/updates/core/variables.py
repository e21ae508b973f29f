"""Keeps the stored variables that name versions in step with the updates that run, and with those that were undone."""

from collections.abc import Callable, Mapping

from swarmlet.features.updates.core.sources import VersionPlace, plan_edit
from swarmlet.model.deployments import Deployment, DeploymentStatus, find_undone
from swarmlet.model.ids import StackName
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.stack_variables import STACK_VARIABLES
from swarmlet.model.state import ClusterState
from swarmlet.model.updates import ImageUpdate


def list_unsettled(state: ClusterState, stack: StackName) -> list[Deployment]:
    """Return the updates that stored variables may lag behind: the current one, or those that a rollback has undone."""
    current = state.current_deployment(stack)
    variables = state.tables[STACK_VARIABLES].objects.get(stack)
    if current is None or variables is None or current.value.status is not DeploymentStatus.HEALTHY:
        return []
    # A later change is either the one that has settled them, or a user's choice.
    if variables.value.changed_at >= current.value.ended_at:
        return []
    deployments = [current.value]
    if current.value.is_rollback:
        activated = state.list_activated_deployments(stack)
        undone_numbers = find_undone(activated)
        deployments = [deployment for deployment in reversed(activated) if deployment.number in undone_numbers]
    return [deployment for deployment in deployments if _sets_stored_variable(deployment)]


def settle(
    state: ClusterState,
    stack: StackName,
    values: Mapping[str, str],
    load_variables: Callable[[Deployment], Mapping[str, str]],
) -> dict[str, str]:
    """Return the stored variables with the versions that run. A version that a user has set meanwhile stays.

    Args:
        load_variables: Returns the variables in a deployment's source, which has the new values of its updates.
    """
    current = state.current_deployment(stack)
    is_undone = current is not None and current.value.is_rollback
    settled = dict(values)
    for deployment in list_unsettled(state, stack):
        new_values = load_variables(deployment)
        for update in deployment.updates:
            name = update.stored_variable
            if name not in new_values:
                continue
            old_value = _derive_old_value(update, new_values[name])
            stale_value, value = (new_values[name], old_value) if is_undone else (old_value, new_values[name])
            if settled.get(name) == stale_value:
                settled[name] = value
    return settled


def _sets_stored_variable(deployment: Deployment) -> bool:
    return any(update.stored_variable for update in deployment.updates)


def _derive_old_value(update: ImageUpdate, new_value: str) -> str:
    old = ImageReference.parse(update.old)
    new = ImageReference.parse(update.new)
    assert old is not None and new is not None
    reversal = plan_edit(VersionPlace(new_value), new, old)
    return reversal.text if reversal else new_value
