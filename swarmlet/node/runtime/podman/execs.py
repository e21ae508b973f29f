"""Commands in containers: run, answered as a shell would, and gone when their time is over.

Rules:
- The engine can end no command. One that outlives its time is ended here, with all that came of it.
- A command that can't be run has a shell's exit status (126, 127) and the engine's reason as its output.
- An engine that lacks something itself (descriptors, memory, disk), answers nobody, or lost sight of the command, says
  nothing of it.
- The engine leaves two processes and a record behind each command for five minutes, as Docker keeps the result. A probe
  every second would keep six hundred processes a container that way. The inner of the two only sleeps before it has the
  engine tidy up: SIGTERM ends its sleep, and the engine tidies up at once. Where agent and engine don't see the same
  processes nothing is found and nothing is lost.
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
    check_lacks,
)
from swarmlet.node.runtime.podman.engine import Engine
from swarmlet.node.runtime.podman.errors import RUNTIME_NAME, EngineRefused
from swarmlet.node.runtime.podman.streams import frames
from swarmlet.node.runtime.processes import MARK, end_marked, is_process_of, processes

STILL_THERE_S = 3.0
"""An engine that does not say within so long what became of a command hangs itself."""
ENGINE_FAILED = 125
"""Exit status of a command that the engine failed to run, for no reason of the command's own."""
LOST = re.compile(r"^Error: read unixpacket .*\n?", re.MULTILINE)
"""What the engine adds to a command's output where that ended before the engine had begun to read it."""
SWEEP_AFTER_S = (0.05, 0.2, 1.0)
"""The monitor begins to sleep a moment after the command's result is known."""
SESSIONS_WAITING_MAX = 1_000
"""More are left to the engine's own five minutes."""


class Execs:
    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._monitors = _Monitors()

    async def run(self, container_id: ContainerId, argv: tuple[str, ...], timeout_s: float) -> ExecResult:
        """Raises `ExecTimedOut`, `NoSuchContainer`, `ContainerFailed`, `RuntimeUnavailable`."""
        name = secrets.token_hex(8)
        wanted = {"AttachStdout": True, "AttachStderr": True, "Cmd": list(argv), "Env": [f"{MARK}={name}"]}
        try:
            session = await self._engine.create_exec(container_id, wanted)
            return await self._run(container_id, session, name, argv, timeout_s)
        except EngineRefused as refused:
            check_lacks(str(refused))
            raise NoSuchContainer(container_id) if refused.status == 404 else refused from None

    def ended(self, session: str) -> None:
        """Of a command that somebody else has run."""
        self._monitors.ended(session)

    async def close(self) -> None:
        await self._monitors.close()

    async def _run(
        self, container_id: ContainerId, session: str, name: str, argv: tuple[str, ...], timeout_s: float
    ) -> ExecResult:
        is_over = False
        try:
            async with asyncio.timeout(timeout_s):
                output = await self._output(session)
            exit_code = await self._exit_code(container_id, session)
            is_over = True
        except TimeoutError:
            await self._exit_code(container_id, session)
            raise ExecTimedOut(argv, timeout_s) from None
        finally:
            if not is_over:  # its time is up, or nobody waits for it any more
                await asyncio.to_thread(end_marked, name, lambda pid: is_process_of(container_id, pid))
            self._monitors.ended(session)
        output = LOST.sub("", output)
        if exit_code < 0:
            raise RuntimeUnavailable(RUNTIME_NAME, f"it lost sight of {argv[0]}, and nobody saw how that ended")
        reason = _engines_reason(output) if exit_code >= ENGINE_FAILED else ""
        check_lacks(reason)
        if reason and exit_code == ENGINE_FAILED:
            raise ContainerFailed(f"{argv[0]} can't be run: {reason}")
        return ExecResult(exit_code, reason or output)

    async def _output(self, session: str) -> str:
        output = bytearray()
        async with self._engine.streams.start_exec(session) as reader:
            async for _, content in frames(reader):
                output += content[: EXEC_OUTPUT_BYTES_MAX - len(output)]
        return output.decode(errors="replace")

    async def _exit_code(self, container_id: ContainerId, session: str) -> int:
        """Raises `RuntimeUnavailable` where the engine hangs itself."""
        ended = await self._engine.inspect_exec(session, timeout_s=STILL_THERE_S)
        if ended is None:  # sessions are removed with their container
            raise NoSuchContainer(container_id)
        return ended.exit_code


def _engines_reason(output: str) -> str:
    """Why it could not run a command, said in that one's place: `Error: runc: … container process: WHY: OCI …`."""
    line = output.partition("\n")[0]
    said, is_engines, _ = line.partition(": OCI ")
    return said.removeprefix("Error: ").rpartition("container process: ")[2] if is_engines else ""


class _Monitors:
    def __init__(self) -> None:
        self._waiting: dict[str, int] = {}
        """Session -> how often it was swept without being found."""
        self._sweeper: asyncio.Task[None] | None = None

    def ended(self, session: str) -> None:
        if len(self._waiting) < SESSIONS_WAITING_MAX:
            self._waiting[session] = 0
        if self._sweeper is None or self._sweeper.done():
            self._sweeper = asyncio.create_task(self._sweep())

    async def close(self) -> None:
        """A last sweep, so that a stopped agent leaves nothing."""
        if self._sweeper is not None:
            self._sweeper.cancel()
            await asyncio.gather(self._sweeper, return_exceptions=True)
        if self._waiting:
            await asyncio.to_thread(_end_monitors, frozenset(self._waiting))

    async def _sweep(self) -> None:
        """One search for all that wait, more patient with each that isn't found."""
        while self._waiting:
            await asyncio.sleep(SWEEP_AFTER_S[min(self._waiting.values())])
            wanted = frozenset(self._waiting)
            found = await asyncio.to_thread(_end_monitors, wanted)
            for session in wanted:
                tries = self._waiting.pop(session) + 1
                if session not in found and tries < len(SWEEP_AFTER_S):
                    self._waiting[session] = tries


def _end_monitors(sessions: frozenset[str]) -> set[str]:
    """Wake the sleeping monitors of these sessions; those that had one."""
    monitors = {each.pid: each.parent for each in processes() if each.name == "conmon"}
    found = set()
    for pid, parent in monitors.items():
        # The outer one waits for the inner: it is left alone.
        if parent in monitors and (session := _session_of(pid)) in sessions:
            found.add(session)
            with suppress(ProcessLookupError, PermissionError):
                os.kill(pid, signal.SIGTERM)
    return found


def _session_of(monitor: int) -> str:
    """As its command line names it."""
    try:
        words = Path(f"/proc/{monitor}/cmdline").read_text().split("\0")
    except OSError:
        return ""
    return words[words.index("-u") + 1] if "-u" in words else ""
