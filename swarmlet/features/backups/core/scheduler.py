"""The leader's decisions: start and abandon backup runs, and start pending restores.

A run covers a volume's whole placement group, whichever of its volumes is due. A scheduled time that was missed, for
example while the cluster was down, causes one backup as soon as possible.
"""

import hashlib
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from typing import NamedTuple

from swarmlet.features.backups.core.methods import (
    BackupFailed,
    choose_method,
    find_members,
    policy_of,
    require_writer,
)
from swarmlet.features.backups.core.requests import build_backup_restore
from swarmlet.features.backups.core.restore_tests import advance_test, choose_test_mode
from swarmlet.features.backups.core.results import RunParts, build_failure, build_run_failure, find_runs
from swarmlet.features.volumes.core.cluster import is_available, is_lost, is_missing, node_name
from swarmlet.features.volumes.core.requests import build_snapshot
from swarmlet.features.volumes.protection.records import (
    build_record_write,
    find_left_out,
    find_storage_nodes,
    is_being_tested,
    next_scheduled,
    record_of,
    records_of,
    repositories_of,
    scheduled_volumes,
    tests_of,
)
from swarmlet.model.backups import (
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
from swarmlet.model.volumes import MANAGED_CLASSES, OperationStep, Volume
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.controllers.isolation import isolate_object
from swarmlet.workloads.controllers.outcome import ReconcileInput

RETRIES = 3
"""The retries of a failed scheduled backup. There are few, because each attempt may copy the volumes."""
RETRY_DELAY_S = 600.0
RUN_TIMEOUT_S = 24 * 3600.0
NODE_RUNS_MAX = 2
"""The number of slots for concurrent backup runs on a node. Each stack has at most one run on a node at a time."""
SLOT_TIMEOUT_S = 300.0
"""A run that lasts longer gives up its slot, so that it does not block the backups of other stacks."""
CLOCK_SKEW_MAX_S = 3600.0
"""A recorded time further in the future came from a wrong clock, and must not postpone backups or tests."""
TEST_POLL_S = 1.0
NEVER = float("inf")


class BackupPlan(NamedTuple):
    """The result of one scheduling pass."""

    transactions: list[Transaction]
    """Independent changes to commit."""
    wake_at: float
    """The Unix time at which the next pass is due, even if the cluster state does not change."""
    faults: Mapping[str, Exception]
    """The unexpected errors, by the volume or test whose planning raised them."""


def plan_backups(inputs: ReconcileInput) -> BackupPlan:
    """Return the next steps of all runs, restores and tests, and start the runs that are due."""
    return _SchedulingPass(inputs).plan()


def desired_repositories(state: ClusterState) -> Iterator[str]:
    """Yield the names of the repositories that policies and requests refer to."""
    for name, stored in state.volumes.items():
        record = records_of(state).get(name)
        if record and record.value.request:
            yield record.value.request.repository or policy_of(stored.value).repository
        if stored.value.options.backup:
            yield stored.value.options.backup.repository


class _SchedulingPass:
    """One pass of the scheduler over the backup records (`VolumeBackups`), of which each volume has one."""

    def __init__(self, inputs: ReconcileInput) -> None:
        self._inputs = inputs
        self._state = inputs.state
        self._now = inputs.now
        self._policies = {volume.name: policy for volume, policy in scheduled_volumes(self._state)}
        self._runs = find_runs(self._state)
        self._active_runs: list[tuple[StackName, BackupRun]] = []
        """Each run with its stack, including those that this pass starts."""
        self._wake_times: list[float] = []
        """The future times at which something becomes due."""
        for parts in self._runs.values():
            stored, run = parts[0]  # a run has a part for each of its volumes, all with the same node and start time
            self._active_runs.append((stored.value.stack, run))
            self._wake_times.append(run.started_at + RUN_TIMEOUT_S)

    def plan(self) -> BackupPlan:
        """Plan the next step of each test restore, run and record. An error in one does not stop the others."""
        inputs = self._inputs
        steps = list(self._create_records())
        faults = dict[str, Exception]()
        for _, test in sorted(tests_of(self._state).items()):
            with isolate_object(f"the test restore of {test.value.stack}", steps, faults):
                steps += advance_test(inputs, test)
        for parts in self._runs.values():
            first_record, _ = parts[0]
            with isolate_object(f"volume {first_record.value.name}", steps, faults):
                if step := _supervise_run(inputs, parts):
                    steps.append(step)
        for name, stored in sorted(records_of(self._state).items()):
            with isolate_object(f"volume {name}", steps, faults):
                if step := self._plan_record(stored):
                    steps.append(step)

        if tests_of(self._state):
            self._wake_times.append(self._now + TEST_POLL_S)
        return BackupPlan(steps, min(self._wake_times, default=NEVER), faults)

    @cached_property
    def _usage(self) -> VolumeUsage:
        return VolumeUsage(self._state)

    def _create_records(self) -> Iterator[Transaction]:
        """Create a backup record for each volume that has a backup schedule but no record yet."""
        for name in sorted(self._policies):
            volume = self._state.volumes[name].value
            current = records_of(self._state).get(name)
            if current is None or current.value.stack != volume.stack:
                yield build_record_write(self._state, self._record_of(volume), f"schedule backups of volume {name}")

    def _record_of(self, volume: Volume) -> VolumeBackups:
        """Return a volume's backup record, or a new empty record."""
        new = VolumeBackups(name=volume.name, stack=volume.stack, created_at=self._now)
        return record_of(self._state, volume) or new

    def _plan_record(self, stored: Versioned[VolumeBackups]) -> Transaction | None:
        """Return the next step for one volume: continue its restore, clean up after its removal, or start a backup."""
        record = stored.value
        stored_volume = self._state.volumes.get(stored.value.name)
        # A volume of another stack may now have this name. That volume must not get this record's backups or restores.
        volume = stored_volume.value if stored_volume and stored_volume.value.stack == record.stack else None
        if record.run:
            return None  # `_supervise_run` handles a backup in progress
        if record.restore_operation or record.pending_restore:
            return _continue_restore(self._inputs, stored, volume)
        if volume is None and record.request:
            return build_failure([stored], self._now, "the volume was removed", request=None)
        if volume is None:
            # The record outlives its volume, so that the backups can still be restored and deleted.
            return None if record.backups or record.discarded else stored.build_delete()

        # Start a backup if one is due. A read-only repository silently suspends the schedule, but not a user's request.
        repository = repositories_of(self._state).get(self._repository_name(record, volume))
        if record.request is None and repository and repository.value.is_read_only:
            return None
        record_updates = self._plan_due_attempt(record, volume)
        if record_updates is None:
            return None
        group_volumes = find_members(self._state, volume, self._usage)
        if not self._may_start_run(record.stack, group_volumes):
            return None
        try:
            return self._start_run(group_volumes, record_updates)
        except (BackupFailed, AdmissionError) as error:
            return build_failure([stored], self._now, str(error), **record_updates)

    def _repository_name(self, record: VolumeBackups, volume: Volume) -> str:
        """Return the repository for a volume's next backup: the requested repository, or else the policy's."""
        return (record.request and record.request.repository) or policy_of(volume).repository

    def _plan_due_attempt(self, record: VolumeBackups, volume: Volume) -> dict[str, object] | None:
        """Return the record's field updates for starting the backup that is due now, or None if no backup is due."""
        if record.request:
            # A requested backup is due at once, and starting it consumes the request.
            return {"request": None}
        if (policy := self._policies.get(volume.name)) is None:
            return None

        # The next scheduled time follows the last scheduled attempt, restore or creation, whichever is latest.
        times = (record.scheduled_at, record.created_at, record.restored_at, volume.created_at)
        # A time far in the future comes from a wrong clock, and would postpone all backups.
        plausible_times = [timestamp for timestamp in times if timestamp <= self._now + CLOCK_SKEW_MAX_S]
        scheduled_at = next_scheduled(policy, max(plausible_times, default=0.0))
        retry_at = record.finished_at + RETRY_DELAY_S if record.error and record.retries_left else NEVER
        # After a failed backup, even a poorly protected volume waits for its retry or its schedule.
        if self._now >= scheduled_at or (not record.error and self._needs_immediate_backup(record, volume, policy)):
            # Record the present, not the scheduled time, so that several missed times cause only one backup.
            return {"scheduled_at": self._now, "retries_left": RETRIES}
        if self._now >= retry_at:
            return {"retries_left": record.retries_left - 1}
        self._wake_times.append(min(scheduled_at, retry_at))
        return None

    def _needs_immediate_backup(self, record: VolumeBackups, volume: Volume, policy: BackupPolicy) -> bool:
        """Return whether a volume is so poorly protected that its backup should not wait for the schedule.

        That is the case if it has no backup yet, if it has moved to the node that stores its backups, or if another
        volume has joined its placement group since the last backup.
        """
        newest = record.newest_of(volume.id)
        group_volumes = find_members(self._state, volume, self._usage)
        if newest is None:
            # If the record has only backups of a removed volume of this name, the user may be about to restore the
            # latest of them. A backup of the new, empty volume would take its place as the latest.
            return not record.backups and self._is_stack_settled(group_volumes)

        repository = repositories_of(self._state).get(policy.repository)
        uses_other_nodes = repository is not None and repository.value.url == NODES_URL
        shares_node_with_backups = (
            uses_other_nodes and newest.repository == policy.repository and newest.node == volume.node
        )

        has_group_grown = False
        for member in find_left_out(self._state, newest, group_volumes):
            member_record = self._record_of(member)
            has_only_backups_of_removed_volume = not member_record.newest_of(member.id) and bool(member_record.backups)
            if has_only_backups_of_removed_volume:
                continue  # as above, the user may be about to restore one of them
            has_group_grown = True
            break
        return (shares_node_with_backups or has_group_grown) and self._is_stack_settled(group_volumes)

    def _is_stack_settled(self, group_volumes: Sequence[Volume]) -> bool:
        """Return whether the deploy of the volumes' stack is over, and their services have started."""
        state = self._state
        for stored in state.services.values():
            service = stored.value
            if service.stack != group_volumes[0].stack or service.spec.job is not None or service.is_stopped:
                continue
            rollout = state.rollouts.get(service.id)
            if rollout is None or rollout.value.state is RolloutState.RUNNING:
                return False

        is_restored = not any(member.is_awaiting_restore for member in group_volumes)
        has_started = find_initializing_volumes(state).isdisjoint(member.id for member in group_volumes)
        return is_restored and has_started and is_available(self._inputs, group_volumes[0].node)

    def _may_start_run(self, stack: StackName, group_volumes: Sequence[Volume]) -> bool:
        """Return whether the volumes are idle, and their node has a free slot for another backup run."""
        for member in group_volumes:
            if self._state.find_unsanitized_clone(member.stack):
                return False  # a backup would preserve the production data that the clone is about to sanitize
            record = self._record_of(member)
            if record.run or record.is_pruning or record.pending_restore:
                return False
        if any(map(self._state.operation_of, group_volumes)):
            return False

        running_stacks = set()
        slot_release_times = []
        for run_stack, run in self._active_runs:
            if run.node == group_volumes[0].node:
                running_stacks.add(run_stack)
                # A long run gives up its slot, so that it does not block the backups of other stacks.
                if self._now < run.started_at + SLOT_TIMEOUT_S:
                    slot_release_times.append(run.started_at + SLOT_TIMEOUT_S)
        self._wake_times += slot_release_times  # plan again when a slot becomes free
        used_slots = len(slot_release_times)
        return used_slots < NODE_RUNS_MAX and stack not in running_stacks

    def _start_run(self, group_volumes: Sequence[Volume], record_updates: dict[str, object]) -> Transaction:
        """Build the transaction that starts one backup run for all volumes of a placement group.

        The first volume is the volume whose backup is due, and `record_updates` are the field updates for its record.
        """
        state = self._state
        volume = group_volumes[0]
        records = [self._record_of(member) for member in group_volumes]
        request = records[0].request or BackupRequest()
        repository = self._require_repository(records[0], group_volumes)

        # Choose each volume's method. Avoid a dump if dumps of the volume have failed, or if no test would verify it.
        replaces_failed_dump = request.avoids_dump  # only the leader makes such a request, never a user
        has_dump_failed_test = records[0].unusable_dumps_of == volume.id
        has_dump_failed = replaces_failed_dump or has_dump_failed_test
        avoids_dump = has_dump_failed or choose_test_mode(group_volumes) is RestoreTestMode.NONE
        methods = [choose_method(state, member, group_volumes, avoids_dump=avoids_dump) for member in group_volumes]
        if not has_dump_failed:
            record_updates = {**record_updates, "dump_error": ""}

        run = BackupRun(
            id=hashlib.sha256(f"{volume.id} {state.revision} {self._now!r}".encode()).hexdigest()[:8],
            started_at=self._now,
            volume_id=volume.id,
            epoch=volume.epoch,
            node=volume.node,
            repository=repository.value.name,
            repository_node=self._choose_storage_node(repository.value, records[0], volume),
            method=methods[0],
            is_tested=request.is_tested or self._is_test_due(group_volumes, methods, repository.value.name),
            is_requested=records[0].request is not None and not replaces_failed_dump,
        )

        # Files are backed up from a snapshot, which the run must wait for. A dump reads from the running database.
        steps = []
        file_backup_names = []
        for member, method in zip(group_volumes, methods, strict=True):
            if not method.is_dump:
                file_backup_names.append(member.name)
        if file_backup_names:
            snapshot = build_snapshot(self._inputs, file_backup_names, run.snapshot, is_temporary=True)
            run = run.model_copy(update={"operation": snapshot.operation.id})
            steps = [snapshot.transaction]

        # Store the run in the record of each volume.
        for member, record, method in zip(group_volumes, records, methods, strict=True):
            member_updates = record_updates if member is volume else self._plan_shared_attempt(record, member, run)
            updated_record = record.model_copy(update={"run": self._build_part(run, member, method), **member_updates})
            steps.append(
                build_record_write(state, updated_record).with_preconditions(
                    state.volumes[member.name].unchanged_precondition
                )
            )

        self._active_runs.append((volume.stack, run))
        volume_names = ", ".join(member.name for member in group_volumes)
        reason = f"back up volume {volume_names} ({', '.join(dict.fromkeys(methods))})"
        return merge_all(steps, reason).with_preconditions(repository.unchanged_precondition)

    def _plan_shared_attempt(self, record: VolumeBackups, member: Volume, run: BackupRun) -> dict[str, object]:
        """Return the record updates for another volume of the group, if the run also satisfies its own due backup."""
        is_same_repository = self._repository_name(record, member) == run.repository
        lacks_requested_test = record.request is not None and record.request.is_tested and not run.is_tested
        if not is_same_repository or lacks_requested_test:
            return {}
        return self._plan_due_attempt(record, member) or {}

    def _build_part(self, run: BackupRun, member: Volume, method: BackupMethod) -> BackupRun:
        """Return the run as it is stored in one volume's record, with that volume's id, method and dumping service."""
        policy = policy_of(member)
        fields = {"volume_id": member.id, "epoch": member.epoch, "method": method}
        service = require_writer(self._state, member, policy).service.id if method.is_dump else ServiceId("")
        return run.model_copy(update={**fields, "service": service, "is_automatic": policy.method is BackupMethod.AUTO})

    def _require_repository(
        self, record: VolumeBackups, group_volumes: Sequence[Volume]
    ) -> Versioned[BackupRepository]:
        """Return the repository of a run that can start now. Raises `BackupFailed`."""
        volume = group_volumes[0]
        name = self._repository_name(record, volume)
        if volume.volume_class not in MANAGED_CLASSES:
            raise BackupFailed(f"it is a {volume.volume_class} volume, whose data swarmlet does not manage")
        # A backup of a half-restored stack would become the newest, and the next restore would choose it.
        if any(member.is_awaiting_restore for member in group_volumes):
            raise BackupFailed(f"the restore of its stack has failed: repeat 'swarmlet restore {volume.stack}'")
        if not is_available(self._inputs, volume.node):
            raise BackupFailed(f"its node {node_name(self._state, volume.node)} is not available")
        if (repository := repositories_of(self._state).get(name)) is None:
            raise BackupFailed(f"repository {name} does not exist: add it with 'swarmlet volume backup repository set'")
        if repository.value.is_read_only:
            raise BackupFailed(f"repository {name} is read-only: see 'swarmlet volume backup repository take-over'")
        return repository

    def _is_test_due(self, group_volumes: Sequence[Volume], methods: Sequence[BackupMethod], repository: str) -> bool:
        """Return whether the new backups need a test restore. A test covers only its volume, repository and method."""
        if choose_test_mode(group_volumes) is RestoreTestMode.NONE:
            return False
        interval_s = policy_of(group_volumes[0]).test_interval_s
        for member, method in zip(group_volumes, methods, strict=True):
            record = self._record_of(member)
            test = record.last_test_of(member.id)
            newest = record.newest_of(member.id)
            if method.is_dump and policy_of(member).method is BackupMethod.AUTO:
                return True  # any change to a schema can make a dump unloadable, which only a load reveals
            if newest is None or (newest.repository, newest.method) != (repository, method):
                return True
            # A test that is dated far in the future had a wrong clock, and does not count.
            is_recent = test and not test.error and -CLOCK_SKEW_MAX_S <= self._now - test.finished_at < interval_s
            if not is_recent and not is_being_tested(self._state, record):
                return True
        return False

    def _choose_storage_node(self, repository: BackupRepository, record: VolumeBackups, volume: Volume) -> NodeId:
        """Return the node that stores a volume's next backup, or `NO_NODE` if the repository is on S3 or SFTP."""
        if not repository.is_on_nodes:
            return NO_NODE
        is_local_directory = repository.url != NODES_URL
        if is_local_directory:
            return volume.node  # the URL is a path on the volume's own node, such as a second disk

        # The URL `nodes` lets the cluster choose any node but the volume's own.
        state = self._state
        candidates = find_storage_nodes(self._inputs, self._usage.group_of(volumes=(volume.name,)), volume.node)
        if not candidates:
            raise BackupFailed(
                "no other node that its placement constraints allow is available to store it: add one, or use S3, SFTP "
                "or a second disk with 'swarmlet volume backup repository set'"
            )

        # Avoid the machines of node pools, since stored backups would keep a pool from deleting its node.
        autoscaled_nodes = {stored.value.node for stored in state.machines.values()}
        last_backup_at_by_node = {backup.node: backup.created_at for backup in record.backups}
        stored_bytes = Counter[NodeId]()
        for other in records_of(state).values():
            if other.value.backups:
                newest = other.value.backups[-1]
                stored_bytes[newest.node] += newest.size_bytes

        def rank(node: NodeId) -> tuple[bool, bool, float, bool, int]:
            """Return a sort key, lowest best. Reusing the previous node keeps the backup incremental."""
            is_draining = state.nodes[node].value.drain is not None
            # A node with a replica is avoided, since losing it would lose two copies of the data.
            has_replica = node in volume.replica_nodes
            return (
                is_draining,
                node in autoscaled_nodes,
                -last_backup_at_by_node.get(node, 0),
                has_replica,
                stored_bytes[node],
            )

        return min(candidates, key=rank)


def _supervise_run(inputs: ReconcileInput, parts: RunParts) -> Transaction | None:
    """Fail a backup run that cannot complete, or let its node begin once the volume snapshot has been taken."""
    state = inputs.state
    now = inputs.now
    _, run = parts[0]  # a run has a part for each of its volumes, all with the same node and start time
    for stored, part in parts:
        volume = state.volumes.get(stored.value.name)
        if volume is None or (volume.value.id, volume.value.epoch) != (part.volume_id, part.epoch):
            return build_run_failure(parts, now, "the volume was moved, restored or removed during the backup")

    # If only the node's agent is away, it may return and repeat the run, so wait for the run's whole timeout. If the
    # whole host is down, `is_lost` waits only until the node's tasks are replaced.
    if is_lost(inputs, run.node, RUN_TIMEOUT_S):
        return build_run_failure(parts, now, f"its node {node_name(state, run.node)} was lost during the backup")
    if now >= run.started_at + RUN_TIMEOUT_S:
        return build_run_failure(parts, now, f"it did not finish within {format_duration(RUN_TIMEOUT_S)}")

    # `run.operation` is the snapshot operation that the run waits for. Clearing it tells the node to begin.
    if not run.operation:
        return None
    operation = state.volume_operations.get(run.operation)
    if operation is None or operation.value.step is OperationStep.FAILED:
        cause = operation.value.error if operation else "it was lost"
        return build_run_failure(parts, now, f"no snapshot was taken: {cause}")
    if not operation.value.is_finished:
        return None
    steps = []
    for stored, part in parts:
        steps.append(stored.build_update(run=part.model_copy(update={"operation": ""})))
    return merge_all(steps)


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
        return build_backup_restore(inputs, record.name, record.pending_restore).transaction
    except AdmissionError as refusal:
        # Give up if the volume still has its data. Otherwise its services have nothing to run on, so keep trying.
        if is_available(inputs, volume.node) and not is_missing(inputs, volume):
            return end_restore(str(refusal))
        is_error_recorded = record.restore_error == str(refusal)
        return None if is_error_recorded else stored.build_update(restore_error=str(refusal))
