"""The leader advances operations from the nodes' reports.

The leader keeps nothing in memory, so a new one continues where the last one stopped. Reports may be old, but each
names its operation and step, and stays true until the operation ends: a sealed source stays sealed, and a complete copy
stays complete.
"""

from collections.abc import Sequence
from contextlib import AbstractContextManager

from msgspec import Struct, field

from swarmlet.errors import escape_unprintable
from swarmlet.features.volumes.core.confirmation import is_within_max_lag
from swarmlet.features.volumes.core.operations import (
    build_failure,
    build_step,
    build_success,
    find_set_operations,
    spares_confirmed_writes,
    volumes_of,
)
from swarmlet.model.gated_volumes import has_only_routes, list_promotable_nodes
from swarmlet.model.ids import NodeId, stack_of
from swarmlet.model.objects import NODES, Task
from swarmlet.model.snapshot_names import SnapshotKind, find_snapshot_kind
from swarmlet.model.transaction import RevisionPrecondition, Transaction, merge_all
from swarmlet.model.volume_claims import tasks_using, writes_to
from swarmlet.model.volumes import (
    CopyReport,
    CopyRole,
    DataLoss,
    OperationKind,
    OperationStep,
    RestoreSourceKind,
    Volume,
    VolumeOperation,
)
from swarmlet.workloads.controllers.dependency_status import ORDER_WAIT_S, map_dependents
from swarmlet.workloads.controllers.isolation import isolate_object
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.volumes.companions import list_databases_of
from swarmlet.workloads.controllers.volumes.data_nodes import (
    has_role,
    is_available,
    is_lost,
    is_missing,
    live_report,
    node_name,
)
from swarmlet.workloads.controllers.volumes.fencing import check_fencing

RESPONSE_TIMEOUT_S = 120.0
"""How long a node may take to begin its part, an upload to arrive, or a task to stop after its own timeout."""
BLOCKED_GRACE_S = 20.0
"""How long an operation that has already stopped its tasks waits for the agent on its target to restart."""
SHARED_OUTAGE_WAIT_S = 300.0
"""How long a failover waits for a primary that may only be the last to boot after an outage of several hosts."""
CLOCK_SLACK_S = 60.0
"""Widens a loss window that has to be derived from the former primary's clock."""


class Decisions(Struct):
    """Independent transactions to propose, and the problems that need an operator."""

    transactions: list[Transaction] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    wake_at: list[float] = field(default_factory=list)
    """Wall-clock times at which a lease expires, so that a failover does not wait for the next regular pass."""
    faults: dict[str, Exception] = field(default_factory=dict)
    """Unexpected exceptions, by the volume or operation for which they were raised."""

    def isolate(self, subject: str) -> AbstractContextManager[None]:
        """Return a context in which an unexpected exception fails only this object."""
        return isolate_object(subject, self.transactions, self.faults)


def advance_operations(inputs: ReconcileInput, decisions: Decisions) -> None:
    """Add the next transaction of each operation that can proceed or must fail."""
    for _, stored in sorted(inputs.state.volume_operations.items()):
        operation = stored.value
        if operation.is_finished:
            continue
        with decisions.isolate(f"operation {operation.id}"):
            progress = _Progress(inputs, operation, decisions)
            step = progress.decide()
            if step and not progress.has_failed:
                if operation.is_joint:
                    # It must succeed in the same transaction as its partners, so it is left to `advance_jointly`.
                    step = None
                elif len(operation.set_nodes) > 1:
                    # The first operation of a set advances all of them.
                    partners = find_set_operations(inputs.state, operation.set_id)
                    step = advance_jointly(inputs, partners) if operation.id == partners[0].id else None
            if step:
                decisions.transactions.append(step)


def is_prepared(inputs: ReconcileInput, operations: Sequence[VolumeOperation]) -> bool:
    """Return whether the joint operations of a set of snapshots have all copied the bulk of their data.

    It is false again for a moment after an agent has restarted.
    """
    return all(_Progress(inputs, operation, Decisions()).is_prepared() for operation in operations)


def advance_jointly(inputs: ReconcileInput, operations: Sequence[VolumeOperation]) -> Transaction | None:
    """Return the transaction that takes unfinished joint operations to their next step, once all of them can."""
    steps = []
    for operation in operations:
        progress = _Progress(inputs, operation, Decisions())
        step = progress.decide()
        if step is None or progress.has_failed:
            return None
        steps.append(step)
    return merge_all(steps, steps[0].reason)


def find_awaited_database(inputs: ReconcileInput, failover: VolumeOperation) -> Volume | None:
    """Return the lost database that must fail over before some files do.

    Otherwise the primary could return in between, and its database would keep rows whose files no replica has got.
    """
    if failover.is_forced:
        return None
    for volume in volumes_of(inputs.state, failover):
        for database in list_databases_of(inputs.state, volume):
            is_intact = has_role(inputs, database.node, database, CopyRole.PRIMARY)
            if database.node == failover.source and not is_intact:
                return database
    return None


class _Progress:
    """Decides the next step of one unfinished operation, in one pass of the controller."""

    def __init__(self, inputs: ReconcileInput, operation: VolumeOperation, decisions: Decisions) -> None:
        self._inputs = inputs
        self._operation = operation
        self._decisions = decisions
        self._state = inputs.state
        self._now = inputs.now
        self._volumes = volumes_of(inputs.state, operation)
        self.has_failed = False
        self._is_cancelled = False
        # A clock jump restarts the timeouts, which it would otherwise expire at once.
        self._elapsed_s = inputs.now - max(operation.step_since, inputs.clock_jumped_at)

    def decide(self) -> Transaction | None:
        """Return the transaction that advances, completes or fails the operation, or None if it must wait."""
        operation = self._operation
        if operation.kind is OperationKind.DELETE:
            return self._decide_deletion()
        if tuple(volume.ref for volume in self._volumes) != operation.volumes:
            # The snapshot of a backup gives way, which is no fault.
            self._is_cancelled = find_snapshot_kind(operation.snapshot) is SnapshotKind.BACKUP
            return self._fail("its volumes were changed by another request")
        if error := self._find_reported_error() or self._find_partner_error():
            return self._fail(error)

        step = self._decide_failover() if operation.kind is OperationKind.FAILOVER else self._decide_copying()
        # Obstacles come second, so that a finished copy is committed even if its source has been lost since.
        if step is None and (obstacle := self._find_obstacle()):
            return self._fail(obstacle)

        # The decision depends on which of the two nodes are up, so it commits only if their records are unchanged.
        keys = (NODES + operation.source, NODES + operation.target)
        nodes_unchanged = (RevisionPrecondition(key, self._state.revision_of(key)) for key in keys)
        return step.with_preconditions(*nodes_unchanged) if step else None

    def is_prepared(self) -> bool:
        """Return whether a snapshot has nothing left to do before its capture."""
        operation = self._operation
        if operation.step in (OperationStep.PREPARING, OperationStep.STOPPING):
            return self._has_completed(operation.target, operation.step)
        return operation.step is not OperationStep.FAILED

    def _decide_deletion(self) -> Transaction | None:
        """Complete a deletion once no available node reports a copy."""
        for node in self._inputs.observed.nodes.values():
            if is_available(self._inputs, node.id) and any(ref.id in node.volumes for ref in self._operation.volumes):
                return None
        return self._succeed()

    def _decide_copying(self) -> Transaction | None:
        """Return the transaction that advances or completes a move, a restore or a snapshot; None while it must wait.

        The steps are PREPARING (copy while the tasks run), STOPPING (the source stops the tasks and "seals" its copy
        against new mounts) and FINALIZING (copy the last changes). No task has to stop for a snapshot, so CAPTURING
        takes the place of the last two, unless its volumes are locked.
        """
        operation = self._operation
        match operation.step:
            case OperationStep.PREPARING if self._has_completed(operation.target, OperationStep.PREPARING):
                if operation.kind is OperationKind.SNAPSHOT:
                    return self._go_to(OperationStep.CAPTURING)
                # No task has to stop for volumes that have never been mounted.
                is_new = not any(volume.is_provisioned for volume in self._volumes)
                return self._succeed() if is_new else self._go_to(OperationStep.STOPPING)
            case OperationStep.STOPPING if operation.kind is OperationKind.RESTORE and not operation.converts_database:
                # The target has the restored data once it has completed PREPARING. A target that is also the source
                # goes on to report STOPPING as completed.
                is_ready = self._has_completed(operation.target, OperationStep.PREPARING, OperationStep.STOPPING)
                # A lost source cannot confirm that its tasks have stopped. That is acceptable, because its data is
                # being replaced, and the new epoch keeps that data from being used again.
                if is_lost(self._inputs, operation.source, grace_s=0):
                    return self._succeed() if self._is_fenced(is_forced=True) and is_ready else None
                return self._succeed() if self._is_source_sealed() and is_ready else None
            case OperationStep.STOPPING if self._is_source_sealed():
                return self._go_to(OperationStep.FINALIZING)
            case OperationStep.FINALIZING | OperationStep.CAPTURING if self._has_completed(
                operation.target, operation.step
            ):
                return self._succeed()
        return None

    def _decide_failover(self) -> Transaction | None:
        """Return a failover's next transaction, or None while it must wait.

        A failover fences the primary, waits for the target, checks the loss of writes, and then commits.
        """
        inputs = self._inputs
        operation = self._operation
        # Abort at any step if the primary returns with its data, because it has writes that the replica lacks.
        for volume in self._volumes:
            report = live_report(inputs, operation.source, volume)
            if report is not None and report.role is not CopyRole.MISSING:
                return self._fail(f"the primary {self._name(operation.source)} is back, so no writes were lost")

        if operation.step is OperationStep.STOPPING:
            return self._go_to(OperationStep.FINALIZING) if self._is_fenced(is_forced=operation.is_forced) else None
        if not self._has_completed(operation.target, OperationStep.FINALIZING):
            return None

        reports = self._reports(operation.target)
        # A group's replicas are all from one instant, so the age from any report that has one applies to all.
        age_s = min((report.replica_age_s for report in reports if report.replica_age_s is not None), default=None)
        if not operation.is_forced and (refusal := self._find_excessive_loss(age_s)):
            return self._fail(refusal)

        # A replica that is old or has restarted shared the outage, so the primary is likely to return with every write.
        is_recent = age_s is not None and all(age_s <= volume.options.max_lag_s for volume in self._volumes)
        may_return = not all(is_missing(inputs, volume) for volume in self._volumes)
        if not (operation.is_forced or is_recent) and may_return and self._elapsed_s < SHARED_OUTAGE_WAIT_S:
            self._decisions.wake_at.append(self._now + SHARED_OUTAGE_WAIT_S - self._elapsed_s)
            return None

        # If only the agent is away, wait for it a while: after a restart or a reboot it returns with all its data.
        skips_grace_period = operation.is_forced or self._state.is_down(operation.source)
        grace_s = 0.0 if skips_grace_period else inputs.settings.agent_grace_s
        is_primary_lost = is_lost(inputs, operation.source, grace_s)
        # Keep waiting, unless the primary is lost, or is up but reports all its data as missing.
        is_data_gone = is_primary_lost or all(is_missing(inputs, volume) for volume in self._volumes)
        if not is_data_gone or find_awaited_database(inputs, operation):
            return None

        losses = {}
        for volume, report in zip(self._volumes, reports, strict=True):
            if loss := self._find_loss(volume, report, age_s):
                losses[volume.name] = loss
        return build_success(self._state, operation, self._now, losses)

    def _find_excessive_loss(self, age_s: float | None) -> str:
        """Return why a replica of this age is too old for an automatic failover, or "" if it is recent enough."""
        for volume in self._volumes:
            # The primary may have given up on the replica since the failover began.
            if self._operation.target not in list_promotable_nodes(self._state, volume):
                return (
                    f"the replica on {self._name(self._operation.target)} may lack acknowledged writes:"
                    f" bring {self._name(volume.node)} back, or run 'swarmlet volume promote {volume.name}'"
                )
            # The clients of a published port would lose commits, so such a stack waits for its primary without a limit.
            is_covered = has_only_routes(self._state, volume.stack)
            if is_covered and is_within_max_lag(self._state, volume, self._operation.target):
                continue
            limit_s = volume.options.max_lag_s
            if age_s is None or age_s > limit_s:
                amount = "an unknown amount of writes" if age_s is None else f"up to {age_s:.0f} s of writes"
                return (
                    f"the replica on {self._name(self._operation.target)} lacks {amount}, and max_lag is {limit_s:g} s:"
                    f" bring {self._name(volume.node)} back, or run 'swarmlet volume promote {volume.name}'"
                )
        return ""

    def _find_loss(self, volume: Volume, report: CopyReport, age_s: float | None) -> DataLoss | None:
        """Return the time window of the writes that the failover loses in a volume, or None if it loses none."""
        fenced_at = self._operation.step_since  # the current step, FINALIZING, began once the primary was fenced
        # An operator may promote ("adopt") data that the target already has, instead of a replica.
        adopted_epoch = self._operation.adopted.get(volume.name)
        if adopted_epoch is not None and adopted_epoch >= volume.epoch:
            return None  # the target has the current data, on the former primary's own disk
        if adopted_epoch is not None:
            since = volume.created_at  # the data is from an earlier epoch, whose end is not recorded
        elif age_s is None:
            # Only the former primary's clock tells the replica's age, so widen the window to allow for clock skew.
            since = min(report.synced_at, fenced_at) - CLOCK_SLACK_S
        else:
            since = fenced_at - age_s
        spares_writes = spares_confirmed_writes(self._state, volume, self._operation)
        return DataLoss(since=since, until=fenced_at, former_node=volume.node, spares_confirmed_writes=spares_writes)

    def _is_fenced(self, *, is_forced: bool) -> bool:
        """Return whether no task can still write on the lost primary.

        An unreachable task without a lease may run forever. `is_forced` means that the operator vouches for its end.
        """
        fencing = check_fencing(self._inputs, self._volumes)
        if fencing.recheck_at is not None:
            self._decisions.wake_at.append(fencing.recheck_at)
        unfenced_writers = [id_ for id_ in fencing.unreachable if self._is_writer(self._state.tasks[id_].value)]
        # `fencing.pending` are the tasks that are certain to stop soon. They may write until then, so even a forced
        # operation waits for them.
        return not fencing.pending and (is_forced or not unfenced_writers)

    def _is_writer(self, task: Task) -> bool:
        return any(ref in task.volumes.values() and writes_to(task, ref.id) for ref in self._operation.volumes)

    def _is_source_sealed(self) -> bool:
        """Return whether the source reports that its tasks have stopped and its copies can no longer be mounted."""
        return self._has_completed(self._operation.source, OperationStep.STOPPING)

    def _has_completed(self, node: NodeId, *steps: OperationStep) -> bool:
        """Return whether a node reports one of the steps as completed for every volume of the operation."""
        reports = self._reports(node)
        # Count the reports, because `all` is also true for a node that has sent none.
        return len(reports) == len(self._volumes) and all(report.completed_step in steps for report in reports)

    def _reports(self, node: NodeId) -> list[CopyReport]:
        """Return an available node's reports about this operation, at most one for each volume."""
        reports = []
        for volume in self._volumes:
            report = live_report(self._inputs, node, volume)
            # A report about an earlier operation may name the same step.
            if report and report.operation == self._operation.id:
                reports.append(report)
        return reports

    def _find_reported_error(self) -> str:
        for node in (self._operation.target, self._operation.source):
            for report in self._reports(node):
                if report.error:
                    return f"on {self._name(node)}: {escape_unprintable(report.error)}"
        return ""

    def _find_partner_error(self) -> str:
        """Return why the operation's set of snapshots cannot be complete, or "" if it still can."""
        operation = self._operation
        if len(operation.set_nodes) <= 1:
            return ""
        partners = find_set_operations(self._state, operation.set_id)
        for partner in partners:
            if partner.step is OperationStep.FAILED:
                self._is_cancelled = partner.is_cancelled
                return partner.error
        return "a part of its set is no longer known" if len(partners) < len(operation.set_nodes) else ""

    def _find_obstacle(self) -> str:
        """Return why an operation that is waiting will not complete; empty if it still may."""
        inputs = self._inputs
        operation = self._operation
        # An operation that has stopped its tasks waits only briefly for its target, since the service is down.
        grace_s = BLOCKED_GRACE_S if operation.blocks_tasks else inputs.settings.agent_grace_s
        if is_lost(inputs, operation.target, grace_s):
            return f"{self._name(operation.target)} was lost: try again when it is back, or choose another node"

        # Find the node from which the operation still has to read data, if there is one.
        data_node = None
        restore_from = operation.restore_from
        if operation.kind in (OperationKind.MOVE, OperationKind.SNAPSHOT):
            data_node = operation.source
        elif restore_from and operation.step is OperationStep.PREPARING:
            data_node = restore_from.node  # empty unless the restore reads a snapshot
        if data_node and is_lost(inputs, data_node, inputs.settings.agent_grace_s):
            return f"{self._name(data_node)}, which has the data, was lost: try again when it is back"
        return self._find_timeout() if self._elapsed_s >= RESPONSE_TIMEOUT_S else ""

    def _find_timeout(self) -> str:
        """Return which party has failed to respond within `RESPONSE_TIMEOUT_S`, or "" if the wait should go on."""
        operation = self._operation
        reports = self._reports(self._operation.target)
        if operation.step is OperationStep.STOPPING:
            tasks = tasks_using(self._state, (ref.name for ref in operation.volumes))
            stop_timeout_s = max((task.template.stop_timeout_s for task in tasks), default=0)
            # Their stops may first wait for other services (`controllers.stop_order`).
            stacks = {stack_of(task.service) for task in tasks}
            order_wait_s = ORDER_WAIT_S if map_dependents(self._state, stacks) else 0.0
            if self._elapsed_s < RESPONSE_TIMEOUT_S + order_wait_s + stop_timeout_s:
                return ""
            return f"the tasks on {self._name(operation.source)} are not known to have stopped: see 'swarmlet ps'"

        target = self._inputs.observed.nodes.get(operation.target)
        is_past_startup = target is not None and target.facts is not None and not target.facts.is_new
        if not is_available(self._inputs, operation.target) or not is_past_startup:
            return ""  # the target is away or has just started, so its reports may still arrive
        if len(reports) < len(self._volumes):
            return f"{self._name(operation.target)} did not begin its part: see its agent's log"
        is_upload = operation.restore_from is not None and operation.restore_from.kind is RestoreSourceKind.UPLOAD
        return "the upload did not arrive" if is_upload and not any(report.copied_bytes for report in reports) else ""

    def _name(self, node: NodeId) -> str:
        return node_name(self._state, node)

    def _go_to(self, step: OperationStep) -> Transaction:
        return build_step(self._state, self._operation, step, self._now)

    def _succeed(self) -> Transaction:
        return build_success(self._state, self._operation, self._now)

    def _fail(self, error: str) -> Transaction:
        self.has_failed = True
        return build_failure(self._state, self._operation, error, self._now, is_cancelled=self._is_cancelled)
