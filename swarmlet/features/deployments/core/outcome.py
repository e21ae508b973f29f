"""Decide whether a deployment whose services have started is healthy, has failed, or is still rolling out."""

from swarmlet.features.deployments.undo import losses, rollback
from swarmlet.model.clone_purposes import ClonePurpose
from swarmlet.model.deployments import (
    Deployment,
    DeploymentStatus,
)
from swarmlet.model.revisions import REASON_CHARS_MAX
from swarmlet.model.transaction import Transaction, Versioned
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks.deployments import Verdict, find_failed_task, judge_rollouts
from swarmlet.workloads.controllers.stacks.lifecycle import build_status


def update_outcome(
    inputs: ReconcileInput, stored: Versioned[Deployment], observed: Verdict | None
) -> Transaction | None:
    """Return the transaction that updates the status of a stack's current deployment, or None if it stays the same.

    There are two sources. The stored records of its rollouts come first. Unless they show a failure, `observed`
    decides, which is the verdict from the services' live health.
    """
    deployment = stored.value
    verdict = judge_rollouts(inputs.state, deployment)
    has_stalled = False
    # `observed` is ignored if a rollout has failed or was aborted, and once the deployment has become healthy.
    if verdict.status in (DeploymentStatus.HEALTHY, DeploymentStatus.ROLLING_OUT):
        if observed is None or deployment.status is DeploymentStatus.HEALTHY:
            return None
        # The services can look healthy before their rollouts have completed.
        is_early = observed.status is DeploymentStatus.HEALTHY and verdict.status is not DeploymentStatus.HEALTHY
        # After a stall the services keep trying, so only their success is news.
        is_still_stalled = deployment.has_stalled and observed.status is not DeploymentStatus.HEALTHY
        # A crashing task is briefly ready after each restart. Following that would add two timeline entries per crash.
        is_step_back = deployment.status is DeploymentStatus.OBSERVING and observed.status.is_rolling_out
        if is_early or is_still_stalled or is_step_back:
            return None
        verdict = observed
        has_stalled = observed.status is DeploymentStatus.FAILED

    reason = verdict.reason[:REASON_CHARS_MAX]
    if (verdict.status, reason) == (deployment.status, deployment.reason):
        return None
    # A rehearsal's clone keeps its failed tasks, so that they can be examined.
    is_rehearsal = inputs.state.purpose_of(deployment.stack) is ClonePurpose.REHEARSAL
    can_roll_back = inputs.state.last_healthy_deployment(deployment) is not None and not is_rehearsal
    status = DeploymentStatus.ROLLING_BACK if verdict.needs_rollback and can_roll_back else verdict.status
    judged = deployment.with_status(status, inputs.now, reason=reason, has_stalled=has_stalled)
    if status is DeploymentStatus.ROLLING_BACK:
        judged = judged.model_copy(update={"failed_task": find_failed_task(inputs.state, inputs.observed, deployment)})
    if status is DeploymentStatus.HEALTHY:
        judged = judged.model_copy(update={"image_ids": losses.list_unpinned_image_ids(inputs, deployment.stack)})
    if not deployment.is_rollback:
        notes = _describe_data_changes(inputs, judged) if status is DeploymentStatus.FAILED else ()
        judged = judged.model_copy(update={"notes": notes})
    return build_status(stored, judged)


def _describe_data_changes(inputs: ReconcileInput, deployment: Deployment) -> tuple[str, ...]:
    """Return the note that offers a failed deployment's snapshot, if it has one and a new task may have run."""
    started_names = rollback.list_possible_writers(inputs.state, inputs.observed, [deployment])
    if not deployment.snapshots or not started_names or inputs.state.last_healthy_deployment(deployment) is None:
        return ()
    return (rollback.describe_changed_data(deployment, started_names),)
