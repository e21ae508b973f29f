"""The one entry point of the leader's decisions about activated deployments: choose each stack's next step.

The steps are in `stages` (snapshot, conversion, restore), `controllers.stacks.outcomes`, `probation.response` and
`undo.automatic`.
Everything follows from committed state and from the nodes' reports, so a new leader continues where the last stopped.
"""

from collections.abc import Iterator

from swarmlet.features.clones.lifecycle import describe_clone_progress
from swarmlet.features.deployments.core.refreshes import advance_clone
from swarmlet.features.deployments.probation import response
from swarmlet.features.deployments.probation.verdicts import begin_probation
from swarmlet.features.deployments.stages import awaited_data, overlap
from swarmlet.features.deployments.stages.conversions import advance_conversion, fail_conversion
from swarmlet.features.deployments.stages.restore import advance_restore, fail_restore
from swarmlet.features.deployments.stages.saved_data import maintain_saved_data
from swarmlet.features.deployments.stages.snapshot import (
    advance_snapshots,
    build_snapshots,
    fail_snapshot,
)
from swarmlet.features.deployments.stages.start import build_start, convert_or_start
from swarmlet.features.deployments.undo import automatic, losses, quiescence, rollback
from swarmlet.features.deployments.undo.quiescence import STOP_WAIT_S
from swarmlet.features.volumes.core.health import describe_progress
from swarmlet.features.volumes.core.operations import build_failure
from swarmlet.features.volumes.core.progress import Decisions
from swarmlet.model.deployments import (
    SAVED_DATA,
    Deployment,
    DeploymentStatus,
    Origin,
    RiskKind,
)
from swarmlet.model.ids import StackName
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, merge_all
from swarmlet.model.volumes import OperationStep, VolumeOperation
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks.commands import build_stack_removal
from swarmlet.workloads.controllers.stacks.lifecycle import build_status
from swarmlet.workloads.controllers.stacks.outcomes import decide_outcome, find_failed_task
from swarmlet.workloads.memory.record import build_memory_deletions

POLL_S = 0.1
"""How often the nodes' reports are read during a snapshot or a restore."""
ORPHANS_KEPT_S = 7 * 86_400.0
"""How long the history of a stack is kept if none of its deployments has created it."""


def advance_deployments(inputs: ReconcileInput) -> Decisions:
    """Return the next transactions of each stack."""
    state = inputs.state
    decisions = Decisions()
    decisions.transactions += build_memory_deletions(state)
    owned_operations: set[str] = set()
    for stack, history in state.deployments.items():
        for stored in history.values():
            if stored.value.status.blocks_volumes:
                owned_operations.update(stored.value.operations)
                decisions.wake_at.append(inputs.now + POLL_S)
            # Before an automatic restore, only gossip shows that the failed tasks have stopped. That wakes no duty.
            if stored.value.status is DeploymentStatus.ROLLING_BACK and not stored.value.rolled_back_by:
                decisions.wake_at.append(inputs.now + POLL_S)
        with decisions.isolate(f"stack {stack}"):
            steps = _advance_stack(inputs, stack)
            decisions.transactions += filter(None, steps)

    for stack in sorted({*state.deployments, *state.tables[SAVED_DATA].by["stack"]}):
        with decisions.isolate(f"saved data of {stack}"):
            decisions.transactions += maintain_saved_data(inputs, stack)

    # The operations of a snapshot or a restore commit together, and must not go on without their deployment.
    for stored_operation in state.volume_operations.values():
        operation = stored_operation.value
        if operation.is_joint and not operation.is_finished and operation.id not in owned_operations:
            failure = build_failure(state, operation, "its deployment has ended", inputs.now, is_cancelled=True)
            decisions.transactions.append(failure)
    return decisions


def describe_volume_work(inputs: ReconcileInput, deployment: Deployment) -> str:
    """Describe the snapshot or the restore that a deployment is waiting for; empty if there is none."""
    if not deployment.status.blocks_volumes:
        return ""
    if deployment.status is DeploymentStatus.STOPPING:
        return "waiting for the old tasks to stop"
    if deployment.status is DeploymentStatus.CONVERTING and not deployment.operations:
        return "waiting to convert the data"
    if deployment.awaits_clone:
        clone = inputs.state.clones.get(deployment.refresh_clone)
        return (describe_clone_progress(inputs, clone.value) if clone else "") or "preparing the sanitized data"
    if not deployment.operations:
        try:
            # The result is discarded: only an error is of interest, which says why no snapshot can begin.
            build_snapshots(inputs, deployment)
        except AdmissionError as error:
            return f"waiting to take a snapshot: {error}"
        return "taking a snapshot"
    if deployment.status is DeploymentStatus.SNAPSHOTTING and quiescence.is_any_client_stopping(inputs, deployment):
        return "waiting for the old tasks to stop"
    running = [operation for operation in _find_operations(inputs.state, deployment) if not operation.is_finished]
    return "; ".join(dict.fromkeys(describe_progress(inputs, operation) for operation in running)) or "finishing"


def may_run_trial(state: ClusterState, deployment: Deployment) -> bool:
    """Return whether a deployment is being rehearsed, or is on probation and still needs its trial."""
    if deployment.status is DeploymentStatus.REHEARSING:
        return True
    probation = deployment.probation
    if deployment.status is not DeploymentStatus.HEALTHY or probation is None:
        return False
    current = state.current_deployment(deployment.stack)
    is_current = current is not None and current.value.number == deployment.number
    # The stack's next release needs the room more.
    statuses = {stored.value.status for stored in state.deployments[deployment.stack].values()}
    return is_current and probation.is_open and probation.needs_trial and DeploymentStatus.REHEARSING not in statuses


def _advance_stack(inputs: ReconcileInput, stack: StackName) -> Iterator[Transaction | None]:
    """Yield a stack's next transactions, and None for a deployment that has to wait."""
    state = inputs.state
    history = state.deployments[stack]
    # Look after the earlier deployments, and find the one whose snapshot or restore is in progress, if there is one.
    blocking = None
    for stored in history.values():
        deployment = stored.value
        if deployment.status.blocks_volumes:
            blocking = stored
        if automatic.awaits_rollback(state, deployment):
            yield automatic.follow_rollback(inputs, stored)
        is_held = deployment.status is DeploymentStatus.HELD
        if is_held and awaited_data.has_data_returned(inputs, deployment):
            yield build_status(stored, awaited_data.resume_deployment(deployment, inputs.now))
        elif is_held and _has_rival_withdrawn(state, deployment):
            yield build_status(stored, deployment.with_status(DeploymentStatus.QUEUED, inputs.now))
        yield advance_clone(inputs, deployment)
        yield from (build_stack_removal(state, clone) for clone in _list_unneeded_clones(state, deployment))

    current = state.current_deployment(stack)
    is_quiescent = current is not None and current.value.is_quiescent
    if current and is_quiescent and (finding := quiescence.find_end_of_quiescence(inputs, current.value)):
        yield quiescence.build_watch_end(current, finding, inputs.now)
    elif blocking is not None:
        yield _advance_volume_work(inputs, blocking)
    elif current is None:
        yield _expire_orphans(inputs, stack)
    elif current.value.status is DeploymentStatus.ROLLING_BACK:
        yield automatic.undo(inputs, current)
    elif response.awaits_response(current.value):
        yield response.respond(inputs, current)
    elif current.value.has_started:
        yield _record_outcome(inputs, current)


def _list_unneeded_clones(state: ClusterState, deployment: Deployment) -> list[StackName]:
    """Return the clones that are left of a deployment's rehearsal, or of its trial or refresh, after that has ended."""
    if deployment.refresh_clone in state.stacks and deployment.status is not DeploymentStatus.RESTORING:
        return [StackName(deployment.refresh_clone)]
    rehearsal = deployment.rehearsal
    if rehearsal is None or deployment.status is DeploymentStatus.REHEARSING:
        return []
    names = [StackName(name) for name in (rehearsal.clone, *rehearsal.trial_clones) if name in state.stacks]
    if names and may_run_trial(state, deployment):
        return [name for name in names if name not in rehearsal.trial_clones]
    return names


def _has_rival_withdrawn(state: ClusterState, deployment: Deployment) -> bool:
    """Return whether a deployment is held for superseding one that has since ended without changing the stack."""
    for risk in deployment.unapproved_risks:
        rival = state.deployments[deployment.stack].get(int(risk.subject)) if risk.kind is RiskKind.SUPERSEDES else None
        if rival is not None and rival.value.status.is_outcome and not rival.value.is_activated:
            return True
    return False


def _record_outcome(inputs: ReconcileInput, stored: Versioned[Deployment]) -> Transaction | None:
    """Return the transaction that updates the status of a stack's current deployment, or None if it stays the same."""
    deployment = stored.value
    outcome = decide_outcome(inputs, deployment)
    if outcome is None:
        return None
    status = outcome.status
    judged = deployment.with_status(status, inputs.now, reason=outcome.reason, has_stalled=outcome.has_stalled)
    has_failed = status in (DeploymentStatus.FAILED, DeploymentStatus.ROLLING_BACK)
    failed_task = find_failed_task(inputs.state, inputs.observed, deployment) if has_failed else ""
    judged = judged.model_copy(update={"failed_task": failed_task})
    if status is DeploymentStatus.HEALTHY:
        image_ids = losses.list_unpinned_image_ids(inputs, deployment.stack)
        probation = begin_probation(inputs.state, deployment, inputs.now)
        judged = judged.model_copy(update={"image_ids": image_ids, "probation": probation})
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


def _expire_orphans(inputs: ReconcileInput, stack: StackName) -> Transaction | None:
    """Delete the history of a stack that does not exist, once all of it has ended long ago. None if it stays.

    A history with a deployment from Git stays, since a commit that failed may still be reported as a problem.
    """
    history = inputs.state.deployments[stack].values()
    is_old = all(0 < stored.value.ended_at < inputs.now - ORPHANS_KEPT_S for stored in history)
    if not is_old or any(stored.value.origin is Origin.GIT for stored in history):
        return None
    return merge_all((stored.build_delete() for stored in history), f"forget the attempts to create {stack}")


def _advance_volume_work(inputs: ReconcileInput, stored: Versioned[Deployment]) -> Transaction | None:
    """Return the next step of a deployment's snapshot, conversion or restore, or None while it has to wait."""
    state = inputs.state
    deployment = stored.value
    if deployment.status is DeploymentStatus.STOPPING and deployment.avoids_overlap:
        if overlap.have_old_tasks_stopped(inputs, deployment, STOP_WAIT_S):
            return convert_or_start(inputs, stored)
        return overlap.build_stops(inputs, stored)
    if deployment.status is DeploymentStatus.STOPPING:
        # The data has been restored. The new tasks start once no task from before the restore can write to it.
        is_overdue = inputs.now - deployment.activated_at > STOP_WAIT_S
        may_run = any(overlap.may_still_write(inputs, deployment.stack, task.value) for task in state.tasks.values())
        return build_start(inputs, stored) if is_overdue or not may_run else None

    if deployment.awaits_clone:
        return None  # the driver prepares it
    operations = _find_operations(state, deployment)
    error = next((operation.error for operation in operations if operation.step is OperationStep.FAILED), "")
    if len(operations) < len(deployment.operations):
        error = "its volume operation is no longer known"
    if deployment.status is DeploymentStatus.RESTORING:
        # An unchanged service, such as a scheduled job, can start a task while the snapshot is copied.
        current = state.current_deployment(deployment.stack)
        if deployment.origin is Origin.CLUSTER and current and not current.value.is_quiescent:
            error = error or "the data may have been in use meanwhile"
        return fail_restore(inputs, stored, error) if error else advance_restore(inputs, stored, operations)

    if deployment.status is DeploymentStatus.CONVERTING:
        return fail_conversion(inputs, stored, error) if error else advance_conversion(inputs, stored, operations)
    return fail_snapshot(inputs, stored, error) if error else advance_snapshots(inputs, stored, operations)


def _find_operations(state: ClusterState, deployment: Deployment) -> list[VolumeOperation]:
    return [state.volume_operations[id_].value for id_ in deployment.operations if id_ in state.volume_operations]
