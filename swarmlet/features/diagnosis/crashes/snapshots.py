"""Takes a snapshot of a running or exited task from the container runtime, the data plane and the host.

- In-memory state is captured immediately, in the constructor. Other sources are queried concurrently.
- A source that fails or times out loses only its own facts, and is listed in `missing`.
- For a run that ended while no agent was running, the node's current state is omitted, since it is unrelated.

Host clock: evidence is compared with the times of this node's containers, logs and data plane.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import aclosing
from typing import Any

from msgspec import Struct, field

from swarmlet._util.diagnostic_threads import run_in_diagnostic_thread
from swarmlet.dataplane.proxy.call_log import CallRecords
from swarmlet.errors import SwarmletError
from swarmlet.features.diagnosis.crashes.host import DiskMeter, read_node_pressure
from swarmlet.features.diagnosis.crashes.journal import TaskRunHistory
from swarmlet.model.evidence import (
    ITEMS_MAX,
    LINES_MAX,
    DependencyState,
    DnsLookup,
    OutputLine,
    RefusedConnection,
    TaskSnapshot,
    TerminationCause,
)
from swarmlet.model.objects import Task
from swarmlet.model.spec import MountKind
from swarmlet.node.runtime.gauges import listening_ports
from swarmlet.node.runtime.interface import ContainerId, LogLine, RunDiagnostics, Runtime
from swarmlet.node.tasks.private_values import TaskOutputFilter, find_private_arguments
from swarmlet.node.tasks.state import LocalTaskState, RunOutcome

LINES_OF_THE_NEXT_RUN_MAX = 200
"""The next run may write lines before the log is read."""
START_TIME_SLACK_S = 0.1
"""The container engine records the start time slightly after the program starts."""
AGENT_ABSENT_MESSAGE = (
    "the node's state, probes and connections at that time: the container exited while the agent was down"
)


class EvidenceSources(Struct, frozen=True):
    """The runtime, callbacks and meters from which task snapshots are collected."""

    runtime: Runtime
    data_dir: str
    dependencies: Callable[[Task], tuple[DependencyState, ...]]
    secrets: Callable[[Task], list[bytes] | None]
    """Returns the contents of a task's secrets for `TaskOutputFilter`."""
    notes: Callable[[str, float], Awaitable[CallRecords | None]]
    """Returns the DNS lookups and refused connections of a task IP since a Unix time. None without a data plane."""
    disks: DiskMeter = field(default_factory=DiskMeter)


async def sample_container(
    sources: EvidenceSources, task: Task, container: ContainerId, journal: TaskRunHistory, *, with_ports: bool
) -> RunDiagnostics:
    """Sample a container's metrics, tmpfs usage and ports into its journal. Raises `ContainerRuntimeError`."""
    vitals = await sources.runtime.read_diagnostics(container)
    journal.record_gauges(vitals.gauges, time.time())
    if vitals.pid:
        targets = (mount.target for mount in task.template.mounts if mount.kind is MountKind.TMPFS)
        shared_memory = ["/dev/shm"] if with_ports else []  # nosec B108  # the container's, and only measured
        inside = {target: f"/proc/{vitals.pid}/root{target}" for target in (*targets, *shared_memory)}
        journal.tmpfs = await sources.disks.measure(inside) or journal.tmpfs
        if with_ports and journal.address:
            journal.listening_ports = await run_in_diagnostic_thread(listening_ports, vitals.pid)
    return vitals


class TaskSnapshotCollector:
    """Collector of one diagnostic snapshot of a task: metrics, log lines, disks and network activity."""

    def __init__(
        self, sources: EvidenceSources, knowledge: LocalTaskState, journal: TaskRunHistory, end: RunOutcome | None
    ) -> None:
        assert knowledge.task is not None
        self._sources = sources
        self._task = knowledge.task
        self._journal = journal
        self._end = end
        self._at = time.time()
        self._secrets = sources.secrets(knowledge.task)
        has_run = end.has_run if end is not None else journal.sample_at is not None
        self._container = knowledge.container if has_run else None
        self._is_unseen = has_run and journal.asked_at is None and journal.sample_at is None
        self._vitals = RunDiagnostics(started_at=journal.asked_at if has_run else None)
        self._lines: list[LogLine] = []
        self._notes: CallRecords = (), ()
        self._missing = [AGENT_ABSENT_MESSAGE] if self._is_unseen else []
        self._fields: dict[str, Any] = {
            "restarts": knowledge.restarts.count,
            "image": knowledge.task.template.image,
            "image_id": knowledge.image.id,
            "image_digest": knowledge.image.digest or knowledge.task.image_digest,
            "dependencies": () if self._is_unseen else sources.dependencies(knowledge.task)[:ITEMS_MAX],
        }

    async def collect(self, within_s: float) -> TaskSnapshot:
        """Query all sources within the time limit and return the snapshot, with secrets redacted."""
        end = asyncio.get_running_loop().time() + within_s
        deadline = end - within_s / 4  # the second round needs the paths and times from the first

        async def ask(what: str, source: Callable[[], Awaitable[None]]) -> None:
            try:
                async with asyncio.timeout_at(deadline):
                    await source()
            except (SwarmletError, OSError) as error:
                self._missing.append(f"{what}: {str(error) or 'timed out'}")

        await asyncio.gather(ask("memory, processes and files", self._read_vitals), ask("log lines", self._read_lines))
        deadline = end
        if not self._is_unseen:
            await asyncio.gather(
                ask("disks", lambda: self._read_host(within_s / 5)),
                ask("DNS lookups and connections", self._read_calls),
            )
        return await run_in_diagnostic_thread(self._snapshot)

    def _mask(self) -> TaskOutputFilter:
        # the template's values may be encrypted
        actual = dict(assignment.partition("=")[::2] for assignment in self._vitals.environment)
        values = {name: actual.get(name, value) for name, value in self._task.template.environment.items()}
        template = self._task.template.model_copy(update={"entrypoint": self._vitals.command})
        return TaskOutputFilter(
            values, self._secrets if actual or not values else None, find_private_arguments(template)
        )

    @property
    def _since(self) -> float:
        return self._journal.asked_at or (self._vitals.started_at or 0.0) - START_TIME_SLACK_S

    async def _read_vitals(self) -> None:
        if self._container is not None:
            self._vitals = await sample_container(
                self._sources, self._task, self._container, self._journal, with_ports=True
            )
            if self._end is not None and self._vitals.gauges.memory_peak_bytes is None:
                self._missing.append("final metrics: its cgroup was gone before the agent could read it")

    async def _read_lines(self) -> None:
        if self._container is not None:
            tail = LINES_MAX + (LINES_OF_THE_NEXT_RUN_MAX if self._end else 0)
            async with aclosing(self._sources.runtime.logs(self._container, tail, False)) as lines:
                self._lines = [line async for line in lines]

    async def _read_host(self, timeout_s: float) -> None:
        template = self._task.template
        self._fields["pressure"] = read_node_pressure()
        disks = await self._sources.disks.measure({"": self._sources.data_dir, **self._vitals.paths}, timeout_s)
        read_only = {"/": template.read_only} | {mount.target: mount.read_only for mount in template.mounts}
        self._fields["disks"] = [
            disk.model_copy(update={"read_only": read_only.get(disk.path, False)})
            for disk in (*disks, *self._journal.tmpfs)
        ]

    async def _read_calls(self) -> None:
        if not self._journal.address:
            if self._container is not None:
                self._missing.append("DNS lookups and connections: the task has no known IP address of its own")
        elif (notes := await self._sources.notes(self._journal.address, self._since)) is None:
            self._missing.append("DNS lookups and connections: the data plane is not running")
        else:
            self._notes = notes

    def _redacted_lines(self, mask: TaskOutputFilter) -> tuple[OutputLine, ...]:
        # The log may also hold lines of earlier runs, and of the next one.
        lines = []
        for line in self._lines:
            if line.at >= self._since and (not self._end or line.at <= self._at):
                lines.append(line)
        if lines and not mask.is_complete:
            self._missing.append("log lines: the node could not redact secrets from them")
            return ()

        redacted = []
        gaps = []
        for line in lines[-LINES_MAX:]:
            if line.stream == "gap":
                gaps.append(line.text)
            else:
                redacted.append(OutputLine(at=line.at, stream=line.stream, text=mask(line.text)))
        self._missing += gaps[:1]
        return tuple(redacted)

    def _snapshot(self) -> TaskSnapshot:
        mask = self._mask()
        lookups, refused = self._notes
        template = self._task.template
        journal = self._journal
        vitals = self._vitals
        limits = {
            "memory_limit_bytes": journal.gauges.memory_limit_bytes or template.limits.memory_bytes or None,
            "pids_limit": journal.gauges.pids_limit or template.limits.pids or None,
        }
        end = journal.describe_termination(self._end, mask) if self._end else None
        if end is not None and end.by is TerminationCause.OUT_OF_MEMORY and vitals.gauges.memory_peak_bytes is None:
            limits["memory_peak_bytes"] = None  # the last sample predates the real peak
        command = vitals.command or (*(template.entrypoint or ()), *(template.command or ()))
        return TaskSnapshot(
            at=(vitals.finished_at if self._is_unseen else None) or self._at,
            end=end,
            started_at=vitals.started_at,
            was_ready=journal.was_ready,
            command=tuple(map(mask, command[:ITEMS_MAX])),
            gauges=journal.gauges.model_copy(update=limits),
            oom_killed_at=journal.oom_killed_at,
            memory_history=journal.memory_history(),
            listening_ports=journal.listening_ports,
            lines=self._redacted_lines(mask),
            lookups=tuple(
                DnsLookup(**fields | {"name": mask(fields["name"], is_lower_case=True)}) for fields in lookups
            ),
            refused=tuple(RefusedConnection(**fields) for fields in refused),
            probes=journal.probe_results(mask),
            missing=tuple(self._missing),
            **self._fields,
        )
