"""Determine why a container exited when its exit code does not tell.

- OOM kills are counted in the container's cgroup, which the engine removes right after the exit. The count is read as
  soon as the main process exits, since Podman 4.3 does not report it. With cgroup v2, systemd usually removes the
  cgroup even sooner, but it logs the kill first.
- cgroup files are read in a worker thread: opening one can block for 100 ms while the kernel adds or removes cgroups.
- If the program cannot be executed, runc has already started and the engine reports an ordinary exit with code 1. The
  reason is the only line in the log. Such an exit gets the code that a shell would give it.
- A reason applies to one run and is cleared on restart.
"""

import asyncio
import platform
import re
import signal
from contextlib import aclosing, suppress
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from swarmlet._util.systemd import has_logged_oom_kill
from swarmlet.model.evidence import TaskGauges
from swarmlet.node.runtime.cgroups import OUT_OF_MEMORY, CgroupReader
from swarmlet.node.runtime.gauges import describe_oom_kill, read_container_gauges, read_exit_gauges
from swarmlet.node.runtime.interface import (
    ContainerId,
    ContainerRuntimeError,
    ContainerState,
    RunDiagnostics,
    program_name,
)
from swarmlet.node.runtime.podman.engine import PodmanEngine
from swarmlet.node.runtime.podman.state_cache import ContainerObservation
from swarmlet.node.runtime.podman.streams import log_lines

EXEC_FAILURE_WINDOW_S = 3.0
"""A run that lasted longer than this did execute its program, so its last log line is not the OCI runtime's error."""
EXEC_FAILURE_CHARS_MAX = 4096
"""Limit on the text searched for an exec error. The search takes quadratic time, and the task controls its log."""
LOG_READ_TIMEOUT_S = 5.0
RUNC_FAILURE_EXIT_CODES = (1, 255)
"""Before version 1.2, and since."""
SIGKILL_EXIT_CODE = 137
CANT_BE_EXECUTED = 126
NOT_FOUND = 127

_EXEC_FAILED = re.compile(r"exec:? [\"'`]?(?P<program>[^\"'`:]+)[\"'`]?: (?P<why>.+)", re.IGNORECASE)
_CRUN_EXEC_FAILED = re.compile(
    r"(?:(?:executable file|exec container process)[^`:]{0,40}`(?P<program>[^`]+)`|(?=open executable))(?P<why>.+)"
)
_EXEC_FAILURE_REASONS = (
    (
        "exec format error",
        CANT_BE_EXECUTED,
        f"is built for a different CPU architecture than this node's {platform.machine()}",
    ),
    ("argument list too long", CANT_BE_EXECUTED, "has more arguments and environment variables than the kernel allows"),
    ("permission denied", CANT_BE_EXECUTED, "is not executable"),
    ("open executable: operation not permitted", CANT_BE_EXECUTED, "is not a regular file"),
    ("is a directory", CANT_BE_EXECUTED, "is not executable"),
    ("no such file or directory", NOT_FOUND, "does not exist in its image, or names an interpreter that does not"),
    ("not found", NOT_FOUND, "does not exist in its image"),
)
"""For each error text of the OCI runtime: the text, the shell's exit code for it, and an explanation for users."""


def parse_exec_failure(message: str) -> tuple[int, str] | None:
    """Translate an OCI runtime's exec error into a shell exit code and a readable reason, or None."""
    text = message[:EXEC_FAILURE_CHARS_MAX]
    failure = _EXEC_FAILED.search(text) or _CRUN_EXEC_FAILED.search(text)
    if failure is None:
        return None
    program = program_name(failure["program"].strip()) if failure["program"] else "its program"
    for error_text, exit_code, explanation in _EXEC_FAILURE_REASONS:
        if error_text in failure["why"].lower():
            return exit_code, f"{program} {explanation} ({error_text})"
    return None


class _LiveRun(Struct, frozen=True):
    """The start time and cgroup directories (by controller) of a running container."""

    started_at: float | None
    cgroup_dirs: dict[str, Path]


class ExitReasonTracker:
    """Tracker that collects exit reasons and final resource metrics of containers."""

    def __init__(self, engine: PodmanEngine, cgroups: CgroupReader) -> None:
        self._engine = engine
        self._cgroups = cgroups
        self._live_runs: dict[ContainerId, _LiveRun] = {}
        self._final_metrics: dict[ContainerId, tuple[float | None, asyncio.Future[TaskGauges]]] = {}
        """Per exited container: its start time and final cgroup metrics."""
        self._kill_reasons: dict[ContainerId, str] = {}
        """Exit reasons recorded before the engine has reported the exit."""
        self._stop_signals: dict[ContainerId, int] = {}
        """The last signal with which the agent has tried to stop each container's current run."""

    async def on_container_started(self, observation: ContainerObservation) -> None:
        """Locate the cgroups of a container that has just started."""
        self._kill_reasons.pop(observation.id, None)
        if cgroup_dirs := await asyncio.to_thread(self._cgroups.find_directories, observation.pid, observation.id):
            self._live_runs[observation.id] = _LiveRun(observation.started_at, cgroup_dirs)

    def on_process_exited(self, container_id: ContainerId) -> None:
        """Start reading a container's final cgroup metrics. Call this as soon as its main process exits."""
        if container_id not in self._live_runs:
            return
        loop = asyncio.get_running_loop()
        run = self._live_runs.pop(container_id)
        self._final_metrics[container_id] = (
            run.started_at,
            loop.run_in_executor(None, read_exit_gauges, run.cgroup_dirs),
        )

    async def read_diagnostics(self, observation: ContainerObservation | None) -> RunDiagnostics:
        """Return diagnostic data for a container's current or last run."""
        if observation is None:
            return RunDiagnostics()
        finished_at = None if observation.exit_code is None else observation.finished_at
        diagnostics = RunDiagnostics(
            observation.started_at,
            finished_at,
            observation.command,
            observation.environment,
            paths=dict(observation.paths),
        )

        # A running container's metrics are read now. Those of an exited one were read when its main process exited.
        if observation.running and observation.id in self._live_runs:
            gauges = await asyncio.to_thread(
                read_container_gauges, self._live_runs[observation.id].cgroup_dirs, observation.pid
            )
            return replace(diagnostics, gauges=gauges, pid=observation.pid)
        if observation.id in self._final_metrics:
            run_started_at, final_gauges = self._final_metrics[observation.id]
            # The start time identifies a run. Metrics with another start time are from another run of this container.
            if run_started_at == observation.started_at:
                return replace(diagnostics, gauges=await asyncio.shield(final_gauges))
        return diagnostics

    def record_kill_reason(self, container_id: ContainerId, reason: str) -> None:
        """Record the reason for which a container is about to be killed."""
        self._kill_reasons[container_id] = reason

    def record_stop_signal(self, container_id: ContainerId, number: int) -> None:
        """Record that the agent is about to stop a container with a signal."""
        self._stop_signals[container_id] = number

    def was_stop_requested(self, container_id: ContainerId) -> bool:
        """Return whether the agent has tried to stop a container's current or last run."""
        return container_id in self._stop_signals

    def record_start_request(self, container_id: ContainerId) -> None:
        """Forget how the previous run was stopped.

        This happens when a start is requested, because a very short run is never observed running.
        """
        self._stop_signals.pop(container_id, None)

    def forget(self, container_id: ContainerId) -> None:
        """Drop all data on a removed container."""
        self._live_runs.pop(container_id, None)
        self._final_metrics.pop(container_id, None)
        self._kill_reasons.pop(container_id, None)
        self._stop_signals.pop(container_id, None)

    async def add_exit_reason(
        self, observation: ContainerObservation, previous: ContainerObservation | None
    ) -> ContainerObservation:
        """Return the observation with its exit reason filled in, if one is known."""
        if observation.state is not ContainerState.EXITED or observation.exit_code == 0:
            return observation
        # Reuse the reason that an earlier observation of the same run has found.
        if previous is not None and previous.exit_reason and previous.started_at == observation.started_at:
            return replace(observation, exit_code=previous.exit_code, exit_reason=previous.exit_reason)

        kill_reason = self._kill_reasons.pop(observation.id, "")
        gauges = (await self.read_diagnostics(observation)).gauges
        if reason := describe_oom_kill(gauges) or kill_reason:
            return replace(observation, exit_reason=reason)
        # Without memory events the cgroup was removed before it could be read, but systemd may have logged the kill.
        if not gauges.memory_events and await self._is_oom_kill_logged(observation, previous):
            return replace(observation, exit_reason=OUT_OF_MEMORY)

        # A run that ends at once with runc's own exit code may never have reached its program.
        run_duration_s = (observation.finished_at or 0.0) - (observation.started_at or 0.0)
        may_be_exec_failure = (
            observation.exit_code in RUNC_FAILURE_EXIT_CODES and run_duration_s <= EXEC_FAILURE_WINDOW_S
        )
        if not may_be_exec_failure:
            return observation
        failure = parse_exec_failure(await self._last_log_line(observation.id))
        if not failure:
            return observation
        exit_code, exit_reason = failure
        return replace(observation, exit_code=exit_code, exit_reason=exit_reason)

    async def _is_oom_kill_logged(
        self, observation: ContainerObservation, previous: ContainerObservation | None
    ) -> bool:
        """Search the journal, once per run, for the cause of a SIGKILL that nothing else explains."""
        was_already_searched = (
            previous is not None and not previous.running and previous.started_at == observation.started_at
        )
        is_explained = observation.exit_reason or self._stop_signals.get(observation.id) == signal.SIGKILL
        if observation.exit_code != SIGKILL_EXIT_CODE or was_already_searched or is_explained:
            return False
        return await has_logged_oom_kill(f"libpod-{observation.id}.scope", observation.started_at or 0.0)

    async def _last_log_line(self, container_id: ContainerId) -> str:
        """Return the container's last log line, or "" if there is none."""
        last_line = ""
        with suppress(ContainerRuntimeError, TimeoutError):
            async with (
                asyncio.timeout(LOG_READ_TIMEOUT_S),
                self._engine.streams.logs(container_id, tail=1) as reader,
                aclosing(log_lines(reader)) as lines,
            ):
                async for line in lines:
                    last_line = line.text
        return last_line
