"""The worker for this node's copy of one volume: read the disk, run the planned action, and publish a report."""

import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterable, Callable
from functools import partial
from math import inf

import structlog
from msgspec import Struct, field

from swarmlet._util.channel import run_with_background
from swarmlet._util.waiting import ChangeSignal, subscribe_to_signals, wait_for_event, wait_until
from swarmlet.errors import SwarmletError
from swarmlet.features.volumes.actions import ActionRunner
from swarmlet.features.volumes.copying import count_bytes
from swarmlet.features.volumes.core.assignments import Assignment
from swarmlet.features.volumes.core.copy_planner import RETRY_BACKOFF, Action, ActionKind, CopyFacts, CopyPlanner
from swarmlet.features.volumes.errors import PermanentError, TransferFailed
from swarmlet.features.volumes.storage.copies import Copy, SyncSnapshot
from swarmlet.features.volumes.storage.jobs import QUICK_JOB_TIMEOUT_S
from swarmlet.features.volumes.storage.store import Usage, VolumeStore
from swarmlet.model.disk_space import DiskSpace, Fullness
from swarmlet.model.ids import VolumeId
from swarmlet.model.volumes import CopyReport, CopyRole, OperationStep, RepositoryStall, SnapshotInfo

RECHECK_S = 30.0
"""How soon a node notices that an idle copy has vanished from its disk."""
UNMOUNT_POLL_S = 1.0
"""A fallback: the end of a container normally arrives as an event."""
PROGRESS_INTERVAL_S = 1.0
FIRST_START_POLL_S = 1.0
MEASURE_INTERVAL_S = 60.0
"""A copy is measured at most this often."""
MEASURE_SHARE = 0.002
"""A copy is measured for at most this share of the time."""
URGENT_MEASURE_SHARE = 0.05
"""The same while its disk is nearly full, when users need to know what fills it."""
USAGE_TOLERANCE = 0.05
"""A new measurement is published only if it differs from the last one by more than this fraction."""

log = structlog.get_logger()


class WorkerContext(Struct):
    """The services and state that all copy workers of a node share."""

    store: VolumeStore
    runner: ActionRunner
    publish: Callable[[VolumeId, CopyReport | None], None]
    refresh: Callable[[VolumeId], None]
    """Makes a volume's worker read its disk again."""
    is_mounted: Callable[[VolumeId], bool]
    changed: ChangeSignal = field(default_factory=ChangeSignal)
    """Set after a copy has changed on disk."""
    counters: Counter[str] = field(default_factory=Counter)
    measuring: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Held while a copy is measured, so that a node measures one copy at a time."""


class CopyWorker:
    """Keeps this node's copy of one volume in line with its assignment."""

    def __init__(self, id_: VolumeId, assignment: Assignment, context: WorkerContext) -> None:
        self._id = id_
        self._context = context
        self._planner = CopyPlanner()
        self._assignment = assignment
        self._is_mounted = True
        """Whether a container may have the volume mounted. It is assumed until `assign` has checked it."""
        self._woken = ChangeSignal()
        self._writing = asyncio.Lock()
        """Held by the running action or upload."""
        self._progress = ("", 0, 0)
        """The id of the operation that last reported progress, its copied bytes and its total bytes."""
        self._progress_published_at = 0.0
        self._usage: Usage | None = None
        self._measuring_s = 0.0
        """How long the last measurement took."""
        self._measured_at = -inf
        self._measure_not_before = -inf
        self._space: DiskSpace | None = None
        self._space_published_at = -inf
        self._stall: RepositoryStall | None = None
        self._needs_measuring = asyncio.Event()
        self._promotable: SyncSnapshot | None = None
        """On a replica: the snapshot that a failover would promote."""
        self._have_writers_started = False
        self.copy: Copy | None = None
        self.report: CopyReport | None = None

    def assign(self, assignment: Assignment) -> None:
        """Take the current assignment, and wake the worker if that or the use of the volume has changed."""
        # Only a deletion and an operation that stops tasks wait for an unmount. Otherwise assume that the volume is
        # mounted, so that the worker is not woken whenever a container starts or stops.
        needs_unmount = assignment.is_deleted or (
            assignment.operation is not None and assignment.operation.blocks_tasks
        )
        is_mounted = self._context.is_mounted(self._id) if needs_unmount else True
        if assignment != self._assignment or is_mounted != self._is_mounted:
            self._assignment = assignment
            self._is_mounted = is_mounted
            self._woken.notify()

    def refresh(self) -> None:
        """Read the disk again, after something else has changed the copy."""
        self._woken.notify()

    @property
    def assignment(self) -> Assignment:
        """What the cluster expects of this copy."""
        return self._assignment

    def record_space(self, space: DiskSpace) -> None:
        """Report the disk's space: at once if its fullness has changed, and otherwise rarely."""
        before = self._space
        is_news = before is None or _rate_space(before) != _rate_space(space)
        if before and not is_news:
            is_due = _now() - self._space_published_at >= MEASURE_INTERVAL_S
            is_different = _differs(before.free_bytes, space.free_bytes) or _differs(
                before.free_inodes, space.free_inodes
            )
            if not (is_due and is_different):
                return
        self._space = space
        self._space_published_at = _now()
        self._publish(self.report)
        # The sizes from before the change would blame the wrong volume.
        if before and is_news:
            self._measure_not_before = self._measured_at + self._measuring_s / URGENT_MEASURE_SHARE
            self._needs_measuring.set()

    def record_stall(self, stall: RepositoryStall | None) -> None:
        """Report that the copy's backup or restore waits for its repository, or with None that it no longer does."""
        self._stall = stall
        self._publish(self.report)

    async def run(self) -> Assignment:
        """Work until there is nothing to do or report, and return the assignment at that time."""
        try:
            return await run_with_background(
                self._work(),
                self._measure_periodically(),
                self._watch_first_start(),
                self._fetch_deploy_snapshots(),
            )
        except Exception:
            # Withdraw the report, which is no longer updated, so that the leader does not rely on it.
            self._publish(None)
            raise

    async def receive_upload(self, operation: str, chunks: AsyncIterable[bytes]) -> None:
        """Fill the incoming copy of a restore from an archive. If that fails, so does the operation."""

        def is_running() -> bool:
            current = self._assignment.operation
            return current is not None and current.id == operation and current.step is OperationStep.PREPARING

        async def abort_when_cancelled() -> None:
            with subscribe_to_signals(self._woken) as woken:
                while is_running():
                    await woken.wait()
                    woken.clear()
            raise TransferFailed(f"operation {operation} is not waiting for an upload")

        async def extract() -> None:
            # Wait until the main loop has created the incoming copy for this operation.
            with subscribe_to_signals(self._context.changed) as changed:
                while not (self.copy and self.copy.incoming and self.copy.incoming.operation == operation):
                    if not await wait_for_event(changed, QUICK_JOB_TIMEOUT_S):
                        raise TransferFailed("the node did not become ready for the upload: see its agent's log")
                    changed.clear()

            async with self._writing:
                counted = count_bytes(chunks, partial(self._record_progress, operation))
                store = self._context.store
                volume = self._assignment.volume
                space_watchers = [store.watch_space(volume.volume_class)] if volume else []
                await run_with_background(store.import_tar(self._id, operation, counted), *space_watchers)

        try:
            await run_with_background(extract(), abort_when_cancelled())
        except BaseException as error:
            if is_running():
                cause = str(error) if isinstance(error, SwarmletError) else "the upload was interrupted"
                self._planner.give_up(operation, cause)
            raise
        finally:
            self.refresh()

    async def _work(self) -> Assignment:
        """Read the disk, publish a report and run the planned action, until there is nothing to do or report."""
        with subscribe_to_signals(self._woken) as woken:
            while True:
                self.assign(self._assignment)  # checks again whether a container has the volume mounted
                woken.clear()
                # Read the cluster state before the disk. In the other order, a volume that is provisioned in between
                # would seem to have lost its data.
                assignment = self._assignment
                is_mounted = self._is_mounted
                self._set_copy(await self._context.store.find_copy(self._id))
                group = [member.id for member in assignment.group]
                if self.copy is not None and self.copy.role is CopyRole.REPLICA:
                    self._promotable = await self._context.store.find_common_snapshot(self._id, group)
                else:
                    self._promotable = None
                facts = self._build_facts(assignment, is_mounted)
                if woken.is_set():
                    continue  # something has changed while the disk was read

                self._publish(self._planner.report(facts, _now()))
                action = self._planner.plan(facts)
                if action is None and self.report is None:
                    return assignment

                # Run the action if it is due. Otherwise sleep until it is, or until the next check of the disk.
                if action:
                    wait_s = self._planner.due_at(action, assignment) - _now()
                    if wait_s <= 0:
                        await self._run_unless_superseded(action, assignment, woken)
                        continue
                elif assignment.is_deleted or (assignment.operation and assignment.operation.blocks_tasks):
                    # The next action may be waiting for the volume's containers to exit.
                    wait_s = UNMOUNT_POLL_S
                else:
                    wait_s = RECHECK_S
                await wait_for_event(woken, wait_s)

    async def _run_unless_superseded(self, action: Action, assignment: Assignment, woken: asyncio.Event) -> None:
        """Run an action, and cancel it if a change makes the planner choose another one."""
        async with asyncio.TaskGroup() as group:
            running = group.create_task(self._run_action(action, assignment))
            # The loop wakes when the action ends, and whenever the assignment or the copy may have changed.
            running.add_done_callback(lambda _: woken.set())
            while not running.done():
                await woken.wait()
                woken.clear()
                facts = self._build_facts(self._assignment, self._is_mounted)
                planned = self._planner.plan(facts)
                # Replication is no longer planned while the primary is suspected to be down. A running transfer goes
                # on, because it may still succeed, and a large one is costly to repeat.
                may_finish = (
                    action.kind is ActionKind.REPLICATE and planned is None and self._is_still_assigned_replica(action)
                )
                if planned != action and not may_finish:
                    running.cancel()
                    return
                # Publish no report if the volume's record has changed, because `self.copy` was read before that change.
                if not running.done() and self._assignment.volume == assignment.volume:
                    self._publish(self._planner.report(facts, _now()))

    def _build_facts(self, assignment: Assignment, is_mounted: bool) -> CopyFacts:
        return CopyFacts(assignment, self.copy, is_mounted, self._promotable, self._have_writers_started)

    def _is_still_assigned_replica(self, action: Action) -> bool:
        """Return whether this node should still replicate the volume at the action's epoch, outside any operation."""
        assignment = self._assignment
        volume = self._assignment.volume
        is_assigned = volume is not None and volume.epoch == action.epoch and assignment.node in volume.replica_nodes
        return is_assigned and assignment.operation is None

    async def _run_action(self, action: Action, assignment: Assignment) -> None:
        """Run an action, and record its success or failure with the planner."""
        context = self._context
        kind = action.kind.name.lower()
        name = assignment.volume.name if assignment.volume else self._id
        async with self._writing:
            started_at = _now()
            try:
                if action.kind is ActionKind.DELETE:
                    await context.store.delete(self._id)
                else:
                    progress = partial(self._record_progress, action.name)
                    started_at += await context.runner.run(action, assignment, progress)
            except Exception as error:  # one volume's failure must not stop the agent
                is_expected = isinstance(error, SwarmletError)
                cause = str(error) if is_expected else repr(error)
                log.warning("volume_action_failed", volume=name, action=kind, error=cause, exc_info=not is_expected)
                context.counters["actions_failed"] += 1
                is_permanent = isinstance(error, PermanentError)
                self._planner.record_failure(action, self._assignment, cause, _now(), is_permanent=is_permanent)
                return
            finally:
                self._refresh_group(assignment)

        self._planner.record_success(action, started_at)
        context.counters["snapshots_replicated" if action.kind is ActionKind.REPLICATE else "actions"] += 1
        # Replication repeats every sync interval, so its successes are only counted.
        if action.kind is not ActionKind.REPLICATE:
            log.info("volume_action_done", volume=name, action=kind, took_s=round(_now() - started_at, 3))

    def _refresh_group(self, assignment: Assignment) -> None:
        """Wake the workers of the volumes whose copies, or whose common snapshot, an action may have changed."""
        affected_ids = {member.id for member in assignment.group}
        if operation := assignment.operation:
            affected_ids.update(ref.id for ref in operation.volumes)
            if operation.restore_from:
                affected_ids.update(ref.id for ref in operation.restore_from.origins.values())
        for id_ in affected_ids - {self._id}:
            self._context.refresh(id_)

    async def _watch_first_start(self) -> None:
        """On the primary, poll until the volume's services have finished their first start, and then report that."""
        with subscribe_to_signals(self._woken) as woken:
            while not self._have_writers_started:
                woken.clear()
                volume = self._assignment.volume
                if volume and volume.node == self._assignment.node and self._assignment.is_initializing:
                    await asyncio.sleep(FIRST_START_POLL_S)
                    self._have_writers_started = await self._context.runner.writers.have_started(self._id)
                else:
                    await woken.wait()
        self._needs_measuring.set()  # the first measurement is from before the services wrote anything
        self.refresh()

    async def _fetch_deploy_snapshots(self) -> None:
        """On a replica, fetch the primary's snapshots from before deployments, so that they survive a failover.

        This is not a planned action, because a long transfer must not delay replication.
        """
        # A snapshot is fetched only once, since this node may have deleted it for lack of space.
        fetched = set[SnapshotInfo]()
        failure_count = 0

        def list_missing() -> list[SnapshotInfo]:
            wanted = self._assignment.deploy_snapshots
            if not (wanted and self.copy and self.copy.role is CopyRole.REPLICA):
                return []
            fetched.update(self.copy.snapshots)
            fetched.intersection_update(wanted)
            return [info for info in reversed(wanted) if info not in fetched and info.epoch == self.copy.epoch]

        while True:
            await wait_until(list_missing, self._woken, self._context.changed)
            volume = self._assignment.volume
            assert volume is not None
            missing = list_missing()
            # The newest comes first, but one that keeps failing does not block the others.
            info = missing[failure_count % len(missing)]
            try:
                await self._context.runner.fetch_deploy_snapshot(volume, info.name)
            except SwarmletError as error:
                log.warning("deploy_snapshot_not_replicated", volume=volume.name, snapshot=info.name, error=str(error))
                failure_count += 1
                await asyncio.sleep(RETRY_BACKOFF.delay_s(failure_count))
            else:
                failure_count = 0
                fetched.add(info)
                self.refresh()

    def _set_copy(self, copy: Copy | None) -> None:
        """Store what was read from the disk, and announce any change. New data triggers a measurement."""
        before, self.copy = self.copy, copy
        if copy and (before is None or (before.epoch, before.has_data) != (copy.epoch, copy.has_data)):
            self._needs_measuring.set()
        if copy != before:
            self._context.changed.notify()

    def _record_progress(self, operation: str, copied_bytes: int, total_bytes: int) -> None:
        """Store an operation's progress, and publish it once per `PROGRESS_INTERVAL_S` and when all is copied."""
        _, earlier_bytes, earlier_total_bytes = self._progress
        has_just_ended = earlier_bytes < earlier_total_bytes and 0 < total_bytes <= copied_bytes
        self._progress = operation, copied_bytes, total_bytes
        if operation and (has_just_ended or _now() - self._progress_published_at >= PROGRESS_INTERVAL_S):
            self._progress_published_at = _now()
            self._publish(self.report)

    def _publish(self, report: CopyReport | None) -> None:
        """Add the latest progress, usage and stall to a report, and publish it if it has changed. None withdraws it."""
        operation, copied_bytes, total_bytes = self._progress
        if report and operation and operation == report.operation:
            report = report.model_copy(update={"copied_bytes": copied_bytes, "total_bytes": total_bytes})
        if report and (usage := self._usage):
            sizes = {"used_bytes": usage.used_bytes, "is_empty": usage.is_empty, "file_count": usage.file_count}
            report = report.model_copy(update=sizes)
        if report and self._space:
            report = report.model_copy(update=_describe_space(self._space))
        if report and report.stall != self._stall:
            report = report.model_copy(update={"stall": self._stall})
        if report != self.report:
            self.report = report
            self._context.publish(self._id, report)

    async def _measure_periodically(self) -> None:
        """Measure the copy's size at intervals, which are longer for a copy that takes long to measure."""
        interval_s = MEASURE_INTERVAL_S
        while True:
            await wait_for_event(self._needs_measuring, interval_s)
            await asyncio.sleep(max(0.0, self._measure_not_before - _now()))
            self._needs_measuring.clear()
            if self.copy is None or self.copy.epoch == 0:  # a copy has no epoch until it has been filled
                continue
            async with self._context.measuring:
                began = _now()
                try:
                    usage = await self._context.store.measure(self._id)
                except SwarmletError as error:
                    log.info("volume_not_measured", volume=self._id, error=str(error))
                    continue
            self._measured_at = _now()
            self._measuring_s = self._measured_at - began
            share = MEASURE_SHARE if usage.space.fullness is Fullness.ROOMY else URGENT_MEASURE_SHARE
            interval_s = max(MEASURE_INTERVAL_S, self._measuring_s / share)
            self.record_space(usage.space)
            if self._usage is None or _differs_noticeably(self._usage, usage):
                self._usage = usage
                self._publish(self.report)


def _describe_space(space: DiskSpace) -> dict[str, int | None]:
    """Return the fields of a report for a disk's space."""
    lacks_inodes = space.inode_fullness is not Fullness.ROOMY
    return {
        "free_bytes": space.free_bytes,
        "capacity_bytes": space.capacity_bytes,
        "free_inodes": space.free_inodes if lacks_inodes else None,
        "capacity_inodes": space.capacity_inodes if lacks_inodes else None,
    }


def _rate_space(space: DiskSpace) -> tuple[Fullness, Fullness, int]:
    """Return the properties of a disk whose change is published at once. The capacity identifies the disk."""
    return space.byte_fullness, space.inode_fullness, space.capacity_bytes


def _differs_noticeably(before: Usage, after: Usage) -> bool:
    has_other_count = _differs(before.file_count or 0, after.file_count or 0)
    return before.is_empty != after.is_empty or _differs(before.used_bytes, after.used_bytes) or has_other_count


def _differs(before: int, after: int) -> bool:
    return abs(after - before) > USAGE_TOLERANCE * before


def _now() -> float:
    """Return a monotonic time that includes suspension, so that the age of a replica is never underestimated."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)
