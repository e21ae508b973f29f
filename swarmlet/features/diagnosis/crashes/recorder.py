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
    known: LocalTaskState
    journal: TaskRunHistory = field(default_factory=TaskRunHistory)
    """The journal of the current or the next run."""
    is_ready: bool = False
    end: RunOutcome | None = None
    recording: asyncio.Task[None] | None = None
    last_crash: LastCrash | None = None


class CrashRecorder:
    """Recorder that samples a node's running tasks and archives a snapshot whenever one exits."""

    def __init__(
        self, sources: EvidenceSources, archive: CrashArchive, recorded: Callable[[TaskEvidence], None]
    ) -> None:
        """Call `recorded` for each task that has a new record, or records from before the agent started."""
        self._sources = sources
        self._archive = archive
        self._recorded = recorded
        self._watched: dict[TaskId, _WatchedTask] = {}
        self._scope = TaskScope("crash records")
        self._loaded = asyncio.Event()
        self._run_began = asyncio.Event()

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

    def on_task_step(self, knowledge: LocalTaskState, event: events.Event) -> None:
        """Observe a step of a task's state machine, and start a record if its run has ended.

        Call before the step's effects are executed, since they may remove the task's secrets and container.
        """
        if knowledge.task is None:
            return
        watched = self._watched.get(knowledge.task_id)
        if watched is None:
            watched = self._watched[knowledge.task_id] = _WatchedTask(knowledge)
            if not self._loaded.is_set() or knowledge.task_id in self._archive.index:
                watched.recording = self._scope.spawn(self._load_earlier_records(watched, knowledge.task))
        watched.known = knowledge
        if knowledge.last_end is not None and knowledge.last_end is not watched.end:
            journal = watched.journal
            watched.journal = TaskRunHistory()
            watched.end = knowledge.last_end
            with log_and_suppress_errors("death_not_recorded"):
                taker = TaskSnapshotCollector(self._sources, knowledge, journal, knowledge.last_end)
                watched.recording = self._scope.spawn(self._record(watched, knowledge.task, taker, watched.recording))
        self._note(watched.journal, knowledge, event)

    def attach_last_crash(self, task: TaskId, status: TaskStatus | None) -> TaskStatus | None:
        """Return the status with a summary of the task's last crash. Call for every published status."""
        watched = self._watched.get(task)
        if watched is None or status is None:
            self._watched.pop(task, None)
            return status
        watched.is_ready = status.ready
        watched.journal.was_ready |= status.ready
        return status.model_copy(update={"last_crash": watched.last_crash}) if watched.last_crash else status

    def _note(self, journal: TaskRunHistory, knowledge: LocalTaskState, event: events.Event) -> None:
        if isinstance(knowledge.pending_operation, events.StartContainer) and journal.asked_at is None:
            journal.asked_at = time.time()
        if knowledge.container_state is not ContainerState.RUNNING:
            return
        journal.address = knowledge.address or journal.address
        if journal.sample_at is None:
            journal.schedule_sample(time.monotonic())
            self._run_began.set()
        if isinstance(event, events.ProbeFinished) and event.run == knowledge.run.number:
            journal.record_probe(event, time.time())
        if (
            isinstance(knowledge.pending_operation, events.StopContainer)
            and knowledge.pending_operation.grace_s
            and journal.kill_at is None
        ):
            journal.kill_at = time.monotonic() + knowledge.pending_operation.grace_s

    async def _load_earlier_records(self, watched: _WatchedTask, task: Task) -> None:
        await self._loaded.wait()
        await self._publish(watched, task, await run_in_diagnostic_thread(self._archive.records_for_task, task))

    async def _record(
        self, watched: _WatchedTask, task: Task, taker: TaskSnapshotCollector, before: asyncio.Task[None] | None
    ) -> None:
        crash = await taker.collect(RECORD_TIMEOUT_S)
        if before is not None:
            await asyncio.wait([before])
        await self._publish(watched, task, await run_in_diagnostic_thread(self._archive.add_record, task, crash))

    async def _publish(self, watched: _WatchedTask, task: Task, evidence: TaskEvidence) -> None:
        if evidence.crashes:
            watched.last_crash = await run_in_diagnostic_thread(_summarize_last_failure, task, evidence)
            self._recorded(evidence)

    async def _sample_loop(self) -> None:
        ports_at = 0.0
        while True:
            self._run_began.clear()
            planned = (
                (entry.journal.sample_at, id_) for id_, entry in self._watched.items() if entry.journal.sample_at
            )
            due_at, task = min(planned, default=(time.monotonic() + EXPIRE_EVERY_S, None))
            if task is None or due_at > time.monotonic():
                with suppress(TimeoutError):
                    async with asyncio.timeout(due_at - time.monotonic()):
                        await self._run_began.wait()
                continue
            watched = self._watched[task]
            knowledge = watched.known
            journal = watched.journal
            journal.schedule_sample(time.monotonic())
            if knowledge.task is not None and knowledge.container is not None:
                if with_ports := not watched.is_ready and time.monotonic() >= ports_at:
                    ports_at = time.monotonic() + PORT_SCAN_PAUSE_S
                with log_and_suppress_errors("task_not_sampled"):
                    await sample_container(
                        self._sources, knowledge.task, knowledge.container, journal, with_ports=with_ports
                    )
            await asyncio.sleep(SAMPLE_PAUSE_S)

    # Queries

    async def query_evidence(self, query: EvidenceQuery) -> NodeEvidence:
        """Return the crash records, task snapshots and node metrics that a query selects."""
        await self._loaded.wait()
        chosen = self._select_tasks(query)
        results, disks = await asyncio.gather(
            asyncio.gather(*(self._evidence(task, query) for task in chosen[:ITEMS_MAX])),
            self._sources.disks.measure({"": self._sources.data_dir}),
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
        index = self._archive.index
        services = {}
        for id_, entry in index.items():
            if entry.has_failed or not query.only_failures:
                services[id_] = entry.service
        for id_, watched in self._watched.items():
            is_recorded_now = watched.recording is not None and not watched.recording.done()
            if watched.known.task is not None and (query.include_live or is_recorded_now):
                services[id_] = watched.known.task.service

        # The response may be truncated: named tasks come first, then current ones, then the latest exits.
        named = [id_ for id_ in query.tasks if id_ in services]
        others = [id_ for id_, service in services.items() if query.matches_service(service)]
        others.sort(key=lambda id_: (id_ in self._watched, index[id_].died_at if id_ in index else 0.0), reverse=True)
        return list(dict.fromkeys(named + others))

    async def _evidence(self, task_id: TaskId, query: EvidenceQuery) -> TaskEvidence | None:
        watched = self._watched.get(task_id)
        now = None
        if watched is None or (task := watched.known.task) is None:
            evidence = await run_in_diagnostic_thread(self._archive.read, task_id)
        else:
            deadline = time.monotonic() + query.timeout_s
            if query.include_live:
                now = await TaskSnapshotCollector(self._sources, watched.known, watched.journal, None).collect(
                    query.timeout_s
                )
            if watched.recording is not None:
                await asyncio.wait([watched.recording], timeout=deadline - time.monotonic())
            evidence = await run_in_diagnostic_thread(self._archive.records_for_task, task)
        if evidence is None:
            return None
        crashes = tuple(record for record in evidence.crashes if record.is_failure or not query.only_failures)
        return evidence.model_copy(update={"now": now, "crashes": crashes[: query.crashes_max]})


def _summarize_last_failure(task: Task, evidence: TaskEvidence) -> LastCrash | None:
    """Summarize the task's most recent failure."""
    for crash in evidence.crashes:
        if crash.end is not None and crash.end.is_failure:
            from swarmlet.features.diagnosis.core.rules import diagnose_crash

            return LastCrash(
                at=crash.at,
                by=crash.end.by.value,
                exit_code=crash.end.exit_code,
                ran_s=max(0.0, crash.at - (crash.started_at or crash.at)),
                memory_peak_bytes=crash.gauges.memory_peak_bytes,
                verdict=diagnose_crash(task, crash)[:VERDICT_CHARS_MAX],
            )
    return None


def _truncate_to_size_limit(results: list[TaskEvidence]) -> tuple[TaskEvidence, ...]:
    size_bytes = 0
    for number, evidence in enumerate(results):
        size_bytes += len(evidence.model_dump_json(exclude_defaults=True).encode())
        if size_bytes > RESPONSE_BYTES_MAX:
            return tuple(results[:number])
    return tuple(results)
