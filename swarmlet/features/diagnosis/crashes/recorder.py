"""Samples a node's tasks, records each exit, and responds to queries for this evidence.

- Restarts never wait for the recorder. The task runner reports each step, and recording runs concurrently.
- It samples one run at a time and pauses after each, so its cost is bounded however many tasks there are.
- A query waits for records in progress, so a client that has seen a task fail finds its crash record.

Host clock: evidence is compared with the times of this node's containers, logs and data plane.
"""

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress

from msgspec import Struct, field

from swarmlet._util.diagnostic_threads import run_in_diagnostic_thread
from swarmlet._util.task_scope import TaskScope
from swarmlet.features.diagnosis.crashes.archive import CrashArchive
from swarmlet.features.diagnosis.crashes.host import read_node_pressure
from swarmlet.features.diagnosis.crashes.journal import TaskRunHistory
from swarmlet.features.diagnosis.crashes.snapshots import EvidenceSources, TaskSnapshotCollector, sample_container
from swarmlet.model.evidence import ITEMS_MAX, EvidenceQuery, NodeEvidence, TaskEvidence
from swarmlet.model.ids import TaskId
from swarmlet.model.objects import Task
from swarmlet.model.observed import VERDICT_CHARS_MAX, LastCrash, TaskStatus
from swarmlet.node.runtime.interface import ContainerState, log_and_suppress_errors
from swarmlet.node.tasks import events
from swarmlet.node.tasks.state import LocalTaskState, RunOutcome

RECORD_TIMEOUT_S = 5.0
SAMPLE_PAUSE_S = 0.1
PORT_SCAN_PAUSE_S = 2.0
"""Listing a task's ports costs the kernel far more than the rest of a sample."""
EXPIRE_EVERY_S = 3600.0
RESPONSE_BYTES_MAX = 4 << 20


class _WatchedTask(Struct):
    """The recorder's state for one task on this node."""

    local_state: LocalTaskState
    history: TaskRunHistory = field(default_factory=TaskRunHistory)
    """The samples and probe results of the task's current run, or of its next run while it is not running."""
    is_ready: bool = False
    end: RunOutcome | None = None
    """The outcome of the last run that has been recorded."""
    recording: asyncio.Task[None] | None = None
    """The latest background job that writes or loads the task's crash records."""
    last_crash: LastCrash | None = None


class CrashRecorder:
    """Recorder that samples a node's running tasks and archives a snapshot whenever one exits."""

    def __init__(
        self, sources: EvidenceSources, archive: CrashArchive, recorded: Callable[[TaskEvidence], None]
    ) -> None:
        """Create a recorder that calls `recorded` whenever a task's crash records are written or loaded from disk."""
        self._sources = sources
        self._archive = archive
        self._on_recorded = recorded
        self._watched: dict[TaskId, _WatchedTask] = {}
        self._scope = TaskScope("crash records")
        self._loaded = asyncio.Event()
        """Set once the archive's index has been read from disk."""
        self._run_began = asyncio.Event()
        """Wakes the sampling loop when a container starts."""

    async def run(self) -> None:
        """Load the archive, then sample tasks and expire old records until cancelled."""
        await run_in_diagnostic_thread(self._archive.load)
        self._loaded.set()
        self._scope.spawn(self._sample_loop())
        try:
            while True:
                with log_and_suppress_errors("crash_records_not_expired"):
                    await run_in_diagnostic_thread(self._archive.expire, time.time())
                await asyncio.sleep(EXPIRE_EVERY_S)
        finally:
            await self._scope.close()

    async def wait_for_records(self) -> None:
        """Wait a limited time for the records in progress to be written."""
        if recordings := [watched.recording for watched in self._watched.values() if watched.recording is not None]:
            await asyncio.wait(recordings, timeout=2 * RECORD_TIMEOUT_S)

    # Events from the node loop

    def on_task_step(self, local_state: LocalTaskState, event: events.Event) -> None:
        """Observe a step of a task's state machine, and start a record if its run has ended.

        Call before the step's effects are executed, since they may remove the task's secrets and container.
        """
        if local_state.task is None:
            return
        watched = self._watched.get(local_state.task_id)
        if watched is None:
            watched = _WatchedTask(local_state)
            self._watched[local_state.task_id] = watched
            # The task may have crash records from before the agent restarted.
            if not self._loaded.is_set() or local_state.task_id in self._archive.index:
                watched.recording = self._scope.spawn(self._load_earlier_records(watched, local_state.task))
        watched.local_state = local_state

        # A run has just ended: write its crash record in the background, and start a new history for the next run.
        # Each end of a run creates a new outcome object, so a different object means a new end.
        if local_state.last_end is not None and local_state.last_end is not watched.end:
            history = watched.history
            watched.history = TaskRunHistory()
            watched.end = local_state.last_end
            with log_and_suppress_errors("death_not_recorded"):
                collector = TaskSnapshotCollector(self._sources, local_state, history, local_state.last_end)
                watched.recording = self._scope.spawn(
                    self._record(watched, local_state.task, collector, watched.recording)
                )
        self._update_history(watched.history, local_state, event)

    def attach_last_crash(self, task: TaskId, status: TaskStatus | None) -> TaskStatus | None:
        """Return the status with a summary of the task's last crash. Call for every published status.

        A status of None ends the watching of the task.
        """
        watched = self._watched.get(task)
        if watched is None or status is None:
            self._watched.pop(task, None)
            return status
        watched.is_ready = status.ready
        watched.history.was_ready |= status.ready
        return status.model_copy(update={"last_crash": watched.last_crash}) if watched.last_crash else status

    def _update_history(self, history: TaskRunHistory, local_state: LocalTaskState, event: events.Event) -> None:
        """Record in a run's history what one step of the task's state machine reveals: start, probe result or stop."""
        if isinstance(local_state.pending_operation, events.StartContainer) and history.start_requested_at is None:
            history.start_requested_at = time.time()
        if local_state.container_state is not ContainerState.RUNNING:
            return
        history.address = local_state.address or history.address
        is_first_seen_running = history.next_sample_at is None
        if is_first_seen_running:
            history.schedule_sample(time.monotonic())
            self._run_began.set()
        if isinstance(event, events.ProbeFinished) and event.run == local_state.run.number:
            history.record_probe(event, time.time())
        # When a graceful stop begins, record once at what time its grace period will end in a kill.
        if (
            isinstance(local_state.pending_operation, events.StopContainer)
            and local_state.pending_operation.grace_s
            and history.kill_at is None
        ):
            history.kill_at = time.monotonic() + local_state.pending_operation.grace_s

    async def _load_earlier_records(self, watched: _WatchedTask, task: Task) -> None:
        """Publish the crash records that the archive already has for a newly watched task."""
        await self._loaded.wait()
        await self._publish(watched, task, await run_in_diagnostic_thread(self._archive.records_for_task, task))

    async def _record(
        self,
        watched: _WatchedTask,
        task: Task,
        collector: TaskSnapshotCollector,
        previous_recording: asyncio.Task[None] | None,
    ) -> None:
        """Snapshot an ended run, and archive it after the task's previous record so that the records stay in order."""
        crash = await collector.collect(RECORD_TIMEOUT_S)
        if previous_recording is not None:
            await asyncio.wait([previous_recording])
        await self._publish(watched, task, await run_in_diagnostic_thread(self._archive.add_record, task, crash))

    async def _publish(self, watched: _WatchedTask, task: Task, evidence: TaskEvidence) -> None:
        """Update the crash summary that goes into the task's status, and pass its records to the callback."""
        if evidence.crashes:
            watched.last_crash = await run_in_diagnostic_thread(_summarize_last_failure, task, evidence)
            self._on_recorded(evidence)

    async def _sample_loop(self) -> None:
        """Sample the resource usage of running tasks forever, one task at a time."""
        next_port_scan_at = 0.0
        while True:
            self._run_began.clear()
            # Find the task whose sample is due first. If none is due, sleep until one is or until a container starts.
            scheduled_samples = (
                (entry.history.next_sample_at, id_)
                for id_, entry in self._watched.items()
                if entry.history.next_sample_at
            )
            idle_until = time.monotonic() + EXPIRE_EVERY_S  # any long time will do, since a start ends the sleep
            due_at, task = min(scheduled_samples, default=(idle_until, None))
            if task is None or due_at > time.monotonic():
                with suppress(TimeoutError):
                    async with asyncio.timeout(due_at - time.monotonic()):
                        await self._run_began.wait()
                continue

            # Sample that task. Listing its ports is expensive, so it is done rarely and only while the task is not
            # ready.
            watched = self._watched[task]
            local_state = watched.local_state
            history = watched.history
            history.schedule_sample(time.monotonic())
            if local_state.task is not None and local_state.container is not None:
                with_ports = not watched.is_ready and time.monotonic() >= next_port_scan_at
                if with_ports:
                    next_port_scan_at = time.monotonic() + PORT_SCAN_PAUSE_S
                with log_and_suppress_errors("task_not_sampled"):
                    await sample_container(
                        self._sources, local_state.task, local_state.container, history, with_ports=with_ports
                    )
            await asyncio.sleep(SAMPLE_PAUSE_S)

    # Queries

    async def query_evidence(self, query: EvidenceQuery) -> NodeEvidence:
        """Return the crash records, task snapshots and node metrics that a query selects."""
        await self._loaded.wait()
        chosen = self._select_tasks(query)
        results, disks = await asyncio.gather(
            asyncio.gather(*(self._collect_task_evidence(task, query) for task in chosen[:ITEMS_MAX])),
            self._sources.disks.measure({"": self._sources.data_dir}),  # the name "" stands for the agent's data disk
        )
        available = [evidence for evidence in results if evidence is not None]
        tasks = await run_in_diagnostic_thread(_truncate_to_size_limit, available)
        return NodeEvidence(
            at=time.time(),
            pressure=read_node_pressure(),
            disk=disks[0] if disks else None,
            tasks=tasks,
            omitted=len(chosen) - len(tasks),
        )

    def _select_tasks(self, query: EvidenceQuery) -> list[TaskId]:
        """Return the ids of the archived and current tasks that match a query, the most important first."""
        index = self._archive.index
        service_by_task = {}
        for id_, entry in index.items():
            if entry.has_failed or not query.only_failures:
                service_by_task[id_] = entry.service
        for id_, watched in self._watched.items():
            is_being_recorded = watched.recording is not None and not watched.recording.done()
            if watched.local_state.task is not None and (query.include_live or is_being_recorded):
                service_by_task[id_] = watched.local_state.task.service

        # The response may be truncated, so tasks that the query names come first, then current tasks, then the tasks
        # that exited most recently.
        named = [id_ for id_ in query.tasks if id_ in service_by_task]
        others = [id_ for id_, service in service_by_task.items() if query.matches_service(service)]
        died_at_by_task = {id_: index[id_].died_at for id_ in others if id_ in index}
        others.sort(key=lambda id_: (id_ in self._watched, died_at_by_task.get(id_, 0.0)), reverse=True)
        return list(dict.fromkeys(named + others))

    async def _collect_task_evidence(self, task_id: TaskId, query: EvidenceQuery) -> TaskEvidence | None:
        """Return one task's crash records, with a snapshot of its current run if the query asks for it."""
        # A task that is no longer on this node has only its archived records.
        watched = self._watched.get(task_id)
        live_snapshot = None
        if watched is None or (task := watched.local_state.task) is None:
            evidence = await run_in_diagnostic_thread(self._archive.read, task_id)
        else:
            deadline = time.monotonic() + query.timeout_s
            if query.include_live:
                live_snapshot = await TaskSnapshotCollector(
                    self._sources, watched.local_state, watched.history, end=None
                ).collect(query.timeout_s)
            # Wait for a record in progress, so that a client that has just seen the task fail finds the record.
            if watched.recording is not None:
                await asyncio.wait([watched.recording], timeout=deadline - time.monotonic())
            evidence = await run_in_diagnostic_thread(self._archive.records_for_task, task)
        if evidence is None:
            return None
        crashes = tuple(record for record in evidence.crashes if record.is_failure or not query.only_failures)
        return evidence.model_copy(update={"now": live_snapshot, "crashes": crashes[: query.crashes_max]})


def _summarize_last_failure(task: Task, evidence: TaskEvidence) -> LastCrash | None:
    """Summarize the task's most recent failure."""
    for crash in evidence.crashes:
        if crash.end is not None and crash.end.is_failure:
            from swarmlet.features.diagnosis.core.rules import diagnose_crash, is_login_refused

            return LastCrash(
                at=crash.at,
                by=crash.end.by.value,
                exit_code=crash.end.exit_code,
                ran_s=max(0.0, crash.at - (crash.started_at or crash.at)),
                memory_peak_bytes=crash.gauges.memory_peak_bytes,
                verdict=diagnose_crash(task, crash)[:VERDICT_CHARS_MAX],
                is_login_refused=is_login_refused(task, crash),
            )
    return None


def _truncate_to_size_limit(results: list[TaskEvidence]) -> tuple[TaskEvidence, ...]:
    """Return as many leading results as fit into `RESPONSE_BYTES_MAX`."""
    size_bytes = 0
    for number, evidence in enumerate(results):
        size_bytes += len(evidence.model_dump_json(exclude_defaults=True).encode())
        if size_bytes > RESPONSE_BYTES_MAX:
            return tuple(results[:number])
    return tuple(results)
