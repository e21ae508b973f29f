"""The snapshot before a deployment. No new task starts before it is complete."""

from collections.abc import Iterator, Sequence

from swarmlet.features.deployments.stages import overlap
from swarmlet.features.deployments.stages.start import SNAPSHOT_WAIT_S, convert_or_start
from swarmlet.features.deployments.undo import quiescence
from swarmlet.features.deployments.undo.quiescence import STOP_WAIT_S
from swarmlet.features.volumes.core.operations import NewOperation
from swarmlet.features.volumes.core.progress import advance_jointly, is_prepared
from swarmlet.features.volumes.core.requests import build_snapshot_set
from swarmlet.model.deployments import (
    Deployment,
    DeploymentStatus,
    WatchStep,
)
from swarmlet.model.revisions import REASON_CHARS_MAX
from swarmlet.model.snapshot_names import SnapshotKind, find_snapshot_kind
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, merge_all
from swarmlet.model.volumes import OperationKind, OperationStep, VolumeOperation
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks.deployments import refuse
from swarmlet.workloads.controllers.stacks.lifecycle import build_status
from swarmlet.workloads.controllers.volumes.provisioning import find_failures, list_pending_conversions

STOP_ORDER_WAIT_S = 5.0
"""How long a snapshot waits for the reconciler to stop the old tasks. It does not if the new ones could not start."""
STOPPED_CAPTURE_S_MAX = 300.0
"""How long the last step of a snapshot may take while the old tasks are stopped for it."""


def advance_snapshots(
    inputs: ReconcileInput, stored: Versioned[Deployment], operations: Sequence[VolumeOperation]
) -> Transaction | None:
    """Start and advance a deployment's snapshots, or return None to wait. It goes on once all have finished."""
    deployment = stored.value
    if not operations:
        return _start_snapshots(inputs, stored)
    if all(operation.is_finished for operation in operations):
        return convert_or_start(inputs, stored)
    if operations[0].step is OperationStep.CAPTURING:
        # A held service raises no alert, so one that is down for the snapshot must not wait long.
        capture_s = inputs.now - max(operations[0].step_since, inputs.clock_jumped_at)
        if deployment.stops_requested_at and capture_s > STOPPED_CAPTURE_S_MAX:
            return fail_snapshot(inputs, stored, f"its last step has taken over {STOPPED_CAPTURE_S_MAX:g} s")
        return advance_jointly(inputs, operations)
    return _begin_capture(inputs, stored, operations) if is_prepared(inputs, operations) else None


def build_snapshots(inputs: ReconcileInput, deployment: Deployment) -> list[NewOperation]:
    """Return the operations that take a deployment's snapshots at one instant, one for each node."""
    _check_conversions(inputs.state, deployment)
    (snapshot_name,) = {ref.name for ref in deployment.snapshots.values()}
    return build_snapshot_set(inputs, list(deployment.snapshots), snapshot_name, is_joint=True)


def fail_snapshot(inputs: ReconcileInput, stored: Versioned[Deployment], error: str) -> Transaction:
    """Mark a deployment for rollback because its snapshot has failed, and forget the incomplete snapshots."""
    remedy = "so nothing was started; 'swarmlet deploy --no-snapshot' deploys without one"
    reason = f"the snapshot before the deploy has failed, {remedy}: {error}"[:REASON_CHARS_MAX]
    failed = stored.value.with_status(
        DeploymentStatus.ROLLING_BACK, inputs.now, reason=reason, snapshots={}, operations=()
    )
    return build_status(stored, failed)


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
        snapshots = build_snapshots(inputs, deployment)
    except AdmissionError as error:
        # A volume is busy, or its node is away. Both usually pass. The timeout starts again after a jump of the clock,
        # a move of a volume, or a backup's snapshot.
        waits_since = max(deployment.activated_at, inputs.clock_jumped_at, *_list_copy_times(inputs, deployment))
        return fail_snapshot(inputs, stored, str(error)) if inputs.now - waits_since > SNAPSHOT_WAIT_S else None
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
