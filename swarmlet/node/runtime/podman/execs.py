"""Run commands in containers, with shell-style exit codes and enforced timeouts.

- The engine cannot kill an exec'd command, so one that times out is killed here with its descendants.
- A command that cannot be executed gets exit code 126 or 127, with the engine's reason as output.
- A container that is frozen for a snapshot refuses commands, so they are retried until their timeout.
- If the engine is out of resources, unresponsive or lost track of the command, no result is reported.
- After each command the engine keeps two conmon processes for five minutes, so a probe every second would leave 600 per
  container. The inner one only sleeps before cleanup, and SIGTERM triggers that cleanup at once. If agent and engine
  are in different PID namespaces, this step does nothing.
"""

import asyncio
import os
import re
import secrets
import signal
from contextlib import suppress
from pathlib import Path

from swarmlet.node.runtime.interface import (
    EXEC_OUTPUT_BYTES_MAX,
    ContainerFailed,
    ContainerId,
    ExecResult,
    ExecTimedOut,
    NoSuchContainer,
    RuntimeUnavailable,
    raise_if_resources_exhausted,
)
from swarmlet.node.runtime.podman.engine import PodmanEngine
from swarmlet.node.runtime.podman.errors import RUNTIME_NAME, EngineRefused
from swarmlet.node.runtime.podman.streams import read_output_frames
from swarmlet.node.runtime.processes import (
    EXEC_TAG_VARIABLE,
    is_container_process,
    iter_processes,
    kill_tagged_processes,
)

INSPECT_TIMEOUT_S = 3.0
"""Timeout for inspecting a command. An engine that exceeds it is considered hung."""
ENGINE_FAILED = 125
"""Exit code for a failure of the engine rather than the command."""
UNIXPACKET_NOISE = re.compile(r"^Error: read unixpacket .*\n?", re.MULTILINE)
"""Noise that the engine appends when a command exits before its output is read."""
FROZEN = re.compile(r"in a paused container|container \S+ is paused")
"""The errors of runc and crun for a command that they did not start."""
FROZEN_RETRY_S = 0.1
CLEANUP_DELAYS_S = (0.05, 0.2, 1.0)
"""Delays between cleanup attempts; conmon starts sleeping shortly after the result is known."""
SESSIONS_WAITING_MAX = 1_000
"""The limit on sessions that await cleanup. Further sessions are left to the engine's five-minute cleanup."""


class ExecRunner:
    """Runner of non-interactive commands in containers."""

    def __init__(self, engine: PodmanEngine) -> None:
        self._engine = engine
        self._conmon_reaper = _ConmonReaper()

    async def run(self, container_id: ContainerId, argv: tuple[str, ...], timeout_s: float) -> ExecResult:
        """Run a command in a container and return its exit code and output.

        Raises `ExecTimedOut`, `NoSuchContainer`, `ContainerFailed`, `RuntimeUnavailable`.
        """
        loop = asyncio.get_running_loop()
        retry_until = loop.time() + timeout_s
        while True:
            try:
                return await self._run_once(container_id, argv, timeout_s)
            except ContainerFailed as refused:
                # A container is frozen only briefly, for a snapshot, so that refusal alone is worth retrying.
                if not FROZEN.search(str(refused)) or loop.time() >= retry_until:
                    raise
            await asyncio.sleep(FROZEN_RETRY_S)

    async def _run_once(self, container_id: ContainerId, argv: tuple[str, ...], timeout_s: float) -> ExecResult:
        # The tag in the command's environment identifies its processes if they have to be killed.
        tag = secrets.token_hex(8)
        payload = {
            "AttachStdout": True,
            "AttachStderr": True,
            "Cmd": list(argv),
            "Env": [f"{EXEC_TAG_VARIABLE}={tag}"],
        }
        try:
            session = await self._engine.create_exec(container_id, payload)
            return await self._run_session(container_id, session, tag, argv, timeout_s)
        except EngineRefused as refused:
            raise_if_resources_exhausted(str(refused))
            if refused.status == 404:
                raise NoSuchContainer(container_id) from None
            raise refused from None

    def schedule_cleanup(self, session: str) -> None:
        """Schedule cleanup of a finished exec session that was started elsewhere."""
        self._conmon_reaper.schedule_cleanup(session)

    async def close(self) -> None:
        """Clean up the remaining finished sessions."""
        await self._conmon_reaper.close()

    async def _run_session(
        self, container_id: ContainerId, session: str, tag: str, argv: tuple[str, ...], timeout_s: float
    ) -> ExecResult:
        """Start an exec session and collect its result. Kill its processes after a timeout or cancellation."""
        has_finished = False
        try:
            async with asyncio.timeout(timeout_s):
                output = await self._read_output(session)
            exit_code = await self._read_exit_code(container_id, session)
            has_finished = True
        except TimeoutError:
            # This raises if the engine hangs or the container is gone, in which case the command is not at fault.
            await self._read_exit_code(container_id, session)
            raise ExecTimedOut(argv, timeout_s) from None
        finally:
            if not has_finished:  # timed out or cancelled
                await asyncio.to_thread(kill_tagged_processes, tag, lambda pid: is_container_process(container_id, pid))
            self._conmon_reaper.schedule_cleanup(session)

        # Separate failures of the engine from failures of the command.
        output = UNIXPACKET_NOISE.sub("", output)
        if exit_code < 0:
            raise RuntimeUnavailable(RUNTIME_NAME, f"it lost track of {argv[0]}, so the exit status is unknown")
        # With the codes from 125 up, the output may be the engine's explanation of why the command did not run.
        reason = _parse_engine_error(output) if exit_code >= ENGINE_FAILED else ""
        raise_if_resources_exhausted(reason)
        if reason and exit_code == ENGINE_FAILED:
            raise ContainerFailed(f"{argv[0]} can't be run: {reason}")
        return ExecResult(exit_code, reason or output)

    async def _read_output(self, session: str) -> str:
        """Start an exec session and read its output to the end, keeping at most `EXEC_OUTPUT_BYTES_MAX`."""
        output = bytearray()
        async with self._engine.streams.start_exec(session) as reader:
            async for _, content in read_output_frames(reader):
                output += content[: EXEC_OUTPUT_BYTES_MAX - len(output)]
        return output.decode(errors="replace")

    async def _read_exit_code(self, container_id: ContainerId, session: str) -> int:
        """Return a command's exit code. Raises `RuntimeUnavailable` if the engine hangs."""
        inspection = await self._engine.inspect_exec(session, timeout_s=INSPECT_TIMEOUT_S)
        if inspection is None:  # sessions are removed with their container
            raise NoSuchContainer(container_id)
        return inspection.exit_code


def _parse_engine_error(output: str) -> str:
    """Extract WHY from output of the form `Error: runc: … container process: WHY: OCI …`."""
    line = output.partition("\n")[0]
    message, is_engine_error, _ = line.partition(": OCI ")
    return message.removeprefix("Error: ").rpartition("container process: ")[2] if is_engine_error else ""


class _ConmonReaper:
    """Ends the conmon (container monitor) processes that Podman keeps for five minutes after each exec session."""

    def __init__(self) -> None:
        self._attempts_by_session: dict[str, int] = {}
        """Failed cleanup attempts by session."""
        self._sweeper: asyncio.Task[None] | None = None

    def schedule_cleanup(self, session: str) -> None:
        if len(self._attempts_by_session) < SESSIONS_WAITING_MAX:
            self._attempts_by_session[session] = 0
        if self._sweeper is None or self._sweeper.done():
            self._sweeper = asyncio.create_task(self._sweep())

    async def close(self) -> None:
        """Clean up one last time, so that a stopped agent leaves no processes behind."""
        if self._sweeper is not None:
            self._sweeper.cancel()
            await asyncio.gather(self._sweeper, return_exceptions=True)
        if self._attempts_by_session:
            await asyncio.to_thread(_wake_conmon_processes, frozenset(self._attempts_by_session))

    async def _sweep(self) -> None:
        """Clean up all waiting sessions in one process scan, backing off for those not found."""
        while self._attempts_by_session:
            fewest_attempts = min(self._attempts_by_session.values())  # the newest session sets the pace
            await asyncio.sleep(CLEANUP_DELAYS_S[fewest_attempts])
            sessions = frozenset(self._attempts_by_session)
            woken_sessions = await asyncio.to_thread(_wake_conmon_processes, sessions)
            # A session stays in the table only if its conmon was not found and it has attempts left.
            for session in sessions:
                attempts = self._attempts_by_session.pop(session) + 1
                if session not in woken_sessions and attempts < len(CLEANUP_DELAYS_S):
                    self._attempts_by_session[session] = attempts


def _wake_conmon_processes(sessions: frozenset[str]) -> set[str]:
    """Cut the sleep of these sessions' conmon processes short with SIGTERM, and return the sessions that had one."""
    parent_by_conmon = {process.pid: process.parent for process in iter_processes() if process.name == "conmon"}
    woken_sessions = set()
    for pid, parent in parent_by_conmon.items():
        # Each session has an outer conmon and an inner one, its child. The outer conmon exits with the inner one, so
        # only the inner one is signalled.
        if parent in parent_by_conmon and (session := _session_of(pid)) in sessions:
            woken_sessions.add(session)
            with suppress(ProcessLookupError, PermissionError):
                os.kill(pid, signal.SIGTERM)
    return woken_sessions


def _session_of(conmon_pid: int) -> str:
    """Return the exec session id from a conmon process's command line, where it follows `-u`."""
    try:
        arguments = Path(f"/proc/{conmon_pid}/cmdline").read_text().split("\0")
    except OSError:
        return ""
    return arguments[arguments.index("-u") + 1] if "-u" in arguments else ""
