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
from swarmlet.features.diagnosis.core.excerpts import LINE_CHARS_MAX, shorten
from swarmlet.features.diagnosis.crashes.host import DiskMeter, read_node_pressure
from swarmlet.features.diagnosis.crashes.journal import TaskRunHistory
from swarmlet.model.evidence import (
    ITEMS_MAX,
    LINES_MAX,
    TEXT_CHARS_MAX,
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
    call_records: Callable[[str, float], Awaitable[CallRecords | None]]
    """Returns the DNS lookups and refused connections of a task IP since a Unix time. None without a data plane."""
    disks: DiskMeter = field(default_factory=DiskMeter)


async def sample_container(
    sources: EvidenceSources, task: Task, container: ContainerId, history: TaskRunHistory, *, with_ports: bool
) -> RunDiagnostics:
    """Sample a container's metrics, tmpfs usage and ports into its run's history. Raises `ContainerRuntimeError`."""
    diagnostics = await sources.runtime.read_diagnostics(container)
    history.record_gauges(diagnostics.gauges, time.time())
    if diagnostics.pid:
        # A container's tmpfs mounts exist only in its mount namespace, which the host reaches through /proc/PID/root.
        tmpfs_targets = (mount.target for mount in task.template.mounts if mount.kind is MountKind.TMPFS)
        # /dev/shm is measured only in the thorough samples, which are those that also list the ports.
        shared_memory = ["/dev/shm"] if with_ports else []  # nosec B108  # the container's, and only measured
        host_path_by_target = {
            target: f"/proc/{diagnostics.pid}/root{target}" for target in (*tmpfs_targets, *shared_memory)
        }
        history.tmpfs = await sources.disks.measure(host_path_by_target) or history.tmpfs
        if with_ports and history.address:
            history.listening_ports = await run_in_diagnostic_thread(listening_ports, diagnostics.pid)
    return diagnostics


class TaskSnapshotCollector:
    """Collector of one diagnostic snapshot of a task: metrics, log lines, disks and network activity."""

    def __init__(
        self, sources: EvidenceSources, local_state: LocalTaskState, history: TaskRunHistory, end: RunOutcome | None
    ) -> None:
        """Capture the task's in-memory state now. `end` is the ended run's outcome, or None for a live snapshot."""
        assert local_state.task is not None
        self._sources = sources
        self._task = local_state.task
        self._history = history
        self._end = end
        self._taken_at = time.time()
        self._secrets = sources.secrets(local_state.task)
        was_seen_running = history.next_sample_at is not None  # sampling starts when the container runs
        has_run = end.has_run if end is not None else was_seen_running
        self._container = local_state.container if has_run else None
        # This agent neither started the container nor saw it running.
        self._exited_while_agent_was_down = has_run and history.start_requested_at is None and not was_seen_running
        self._diagnostics = RunDiagnostics(started_at=history.start_requested_at if has_run else None)
        self._lines: list[LogLine] = []
        self._call_records: CallRecords = (), ()
        self._missing = [AGENT_ABSENT_MESSAGE] if self._exited_while_agent_was_down else []
        """The data that could not be collected, each with the reason."""
        self._fields: dict[str, Any] = {
            "restarts": local_state.restarts.count,
            "image": local_state.task.template.image,
            "image_id": local_state.image.id,
            "image_digest": local_state.image.digest or local_state.task.image_digest,
            "dependencies": ()
            if self._exited_while_agent_was_down
            else sources.dependencies(local_state.task)[:ITEMS_MAX],
        }
        """Further keyword arguments for the `TaskSnapshot`."""

    async def collect(self, within_s: float) -> TaskSnapshot:
        """Query all sources within the time limit and return the snapshot, with secrets redacted."""
        final_deadline = asyncio.get_running_loop().time() + within_s
        # The sources are read in two rounds, because the second needs the volume paths and start time from the first. A
        # quarter of the time is reserved for the second round.
        deadline = final_deadline - within_s / 4

        async def read_source(description: str, source: Callable[[], Awaitable[None]]) -> None:
            """Read one source until the current deadline. If it fails, list it as missing and carry on."""
            try:
                async with asyncio.timeout_at(deadline):
                    await source()
            except (SwarmletError, OSError) as error:
                self._missing.append(f"{description}: {str(error) or 'timed out'}")

        await asyncio.gather(
            read_source("memory, processes and files", self._read_diagnostics),
            read_source("log lines", self._read_lines),
        )
        deadline = final_deadline  # `read_source` now uses the second round's deadline
        if not self._exited_while_agent_was_down:
            await asyncio.gather(
                # The disks' own timeout is shorter than this round, so the disks that did respond are still reported.
                read_source("disks", lambda: self._read_host(within_s / 5)),
                read_source("DNS lookups and connections", self._read_calls),
            )
        return await run_in_diagnostic_thread(self._build_snapshot)

    def _build_redactor(self) -> TaskOutputFilter:
        """Build the filter that removes the task's secrets, environment values and private arguments from text."""
        # Prefer the container's actual environment, since the values in the task's template may be encrypted.
        actual_values = {}
        for assignment in self._diagnostics.environment:
            variable, _, actual_value = assignment.partition("=")
            actual_values[variable] = actual_value
        values = {name: actual_values.get(name, value) for name, value in self._task.template.environment.items()}
        # Search the container's actual command line for private arguments too.
        template = self._task.template.model_copy(update={"entrypoint": self._diagnostics.command})
        # If the actual environment is unknown, its values cannot be redacted. `secrets=None` then marks the filter as
        # incomplete, so that the log lines are withheld.
        needs_environment = bool(values)
        is_environment_known = bool(actual_values) or not needs_environment
        secrets = self._secrets if is_environment_known else None
        return TaskOutputFilter(values, secrets, find_private_arguments(template))

    @property
    def _run_started_at(self) -> float:
        """The Unix time from which log lines and network activity belong to this run."""
        if self._history.start_requested_at:
            return self._history.start_requested_at
        # This agent did not start the container, so rely on the engine's start time, which is recorded slightly late.
        return (self._diagnostics.started_at or 0.0) - START_TIME_SLACK_S

    async def _read_diagnostics(self) -> None:
        """Read the container's resource usage, ports, command and environment from the runtime."""
        if self._container is not None:
            self._diagnostics = await sample_container(
                self._sources, self._task, self._container, self._history, with_ports=True
            )
            if self._end is not None and self._diagnostics.gauges.memory_peak_bytes is None:
                self._missing.append("final metrics: its cgroup was gone before the agent could read it")

    async def _read_lines(self) -> None:
        if self._container is not None:
            tail = LINES_MAX + (LINES_OF_THE_NEXT_RUN_MAX if self._end else 0)
            async with aclosing(self._sources.runtime.logs(self._container, tail, follow=False)) as lines:
                self._lines = [line async for line in lines]

    async def _read_host(self, timeout_s: float) -> None:
        """Read the node's resource pressure, and the free space of the agent's disk and the task's mounts."""
        template = self._task.template
        self._fields["pressure"] = read_node_pressure()
        # The name "" stands for the agent's data disk.
        disks = await self._sources.disks.measure({"": self._sources.data_dir, **self._diagnostics.paths}, timeout_s)
        read_only = {"/": template.read_only} | {mount.target: mount.read_only for mount in template.mounts}
        self._fields["disks"] = [
            disk.model_copy(update={"read_only": read_only.get(disk.path, False)})
            for disk in (*disks, *self._history.tmpfs)
        ]

    async def _read_calls(self) -> None:
        """Fetch the run's DNS lookups and refused connections from the data plane."""
        if not self._history.address:
            if self._container is not None:
                self._missing.append("DNS lookups and connections: the task has no known IP address of its own")
        elif (call_records := await self._sources.call_records(self._history.address, self._run_started_at)) is None:
            self._missing.append("DNS lookups and connections: the data plane is not running")
        else:
            self._call_records = call_records

    def _redacted_lines(self, redact: TaskOutputFilter) -> tuple[OutputLine, ...]:
        """Return the run's last log lines with secrets redacted, or no lines if redaction is not possible."""
        # The log may also hold lines of earlier runs, and of the next one.
        lines = []
        for line in self._lines:
            is_from_next_run = self._end is not None and line.at > self._taken_at
            if line.at >= self._run_started_at and not is_from_next_run:
                lines.append(line)
        if lines and not redact.is_complete:
            self._missing.append("log lines: the node could not redact secrets from them")
            return ()

        # A "gap" entry is a notice of lost lines, and not output. The first notice is reported as missing data.
        redacted = []
        gaps = []
        for line in lines[-LINES_MAX:]:
            if line.stream == "gap":
                gaps.append(line.text)
            else:
                text = shorten(redact(line.text, chars_max=LINE_CHARS_MAX), TEXT_CHARS_MAX)
                redacted.append(OutputLine(at=line.at, stream=line.stream, text=text))
        if gaps:
            self._missing.append(gaps[0])
        return tuple(redacted)

    def _build_snapshot(self) -> TaskSnapshot:
        """Assemble the snapshot from the collected data, with secrets redacted."""
        redact = self._build_redactor()
        lookups, refused = self._call_records
        template = self._task.template
        history = self._history
        diagnostics = self._diagnostics
        # A limit that was never read from the cgroup is taken from the task's template. None means no limit.
        gauge_updates = {
            "memory_limit_bytes": history.gauges.memory_limit_bytes or template.limits.memory_bytes or None,
            "pids_limit": history.gauges.pids_limit or template.limits.pids or None,
        }
        end = history.describe_termination(self._end, redact) if self._end else None
        if (
            end is not None
            and end.by is TerminationCause.OUT_OF_MEMORY
            and diagnostics.gauges.memory_peak_bytes is None
        ):
            # The last sample was taken before the peak that caused the kill, so report the peak as unknown.
            gauge_updates["memory_peak_bytes"] = None
        command = diagnostics.command or (*(template.entrypoint or ()), *(template.command or ()))
        # An exit that this agent did not witness is dated by the engine, if that knows the time.
        unwitnessed_exit_at = diagnostics.finished_at if self._exited_while_agent_was_down else None
        return TaskSnapshot(
            at=unwitnessed_exit_at or self._taken_at,
            end=end,
            started_at=diagnostics.started_at,
            was_ready=history.was_ready,
            command=tuple(map(redact, command[:ITEMS_MAX])),
            gauges=history.gauges.model_copy(update=gauge_updates),
            oom_killed_at=history.oom_killed_at,
            memory_history=history.memory_history(),
            listening_ports=history.listening_ports,
            lines=self._redacted_lines(redact),
            lookups=tuple(
                DnsLookup.model_validate(fields | {"name": redact(fields["name"], is_lower_case=True)})
                for fields in lookups
            ),
            refused=tuple(RefusedConnection(**fields) for fields in refused),
            probes=history.probe_results(redact),
            missing=tuple(self._missing),
            **self._fields,
        )
