"""Kill what a session started when the session is cut off, including by an agent crash.

The engine cannot kill an exec'd command and leaves it running when its client disconnects. Each session therefore has a
marker file while any of its processes may run. Sessions that left a file behind are cleaned up immediately, when the
engine recovers, or by the next agent. As with ssh, a command that exits by itself may leave background processes.
"""

import asyncio
import os
from collections.abc import AsyncIterator, Coroutine, Iterable
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import structlog
from msgspec import Struct

from swarmlet.node.runtime.interface import ContainerRuntimeError, NoSuchContainer
from swarmlet.node.runtime.podman.engine import PodmanEngine
from swarmlet.node.runtime.podman.execs import ExecRunner
from swarmlet.node.runtime.processes import is_container_process, iter_processes, kill_tagged_processes

RETRY_DELAY_S = 5.0
ATTEMPTS_MAX = 720
CLOSE_TIMEOUT_S = 5.0
T = TypeVar("T")

log = structlog.get_logger()


class SessionRecord(Struct):
    """The data needed to find and kill a session's processes."""

    tag: str
    """A random tag in the environment of the session's processes."""
    container: str
    """The task's container id or, without `exec_id`, the debug container's name."""
    exec_id: str = ""
    has_exited: bool = False
    """Whether the command has exited by itself, in which case its background processes are left running."""
    current_step: asyncio.Task[Any] | None = None
    """The latest step begun by `run_shielded`, which the cleanup must wait for."""

    @property
    def file_name(self) -> str:
        """The marker file's name. It holds all the data, so that the empty file usually fits on a full disk."""
        return f"{self.tag}.{self.container}.{self.exec_id}"

    async def run_shielded(self, step: Coroutine[Any, Any, T]) -> T:
        """Run one step of an exec or debug session, shielded from cancellation.

        Cleanup waits for the step, or it would miss a process that the engine is still starting.
        """
        step_task = asyncio.create_task(step)
        self.current_step = step_task
        return await asyncio.shield(step_task)


class SessionCleaner:
    """Cleanup of the processes and debug containers that sessions leave behind."""

    def __init__(self, engine: PodmanEngine, execs: ExecRunner, folder: Path) -> None:
        self._engine = engine
        self._execs = execs
        self._folder = folder
        self._cleanups: set[asyncio.Task[None]] = set()

    async def clean_up_previous_sessions(self) -> None:
        """Start cleaning up the previous agent's sessions. Call this before any new session."""
        for file in await asyncio.to_thread(lambda: list(self._folder.glob("*.*.*"))):
            tag, container, exec_id = file.name.split(".", 2)
            self._start_cleanup(SessionRecord(tag, container, exec_id))

    @asynccontextmanager
    async def track_session(self, record: SessionRecord) -> AsyncIterator[None]:
        """Record a session on disk, and clean it up when the block exits."""
        try:
            await record.run_shielded(asyncio.to_thread(self._write_marker, record))
            yield
        finally:
            self._start_cleanup(record)
            if record.current_step is not None:
                # The step may use a connection that the caller is about to close.
                await asyncio.wait([record.current_step])

    async def close(self) -> None:
        """Wait briefly for pending cleanups, then cancel them."""
        if self._cleanups:
            await asyncio.wait(self._cleanups, timeout=CLOSE_TIMEOUT_S)
        for cleanup in self._cleanups:
            cleanup.cancel()
        await asyncio.gather(*self._cleanups, return_exceptions=True)

    def _write_marker(self, record: SessionRecord) -> None:
        """Create the session's marker file, from which a restarted agent learns what to clean up."""
        try:
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            (self._folder / record.file_name).touch(mode=0o600)
        except OSError as error:  # do not fail: a shell is needed most when the disk is full
            log.warning("session_not_recorded", problem=str(error))

    def _start_cleanup(self, record: SessionRecord) -> None:
        cleanup = asyncio.create_task(self._clean_up(record))
        self._cleanups.add(cleanup)
        cleanup.add_done_callback(self._cleanups.discard)

    async def _clean_up(self, record: SessionRecord) -> None:
        """Kill a session's command or remove its container, then delete its marker file. Retry after failures."""
        if record.current_step is not None:
            await asyncio.gather(record.current_step, return_exceptions=True)
        for _ in range(ATTEMPTS_MAX):
            try:
                await (self._kill_command(record) if record.exec_id else self._remove_container(record))
                await asyncio.to_thread((self._folder / record.file_name).unlink, missing_ok=True)
            except (ContainerRuntimeError, OSError) as error:
                log.warning("session_not_cleaned_up", container=record.container, problem=str(error))
                await asyncio.sleep(RETRY_DELAY_S)
            else:
                return

    async def _kill_command(self, record: SessionRecord) -> None:
        """Kill an exec session's processes, unless its command has exited by itself."""
        if not record.has_exited:
            # Ask the engine for the command's pid, since a command that has cleared its environment has no tag.
            known_pids = []
            try:
                if (session := await self._engine.inspect_exec(record.exec_id)) is not None and session.pid:
                    known_pids.append(session.pid)
            finally:  # kill the tagged processes even if the engine has not responded
                await asyncio.to_thread(_kill_session_processes, record.tag, record.container, known_pids)
        self._execs.schedule_cleanup(record.exec_id)

    async def _remove_container(self, record: SessionRecord) -> None:
        """Remove a debug container. It shares the task's PID namespace, so its processes are killed explicitly."""
        # Podman lists and removes a container whose layers a power cut has damaged, but refuses to inspect it.
        containers = await self._engine.list_containers([])
        container = next((listed.id for listed in containers if record.container in listed.names), None)
        if container is None:
            return
        # Every process in the container belongs to the session. `_kill_session_processes` ignores the other pids.
        all_pids = (process.pid for process in iter_processes())
        await asyncio.to_thread(_kill_session_processes, record.tag, container, all_pids)
        with suppress(NoSuchContainer):
            await self._engine.remove_container(container)


def _kill_session_processes(tag: str, container: str, known_pids: Iterable[int]) -> None:
    """Kill a session's processes. A rootless container may have no cgroup, so only the tag identifies them."""
    is_in_container = partial(is_container_process, container)
    is_rootless = os.geteuid() != 0
    kill_tagged_processes(
        tag,
        is_candidate=lambda pid: is_rootless or is_in_container(pid),
        initial_pids=filter(is_in_container, known_pids),
    )
