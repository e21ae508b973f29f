"""The leader's decisions about stack revisions: their snapshots, their restores, their outcomes and their rollbacks.

Everything follows from committed state, so a new leader continues where the last one stopped. Invariants:
- No task of a revision starts before its snapshot is complete. If that fails, the deploy is rolled back.
- A rollback with data changes all its volumes and all its services in one transaction, or nothing.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence

from swarmlet.features.volumes.core.cluster import is_available
from swarmlet.features.volumes.core.health import describe_progress
from swarmlet.features.volumes.core.operations import NewOperation, build_failure, find_failures
from swarmlet.features.volumes.core.progress import Decisions, advance_jointly
from swarmlet.features.volumes.core.requests import build_snapshot
from swarmlet.model.ids import NodeId, StackName, is_rehearsal, stack_of
from swarmlet.model.objects import Task
from swarmlet.model.observed import Phase
from swarmlet.model.revisions import REASON_CHARS_MAX, RevisionOutcome
from swarmlet.model.stack_revisions import PendingStep, SnapshotRef, StackRevision
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, merge_all
from swarmlet.model.volumes import REPLACED_SNAPSHOT_PREFIX, OperationKind, OperationStep, VolumeOperation
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks import rollback
from swarmlet.workloads.controllers.stacks.commands import build_hold_release
from swarmlet.workloads.controllers.stacks.revisions import Verdict, judge_revision, list_services
from swarmlet.workloads.controllers.volumes.provisioning import list_pending_conversions

POLL_S = 0.1
"""How often the nodes' reports are read while a revision is pending."""
SNAPSHOT_WAIT_S = 120.0
"""How long a deploy waits for volumes that are busy, or whose node is away."""
STOP_WAIT_S = 600.0


def advance_revisions(inputs: ReconcileInput) -> Decisions:
    """Return the next transaction of each stack that has one."""
    state, decisions, owned = inputs.state, Decisions(), set[str]()
    for stack, history in state.stack_revisions.items():
        pending = next((stored for stored in history.values() if stored.value.pending), None)
        if pending:
            owned.update(pending.value.operations)
            decisions.wake_at.append(inputs.now + POLL_S)
        with decisions.isolate(f"stack {stack}"):
            if step := _advance_pending(inputs, pending) if pending else _follow_outcome(inputs, stack):
                decisions.transactions.append(step)
    for operation in (stored.value for stored in state.volume_operations.values()):
        if operation.is_joint and not operation.is_finished and operation.id not in owned:
            failure = build_failure(state, operation, "its rollback has ended", inputs.now, is_cancelled=True)
            decisions.transactions.append(failure)
    return decisions


def describe_pending_step(inputs: ReconcileInput, revision: StackRevision) -> str:
    """Describe what a revision is waiting for; empty if nothing."""
    if revision.pending is PendingStep.STOP:
        return "waiting for the tasks from before the restore to stop"
    if revision.pending and not revision.operations:
        try:
            list(_build_snapshots(inputs, revision))
        except AdmissionError as error:
            return f"waiting to take a snapshot: {error}"
        return "taking a snapshot"
    running = (operation for operation in _find_operations(inputs.state, revision) if not operation.is_finished)
    progress = "; ".join(describe_progress(inputs, operation) for operation in running)
    return (progress or "finishing") if revision.pending else ""


def _follow_outcome(inputs: ReconcileInput, stack: StackName) -> Transaction | None:
    state, stored = inputs.state, inputs.state.current_stack_revision(stack)
    if stored is None:
        return None
    revision, verdict = stored.value, judge_revision(state, stored.value)
    if (verdict.outcome, verdict.reason) == (revision.outcome, revision.reason):
        return None
    target = state.last_healthy_stack_revision(stack, revision.number)
    if verdict.needs_rollback and target and not is_rehearsal(stack):
        return _roll_back(inputs, stored, target, verdict)
    return _build_outcome(inputs, stored, verdict)


def _roll_back(
    inputs: ReconcileInput, stored: Versioned[StackRevision], target: StackRevision, verdict: Verdict
) -> Transaction:
    planned = rollback.plan_rollback(inputs.state, inputs.observed, target, inputs.now)
    if planned.services == stored.value.services:  # all that has changed must stay
        return _build_outcome(inputs, stored, verdict, planned.notes)
    try:
        return rollback.build_rollback(inputs.state, planned, inputs.now, verdict.reason)
    except AdmissionError as error:
        note = f"it cannot be rolled back to revision {target.number}: {error}"[:REASON_CHARS_MAX]
        return _build_outcome(inputs, stored, verdict, (note,))


def _build_outcome(
    inputs: ReconcileInput, stored: Versioned[StackRevision], verdict: Verdict, notes: tuple[str, ...] = ()
) -> Transaction:
    revision = stored.value
    return stored.build_update(
        f"revision {revision.number} of {revision.stack} is {verdict.outcome}",
        outcome=verdict.outcome,
        reason=verdict.reason[:REASON_CHARS_MAX],
        ended_at=0.0 if verdict.outcome is RevisionOutcome.ROLLING else inputs.now,
        notes=notes or revision.notes,
        pending=PendingStep.NONE,
        operations=(),
    )


def _advance_pending(inputs: ReconcileInput, stored: Versioned[StackRevision]) -> Transaction | None:
    state, revision = inputs.state, stored.value
    if revision.pending is PendingStep.STOP:
        is_overdue = inputs.now - state.stacks[revision.stack].value.deployed_at > STOP_WAIT_S
        may_run = any(_may_still_write(inputs, revision.stack, task.value) for task in state.tasks.values())
        return _build_start(inputs, stored) if is_overdue or not may_run else None
    operations = _find_operations(state, revision)
    error = next((operation.error for operation in operations if operation.step is OperationStep.FAILED), "")
    if len(operations) < len(revision.operations):
        error = "its volume operation is no longer known"
    if revision.pending is PendingStep.RESTORE:
        return _fail_restore(inputs, stored, error) if error else _advance_restore(inputs, stored, operations)
    if revision.outcome is RevisionOutcome.FAILED:
        history = state.stack_revisions[revision.stack].values()
        previous = max((other.value for other in history if other.value.applied_at), key=lambda other: other.number)
        return _roll_back(inputs, stored, previous, Verdict(RevisionOutcome.FAILED, revision.reason))
    if error:
        return _fail_snapshot(stored, error)
    if not operations:
        return _start_snapshots(inputs, stored)
    return _build_start(inputs, stored) if all(operation.is_finished for operation in operations) else None


def _start_snapshots(inputs: ReconcileInput, stored: Versioned[StackRevision]) -> Transaction | None:
    try:
        snapshots = list(_build_snapshots(inputs, stored.value))
    except AdmissionError as error:
        waits_since = max(stored.value.created_at, inputs.clock_jumped_at, *_list_move_times(inputs, stored.value))
        return _fail_snapshot(stored, str(error)) if inputs.now - waits_since > SNAPSHOT_WAIT_S else None
    record = stored.build_update(operations=tuple(snapshot.operation.id for snapshot in snapshots))
    reason = f"snapshot before revision {stored.value.number} of {stored.value.stack}"
    return merge_all([record, *(snapshot.transaction for snapshot in snapshots)], reason)


def _list_move_times(inputs: ReconcileInput, revision: StackRevision) -> Iterator[float]:
    """Yield until when the stack's volumes were last being moved or converted, which may take any time."""
    for operation in (stored.value for stored in inputs.state.volume_operations.values()):
        is_move = operation.kind is OperationKind.MOVE and operation.step is not OperationStep.FAILED
        if is_move and operation.stack == revision.stack:
            yield operation.step_since if operation.is_finished else inputs.now


def _check_conversions(state: ClusterState, revision: StackRevision) -> None:
    """Raise `AdmissionError` until the volumes are on btrfs as declared. Their restart would cut off a migration."""
    pending = list_pending_conversions(state, list_services(state, revision.stack))
    if name := min(pending & revision.snapshots.keys(), default=""):
        failures = find_failures(state, OperationKind.MOVE, state.volumes[name].value)
        cause = f": {failures[-1].error}" if failures else ""
        raise rollback.refuse(revision.stack, f"has the volume {name}, which is not converted to btrfs yet{cause}")


def _build_snapshots(inputs: ReconcileInput, revision: StackRevision) -> Iterator[NewOperation]:
    """Yield one operation for each node, so that a database and the files beside it are from the same instant."""
    _check_conversions(inputs.state, revision)
    by_node = defaultdict[NodeId | None, list[str]](list)
    for name in revision.snapshots:
        stored = inputs.state.volumes.get(name)
        by_node[stored.value.node if stored else None].append(name)
    for names in by_node.values():
        yield build_snapshot(inputs, names, revision.snapshots[names[0]].name, is_temporary=True)


def _fail_snapshot(stored: Versioned[StackRevision], error: str) -> Transaction:
    remedy = "so nothing was started; --no-snapshot deploys without one"
    reason = f"the snapshot before the deploy has failed, {remedy}: {error}"[:REASON_CHARS_MAX]
    return stored.build_update(reason, outcome=RevisionOutcome.FAILED, reason=reason, snapshots={})


def _advance_restore(
    inputs: ReconcileInput, stored: Versioned[StackRevision], operations: Sequence[VolumeOperation]
) -> Transaction | None:
    step = advance_jointly(inputs, operations)
    if step is None or operations[0].step is not OperationStep.STOPPING:
        return step
    refs = (operation.next_ref(ref) for operation in operations for ref in operation.volumes)
    replaced = {ref.name: SnapshotRef(volume=ref.id, name=f"{REPLACED_SNAPSHOT_PREFIX}{ref.epoch}") for ref in refs}
    revision = stored.value.model_copy(update={"snapshots": replaced})
    try:
        return rollback.build_rollback(inputs.state, revision, inputs.now, "its data was restored").merge(step)
    except AdmissionError as error:
        return _fail_restore(inputs, stored, str(error))


def _fail_restore(inputs: ReconcileInput, stored: Versioned[StackRevision], error: str) -> Transaction:
    """End a rollback with data. The next pass cancels its other operations."""
    reason = f"the data was not restored, so nothing has changed: {error}"
    return _build_outcome(inputs, stored, Verdict(RevisionOutcome.FAILED, reason))


def _build_start(inputs: ReconcileInput, stored: Versioned[StackRevision]) -> Transaction:
    reason = f"revision {stored.value.number} of {stored.value.stack} starts"
    record = stored.build_update(reason, pending=PendingStep.NONE, operations=(), applied_at=inputs.now)
    return record.merge(build_hold_release(inputs.state, stored.value.stack, inputs.now))


def _may_still_write(inputs: ReconcileInput, stack: StackName, task: Task) -> bool:
    """Return whether a service's task from before a restore may be running. One on a silent node is not awaited."""
    if stack_of(task.service) != stack or task.run or task.final_exit_code is not None:
        return False
    status = inputs.observed.status(task.node, task.id)
    has_ended = status is not None and status.phase in (Phase.STOPPED, Phase.EXITED)
    return not has_ended and is_available(inputs, task.node)


def _find_operations(state: ClusterState, revision: StackRevision) -> list[VolumeOperation]:
    return [state.volume_operations[id_].value for id_ in revision.operations if id_ in state.volume_operations]
