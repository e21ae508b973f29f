"""The leader's decisions: start and abandon backup runs, and start pending restores.

A run covers all of a stack's volumes, whatever has made it due. It has a part for each, which that volume's node
stores: first the dumps, then the files from one set of snapshots. A scheduled time that was missed, for example while
the cluster was down, causes one backup as soon as possible.

A scheduled run gives way to a deploy, a move or a restore, and is repeated afterwards. It waits for a node's reboot.
"""

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from swarmlet.features.backup_records.records import (
    BackupSet,
    build_record_write,
    find_left_out,
    find_newest_set,
    is_being_tested,
    list_complete_sets,
    list_stack_records,
    next_scheduled,
    record_of,
    records_of,
    repositories_of,
    tests_of,
)
from swarmlet.features.backup_records.redundancy import (
    find_wanted_redundancy,
    is_spread_over_nodes,
    measure_redundancy,
    measure_set_redundancy,
)
from swarmlet.features.backup_records.schedules import (
    find_interim_interval_s,
    find_schedules,
    is_unasked,
    list_set_volumes,
    policy_of_set,
)
from swarmlet.features.backups.core.automatic import remove_empty_retired
from swarmlet.features.backups.core.methods import (
    BackupFailed,
    choose_method,
    policy_of,
    require_writer,
)
from swarmlet.features.backups.core.placement import choose_storage_nodes
from swarmlet.features.backups.core.requests import build_pending_restore
from swarmlet.features.backups.core.restore_tests import advance_test
from swarmlet.features.backups.core.results import (
    RunParts,
    build_failure,
    build_run_failure,
    build_run_interruption,
    build_success,
    describe_failure,
    find_runs,
    is_overtaken,
)
from swarmlet.features.backups.core.space import RoomPlan, Spaces, build_thinning, plan_room
from swarmlet.features.volumes.core.operations import find_origins
from swarmlet.features.volumes.core.requests import build_cancel, build_snapshot_set
from swarmlet.model.backups import (
    DEFAULT_REPOSITORY,
    HOURLY_LEVEL,
    NODES_URL,
    BackupMethod,
    BackupPolicy,
    BackupRepository,
    BackupRequest,
    BackupRun,
    RestoreTestMode,
    VolumeBackups,
)
from swarmlet.model.ids import NO_NODE, NodeId, ServiceId, StackName
from swarmlet.model.quantities import format_duration
from swarmlet.model.revisions import RolloutState
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, merge_all
from swarmlet.model.volume_claims import VolumeUsage, find_initializing_volumes
from swarmlet.model.volumes import OperationKind, OperationStep, Volume, VolumeOperation
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.controllers.isolation import isolate_object
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.volumes.data_nodes import absence_s, is_available, is_lost, is_missing, node_name

RETRIES = 3
"""The retries of a failed scheduled backup. There are few, because each attempt may copy the volumes."""
RETRY_DELAY_S = 600.0
RUN_TIMEOUT_S = 24 * 3600.0
NODE_RUNS_MAX = 2
"""The number of slots for concurrent backup runs on a node. Each stack has at most one run at a time."""
SLOT_TIMEOUT_S = 300.0
"""A run that lasts longer gives up its slot, so that it does not block the backups of other stacks."""
DEPLOYMENT_WAIT_S = 3600.0
"""How long a scheduled backup waits for a deployment's outcome. It is shorter than the time until it is overdue."""
CLOCK_SKEW_MAX_S = 3600.0
"""A recorded time further in the future came from a wrong clock, and must not postpone backups or tests."""
RESTART_WAIT_S = 60.0
"""How long the services of a restored or imported volume get to start before its first backup."""
TEST_POLL_S = 1.0
NODE_POLL_S = 5.0
NEVER = float("inf")


class BackupPlan(NamedTuple):
    """The result of one scheduling pass."""

    transactions: list[Transaction]
    """Independent changes to commit."""
    wake_at: float
    """The Unix time at which the next pass is due, even if the cluster state does not change."""
    faults: Mapping[str, Exception]
    """The unexpected errors, by the stack, volume or test whose planning raised them."""
    needs_spaces: bool = False
    """An automatic backup waits for a pass that has the nodes' measurements."""


def plan_backups(inputs: ReconcileInput, spaces: Spaces | None = None) -> BackupPlan:
    """Return the next steps of all runs, restores and tests, and start the runs that are due."""
    return _SchedulingPass(inputs, spaces).plan()


class _Attempt(NamedTuple):
    """A backup that is due."""

    volumes: Sequence[Volume]
    request: BackupRequest | None
    record_updates: Mapping[str, object]
    """The field updates for each volume's record, whether or not the run can start."""
    is_standalone: bool = False
    is_interim: bool = False

    @property
    def is_requested(self) -> bool:
        """Whether a user has asked for it. Only the leader requests a backup in place of a failed dump."""
        return self.request is not None and not self.request.avoids_dump

    @property
    def repository(self) -> str:
        """The requested repository, or else the policy's."""
        return (self.request and self.request.repository) or policy_of_set(self.volumes).repository


class _SchedulingPass:
    """One pass of the scheduler over the stacks, and the backup records (`VolumeBackups`) of their volumes."""

    def __init__(self, inputs: ReconcileInput, spaces: Spaces | None) -> None:
        self._inputs = inputs
        self._spaces = spaces
        self._needs_spaces = False
        self._state = inputs.state
        self._now = inputs.now
        self._usage = VolumeUsage(self._state)
        self._schedules = find_schedules(self._state, self._usage)
        self._runs = find_runs(self._state)
        self._origins = find_origins(self._state)
        self._busy_stacks = set[StackName]()
        self._active_parts: list[BackupRun] = []
        """The parts of all runs, including those that this pass starts."""
        self._wake_times: list[float] = []
        """The future times at which something becomes due."""
        for parts in self._runs.values():
            for stored, part in parts:
                self._busy_stacks.add(stored.value.stack)
                self._active_parts.append(part)
                self._wake_times.append(part.started_at + RUN_TIMEOUT_S)

    def plan(self) -> BackupPlan:
        """Plan the next step of each test restore, run, record and stack. An error in one does not stop the others."""
        inputs = self._inputs
        steps = [*self._create_records(), *remove_empty_retired(self._state)]
        faults = dict[str, Exception]()
        for _, test in sorted(tests_of(self._state).items()):
            with isolate_object(f"the test restore of {test.value.stack}", steps, faults):
                steps += advance_test(inputs, test)
        for parts in self._runs.values():
            first_record, _ = parts[0]
            with isolate_object(f"stack {first_record.value.stack}", steps, faults):
                if step := _supervise_run(inputs, parts):
                    steps.append(step)
        for name, stored in sorted(records_of(self._state).items()):
            with isolate_object(f"volume {name}", steps, faults):
                if step := self._plan_record(stored):
                    steps.append(step)

        requesting_stacks = {stored.value.stack for stored in records_of(self._state).values() if stored.value.request}
        for stack in sorted((requesting_stacks | self._schedules.keys()) - self._busy_stacks):
            with isolate_object(f"stack {stack}", steps, faults):
                if step := self._plan_stack(stack):
                    steps.append(step)

        if tests_of(self._state):
            self._wake_times.append(self._now + TEST_POLL_S)
        return BackupPlan(steps, min(self._wake_times, default=NEVER), faults, self._needs_spaces)

    def _create_records(self) -> Iterator[Transaction]:
        """Create a backup record for each volume that has a backup schedule but no record yet."""
        for schedule in self._schedules.values():
            for volume in schedule.volumes:
                current = records_of(self._state).get(volume.name)
                if current is None or current.value.stack != volume.stack:
                    reason = f"schedule backups of volume {volume.name}"
                    yield build_record_write(self._state, self._record_of(volume), reason)

    def _record_of(self, volume: Volume) -> VolumeBackups:
        """Return a volume's backup record, or a new empty record."""
        new = VolumeBackups(name=volume.name, stack=volume.stack, created_at=self._now)
        return record_of(self._state, volume) or new

    def _plan_record(self, stored: Versioned[VolumeBackups]) -> Transaction | None:
        """Return the next step for one volume: continue its restore, or clean up after it has left its stack."""
        record = stored.value
        stored_volume = self._state.volumes.get(stored.value.name)
        # A volume of another stack may now have this name. That volume must not get this record's backups or restores.
        volume = stored_volume.value if stored_volume and stored_volume.value.stack == record.stack else None
        if record.run:
            return None  # `_supervise_run` handles a backup in progress
        if record.restore_operation or record.pending_restore:
            return _continue_restore(self._inputs, stored, volume)
        if volume is None and record.request:
            return build_failure(stored, self._now, "the volume was removed", request=None)
        if volume is None:
            # The record outlives its volume, so that the backups can still be restored and deleted.
            return None if record.backups or record.discarded else stored.build_delete()

        is_stack_requested = record.request is not None and not record.request.is_standalone
        if is_stack_requested and volume not in list_set_volumes(self._state, record.stack, self._usage):
            return stored.build_update(request=None)
        return None

    def _plan_stack(self, stack: StackName) -> Transaction | None:
        """Start a stack's backup if one is due, or record why it cannot start."""
        attempt = self._find_requested_attempt(stack) or self._find_scheduled_attempt(stack)
        if attempt is None or not self._may_start_run(attempt.volumes):
            return None
        if not attempt.is_requested and self._awaits_node(attempt.volumes):
            return None
        try:
            if self._is_unasked(attempt):
                return self._start_unasked_run(attempt)
            return self._start_run(attempt)
        except (BackupFailed, AdmissionError) as error:
            failures = []
            for volume in attempt.volumes:
                stored = records_of(self._state).get(volume.name)
                if stored and stored.value.stack == stack:
                    failures.append(build_failure(stored, self._now, str(error), **attempt.record_updates))
            return merge_all(failures, describe_failure(stack, str(error))) if failures else None

    def _awaits_node(self, volumes: Sequence[Volume]) -> bool:
        """Return whether a backup would probably fail only because a node is away for a moment."""
        if self._state.is_any_node_rebooting:
            return True
        for volume in volumes:
            away_s = absence_s(self._inputs, volume.node) or 0.0
            if not is_available(self._inputs, volume.node) and away_s < RETRY_DELAY_S:
                self._wake_times.append(self._now + NODE_POLL_S)
                return True
        return False

    def _is_unasked(self, attempt: _Attempt) -> bool:
        if attempt.is_requested or attempt.repository != DEFAULT_REPOSITORY:
            return False
        return is_unasked(self._state, attempt.volumes)

    def _start_unasked_run(self, attempt: _Attempt) -> Transaction | None:
        """Start an automatic backup, make room for it, or record what keeps it from starting."""
        room = self._plan_room(attempt.volumes)
        if room is None:
            return None
        if room.crowded_node:
            return build_thinning(self._state, room.crowded_node, self._now)
        if not room.obstacle:
            return self._start_run(attempt, room.nodes_by_volume)

        # The backup stays due, so it starts as soon as the obstacle is gone.
        updates = []
        for volume in attempt.volumes:
            stored = records_of(self._state).get(volume.name)
            if stored is None or stored.value.stack != volume.stack:
                continue
            if stored.value.request or stored.value.obstacle != room.obstacle:
                updates.append(stored.build_update(obstacle=room.obstacle, request=None))
        return merge_all(updates, f"the backup of {attempt.volumes[0].stack} cannot begin") if updates else None

    def _plan_room(self, volumes: Sequence[Volume]) -> RoomPlan | None:
        """Return where an automatic backup fits, or None if the nodes must be measured first."""
        if not all(choose_storage_nodes(self._inputs, self._usage, volumes).values()):
            cause = "No other node is up that its placement constraints allow"
            return RoomPlan(
                {}, f"{cause}. Add one, or set a destination with 'swarmlet backup repository set default URL'"
            )
        if self._spaces is None:
            self._needs_spaces = True
            return None
        return plan_room(self._inputs, self._usage, volumes, self._spaces)

    def _find_requested_attempt(self, stack: StackName) -> _Attempt | None:
        """Return the backup that is requested for a stack, or else for one of its volumes that no service mounts."""
        set_volumes = list_set_volumes(self._state, stack, self._usage)
        consumed = {"request": None}
        # A request in any record covers the whole stack, including the volumes that have joined it since.
        for volume in set_volumes:
            if request := self._record_of(volume).request:
                return _Attempt(set_volumes, request, consumed, is_interim=request.is_interim)
        for volume in self._state.volumes_of_stack(stack):
            request = self._record_of(volume).request
            if request and request.is_standalone:
                return _Attempt([volume], request, consumed, is_standalone=True)
        return None

    def _find_scheduled_attempt(self, stack: StackName) -> _Attempt | None:
        """Return the backup that a stack's schedule or a retry makes due now."""
        if stack not in self._schedules:
            return None
        _, volumes, policy = self._schedules[stack]
        repository = repositories_of(self._state).get(policy.repository)
        if repository and repository.value.is_read_only:
            return None  # this suspends the schedule, which is reported as a problem of the repository

        # A backup from the middle of a rollout may be half migrated, and its snapshot would keep the volumes from the
        # deployment's own snapshot or automatic restore.
        deployment = self._state.current_deployment(stack)
        if deployment is not None and not deployment.value.status.is_outcome:
            activated_at = deployment.value.activated_at
            if abs(self._now - activated_at) < DEPLOYMENT_WAIT_S:
                self._wake_times.append(activated_at + DEPLOYMENT_WAIT_S)
                return None

        # The next scheduled time follows the last scheduled attempt, restore or creation, whichever is latest. The
        # volume that has waited longest decides, so that restoring or adding one volume does not postpone the others.
        records = [self._record_of(volume) for volume in volumes]
        start_times = []
        for volume, record in zip(volumes, records, strict=True):
            times = (record.scheduled_at, record.created_at, record.restored_at, volume.created_at)
            # A time far in the future comes from a wrong clock, and would postpone all backups.
            plausible_times = [timestamp for timestamp in times if timestamp <= self._now + CLOCK_SKEW_MAX_S]
            start_times.append(max(plausible_times, default=0.0))
        regular_at = next_scheduled(policy, min(start_times))

        # After a failed backup, even a poorly protected stack waits for its retry or its schedule.
        last_attempt = max(records, key=lambda record: record.finished_at)
        filled_at = 0.0 if last_attempt.error else self._find_fill_time(volumes)
        data_age_s = min(start_times) - filled_at if filled_at else NEVER
        interim_at = min(start_times) + find_interim_interval_s(self._state, self._schedules[stack], data_age_s)
        if data_age_s < 0:
            interim_at = max(interim_at, filled_at + RESTART_WAIT_S)
        scheduled_at = min(regular_at, interim_at)

        # Record the present, not the scheduled time, so that several missed times cause only one backup.
        first_try = {"scheduled_at": self._now, "retries_left": RETRIES}
        # An interruption resets `scheduled_at`, and must not turn an interim backup into one that `keep` counts.
        is_regular_due = self._now >= regular_at and all(record.scheduled_at for record in records)
        if is_regular_due or (not last_attempt.error and self._needs_immediate_backup(volumes, policy)):
            return _Attempt(volumes, None, first_try)
        if self._now >= scheduled_at or self._has_failed_over(volumes):
            return _Attempt(volumes, None, first_try, is_interim=self._has_regular_set(volumes, policy))
        will_retry = bool(last_attempt.error) and last_attempt.retries_left > 0
        retry_at = last_attempt.finished_at + RETRY_DELAY_S if will_retry else NEVER
        if self._now >= retry_at:
            retry = {"retries_left": last_attempt.retries_left - 1}
            return _Attempt(volumes, None, retry, is_interim=self._has_regular_set(volumes, policy))
        self._wake_times.append(min(scheduled_at, retry_at))
        return None

    def _find_fill_time(self, volumes: Sequence[Volume]) -> float:
        """Return the Unix time at which any of the volumes was last created, restored or imported."""
        times = []
        for volume in volumes:
            times += [volume.created_at, self._record_of(volume).restored_at]
            origin = self._origins.get(volume.id)
            if origin and origin.kind is OperationKind.RESTORE:
                times.append(origin.step_since)
        # A time in the future comes from a wrong clock.
        return max((time for time in times if time <= self._now), default=0.0)

    def _has_regular_set(self, volumes: Sequence[Volume], policy: BackupPolicy) -> bool:
        """Return whether the volumes have the set that their schedule last asked for, so that a new one is interim."""
        state = self._state
        if state.active_feature_level < HOURLY_LEVEL:
            return False
        stack = volumes[0].stack
        for backup_set in reversed(list_complete_sets(list_stack_records(state, stack), stack)):
            if not backup_set.is_interim and backup_set.repository == policy.repository:
                is_current = backup_set.taken_at <= self._now < next_scheduled(policy, backup_set.taken_at)
                return is_current and not any(find_left_out(state, backup_set.id, volumes))
        return False

    def _has_failed_over(self, volumes: Sequence[Volume]) -> bool:
        """Return whether a volume has failed over since the last attempt, and its services have started again."""
        for volume in volumes:
            origin = self._origins.get(volume.id)
            if origin is None or origin.kind is not OperationKind.FAILOVER:
                continue
            record = self._record_of(volume)
            newest = record.newest_of(volume.id)
            if max(record.scheduled_at, newest.created_at if newest else 0.0) < origin.step_since <= self._now:
                return self._is_stack_settled(volumes)
        return False

    def _needs_immediate_backup(self, volumes: Sequence[Volume], policy: BackupPolicy) -> bool:
        """Return whether a stack is so poorly protected that its backup should not wait for the schedule.

        That is the case if its newest backup is not part of one complete set of all its volumes, if its destination
        has replaced the automatic one, if a new set would survive the loss of more nodes, as after a move or a join, or
        if a dump would save rows that the newest backup lacks.
        """
        newest_set = find_newest_set(list_stack_records(self._state, volumes[0].stack), volumes)
        is_exposed = newest_set is None or any(find_left_out(self._state, newest_set.id, volumes))
        for volume in volumes:
            record = self._record_of(volume)
            newest = record.newest_of(volume.id)
            if newest is None:
                # If the record has only backups of a removed volume of this name, the user may be about to restore the
                # latest of them. A backup of the new, empty volume would take its place as the latest.
                if any(record.owner_of(backup) != volume.id for backup in record.backups):
                    return False
                continue
            has_lost_rest_of_set = newest_set is not None and newest.set_id != newest_set.id
            if has_lost_rest_of_set or (newest.manifest.unlogged_table_count and self._would_dump(volume, volumes)):
                is_exposed = True
        if newest_set and newest_set.repository == policy.repository and self._can_add_redundancy(newest_set, volumes):
            is_exposed = True
        repository = repositories_of(self._state).get(newest_set.repository) if newest_set else None
        if repository and repository.value.former_name:
            is_exposed = True
        return is_exposed and self._is_stack_settled(volumes)

    def _would_dump(self, volume: Volume, volumes: Sequence[Volume]) -> bool:
        """Return whether a volume's next backup is an automatic dump, and the last one was no substitute for that."""
        has_dump_failed = bool(self._record_of(volume).dump_error) or self._has_dump_failed_test(volumes)
        if has_dump_failed or policy_of(volume).method is not BackupMethod.AUTO:
            return False
        avoids_dump = policy_of_set(volumes).test is RestoreTestMode.NONE
        return choose_method(self._state, volume, volumes, avoids_dump=avoids_dump).is_dump

    def _has_dump_failed_test(self, volumes: Sequence[Volume]) -> bool:
        return any(self._record_of(volume).unusable_dumps_of == volume.id for volume in volumes)

    def _can_add_redundancy(self, newest_set: BackupSet, volumes: Sequence[Volume]) -> bool:
        """Return whether a stack's newest set has less redundancy than it should, and than a new one would have."""
        state = self._state
        redundancy = measure_set_redundancy(state, newest_set, volumes)
        if not is_spread_over_nodes(state, newest_set) or redundancy >= find_wanted_redundancy(state):
            return False
        # A copy that has failed would probably fail again, and the backups would never pause.
        if any(self._record_of(volume).copy_error for volume in volumes):
            return False
        if not all(is_available(self._inputs, volume.node) for volume in volumes):
            return False
        nodes_by_volume = choose_storage_nodes(self._inputs, self._usage, volumes)
        if is_unasked(state, volumes):
            room = self._plan_room(volumes)
            if room is None or room.obstacle:
                return False
            nodes_by_volume = room.nodes_by_volume
        return all(measure_redundancy(set(nodes), volumes) > redundancy for nodes in nodes_by_volume.values())

    def _is_stack_settled(self, volumes: Sequence[Volume]) -> bool:
        """Return whether the deploy of the volumes' stack is over, and their services have started."""
        state = self._state
        # A restore by time passes over a backup from the middle of a rollout.
        deployment = state.current_deployment(volumes[0].stack)
        if deployment is not None and not deployment.value.status.is_outcome:
            return False
        for stored in state.services.values():
            service = stored.value
            if service.stack != volumes[0].stack or service.spec.job is not None or service.is_stopped:
                continue
            rollout = state.rollouts.get(service.id)
            if rollout is None or rollout.value.state is RolloutState.RUNNING:
                return False

        has_started = find_initializing_volumes(state).isdisjoint(volume.id for volume in volumes)
        return has_started and all(is_available(self._inputs, volume.node) for volume in volumes)

    def _may_start_run(self, volumes: Sequence[Volume]) -> bool:
        """Return whether the volumes are idle, and each of their nodes has a free slot for another backup run."""
        if self._state.find_unsanitized_clone(volumes[0].stack):
            return False  # a backup would preserve the production data that the clone is about to sanitize
        for volume in volumes:
            record = self._record_of(volume)
            if record.is_pruning or record.pending_restore or record.restore_operation:
                return False
        if any(map(self._state.operation_of, volumes)):
            return False

        runs_by_node: dict[NodeId, set[str]] = {volume.node: set() for volume in volumes}
        for part in self._active_parts:
            # A long run gives up its slot, so that it does not block the backups of other stacks.
            release_at = part.started_at + SLOT_TIMEOUT_S
            if part.node in runs_by_node and self._now < release_at:
                runs_by_node[part.node].add(part.id)
                self._wake_times.append(release_at)  # plan again when a slot becomes free
        return all(len(runs) < NODE_RUNS_MAX for runs in runs_by_node.values())

    def _start_run(
        self, attempt: _Attempt, storage_nodes: Mapping[str, tuple[NodeId, ...]] | None = None
    ) -> Transaction:
        """Build the transaction that starts one backup run for all volumes of an attempt."""
        state = self._state
        volumes = attempt.volumes
        first_volume = volumes[0]
        request = attempt.request or BackupRequest()
        repository = self._require_repository(attempt)

        # Choose each volume's method. Avoid a dump if dumps of the volume have failed, or if no test would verify it.
        # Only the next scheduled backup tries a dump again.
        has_dump_failed_today = attempt.is_interim and any(self._record_of(volume).dump_error for volume in volumes)
        has_dump_failed = request.avoids_dump or self._has_dump_failed_test(volumes) or has_dump_failed_today
        avoids_dump = has_dump_failed or policy_of_set(volumes).test is RestoreTestMode.NONE
        methods = [choose_method(state, volume, volumes, avoids_dump=avoids_dump) for volume in volumes]
        record_updates = {**attempt.record_updates, "obstacle": ""}
        if not has_dump_failed:
            record_updates["dump_error"] = ""
        is_test_due = not attempt.is_interim and self._is_test_due(volumes, methods, repository.value.name)

        run = BackupRun(
            id=hashlib.sha256(f"{first_volume.id} {state.revision} {self._now!r}".encode()).hexdigest()[:8],
            set_size=len(volumes),
            is_standalone=attempt.is_standalone,
            is_interim=attempt.is_interim,
            is_unasked=self._is_unasked(attempt),
            started_at=self._now,
            volume_id=first_volume.id,
            epoch=first_volume.epoch,
            node=first_volume.node,
            repository=repository.value.name,
            method=methods[0],
            is_tested=request.is_tested or is_test_due,
            is_requested=attempt.is_requested,
        )
        storage_nodes = storage_nodes or self._choose_storage_nodes(repository.value, volumes)
        parts = {}
        for volume, method in zip(volumes, methods, strict=True):
            parts[volume.name] = self._build_part(run, volume, method, storage_nodes[volume.name])

        # A dump reads from the running database. Files are read from snapshots, which wait for the dumps.
        steps = []
        if not any(method.is_dump for method in methods):
            snapshots, parts = _start_snapshots(self._inputs, parts)
            steps.append(snapshots)
        for volume in volumes:
            record = self._record_of(volume).model_copy(update={"run": parts[volume.name], **record_updates})
            is_volume_unchanged = state.volumes[volume.name].unchanged_precondition
            steps.append(build_record_write(state, record).with_preconditions(is_volume_unchanged))

        self._active_parts += parts.values()
        subject = f"volume {first_volume.name}" if attempt.is_standalone else f"stack {first_volume.stack}"
        reason = f"back up {subject} ({', '.join(dict.fromkeys(methods))})"
        return merge_all(steps, reason).with_preconditions(repository.unchanged_precondition)

    def _build_part(self, run: BackupRun, volume: Volume, method: BackupMethod, nodes: tuple[NodeId, ...]) -> BackupRun:
        """Return the run as it is stored in one volume's record, before any snapshot has been started."""
        policy = policy_of(volume)
        fields = {
            "volume_id": volume.id,
            "epoch": volume.epoch,
            "node": volume.node,
            "repository_nodes": nodes,
            "method": method,
            "is_automatic": policy.method is BackupMethod.AUTO,
            "service": require_writer(self._state, volume, policy).service.id if method.is_dump else ServiceId(""),
            "awaits_dumps": not method.is_dump,
        }
        return run.model_copy(update=fields)

    def _require_repository(self, attempt: _Attempt) -> Versioned[BackupRepository]:
        """Return the repository of a run that can start now. Raises `BackupFailed`."""
        for volume in attempt.volumes:
            if not is_available(self._inputs, volume.node):
                node = node_name(self._state, volume.node)
                raise BackupFailed(f"node {node}, which has volume {volume.name}, is not available")

        name = attempt.repository
        if (repository := repositories_of(self._state).get(name)) is None:
            raise BackupFailed(f"repository {name} does not exist: add it with 'swarmlet backup repository set'")
        if repository.value.is_read_only:
            raise BackupFailed(f"repository {name} is read-only: see 'swarmlet backup repository take-over'")
        return repository

    def _is_test_due(self, volumes: Sequence[Volume], methods: Sequence[BackupMethod], repository: str) -> bool:
        """Return whether the new set needs a test restore. A test covers only its volumes, repository and methods."""
        policy = policy_of_set(volumes)
        if policy.test is RestoreTestMode.NONE:
            return False
        for volume, method in zip(volumes, methods, strict=True):
            record = self._record_of(volume)
            test = record.last_test_of(volume.id)
            regular_backups = [backup for backup in record.backups_of(volume.id) if not backup.is_interim]
            newest = next(reversed(regular_backups), None)
            if method.is_dump and policy_of(volume).method is BackupMethod.AUTO:
                return True  # any change to a schema can make a dump unloadable, which only a load reveals
            if newest is None or (newest.repository, newest.method) != (repository, method):
                return True
            # A test that is dated far in the future had a wrong clock, and does not count.
            has_passed = test is not None and not test.error
            is_recent = test is not None and -CLOCK_SKEW_MAX_S <= self._now - test.finished_at < policy.test_interval_s
            if not (has_passed and is_recent) and not is_being_tested(self._state, record):
                return True
        return False

    def _choose_storage_nodes(
        self, repository: BackupRepository, volumes: Sequence[Volume]
    ) -> dict[str, tuple[NodeId, ...]]:
        """Return by volume name the nodes that store its next backup, or `NO_NODE` if that is on S3 or SFTP."""
        if not repository.is_on_nodes:
            return {volume.name: (NO_NODE,) for volume in volumes}
        is_local_directory = repository.url != NODES_URL
        if is_local_directory:
            # The URL is a path on each volume's own node, such as a second disk.
            return {volume.name: (volume.node,) for volume in volumes}

        nodes_by_volume = choose_storage_nodes(self._inputs, self._usage, volumes)
        for name, nodes in nodes_by_volume.items():
            if not nodes:
                raise BackupFailed(
                    f"no other node that its placement constraints allow is available to store {name}: add one, "
                    "or use S3, SFTP or a second disk with 'swarmlet backup repository set'"
                )
        return nodes_by_volume


def _start_snapshots(
    inputs: ReconcileInput, parts: Mapping[str, BackupRun]
) -> tuple[Transaction, dict[str, BackupRun]]:
    """Start one set of snapshots for a run's parts, and return it with the parts that now wait for it, by volume."""
    snapshot_name = next(iter(parts.values())).snapshot
    snapshots = build_snapshot_set(inputs, list(parts), snapshot_name)
    waiting_parts = {}
    for snapshot in snapshots:
        for ref in snapshot.operation.volumes:
            fields = {"operation": snapshot.operation.id, "awaits_dumps": False}
            waiting_parts[ref.name] = parts[ref.name].model_copy(update=fields)
    return merge_all(snapshot.transaction for snapshot in snapshots), waiting_parts


def _supervise_run(inputs: ReconcileInput, parts: RunParts) -> Transaction | None:
    """End a backup run that cannot complete, take it to its next stage, or record its set."""
    if is_overtaken(inputs.state, parts):
        return build_run_interruption(inputs.state, parts)
    if step := _give_way(inputs, parts):
        return step
    if error := _find_run_error(inputs, parts):
        return build_run_failure(parts, inputs.now, error)
    runs = [part for _, part in parts]
    if all(part.backup for part in runs):
        return build_success(inputs.state, parts, inputs.now)
    if any(part.operation for part in runs):
        return _await_snapshots(inputs, parts)
    if all(part.backup or part.awaits_dumps for part in runs):
        return _follow_dumps(inputs, parts)
    return None


def _give_way(inputs: ReconcileInput, parts: RunParts) -> Transaction | None:
    """End a scheduled run that still reads the live data, if a deployment or another operation needs its volumes.

    A dump would make a migration wait for its locks, and a snapshot would freeze the services during their rollout.
    """
    state = inputs.state
    first_record, run = parts[0]
    reads_live_data = any(part.operation or (part.method.is_dump and not part.backup) for _, part in parts)
    if run.is_requested or not reads_live_data:
        return None

    deployment = state.current_deployment(first_record.value.stack)
    is_rolling_out = deployment is not None and not deployment.value.status.is_outcome
    is_overrun = (
        deployment is not None and is_rolling_out and run.started_at < deployment.value.activated_at <= inputs.now
    )
    unfinished_ids = set()
    for _, part in parts:
        if snapshot := state.volume_operations.get(part.operation):
            is_overrun = is_overrun or _was_displaced(state, snapshot)
            if not snapshot.value.is_finished:
                unfinished_ids.add(part.operation)
    if not is_overrun:
        return None
    interruption = build_run_interruption(state, parts)
    cancellations = [build_cancel(inputs, id_) for id_ in sorted(unfinished_ids)]
    return merge_all([interruption, *cancellations], interruption.reason)


def _was_displaced(state: ClusterState, snapshot: Versioned[VolumeOperation]) -> bool:
    """Return whether another operation has taken a volume from a backup's snapshot before that had ended."""
    ended_at_revision = snapshot.revision if snapshot.value.is_finished else NEVER
    for other in state.volume_operations.values():
        has_same_volume = not set(other.value.volumes).isdisjoint(snapshot.value.volumes)
        if has_same_volume and snapshot.created < other.created < ended_at_revision:
            return True
    return False


def _find_run_error(inputs: ReconcileInput, parts: RunParts) -> str:
    """Return why a run cannot complete, or an empty string."""
    state = inputs.state
    for _, part in parts:
        if part.backup:
            continue
        # If only the node's agent is away, it may return and repeat its parts, so wait for the run's whole timeout. If
        # the whole host is down, `is_lost` waits only until the node's tasks are replaced.
        if is_lost(inputs, part.node, RUN_TIMEOUT_S):
            return f"node {node_name(state, part.node)} was lost during the backup"
        if inputs.now >= part.started_at + RUN_TIMEOUT_S:
            return f"it did not finish within {format_duration(RUN_TIMEOUT_S)}"
    return ""


def _follow_dumps(inputs: ReconcileInput, parts: RunParts) -> Transaction | None:
    """Start the snapshots of a run whose dumps are stored, once no other operation uses their volumes."""
    state = inputs.state
    file_parts = {stored.value.name: part for stored, part in parts if part.awaits_dumps}
    if any(state.operation_of(state.volumes[name].value) for name in file_parts):
        return None
    try:
        snapshots, waiting_parts = _start_snapshots(inputs, file_parts)
    except AdmissionError as refusal:
        return build_run_failure(parts, inputs.now, f"no snapshot was taken: {refusal}")
    updates = [records_of(state)[name].build_update(run=part) for name, part in waiting_parts.items()]
    return merge_all([snapshots, *updates])


def _await_snapshots(inputs: ReconcileInput, parts: RunParts) -> Transaction | None:
    """Let the nodes store the files once all snapshots of the run have been taken."""
    operations = []
    for _, part in parts:
        if not part.operation:
            continue
        operation = inputs.state.volume_operations.get(part.operation)
        if operation is None or operation.value.step is OperationStep.FAILED:
            cause = operation.value.error if operation else "it was lost"
            return build_run_failure(parts, inputs.now, f"no snapshot was taken: {cause}")
        operations.append(operation.value)
    if not all(operation.is_finished for operation in operations):
        return None

    # The set is dated by the end of its snapshots, so that it never has a write from after its time.
    fields = {"operation": "", "taken_at": max(operation.step_since for operation in operations)}
    return merge_all(stored.build_update(run=part.model_copy(update=fields)) for stored, part in parts)


def _continue_restore(
    inputs: ReconcileInput, stored: Versioned[VolumeBackups], volume: Volume | None
) -> Transaction | None:
    """Advance a volume's restore: record the end of its running operation, or start the restore that is pending."""
    state = inputs.state
    record = stored.value

    def end_restore(error: str, **fields: object) -> Transaction:
        return stored.build_update(pending_restore="", restore_operation="", restore_error=error, **fields)

    # The restore has started: wait for its operation to finish or fail.
    if record.restore_operation:
        operation = state.volume_operations.get(record.restore_operation)
        if operation is None:
            return end_restore("")  # the operation has finished and been pruned, so no error is known
        if operation.value.step is OperationStep.FAILED:
            return end_restore(operation.value.error)
        source = operation.value.restore_from
        ref = next(ref for ref in operation.value.volumes if ref.name == record.name)
        backup = record.find(source.names[ref.name]) if source else None  # `names` has the backup's id for each volume
        # A volume that is restored from the backup of a removed volume becomes the owner (heir) of all its backups.
        heirs = record.heirs_after_restore(backup, ref.id) if backup else record.heirs
        return end_restore("", heirs=heirs, restored_at=inputs.now) if operation.value.is_finished else None

    # The restore is pending: start it once no other operation uses the volume.
    if volume is None or volume.epoch != record.pending_epoch:
        return end_restore("the volume was changed or removed before its restore could start")
    if state.operation_of(volume):
        return None
    try:
        return build_pending_restore(inputs, record).transaction
    except AdmissionError as refusal:
        # Give up if the volume still has its data. Otherwise its services have nothing to run on, so keep trying.
        if is_available(inputs, volume.node) and not is_missing(inputs, volume):
            return end_restore(str(refusal))
        is_error_recorded = record.restore_error == str(refusal)
        return None if is_error_recorded else stored.build_update(restore_error=str(refusal))
