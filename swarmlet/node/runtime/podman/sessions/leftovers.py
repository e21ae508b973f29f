"""Ends what a session has started when the session is cut off, also by the death of the agent.

The engine can end no command, and lets it run when its client has gone. So each session has a file for as long as
something of it may run. Whatever has a file and no session is ended: at once, or when the engine answers again, or by
the next agent. A command that ends by itself may leave programs in the background, as with ssh.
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
from swarmlet.node.runtime.podman.engine import Engine
from swarmlet.node.runtime.podman.execs import Execs
from swarmlet.node.runtime.processes import end_marked, is_process_of, processes

AGAIN_AFTER_S, ATTEMPTS_MAX = 5.0, 720
CLOSE_WITHIN_S = 5.0
T = TypeVar("T")

log = structlog.get_logger()


class SessionTrace(Struct):
    mark: str
    """In the environment of its processes."""
    container: str
    """The id of the task's container; or, without `exec_id`, the name of the debug container."""
    exec_id: str = ""
    has_exited: bool = False
    step: asyncio.Task[Any] | None = None

    @property
    def file_name(self) -> str:
        """The file is empty, so that a full disk takes it as a rule."""
        return f"{self.mark}.{self.container}.{self.exec_id}"

    async def uninterrupted(self, step: Coroutine[Any, Any, T]) -> T:
        """The clean-up waits for this step: it would not find a process that the engine is still starting."""
        self.step = running = asyncio.create_task(step)
        return await asyncio.shield(running)


class SessionLeftovers:
    def __init__(self, engine: Engine, execs: Execs, folder: Path) -> None:
        self._engine, self._execs, self._folder = engine, execs, folder
        self._ending: set[asyncio.Task[None]] = set()

    async def end_earlier(self) -> None:
        """Those of the agent before this one. Before any session begins."""
        for file in await asyncio.to_thread(lambda: list(self._folder.glob("*.*.*"))):
            mark, container, exec_id = file.name.split(".", 2)
            self._begin_ending(SessionTrace(mark, container, exec_id))

    @asynccontextmanager
    async def ended(self, trace: SessionTrace) -> AsyncIterator[None]:
        try:
            await trace.uninterrupted(asyncio.to_thread(self._note, trace))
            yield
        finally:
            self._begin_ending(trace)
            if trace.step is not None:
                await asyncio.wait([trace.step])  # it may use a connection that the caller is about to close

    async def close(self) -> None:
        if self._ending:
            await asyncio.wait(self._ending, timeout=CLOSE_WITHIN_S)
        for each in self._ending:
            each.cancel()
        await asyncio.gather(*self._ending, return_exceptions=True)

    def _note(self, trace: SessionTrace) -> None:
        try:
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            (self._folder / trace.file_name).touch(mode=0o600)
        except OSError as error:  # whoever has a full disk needs a shell all the more
            log.warning("session_not_noted", problem=str(error))

    def _begin_ending(self, trace: SessionTrace) -> None:
        ending = asyncio.create_task(self._end(trace))
        self._ending.add(ending)
        ending.add_done_callback(self._ending.discard)

    async def _end(self, trace: SessionTrace) -> None:
        if trace.step is not None:
            await asyncio.gather(trace.step, return_exceptions=True)
        for _ in range(ATTEMPTS_MAX):
            try:
                await (self._end_command(trace) if trace.exec_id else self._remove_container(trace))
                await asyncio.to_thread((self._folder / trace.file_name).unlink, missing_ok=True)
            except (ContainerRuntimeError, OSError) as error:
                log.warning("session_not_cleaned_up", container=trace.container, problem=str(error))
                await asyncio.sleep(AGAIN_AFTER_S)
            else:
                return

    async def _end_command(self, trace: SessionTrace) -> None:
        if not trace.has_exited:
            leaders = []  # a command may have cleared its environment
            try:
                if (session := await self._engine.inspect_exec(trace.exec_id)) is not None and session.pid:
                    leaders.append(session.pid)
            finally:
                await asyncio.to_thread(_end_processes, trace.mark, trace.container, leaders)
        self._execs.ended(trace.exec_id)

    async def _remove_container(self, trace: SessionTrace) -> None:
        """It shares the task's pid namespace, so its processes do not end with its first one."""
        with suppress(NoSuchContainer):
            container = (await self._engine.inspect_container(trace.container)).id
            await asyncio.to_thread(_end_processes, trace.mark, container, (each.pid for each in processes()))
            await self._engine.remove_container(container)


def _end_processes(mark: str, container: str, leaders: Iterable[int]) -> None:
    """Without root a container may have no control group to know it by: then the mark alone counts."""
    is_inside = partial(is_process_of, container)
    end_marked(mark, lambda pid: os.geteuid() != 0 or is_inside(pid), filter(is_inside, leaders))
