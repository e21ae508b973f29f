"""The leader's decisions about activated deployments: their snapshots, restores, outcomes and rollbacks.

Everything follows from committed state and from what the nodes report, so a new leader continues where the last one
stopped. Invariants:
- No task of a deployment starts before its snapshot is complete. If that fails, the deployment is rolled back.
- The cluster restores a snapshot by itself only if that loses nothing (`quiescence`).
- A conversion changes all its volumes in the transaction that lets the services start, or nothing (`conversions`).
- A restore changes all its volumes and all its services in one transaction, or nothing.
- A deployment is `rolled back` only once its rollback has become healthy.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import reduce

from msgspec.structs import replace

from swarmlet.features.deployments.core.outcome import update_outcome
from swarmlet.features.deployments.stages import awaited_data, conversions, overlap
from swarmlet.features.deployments.stages.saved_data import maintain_saved_data
from swarmlet.features.deployments.undo import quiescence, rollback
from swarmlet.features.deployments.undo.restores import build_restore_start, plan_restore
from swarmlet.features.volumes.core.health import describe_progress
from swarmlet.features.volumes.core.operations import NewOperation, build_failure, find_failures, volumes_of
from swarmlet.features.volumes.core.progress import Decisions, advance_jointly, is_prepared
from swarmlet.features.volumes.core.requests import build_snapshot_set
from swarmlet.model.deployments import (
    SAVED_DATA,
    Deployment,
    DeploymentStatus,
    Origin,
    RiskKind,
    SnapshotRef,
    WatchStep,
)
from swarmlet.model.ids import StackName
from swarmlet.model.objects import Service
from swarmlet.model.quantities import format_time
from swarmlet.model.revisions import REASON_CHARS_MAX
from swarmlet.model.service.rollout import FailureAction
from swarmlet.model.snapshot_names import SnapshotKind, find_snapshot_kind, name_replaced_data
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, merge_all
from swarmlet.model.volumes import OperationKind, OperationStep, VolumeOperation
from swarmlet.workloads.admission import AdmissionError, Initiator
from swarmlet.workloads.controllers.census import find_current_rollout
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.services import login_changes, revision_history
from swarmlet.workloads.controllers.stacks.commands import build_stack_removal
from swarmlet.workloads.controllers.stacks.deployments import list_services, refuse
from swarmlet.workloads.controllers.stacks.holds import build_hold_release
from swarmlet.workloads.controllers.stacks.lifecycle import build_end, build_status
from swarmlet.workloads.controllers.volumes.provisioning import list_pending_conversions
from swarmlet.workloads.memory.record import build_memory_deletions

POLL_S = 0.1
"""How often the nodes' reports are read during a snapshot or a restore."""
SNAPSHOT_WAIT_S = 120.0
"""How long a deploy waits for volumes that are busy, or whose node is away."""
STOP_WAIT_S = 600.0
STOP_ORDER_WAIT_S = 5.0
"""How long a snapshot waits for the reconciler to stop the old tasks. It does not if the new ones could not start."""
STOPPED_CAPTURE_S_MAX = 300.0
"""How long the last step of a snapshot may take while the old tasks are stopped for it."""
AUTOMATIC_RESTORE_HOLD = "has failed, and waits until the data from before its deployment is restored"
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
    if not deployment.operations:
        try:
            # The result is discarded: only an error is of interest, which says why no snapshot can begin.
            _build_snapshots(inputs, deployment)
        except AdmissionError as error:
            return f"waiting to take a snapshot: {error}"
        return "taking a snapshot"
    if deployment.status is DeploymentStatus.SNAPSHOTTING and quiescence.is_any_client_stopping(inputs, deployment):
        return "waiting for the old tasks to stop"
    running = [operation for operation in _find_operations(inputs.state, deployment) if not operation.is_finished]
    return "; ".join(describe_progress(inputs, operation) for operation in running) or "finishing"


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
        if deployment.status is DeploymentStatus.ROLLING_BACK and deployment.rolled_back_by:
            yield _follow_rollback(inputs, stored)
        is_held = deployment.status is DeploymentStatus.HELD
        if is_held and awaited_data.has_data_returned(inputs, deployment):
            yield build_status(stored, awaited_data.resume_deployment(deployment, inputs.now))
        elif is_held and _has_rival_withdrawn(state, deployment):
            yield build_status(stored, deployment.with_status(DeploymentStatus.QUEUED, inputs.now))
        # A rehearsal tries a deployment on a temporary clone of the stack, which is removed afterwards.
        clone = deployment.rehearsal.clone if deployment.rehearsal else ""
        if clone in state.stacks and deployment.status is not DeploymentStatus.REHEARSING:
            yield build_stack_removal(state, StackName(clone))

    current = state.current_deployment(stack)
    is_quiescent = current is not None and current.value.is_quiescent
    if current and is_quiescent and (finding := quiescence.find_end_of_quiescence(inputs, current.value)):
        yield quiescence.build_watch_end(current, finding, inputs.now)
    elif blocking is not None:
        yield _advance_volume_work(inputs, blocking)
    elif current is None:
        yield _expire_orphans(inputs, stack)
    elif current.value.status is DeploymentStatus.ROLLING_BACK:
        yield _undo(inputs, current)
    elif current.value.has_started:
        yield update_outcome(inputs, current)


def _has_rival_withdrawn(state: ClusterState, deployment: Deployment) -> bool:
    """Return whether a deployment is held for superseding one that has since ended without changing the stack."""
    for risk in deployment.unapproved_risks:
        rival = state.deployments[deployment.stack].get(int(risk.subject)) if risk.kind is RiskKind.SUPERSEDES else None
        if rival is not None and rival.value.status.is_outcome and not rival.value.is_activated:
            return True
    return False


def _expire_orphans(inputs: ReconcileInput, stack: StackName) -> Transaction | None:
    """Delete the history of a stack that does not exist, once all of it has ended long ago. None if it stays.

    A history with a deployment from Git stays, since a commit that failed may still be reported as a problem.
    """
    history = inputs.state.deployments[stack].values()
    is_old = all(0 < stored.value.ended_at < inputs.now - ORPHANS_KEPT_S for stored in history)
    if not is_old or any(stored.value.origin is Origin.GIT for stored in history):
        return None
    return merge_all((stored.build_delete() for stored in history), f"forget the attempts to create {stack}")


def _undo(inputs: ReconcileInput, stored: Versioned[Deployment]) -> Transaction | None:
    """Return the next step in undoing a stack's current deployment, with its data if that loses nothing.

    Returns None while its tasks stop.
    """
    deployment = stored.value
    if login_verdict := login_changes.build_login_verdict(inputs.state, inputs.observed, deployment):
        return login_verdict.with_preconditions(stored.unchanged_precondition)
    if not _may_restore(inputs, deployment):
        return _roll_back(inputs, stored)
    if flaw := quiescence.find_snapshot_flaw(inputs, deployment):
        return quiescence.build_watch_end(stored, flaw, inputs.now)
    try:
        restore_start = build_restore_start(inputs, plan_restore(inputs, deployment.stack, before=deployment.number))
    except AdmissionError:
        return _roll_back(inputs, stored)  # its notes offer the restore, which then explains what is missing

    if quiescence.is_watch_at(deployment, WatchStep.RUNNING):
        return quiescence.build_watch_step(stored, WatchStep.CHECKING, inputs.now)
    if quiescence.is_watch_at(deployment, WatchStep.CHECKING):
        return None

    # A client could still reach a new task while the snapshot is copied, so all are stopped first.
    running_services = []
    for service in list_services(inputs.state, deployment.stack):
        if service.spec.name in deployment.changed and not service.hold:
            running_services.append(service)
    if running_services:
        return _stop_for_restore(inputs, stored, running_services)
    if not quiescence.is_quiescent(inputs, deployment):
        is_overdue = inputs.now - deployment.stops_requested_at > STOP_WAIT_S
        return _roll_back(inputs, stored) if is_overdue else None
    return restore_start.with_preconditions(stored.unchanged_precondition)


def _may_restore(inputs: ReconcileInput, deployment: Deployment) -> bool:
    """Return whether the cluster should return a stack to the snapshot before its failed deployment."""
    state = inputs.state
    # Without a task that has run, the data is unchanged, and returning the code is enough.
    has_started = any(rollback.list_started_services(state, inputs.observed, [deployment]))
    if not deployment.has_started or not has_started:
        return False
    # The snapshot belongs to the deployment that ran just before, which must be one that works.
    last_healthy = state.last_healthy_deployment(deployment)
    if last_healthy is None or rollback.list_later_deployments(state, last_healthy) != [deployment]:
        return False
    return deployment.is_quiescent and not _find_failed_restore(state, deployment)


def _find_failed_restore(state: ClusterState, deployment: Deployment) -> Deployment | None:
    """Return the restore by which the cluster has already tried to undo a stack's current deployment."""
    for stored in state.deployments[deployment.stack].values():
        attempt = stored.value
        is_automatic_restore = attempt.origin is Origin.CLUSTER and attempt.is_restore
        if is_automatic_restore and not attempt.is_activated and attempt.created_at >= deployment.applied_at:
            return attempt
    return None


def _stop_for_restore(
    inputs: ReconcileInput, stored: Versioned[Deployment], services: Sequence[Service]
) -> Transaction:
    """Stop the tasks of a failed deployment's services, and keep them from getting new ones."""
    steps = [stored.build_update(stops_requested_at=inputs.now)]
    for service in services:
        fields = {"hold": AUTOMATIC_RESTORE_HOLD, "stops_on_hold": True, "incarnation": service.incarnation + 1}
        steps.append(inputs.state.services[service.id].build_update(**fields))
    return merge_all(steps, f"deployment {stored.value.number} of {stored.value.stack}: stop its tasks for a restore")


def _roll_back(inputs: ReconcileInput, stored: Versioned[Deployment]) -> Transaction:
    """Activate the rollback of a stack's current deployment, or record why there is none."""
    state = inputs.state
    deployment = stored.value

    # Choose the deployment to return to.
    if deployment.has_started:
        target = state.last_healthy_deployment(deployment)
    else:
        # None of its tasks has started, so the stack simply returns to what it was running, healthy or not.
        started = [earlier for earlier in state.list_activated_deployments(deployment.stack) if earlier.has_started]
        target = started[-1] if started else None

    notes: tuple[str, ...] = ("there is no healthy deployment to roll back to",)
    steps: list[Transaction] = []
    if target is not None:
        login_change = login_changes.find_login_change(state, deployment.stack, target.activated_at)
        target = login_changes.with_new_logins(state, target, login_change)
        planned = rollback.plan_rollback(state, inputs.observed, target, inputs.now, is_automatic=True)
        if deployment.watch is not None and deployment.watch.finding and planned.notes:
            cause = f"the cluster has not restored the data by itself, since {deployment.watch.finding}"
            planned = planned.model_copy(update={"notes": (*planned.notes, cause[:REASON_CHARS_MAX])})
        notes = (*login_changes.describe_logins(login_change), *planned.notes)
        planned = planned.model_copy(update={"notes": notes})
        # A rollback may be unable to change anything, as when a service must keep the image that converted its files.
        changes_nothing = planned.services == deployment.services and deployment.has_started
        try:
            if not changes_nothing:
                return rollback.build_rollback(state, planned, inputs.now, deployment.reason)
        except AdmissionError as error:
            notes = (f"it cannot be rolled back to deployment {target.number}: {error}"[:REASON_CHARS_MAX],)
            if login_change is None:
                steps += _roll_back_failed_services(inputs, deployment, planned)
    # There is no rollback, so the deployment fails with `notes` saying why. Its rollouts keep trying. Without
    # `has_stalled`, the next verdict would replace this outcome and its reason.
    failed = deployment.with_status(DeploymentStatus.FAILED, inputs.now, notes=notes, has_stalled=True)
    failure = reduce(Transaction.merge, steps, build_status(stored, failed))
    # Its services may have been stopped for a restore that has then failed. Those without a snapshot stay on hold.
    return failure.merge(build_hold_release(state, deployment.stack, inputs.now)) if deployment.has_started else failure


def _roll_back_failed_services(inputs: ReconcileInput, failed: Deployment, refused: Deployment) -> list[Transaction]:
    """Return the rollbacks of the services whose rollouts have failed, for a stack that cannot go back as a whole."""
    state = inputs.state
    steps = []
    for service in list_services(state, failed.stack):
        rollout = find_current_rollout(state, service)
        if rollout is None or not rollout.is_paused_by_failure or service.hold:
            continue
        # The plan has kept the new image of a service that may have converted its files.
        planned_spec = refused.services.get(service.spec.name)
        target = state.last_healthy_revision(service.id, service.revision)
        if planned_spec is None or target is None or planned_spec.template.image != target.spec.template.image:
            continue
        if service.spec.rollout.update.failure_action is FailureAction.ROLLBACK:
            with suppress(AdmissionError):  # it stays paused, and the deployment's note has the cause
                stored = state.services[service.id]
                steps.append(
                    revision_history.build_rollback(
                        state, stored, target.number, inputs.now, rollout.reason, Initiator.CLUSTER, keep_replicas=False
                    )
                )
    return steps


def _follow_rollback(inputs: ReconcileInput, stored: Versioned[Deployment]) -> Transaction | None:
    """Give a deployment its outcome once its automatic rollback, itself a deployment, has one. None until then."""
    deployment = stored.value
    stored_rollback = inputs.state.deployments[deployment.stack].get(deployment.rolled_back_by)
    if stored_rollback is None:
        return build_status(stored, deployment.with_status(DeploymentStatus.FAILED, inputs.now))
    reversal = stored_rollback.value
    if not reversal.status.is_outcome:
        return None
    if reversal.status in (DeploymentStatus.HEALTHY, DeploymentStatus.NOT_STARTED):
        ended = deployment.with_status(DeploymentStatus.ROLLED_BACK, inputs.now, notes=reversal.notes)
        return build_status(stored, ended)
    note = f"its rollback to deployment {reversal.rollback_to} has not become healthy either: {reversal.reason}"
    notes = (note[:REASON_CHARS_MAX], *reversal.notes)
    return build_status(stored, deployment.with_status(DeploymentStatus.FAILED, inputs.now, notes=notes))


def _advance_volume_work(inputs: ReconcileInput, stored: Versioned[Deployment]) -> Transaction | None:
    """Return the next step of a deployment's snapshot, conversion or restore, or None while it has to wait."""
    state = inputs.state
    deployment = stored.value
    if deployment.status is DeploymentStatus.STOPPING and deployment.avoids_overlap:
        if overlap.have_old_tasks_stopped(inputs, deployment, STOP_WAIT_S):
            return _convert_or_start(inputs, stored)
        return overlap.build_stops(inputs, stored)
    if deployment.status is DeploymentStatus.STOPPING:
        # The data has been restored. The new tasks start once no task from before the restore can write to it.
        is_overdue = inputs.now - deployment.activated_at > STOP_WAIT_S
        may_run = any(overlap.may_still_write(inputs, deployment.stack, task.value) for task in state.tasks.values())
        return _build_start(inputs, stored) if is_overdue or not may_run else None

    operations = _find_operations(state, deployment)
    error = next((operation.error for operation in operations if operation.step is OperationStep.FAILED), "")
    if len(operations) < len(deployment.operations):
        error = "its volume operation is no longer known"
    if deployment.status is DeploymentStatus.RESTORING:
        # An unchanged service, such as a scheduled job, can start a task while the snapshot is copied.
        current = state.current_deployment(deployment.stack)
        if deployment.origin is Origin.CLUSTER and current and not current.value.is_quiescent:
            error = error or "the data may have been in use meanwhile"
        return _fail_restore(inputs, stored, error) if error else _advance_restore(inputs, stored, operations)

    if deployment.status is DeploymentStatus.CONVERTING:
        return _fail_conversion(inputs, stored, error) if error else _advance_conversion(inputs, stored, operations)
    return _fail_snapshot(inputs, stored, error) if error else _advance_snapshots(inputs, stored, operations)


def _advance_snapshots(
    inputs: ReconcileInput, stored: Versioned[Deployment], operations: Sequence[VolumeOperation]
) -> Transaction | None:
    """Start and advance a deployment's snapshots, or return None to wait. It goes on once all have finished."""
    deployment = stored.value
    if not operations:
        return _start_snapshots(inputs, stored)
    if all(operation.is_finished for operation in operations):
        return _convert_or_start(inputs, stored)
    if operations[0].step is OperationStep.CAPTURING:
        # A held service raises no alert, so one that is down for the snapshot must not wait long.
        capture_s = inputs.now - max(operations[0].step_since, inputs.clock_jumped_at)
        if deployment.stops_requested_at and capture_s > STOPPED_CAPTURE_S_MAX:
            return _fail_snapshot(inputs, stored, f"its last step has taken over {STOPPED_CAPTURE_S_MAX:g} s")
        return advance_jointly(inputs, operations)
    return _begin_capture(inputs, stored, operations) if is_prepared(inputs, operations) else None


def _begin_capture(
    inputs: ReconcileInput, stored: Versioned[Deployment], operations: Sequence[VolumeOperation]
) -> Transaction | None:
    """Let prepared snapshots copy the last changes, once the tasks that stop first anyway have stopped."""
    deployment = stored.value
    # The watch begins before any task stops, so that waiting for the nodes adds no downtime.
    if not deployment.stops_requested_at and quiescence.needs_watch(inputs, deployment):
        return quiescence.build_watch_step(stored, WatchStep.STARTING, inputs.now)
    if quiescence.is_watch_at(deployment, WatchStep.STARTING):
        return None

    if deployment.avoids_overlap:
        if not overlap.have_old_tasks_stopped(inputs, deployment, STOP_WAIT_S):
            return overlap.build_stops(inputs, stored)
    elif deployment.stops_requested_at:
        waited_s = inputs.now - deployment.stops_requested_at
        wait_s = STOP_WAIT_S if quiescence.is_any_client_stopping(inputs, deployment) else STOP_ORDER_WAIT_S
        if waited_s < wait_s and not quiescence.is_quiescent(inputs, deployment):
            return None
    elif services := quiescence.select_early_stops(inputs, deployment):
        if any(quiescence.is_pulling(inputs, service) for service in services):
            return None
        steps = [stored.build_update(stops_requested_at=inputs.now)]
        hold = f"is stopped for the last step of the snapshot before deployment {deployment.number}"
        for service in services:
            steps.append(inputs.state.services[service.id].build_update(hold=hold, stops_on_hold=True))
        return merge_all(steps, f"deployment {deployment.number} of {deployment.stack}: stop the old tasks")

    step = advance_jointly(inputs, operations)
    if step is None:
        return None
    is_quiescent = quiescence.is_watch_at(deployment, WatchStep.RUNNING) and quiescence.is_quiescent(inputs, deployment)
    return step.merge(stored.build_update(is_quiescent=is_quiescent))


def _start_snapshots(inputs: ReconcileInput, stored: Versioned[Deployment]) -> Transaction | None:
    """Start a deployment's snapshots. If they cannot begin, return None to wait, or fail after `SNAPSHOT_WAIT_S`."""
    deployment = stored.value
    try:
        snapshots = _build_snapshots(inputs, deployment)
    except AdmissionError as error:
        # A volume is busy, or its node is away. Both usually pass. The timeout starts again after a jump of the clock,
        # a move of a volume, or a backup's snapshot.
        waits_since = max(deployment.activated_at, inputs.clock_jumped_at, *_list_copy_times(inputs, deployment))
        return _fail_snapshot(inputs, stored, str(error)) if inputs.now - waits_since > SNAPSHOT_WAIT_S else None
    record = stored.build_update(operations=tuple(snapshot.operation.id for snapshot in snapshots))
    reason = f"snapshot before deployment {deployment.number} of {deployment.stack}"
    return merge_all([record, *(snapshot.transaction for snapshot in snapshots)], reason)


def _list_copy_times(inputs: ReconcileInput, deployment: Deployment) -> Iterator[float]:
    """Yield the time at which each move, conversion or backup snapshot of the stack ended, or now if it has not."""
    for operation in (stored.value for stored in inputs.state.volume_operations.values()):
        is_copy = operation.kind is OperationKind.MOVE or find_snapshot_kind(operation.snapshot) is SnapshotKind.BACKUP
        if is_copy and operation.step is not OperationStep.FAILED and operation.stack == deployment.stack:
            yield operation.step_since if operation.is_finished else inputs.now


def _check_conversions(state: ClusterState, deployment: Deployment) -> None:
    """Raise `AdmissionError` until the volumes are on btrfs as declared. Their restart would cut off a migration."""
    pending = list_pending_conversions(state, list_services(state, deployment.stack))
    if name := min(pending & deployment.snapshots.keys(), default=""):
        failures = find_failures(state, OperationKind.MOVE, state.volumes[name].value)
        cause = f": {failures[-1].error}" if failures else ""
        raise refuse(deployment.stack, f"has the volume {name}, which is not converted to btrfs yet{cause}")


def _build_snapshots(inputs: ReconcileInput, deployment: Deployment) -> list[NewOperation]:
    """Return the operations that take a deployment's snapshots at one instant, one for each node."""
    _check_conversions(inputs.state, deployment)
    (snapshot_name,) = {ref.name for ref in deployment.snapshots.values()}
    return build_snapshot_set(inputs, list(deployment.snapshots), snapshot_name, is_joint=True)


def _fail_snapshot(inputs: ReconcileInput, stored: Versioned[Deployment], error: str) -> Transaction:
    """Mark a deployment for rollback because its snapshot has failed, and forget the incomplete snapshots."""
    remedy = "so nothing was started; --no-snapshot deploys without one"
    reason = f"the snapshot before the deploy has failed, {remedy}: {error}"[:REASON_CHARS_MAX]
    failed = stored.value.with_status(
        DeploymentStatus.ROLLING_BACK, inputs.now, reason=reason, snapshots={}, operations=()
    )
    return build_status(stored, failed)


def _convert_or_start(inputs: ReconcileInput, stored: Versioned[Deployment]) -> Transaction:
    """Let the services of a deployment start, unless it has data to convert first."""
    if not stored.value.conversions:
        return _build_start(inputs, stored)
    return build_status(stored, stored.value.with_status(DeploymentStatus.CONVERTING, inputs.now, operations=()))


def _advance_conversion(
    inputs: ReconcileInput, stored: Versioned[Deployment], operations: Sequence[VolumeOperation]
) -> Transaction | None:
    """Advance all conversions of a deployment together, or return None to wait. The last step starts its services."""
    deployment = stored.value
    if not operations:
        try:
            return conversions.build_conversion_start(inputs, stored)
        except AdmissionError as error:
            # A volume is busy, or its node is away. Both usually pass.
            waits_since = max(deployment.timeline[-1].at, inputs.clock_jumped_at)
            return _fail_conversion(inputs, stored, str(error)) if inputs.now - waits_since > SNAPSHOT_WAIT_S else None

    step = advance_jointly(inputs, operations)
    if step is None or operations[0].step is not OperationStep.FINALIZING:
        return step
    snapshots = deployment.snapshots | conversions.list_old_copies(operations)
    converted = replace(stored, value=deployment.model_copy(update={"snapshots": snapshots}))
    return _build_start(inputs, converted).merge(step)


def _fail_conversion(inputs: ReconcileInput, stored: Versioned[Deployment], error: str) -> Transaction:
    """Mark a deployment for rollback. The next pass cancels its other operations."""
    reason = f"the conversion has failed, so the data is unchanged: {error}"[:REASON_CHARS_MAX]
    failed = stored.value.with_status(
        DeploymentStatus.ROLLING_BACK, inputs.now, reason=reason, snapshots={}, operations=()
    )
    return build_status(stored, failed)


def _advance_restore(
    inputs: ReconcileInput, stored: Versioned[Deployment], operations: Sequence[VolumeOperation]
) -> Transaction | None:
    """Advance all operations of a restore together, or return None to wait. The last step activates the deployment."""
    # Volumes that are created again have no task to stop, so their next step already commits them.
    creations = list[VolumeOperation]()
    replacements = list[VolumeOperation]()
    for operation in operations:
        has_data = any(volume.is_provisioned for volume in volumes_of(inputs.state, operation))
        (replacements if has_data else creations).append(operation)
    steps = [advance_jointly(inputs, group) for group in (replacements, creations) if group]
    if None in steps:
        return None
    # The step that leaves `OperationStep.STOPPING` is the one that commits the replaced volumes.
    if replacements and replacements[0].step is not OperationStep.STOPPING:
        return steps[0]
    step = merge_all(filter(None, steps))

    # Only now have the database servers stopped too, so that no traffic can follow the nodes' answers.
    failed = inputs.state.current_deployment(stored.value.stack)
    is_automatic = stored.value.origin is Origin.CLUSTER
    if is_automatic and failed and not quiescence.is_watch_at(failed.value, WatchStep.CONFIRMED):
        is_asking = quiescence.is_watch_at(failed.value, WatchStep.CONFIRMING)
        return None if is_asking else quiescence.build_watch_step(failed, WatchStep.CONFIRMING, inputs.now)

    # Each volume keeps the data that is being replaced as a snapshot, so another restore can bring that back.
    replaced = {}
    for operation in replacements:
        for volume in volumes_of(inputs.state, operation):
            if volume.is_provisioned:
                name = name_replaced_data(operation.next_ref(volume.ref).epoch)
                replaced[volume.name] = SnapshotRef(volume=volume.id, name=name)
    notes = stored.value.notes
    why = "its data was restored"
    if is_automatic:
        notes = (_describe_automatic_restore(stored.value), *notes)
        # As in a rollback without data, the services carry the cause of the failure to alerts and diagnosis.
        if failed is not None and failed.value.reason:
            why = failed.value.reason
    deployment = stored.value.model_copy(update={"snapshots": replaced, "notes": notes})
    try:
        return rollback.build_rollback(inputs.state, deployment, inputs.now, why).merge(step)
    except AdmissionError as error:
        return _fail_restore(inputs, stored, str(error))


def _describe_automatic_restore(restore: Deployment) -> str:
    """Return the note that tells the user of a restore that nobody has asked for."""
    data_time = format_time(restore.data_at, "second")
    return (
        f"the data was restored to the snapshot of {data_time}, since nothing outside the stack had used it after that"
    )


def _fail_restore(inputs: ReconcileInput, stored: Versioned[Deployment], error: str) -> Transaction:
    """End a restore. The next pass cancels its other operations."""
    reason = f"the data was not restored, so nothing has changed: {error}"
    return build_end(inputs.state, stored, DeploymentStatus.FAILED, inputs.now, reason)


def _build_start(inputs: ReconcileInput, stored: Versioned[Deployment]) -> Transaction:
    """Let the services of a deployment start."""
    started = stored.value.with_status(DeploymentStatus.ROLLING_OUT, inputs.now, operations=(), applied_at=inputs.now)
    return build_status(stored, started).merge(build_hold_release(inputs.state, started.stack, inputs.now))


def _find_operations(state: ClusterState, deployment: Deployment) -> list[VolumeOperation]:
    return [state.volume_operations[id_].value for id_ in deployment.operations if id_ in state.volume_operations]
