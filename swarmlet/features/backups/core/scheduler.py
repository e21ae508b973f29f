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
from swarmlet.features.backups.core.results import Parts, build_failure, build_run_failure, find_runs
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
"""Few, because each attempt may copy the volumes."""
RETRY_DELAY_S = 600.0
RUN_TIMEOUT_S = 24 * 3600.0
NODE_RUNS_MAX = 2
"""Runs at once on a node, one for each stack."""
SLOT_HELD_S = 300.0
"""A run that has lasted longer no longer keeps other stacks waiting."""
CLOCK_SKEW_MAX_S = 3600.0
"""A recorded time further in the future came from a wrong clock, and must not postpone backups or tests."""
TEST_POLL_S = 1.0
NEVER = float("inf")


class BackupPlan(NamedTuple):
    """The leader's independent next steps, and the Unix time at which one is due without any change of state."""

    transactions: list[Transaction]
    wake_at: float
    faults: Mapping[str, Exception]


def plan_backups(inputs: ReconcileInput) -> BackupPlan:
    """Return the next steps of all runs, restores and tests, and start the runs that are due."""
    return _Pass(inputs).plan()


def desired_repositories(state: ClusterState) -> Iterator[str]:
    """Yield the names of the repositories that policies and requests refer to."""
    for name, stored in state.volumes.items():
        record = records_of(state).get(name)
        if record and record.value.request:
            yield record.value.request.repository or policy_of(stored.value).repository
        if stored.value.options.backup:
            yield stored.value.options.backup.repository


class _Pass:
    """One pass over all records."""

    def __init__(self, inputs: ReconcileInput) -> None:
        self._inputs = inputs
        self._state = inputs.state
        self._now = inputs.now
        self._policies = {volume.name: policy for volume, policy in scheduled_volumes(self._state)}
        self._runs = find_runs(self._state)
        self._active: list[tuple[StackName, BackupRun]] = []
        """The stack and the first part of each run, including those that this pass starts."""
        self._wake_at: list[float] = []
        for parts in self._runs.values():
            stored, run = parts[0]
            self._active.append((stored.value.stack, run))
            self._wake_at.append(run.started_at + RUN_TIMEOUT_S)

    def plan(self) -> BackupPlan:
        inputs = self._inputs
        steps = list(self._create_records())
        faults = dict[str, Exception]()
        for _, test in sorted(tests_of(self._state).items()):
            with isolate_object(f"the test restore of {test.value.stack}", steps, faults):
                steps += advance_test(inputs, test)
        for parts in self._runs.values():
            first_record, _ = parts[0]
            with isolate_object(f"volume {first_record.value.name}", steps, faults):
                if step := _supervise(inputs, parts):
                    steps.append(step)
        for name, stored in sorted(records_of(self._state).items()):
            with isolate_object(f"volume {name}", steps, faults):
                if step := self._plan_record(stored):
                    steps.append(step)

        if tests_of(self._state):
            self._wake_at.append(self._now + TEST_POLL_S)
        return BackupPlan(steps, min(self._wake_at, default=NEVER), faults)

    @cached_property
    def _usage(self) -> VolumeUsage:
        return VolumeUsage(self._state)

    def _create_records(self) -> Iterator[Transaction]:
        for name in sorted(self._policies):
            volume = self._state.volumes[name].value
            current = records_of(self._state).get(name)
            if current is None or current.value.stack != volume.stack:
                yield build_record_write(self._state, self._record_of(volume), f"schedule backups of volume {name}")

    def _record_of(self, volume: Volume) -> VolumeBackups:
        new = VolumeBackups(name=volume.name, stack=volume.stack, created_at=self._now)
        return record_of(self._state, volume) or new

    def _plan_record(self, stored: Versioned[VolumeBackups]) -> Transaction | None:
        record = stored.value
        stored_volume = self._state.volumes.get(stored.value.name)
        # Another stack may have taken over the name, and must not get this record's backups or restores.
        volume = stored_volume.value if stored_volume and stored_volume.value.stack == record.stack else None
        if record.run:
            return None
        if record.restore_operation or record.pending_restore:
            return _continue_restore(self._inputs, stored, volume)
        if volume is None and record.request:
            return build_failure([stored], self._now, "the volume was removed", request=None)
        if volume is None:
            # The record outlives its volume, so that the backups can still be restored and deleted.
            return None if record.backups or record.discarded else stored.build_delete()

        repository = repositories_of(self._state).get(self._repository_name(record, volume))
        if record.request is None and repository and repository.value.is_read_only:
            return None
        fields = self._find_due(record, volume)
        if fields is None:
            return None
        members = find_members(self._state, volume, self._usage)
        if not self._is_free(record.stack, members):
            return None
        try:
            return self._start(members, fields)
        except (BackupFailed, AdmissionError) as error:
            return build_failure([stored], self._now, str(error), **fields)

    def _repository_name(self, record: VolumeBackups, volume: Volume) -> str:
        return (record.request and record.request.repository) or policy_of(volume).repository

    def _find_due(self, record: VolumeBackups, volume: Volume) -> dict[str, object] | None:
        """Return the changes that an attempt makes to a record, or None if no backup is due."""
        if record.request:
            return {"request": None}
        if (policy := self._policies.get(volume.name)) is None:
            return None

        times = (record.scheduled_at, record.created_at, record.restored_at, volume.created_at)
        plausible_times = [time for time in times if time <= self._now + CLOCK_SKEW_MAX_S]
        scheduled_at = next_scheduled(policy, max(plausible_times, default=0.0))
        retry_at = record.finished_at + RETRY_DELAY_S if record.error and record.retries_left else NEVER
        if self._now >= scheduled_at or (not record.error and self._lacks_protection(record, volume, policy)):
            # Record the present, not the scheduled time, so that several missed times cause only one backup.
            return {"scheduled_at": self._now, "retries_left": RETRIES}
        if self._now >= retry_at:
            return {"retries_left": record.retries_left - 1}
        self._wake_at.append(min(scheduled_at, retry_at))
        return None

    def _lacks_protection(self, record: VolumeBackups, volume: Volume, policy: BackupPolicy) -> bool:
        """Return whether a backup should not wait for the schedule: after a deploy, or a move onto its backups."""
        newest = record.newest_of(volume.id)
        members = find_members(self._state, volume, self._usage)
        if newest is None:
            # If the volume was removed by mistake, its owner is about to restore the latest backup.
            return not record.backups and self._has_settled(members)

        repository = repositories_of(self._state).get(policy.repository)
        uses_other_nodes = repository is not None and repository.value.url == NODES_URL
        is_beside_backups = uses_other_nodes and newest.repository == policy.repository and newest.node == volume.node

        has_group_grown = False
        for member in find_left_out(self._state, newest, members):
            member_record = self._record_of(member)
            if member_record.newest_of(member.id) or not member_record.backups:
                has_group_grown = True
                break
        return (is_beside_backups or has_group_grown) and self._has_settled(members)

    def _has_settled(self, members: Sequence[Volume]) -> bool:
        """Return whether the deploy of the volumes' stack is over, and their services have started."""
        state = self._state
        for stored in state.services.values():
            service = stored.value
            if service.stack != members[0].stack or service.spec.job is not None or service.is_stopped:
                continue
            rollout = state.rollouts.get(service.id)
            if rollout is None or rollout.value.state is RolloutState.RUNNING:
                return False

        is_restored = not any(member.is_awaiting_restore for member in members)
        has_started = find_initializing_volumes(state).isdisjoint(member.id for member in members)
        return is_restored and has_started and is_available(self._inputs, members[0].node)

    def _is_free(self, stack: StackName, members: Sequence[Volume]) -> bool:
        """Return whether a run may start on the volumes and their node."""
        for member in members:
            if self._state.find_unsanitized_clone(member.stack):
                return False  # a backup would outlast the sanitizer
            record = self._record_of(member)
            if record.run or record.is_pruning or record.pending_restore:
                return False
        if any(map(self._state.operation_of, members)):
            return False

        running_stacks = set()
        slots_held_until = []
        for owner, run in self._active:
            if run.node == members[0].node:
                running_stacks.add(owner)
                if self._now < run.started_at + SLOT_HELD_S:
                    slots_held_until.append(run.started_at + SLOT_HELD_S)
        self._wake_at += slots_held_until
        return len(slots_held_until) < NODE_RUNS_MAX and stack not in running_stacks

    def _start(self, members: Sequence[Volume], fields: dict[str, object]) -> Transaction:
        state = self._state
        volume = members[0]
        records = [self._record_of(member) for member in members]
        request = records[0].request or BackupRequest()
        repository = self._require_repository(records[0], members)
        has_dump_failed = request.avoids_dump or records[0].unusable_dumps_of == volume.id
        avoids_dump = has_dump_failed or choose_test_mode(members) is RestoreTestMode.NONE
        methods = [choose_method(state, member, members, avoids_dump=avoids_dump) for member in members]
        if not has_dump_failed:
            fields = {**fields, "dump_error": ""}

        run = BackupRun(
            id=hashlib.sha256(f"{volume.id} {state.revision} {self._now!r}".encode()).hexdigest()[:8],
            started_at=self._now,
            volume_id=volume.id,
            epoch=volume.epoch,
            node=volume.node,
            repository=repository.value.name,
            repository_node=self._choose_node(repository.value, records[0], volume),
            method=methods[0],
            is_tested=request.is_tested or self._is_test_due(members, methods, repository.value.name),
            is_requested=records[0].request is not None and not request.avoids_dump,
        )

        steps = []
        copied = []
        for member, method in zip(members, methods, strict=True):
            if not method.is_dump:
                copied.append(member.name)
        if copied:
            snapshot = build_snapshot(self._inputs, copied, run.snapshot, is_temporary=True)
            run = run.model_copy(update={"operation": snapshot.operation.id})
            steps = [snapshot.transaction]

        for member, record, method in zip(members, records, methods, strict=True):
            changes = fields if member is volume else self._find_shared_attempt(record, member, run)
            part = record.model_copy(update={"run": self._build_part(run, member, method), **changes})
            steps.append(
                build_record_write(state, part).with_preconditions(state.volumes[member.name].unchanged_precondition)
            )

        self._active.append((volume.stack, run))
        volume_names = ", ".join(member.name for member in members)
        reason = f"back up volume {volume_names} ({', '.join(dict.fromkeys(methods))})"
        return merge_all(steps, reason).with_preconditions(repository.unchanged_precondition)

    def _find_shared_attempt(self, record: VolumeBackups, member: Volume, run: BackupRun) -> dict[str, object]:
        """Return the changes to the record of another volume of the set, for whose own attempt the run may count."""
        is_same_place = self._repository_name(record, member) == run.repository
        needs_more = record.request is not None and record.request.is_tested and not run.is_tested
        return (self._find_due(record, member) or {}) if is_same_place and not needs_more else {}

    def _build_part(self, run: BackupRun, member: Volume, method: BackupMethod) -> BackupRun:
        policy = policy_of(member)
        fields = {"volume_id": member.id, "epoch": member.epoch, "method": method}
        service = require_writer(self._state, member, policy).service.id if method.is_dump else ServiceId("")
        return run.model_copy(update={**fields, "service": service, "is_automatic": policy.method is BackupMethod.AUTO})

    def _require_repository(self, record: VolumeBackups, members: Sequence[Volume]) -> Versioned[BackupRepository]:
        """Return the repository of a run that can start now. Raises `BackupFailed`."""
        volume = members[0]
        name = self._repository_name(record, volume)
        if volume.volume_class not in MANAGED_CLASSES:
            raise BackupFailed(f"it is a {volume.volume_class} volume, whose data swarmlet does not manage")
        if any(member.is_awaiting_restore for member in members):  # the next attempt would choose this backup
            raise BackupFailed(f"the restore of its stack has failed: repeat 'swarmlet stack restore {volume.stack}'")
        if not is_available(self._inputs, volume.node):
            raise BackupFailed(f"its node {node_name(self._state, volume.node)} is not available")
        if (repository := repositories_of(self._state).get(name)) is None:
            raise BackupFailed(f"repository {name} does not exist: add it with 'swarmlet volume backup repository set'")
        if repository.value.is_read_only:
            raise BackupFailed(f"repository {name} is read-only: see 'swarmlet volume backup repository take-over'")
        return repository

    def _is_test_due(self, members: Sequence[Volume], methods: Sequence[BackupMethod], repository: str) -> bool:
        """Return whether a new set must be tested. A test proves nothing for another volume, repository or method."""
        if choose_test_mode(members) is RestoreTestMode.NONE:
            return False
        interval_s = policy_of(members[0]).test_interval_s
        for member, method in zip(members, methods, strict=True):
            record = self._record_of(member)
            test = record.last_test_of(member.id)
            newest = record.newest_of(member.id)
            if method.is_dump and policy_of(member).method is BackupMethod.AUTO:
                return True  # any change to a schema can make a dump unloadable, which only a load reveals
            if newest is None or (newest.repository, newest.method) != (repository, method):
                return True
            is_recent = test and not test.error and -CLOCK_SKEW_MAX_S <= self._now - test.finished_at < interval_s
            if not is_recent and not is_being_tested(self._state, record):
                return True
        return False

    def _choose_node(self, repository: BackupRepository, record: VolumeBackups, volume: Volume) -> NodeId:
        """Return the node that stores the next backup: the last one if possible, so that the backup is incremental."""
        if repository.url != NODES_URL:
            return volume.node if repository.is_on_nodes else NO_NODE
        state = self._state
        candidates = find_storage_nodes(self._inputs, self._usage.group_of(volumes=(volume.name,)), volume.node)
        if not candidates:
            raise BackupFailed(
                "no other node that its placement constraints allow is available to store it: add one, or use S3, SFTP "
                "or a second disk with 'swarmlet volume backup repository set'"
            )

        pooled = {stored.value.node for stored in state.machines.values()}  # backups keep a pool from deleting a node
        last_used = {backup.node: backup.created_at for backup in record.backups}
        stored_bytes = Counter[NodeId]()
        for other in records_of(state).values():
            if other.value.backups:
                newest = other.value.backups[-1]
                stored_bytes[newest.node] += newest.size_bytes

        def rank(node: NodeId) -> tuple[bool, bool, float, bool, int]:
            is_draining = state.nodes[node].value.drain is not None
            has_replica = node in volume.replica_nodes
            return is_draining, node in pooled, -last_used.get(node, 0), has_replica, stored_bytes[node]

        return min(candidates, key=rank)


def _supervise(inputs: ReconcileInput, parts: Parts) -> Transaction | None:
    """Fail a run that cannot complete, or release it to its node once its snapshot has been taken."""
    state = inputs.state
    now = inputs.now
    _, run = parts[0]
    for stored, part in parts:
        volume = state.volumes.get(stored.value.name)
        if volume is None or (volume.value.id, volume.value.epoch) != (part.volume_id, part.epoch):
            return build_run_failure(parts, now, "the volume was moved, restored or removed during the backup")

    if is_lost(inputs, run.node, RUN_TIMEOUT_S):
        return build_run_failure(parts, now, f"its node {node_name(state, run.node)} was lost during the backup")
    if now >= run.started_at + RUN_TIMEOUT_S:
        return build_run_failure(parts, now, f"it did not finish within {format_duration(RUN_TIMEOUT_S)}")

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
    """Follow a restore to its end, or start a pending one. It waits only while the volume has no data to serve."""
    state = inputs.state
    record = stored.value

    def end(error: str, **fields: object) -> Transaction:
        return stored.build_update(pending_restore="", restore_operation="", restore_error=error, **fields)

    if record.restore_operation:
        operation = state.volume_operations.get(record.restore_operation)
        if operation is None or operation.value.step is OperationStep.FAILED:
            return end(operation.value.error if operation else "")
        source = operation.value.restore_from
        ref = next(ref for ref in operation.value.volumes if ref.name == record.name)
        backup = record.find(source.names[ref.name]) if source else None
        heirs = record.heirs_after_restore(backup, ref.id) if backup else record.heirs
        return end("", heirs=heirs, restored_at=inputs.now) if operation.value.is_finished else None

    if volume is None or volume.epoch != record.pending_epoch:
        return end("the volume was changed or removed before its restore could start")
    if state.operation_of(volume):
        return None
    try:
        return build_backup_restore(inputs, record.name, record.pending_restore).transaction
    except AdmissionError as refused:
        if is_available(inputs, volume.node) and not is_missing(inputs, volume):
            return end(str(refused))
        return None if record.restore_error == str(refused) else stored.build_update(restore_error=str(refused))
