"""Decide whether a deployment whose services have started is healthy, has failed, or is still rolling out.

The judge (`controllers.convergence`) gives a verdict on each service. This module sums them up, and decides whether
the stack is rolled back. `undo.automatic` then carries that out.
"""

from swarmlet.features.deployments.undo import losses, rollback
from swarmlet.features.volumes.core.operations import find_failures
from swarmlet.model.clone_purposes import ClonePurpose
from swarmlet.model.deployments import (
    Deployment,
    DeploymentStatus,
)
from swarmlet.model.objects import Service
from swarmlet.model.revisions import REASON_CHARS_MAX
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned
from swarmlet.model.volumes import OperationKind
from swarmlet.workloads.controllers.convergence import Cause, Failed, Ready, Wait, Waiting, judge
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks.deployments import (
    Outcome,
    find_failed_task,
    find_recorded_outcome,
    list_services,
)
from swarmlet.workloads.controllers.stacks.lifecycle import build_status
from swarmlet.workloads.controllers.volumes.provisioning import list_pending_conversions


def list_awaited_services(state: ClusterState, deployment: Deployment) -> list[Service]:
    """Return the services on which a deployment's outcome depends."""
    names = {*deployment.changed, *deployment.adjusted}
    return [service for service in list_services(state, deployment.stack) if service.spec.name in names]


def judge_deployment(inputs: ReconcileInput, deployment: Deployment) -> Outcome:
    """Return the status that the verdicts on a deployment's services support at this moment."""
    state = inputs.state
    services = list_awaited_services(state, deployment)
    # A volume that is converted to btrfs restarts its services, so they are not final before that.
    conversions = sorted(list_pending_conversions(state, services))
    for name in conversions:
        if failures := find_failures(state, OperationKind.MOVE, state.volumes[name].value):
            return Outcome(DeploymentStatus.FAILED, f"{name} was not converted to btrfs: {failures[-1].error}")

    stopped_names = []
    open_verdicts: dict[str, Waiting | Failed] = {}
    for service in services:
        verdict = judge(inputs, service)
        if isinstance(verdict, Waiting) and verdict.kind is Wait.START:
            stopped_names.append(service.spec.name)
        elif not isinstance(verdict, Ready):
            open_verdicts[service.spec.name] = verdict

    if any(_is_decisive(inputs, deployment, name, verdict) for name, verdict in open_verdicts.items()):
        reasons = [f"{name}: {verdict.reason}" for name, verdict in open_verdicts.items()]
        return Outcome(DeploymentStatus.FAILED, "; ".join(reasons))
    if open_verdicts or conversions:
        waits = {verdict.kind if isinstance(verdict, Waiting) else None for verdict in open_verdicts.values()}
        return Outcome(DeploymentStatus.OBSERVING if waits == {Wait.OBSERVATION} else DeploymentStatus.ROLLING_OUT)
    if stopped_names:
        return Outcome(DeploymentStatus.NOT_STARTED, f"stopped: {', '.join(stopped_names)}")
    return Outcome(DeploymentStatus.HEALTHY)


def _is_decisive(inputs: ReconcileInput, deployment: Deployment, name: str, verdict: Waiting | Failed) -> bool:
    """Return whether a verdict fails a deployment. After a failed run, the policies of its dependents come first."""
    if not isinstance(verdict, Failed):
        return False
    if verdict.cause is not Cause.RUN:
        return True
    for service in list_awaited_services(inputs.state, deployment):
        is_dependent = name in service.spec.depends_on and service.spec.name in deployment.changed
        if is_dependent and not service.is_stopped and isinstance(judge(inputs, service), Waiting):
            return False
    return True


def update_outcome(inputs: ReconcileInput, stored: Versioned[Deployment]) -> Transaction | None:
    """Return the transaction that updates the status of a stack's current deployment, or None if it stays the same."""
    deployment = stored.value
    outcome = find_recorded_outcome(inputs.state, deployment)
    has_stalled = False
    if outcome is None:
        if deployment.status is DeploymentStatus.HEALTHY:
            return None
        outcome = judge_deployment(inputs, deployment)
        # The services keep trying after a failure, and each attempt changes their verdicts. Only success is news.
        if deployment.has_stalled and outcome.status is not DeploymentStatus.HEALTHY:
            return None
        has_stalled = outcome.status is DeploymentStatus.FAILED
    if not deployment.can_become(outcome.status):
        return None

    reason = outcome.reason[:REASON_CHARS_MAX]
    if (outcome.status, reason) == (deployment.status, deployment.reason):
        return None
    # A rehearsal's clone keeps its failed tasks, so that they can be examined.
    is_rehearsal = inputs.state.purpose_of(deployment.stack) is ClonePurpose.REHEARSAL
    can_roll_back = inputs.state.last_healthy_deployment(deployment) is not None and not is_rehearsal
    status = DeploymentStatus.ROLLING_BACK if outcome.needs_rollback and can_roll_back else outcome.status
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
