"""A node's decisions about its copy of one volume: what to do next, when to retry, and what to report.

Decisions follow from the assignment and the disk, so an agent that restarts resumes by itself. Callers must use
committed state that is at least as new as the agent's start, and read the disk after that state.

Data is deleted in only three cases: its volume was deleted, a move has committed and its target is the active primary,
or it is a replica or an incoming copy that is no longer needed. Any other outdated data becomes a snapshot.
"""

import math
from enum import Enum, auto
from typing import NamedTuple

from msgspec import Struct

from swarmlet._util.backoff import Backoff
from swarmlet.features.volumes.core.assignments import Assignment
from swarmlet.features.volumes.core.operations import ERROR_CHARACTERS_MAX
from swarmlet.features.volumes.core.points import list_points
from swarmlet.features.volumes.storage.copies import CREATE, Copy, SyncSnapshot
from swarmlet.model.snapshot_names import SnapshotKind, find_snapshot_kind
from swarmlet.model.volumes import (
    CopyReport,
    CopyRole,
    OperationKind,
    OperationStep,
    RestoreSourceKind,
    Volume,
    VolumeOperation,
)

RETRY_BACKOFF = Backoff(0.5, 30.0)
ATTEMPTS_MAX = 6
"""Failures in a row after which a node gives up an operation, or reports that replication is failing."""
DISK_FULL = ("No space left on device", "Disk quota exceeded")
"""Error texts after which an operation is given up at once."""
SNAPSHOTS_REPORTED_MAX = 200


class ActionKind(Enum):
    """Something that a node does to its copy."""

    DELETE = auto()
    ACTIVATE = auto()
    """Make the incoming copy of a committed operation the primary."""
    ADOPT = auto()
    """Make this node's data of an earlier epoch the primary, because an operator has promoted it."""
    SEAL = auto()
    """Mark the copy on disk as not mountable."""
    UNSEAL = auto()
    """Make a sealed primary mountable again."""
    DISCARD_INCOMING = auto()
    DISCARD_SNAPSHOT = auto()
    """Delete what a failed operation has taken of a snapshot."""
    DISCARD_MOVED_DATA = auto()
    KEEP_DIVERGED_DATA = auto()
    """Turn outdated data, which may have writes that the new primary lacks, into a snapshot."""
    DISCARD_SYNC_SNAPSHOTS = auto()
    REPLICATE = auto()
    """Fetch a new snapshot of the group from the primary."""
    COPY = auto()
    """Copy the data for a move once. The final pass runs after the tasks have stopped."""
    STAGE_REPLICA = auto()
    """Turn the replica into the incoming copy of a failover."""
    FILL = auto()
    """Fill the incoming copy of a restore. For an upload, only create it."""
    SNAPSHOT = auto()
    """Prepare the snapshots of all volumes of the operation. The final pass captures them at one instant."""


class Action(Struct, frozen=True):
    """An action on a copy. One in progress is cancelled as soon as the planner returns a different one."""

    kind: ActionKind
    epoch: int = 0
    """The volume's committed epoch."""
    name: str = ""
    """The id of the operation, or the name of the snapshot to discard."""
    is_final: bool = False


class CopyFacts(Struct, frozen=True):
    """The desired and the actual state of a node's copy of one volume, from which `CopyPlanner` picks an action."""

    assignment: Assignment
    copy: Copy | None
    """The copy on this node's disk, if there is one."""
    is_mounted: bool
    """A container on this node may be using the volume."""
    promotable: SyncSnapshot | None = None
    """The newest replicated snapshot that all volumes of `assignment.group` have. A failover would promote it."""
    have_writers_started: bool = False
    """The tasks that write to the volume have become ready."""


class _ReplicaFetch(NamedTuple):
    """A successful fetch of a snapshot from the primary."""

    epoch: int
    requested_at: float
    """When this node requested the snapshot, plus any time that the primary waited. It took the snapshot later."""


class CopyPlanner:
    """The planner for one copy. Times are from a monotonic clock that includes suspension."""

    def __init__(self) -> None:
        self._precopied_operation_id = ""
        """The move or snapshot whose data this node has copied while the tasks were still running."""
        self._abandoned_operation_id = ""
        """An operation that this node cannot complete. `_abandon_reason` says why."""
        self._abandon_reason = ""
        self._failed_action: Action | None = None
        self._failure_count = 0
        self._error = ""
        self._retry_at = 0.0
        self._last_fetch: _ReplicaFetch | None = None
        self._measured_failover_id = ""
        """The failover for which `_replica_age_s` was measured."""
        self._replica_age_s: float | None = None
        self._reported_sync: SyncSnapshot | None = None

    def plan(self, facts: CopyFacts) -> Action | None:
        """Return the next action on the copy, or None if it needs none. `due_at` says when to start the action."""
        assignment = facts.assignment
        copy = facts.copy
        volume = facts.assignment.volume
        if volume is None:
            # An unknown volume is not a deleted one: the cluster state may have been restored from a backup.
            return Action(ActionKind.DELETE) if assignment.is_deleted and copy and not facts.is_mounted else None

        # A change of role comes first, so that making the copy unmountable never waits for a cleanup or a transfer.
        action = None
        if copy:
            action = _plan_role(assignment, volume, copy) or _plan_cleanup(assignment, volume, copy)
        if action is None and assignment.operation and self._abandoned_operation_id != assignment.operation.id:
            action = self._plan_operation(assignment, volume, assignment.operation, copy)
        if action is not None:
            return action

        # With nothing else to do, fetch a new snapshot from the primary if this node is a replica.
        operation = assignment.operation
        # Once the tasks are being stopped, an operation's target must not change the replica that it will promote.
        must_keep_replica = operation is not None and operation.target == assignment.node and operation.blocks_tasks
        # The first volume of a group fetches the snapshots of all, so that they are from one instant.
        replicated_group = find_replicated_group(assignment)
        is_first_of_group = bool(replicated_group) and replicated_group[0] == volume
        if is_first_of_group and not must_keep_replica:
            # A volume is not replicated during its service's first start. After a failover, the image's entry point
            # would take the half-initialized directory for a finished one.
            is_ready = assignment.is_primary_active and not assignment.is_initializing
            return Action(ActionKind.REPLICATE, volume.epoch) if is_ready else None
        return None

    def due_at(self, action: Action, assignment: Assignment) -> float:
        """Return the earliest time at which to start an action, which is 0 if it need not wait."""
        if action == self._failed_action:
            return self._retry_at
        if action.kind is ActionKind.REPLICATE and assignment.volume and self._last_fetch and not assignment.is_gated:
            epoch, requested_at = self._last_fetch
            group = (assignment.volume, *find_replicated_group(assignment))
            interval_s = min(member.options.sync_interval_s for member in group)
            # The first fetch of a new epoch is due at once.
            return requested_at + interval_s if epoch == action.epoch else 0.0
        return 0.0

    def record_success(self, action: Action, started_at: float) -> None:
        """Record that an action has completed."""
        self._failed_action = None
        self._failure_count = 0
        self._error = ""
        if action.kind is ActionKind.REPLICATE:
            self._last_fetch = _ReplicaFetch(action.epoch, started_at)
        elif action.kind is ActionKind.DISCARD_SYNC_SNAPSHOTS:
            self._last_fetch = None
        elif action.kind in (ActionKind.COPY, ActionKind.SNAPSHOT):
            self._precopied_operation_id = action.name

    def record_failure(
        self, action: Action, assignment: Assignment, error: str, now: float, *, is_permanent: bool = False
    ) -> None:
        """Record that an action has failed, and give up the operation if it keeps failing."""
        self._failure_count = self._failure_count + 1 if action == self._failed_action else 1
        # Never give up while another node is unreachable: the leader decides when a node is lost. The count stops at
        # half the limit, which leaves some attempts for when the node returns.
        if action.kind in (ActionKind.COPY, ActionKind.FILL, ActionKind.SNAPSHOT) and not assignment.is_peer_alive:
            self._failure_count = min(self._failure_count, ATTEMPTS_MAX // 2)
        self._failed_action = action
        self._error = error
        self._retry_at = now + RETRY_BACKOFF.delay_s(self._failure_count)

        is_hopeless = self._failure_count >= ATTEMPTS_MAX or is_permanent or any(text in error for text in DISK_FULL)
        # Replication is not part of the operation, so its failure does not end the operation.
        if is_hopeless and assignment.operation and action.kind is not ActionKind.REPLICATE:
            self.give_up(assignment.operation.id, error)

    def give_up(self, operation: str, error: str) -> None:
        """Stop working on an operation, and report why. The leader then fails it."""
        self._abandoned_operation_id = operation
        self._abandon_reason = error

    def report(self, facts: CopyFacts, now: float) -> CopyReport | None:
        """Return the report on the copy, without sizes; None if there is nothing to report."""
        assignment = facts.assignment
        operation = assignment.operation
        copy = facts.copy
        role = _find_role(assignment, copy)
        if role is None:
            return None
        error = self._find_error(facts, role)

        fields: dict[str, object] = {}
        if operation:
            fields = {"operation": operation.id, "completed_step": self._find_completed_step(facts, operation)}
            if operation.kind is OperationKind.FAILOVER and operation.step is OperationStep.FINALIZING:
                fields["replica_age_s"] = self._measure_replica_age(facts, operation, now)

        if copy:
            # Periodic snapshots ("points") are reported only by their times, which keeps the report small.
            named = [info for info in copy.snapshots if find_snapshot_kind(info.name) is not SnapshotKind.POINT]
            named.sort(key=lambda info: info.created_at)
            fields |= {
                "epoch": copy.epoch,
                "has_data": copy.has_data and copy.role is not CopyRole.MISSING,
                "snapshots": tuple(named[-SNAPSHOTS_REPORTED_MAX:]),
                "points": tuple(sorted(math.ceil(info.created_at) for info in list_points(copy.snapshots))),
                # The leader needs this only once, to mark a new volume as initialized.
                "have_writers_started": facts.have_writers_started and assignment.is_initializing,
            }

        if role is CopyRole.REPLICA and (promotable := facts.promotable):
            # A replica reports the epoch of the snapshot that a failover would promote, instead of the copy's own.
            reported = self._throttle_sync(assignment, promotable)
            fields |= {"epoch": promotable.epoch, "synced_at": reported.created_at, "sync_sequence": reported.sequence}
        elif role is CopyRole.REPLICA:
            # The replica has no snapshot in common with the rest of its group, so it cannot be promoted.
            role = CopyRole.STALE
        return CopyReport.model_validate({"role": role, "error": error[:ERROR_CHARACTERS_MAX], **fields})

    def _find_error(self, facts: CopyFacts, role: CopyRole) -> str:
        """Return the error to report, or an empty string."""
        volume = facts.assignment.volume
        operation = facts.assignment.operation
        # Repeated failures matter only while the failed action is still the one to do.
        is_failing = self._failure_count >= ATTEMPTS_MAX and self._failed_action == self.plan(facts)
        error = self._error if is_failing else ""
        if facts.copy and not error:
            error = facts.copy.error
        if role is CopyRole.MISSING and volume and not error:
            error = f"this node has no data of volume {volume.name} at epoch {volume.epoch}"
        if operation is None:
            return error

        # The leader fails an operation on any reported error, so report only an error that prevents the operation.
        if self._abandoned_operation_id == operation.id:
            return self._abandon_reason
        operation_reads_data = operation.kind in (OperationKind.MOVE, OperationKind.SNAPSHOT)
        return error if operation_reads_data and role is CopyRole.MISSING else ""

    def _plan_operation(
        self, assignment: Assignment, volume: Volume, operation: VolumeOperation, copy: Copy | None
    ) -> Action | None:
        """Return the next action for an operation whose target is this node, or None if there is nothing to do."""
        if operation.target != assignment.node or _is_staged(operation, volume, copy):
            return None
        if operation.kind is OperationKind.FAILOVER:
            return Action(ActionKind.STAGE_REPLICA, volume.epoch, operation.id)

        if operation.converts_database and operation.step is not OperationStep.FINALIZING:
            return None  # a task may still write to the data
        if operation.restore_from:
            has_begun = copy is not None and copy.incoming is not None and copy.incoming.operation == operation.id
            awaits_upload = has_begun and operation.restore_from.kind is RestoreSourceKind.UPLOAD
            # For an upload, FILL only creates the empty incoming copy. The client then sends the data.
            return None if awaits_upload else Action(ActionKind.FILL, volume.epoch, operation.id)

        if operation.kind is OperationKind.SNAPSHOT:
            # The action on the first volume takes the snapshots of all volumes of the operation.
            if operation.volumes[0].id != volume.id:
                return None
            kind = ActionKind.SNAPSHOT
        else:
            kind = ActionKind.COPY

        # Moves and snapshots copy the data while the tasks run, and the last changes while they are stopped or frozen.
        if operation.step in (OperationStep.FINALIZING, OperationStep.CAPTURING):
            return Action(kind, volume.epoch, operation.id, is_final=True)
        needs_pass = operation.step is OperationStep.PREPARING and self._precopied_operation_id != operation.id
        return Action(kind, volume.epoch, operation.id) if needs_pass else None

    def _find_completed_step(self, facts: CopyFacts, operation: VolumeOperation) -> OperationStep | None:
        """Return the step of the operation that this node has finished, which the leader waits for; None if none."""
        assignment = facts.assignment
        copy = facts.copy
        is_target = operation.target == assignment.node
        is_restore = operation.kind is OperationKind.RESTORE and not operation.converts_database
        is_staged = is_target and assignment.volume is not None and _is_staged(operation, assignment.volume, copy)

        if operation.step in (OperationStep.FINALIZING, OperationStep.CAPTURING):
            return operation.step if is_staged else None
        if operation.step is OperationStep.STOPPING and operation.source == assignment.node:
            # The source must first seal its copy, so that no container can start on it. `_plan_role` returns that
            # action until it is done.
            pending_role_change = copy and assignment.volume and _plan_role(assignment, assignment.volume, copy)
            # In a restore within one node, the source is also the target, and must have the restored data too.
            awaits_restored_data = is_restore and is_target and not is_staged
            # Sealing does not end a container that is already running, so `is_mounted` is checked separately.
            is_done = not pending_role_change and not facts.is_mounted and not awaits_restored_data
            return OperationStep.STOPPING if is_done else None
        # The report on a snapshot's first volume speaks for the preparation of all.
        is_first_volume = assignment.volume is not None and assignment.volume.id == operation.volumes[0].id
        if operation.kind is OperationKind.SNAPSHOT and not is_first_volume:
            return OperationStep.PREPARING
        # The target is prepared once it has all the data ("staged"), or has copied it while the tasks were running.
        return OperationStep.PREPARING if is_staged or self._precopied_operation_id == operation.id else None

    def _measure_replica_age(self, facts: CopyFacts, operation: VolumeOperation, now: float) -> float | None:
        """Return an upper bound on the seconds of writes that a failover loses, using only this node's clock.

        The snapshot was taken after this node requested it, and the primary was fenced before this node saw the step
        FINALIZING. The time between those two local events therefore covers every write that the replica lacks.
        """
        # Measure only once: the primary is fenced, so the time that passes from now on loses no writes.
        if self._measured_failover_id != operation.id:
            volume = facts.assignment.volume
            age_s = None
            if self._last_fetch and volume and self._last_fetch.epoch == volume.epoch:
                age_s = now - self._last_fetch.requested_at
            self._measured_failover_id = operation.id
            self._replica_age_s = age_s
        return self._replica_age_s

    def _throttle_sync(self, assignment: Assignment, snapshot: SyncSnapshot) -> SyncSnapshot:
        """Return the snapshot whose time and number to report.

        Every change of a report is gossiped to every node. While replication works, the time therefore advances only in
        steps of a third of the allowed lag.
        """
        is_replication_steady = assignment.is_primary_active and not assignment.operation and not self._failure_count
        min_change_s = assignment.volume.options.max_lag_s / 3 if assignment.volume and is_replication_steady else 0.0
        reported = self._reported_sync
        if reported is None or abs(snapshot.created_at - reported.created_at) >= min_change_s:
            self._reported_sync = reported = snapshot
        return reported


def find_replicated_group(assignment: Assignment) -> list[Volume]:
    """Return the volumes of an assignment's group of which its node should have a replica."""
    return [member for member in assignment.group if assignment.node in member.replica_nodes]


def _plan_role(assignment: Assignment, volume: Volume, copy: Copy) -> Action | None:
    """Return the action that makes the copy mountable or unmountable, as the cluster state requires; None if none."""
    operation = assignment.operation
    if activation := _plan_activation(assignment, volume, copy):
        return activation

    is_current = volume.node == assignment.node and copy.epoch == volume.epoch
    is_blocked = operation is not None and operation.blocks_tasks
    is_outdated = copy.epoch < volume.epoch
    # Sealing makes a primary unmountable: once it has been replaced, or while an operation keeps its tasks stopped.
    if copy.role is CopyRole.PRIMARY and (is_outdated or (is_current and is_blocked)):
        return Action(ActionKind.SEAL, volume.epoch)
    # A sealed copy has the role STALE. Unseal it if it is still the primary when the operation has ended.
    if copy.role is CopyRole.STALE and copy.has_data and is_current and not is_blocked:
        return Action(ActionKind.UNSEAL, volume.epoch)
    return None


def _plan_activation(assignment: Assignment, volume: Volume, copy: Copy) -> Action | None:
    """Return the action that makes this copy the primary, if a committed operation has chosen this node."""
    origin = assignment.origin  # the finished operation that began the volume's current epoch
    incoming = copy.incoming
    if origin is None or volume.node != assignment.node or copy.epoch >= volume.epoch:
        return None
    if incoming and incoming.operation == origin.id and incoming.is_complete:
        return Action(ActionKind.ACTIVATE, volume.epoch, origin.id)
    # The operation may instead have chosen the data that this node already has, identified by its epoch.
    is_adopted = copy.has_data and origin.adopted.get(volume.name) == copy.epoch
    return Action(ActionKind.ADOPT, volume.epoch, origin.id) if is_adopted else None


def _plan_cleanup(assignment: Assignment, volume: Volume, copy: Copy) -> Action | None:
    """Return the next action that removes the remains of a finished operation or of an earlier role."""
    operation = assignment.operation
    origin = assignment.origin
    incoming = copy.incoming
    if copy.epoch > volume.epoch:
        return None  # the cluster state was restored from an older backup, so only an operator can judge this copy
    # An incoming copy is in use if it belongs to the running operation, or to a first mount (`CREATE`).
    running_operation_id = operation.id if operation else None
    if incoming and incoming.operation not in (CREATE, running_operation_id):
        # The incoming copy belongs to an operation that has ended. If that operation committed, this may be the only
        # copy of the current epoch, so it stays until the primary is known to be intact.
        may_have_committed = incoming.is_complete and incoming.epoch == volume.epoch
        may_be_only_copy = may_have_committed and not assignment.is_primary_active
        if not may_be_only_copy:
            return Action(ActionKind.DISCARD_INCOMING, volume.epoch, incoming.operation)

    # An operation releases the snapshots that it has failed to take. That is an action, so that it cannot overlap a
    # later operation that takes the same name. `snapshots.collector` deletes all others.
    for name in copy.partial_snapshots:
        is_being_taken = operation is not None and name == operation.snapshot
        if find_snapshot_kind(name).is_taken_by_operation and not is_being_taken:
            return Action(ActionKind.DISCARD_SNAPSHOT, volume.epoch, name)
    for info in copy.snapshots:
        if info.set_id in assignment.failed_sets:
            return Action(ActionKind.DISCARD_SNAPSHOT, volume.epoch, info.name)

    if not assignment.is_primary_active or (operation and operation.kind is OperationKind.FAILOVER):
        return None  # without an intact primary, an outdated copy may turn out to be the only one
    if copy.has_data and copy.epoch < volume.epoch:
        was_moved = origin is not None and origin.kind is OperationKind.MOVE and origin.source == assignment.node
        # Data may be deleted only if the latest move has copied it. Other outdated data may exist nowhere else.
        is_redundant = was_moved and copy.epoch == volume.epoch - 1
        return Action(ActionKind.DISCARD_MOVED_DATA if is_redundant else ActionKind.KEEP_DIVERGED_DATA, volume.epoch)

    takes_part_in_replication = assignment.node in volume.replica_nodes or (
        assignment.node == volume.node and volume.replica_nodes
    )
    if copy.sync_snapshots and not takes_part_in_replication and operation is None:
        return Action(ActionKind.DISCARD_SYNC_SNAPSHOTS, volume.epoch)
    return None


def _is_staged(operation: VolumeOperation, volume: Volume, copy: Copy | None) -> bool:
    """Return whether the target has everything that the operation needs in order to commit."""
    if copy is None:
        return False
    if operation.kind is OperationKind.SNAPSHOT:
        return any(info.set_id == operation.set_id for info in copy.snapshots)
    if volume.name in operation.adopted:
        # This failover uses data that the node already has, and `adopted` gives the epoch of that data.
        return copy.has_data and copy.role is not CopyRole.MISSING and copy.epoch == operation.adopted[volume.name]
    return copy.incoming is not None and copy.incoming.operation == operation.id and copy.incoming.is_complete


def _find_role(assignment: Assignment, copy: Copy | None) -> CopyRole | None:
    """Return the role to report for the copy, or None to report nothing. It may differ from the role on disk."""
    volume = assignment.volume
    if volume and volume.node == assignment.node and volume.is_provisioned:
        if copy and _plan_activation(assignment, volume, copy):
            return CopyRole.INCOMING  # chosen as the primary, but not yet activated on disk
        is_intact = copy and copy.has_data and copy.role is not CopyRole.MISSING and copy.epoch == volume.epoch
        return CopyRole.PRIMARY if is_intact else CopyRole.MISSING
    if copy and copy.role is CopyRole.REPLICA:
        return CopyRole.REPLICA
    was_primary_or_replica = copy is not None and copy.epoch != 0  # a copy has no epoch until it has been filled
    is_being_filled = copy is not None and bool(copy.incoming)
    if was_primary_or_replica and not is_being_filled:
        return CopyRole.STALE
    # What remains is a copy that is being filled, or one that does not exist yet but is expected here.
    is_expected = assignment.operation is not None or (volume is not None and assignment.node in volume.replica_nodes)
    return CopyRole.INCOMING if copy or is_expected else None
