"""Copies the log of each local container to the archive, redacted.

The container's own log is the buffer: while the archive is slow or failing, its reader waits and the task does not.
Every line that cannot be archived is covered by a gap.

Host clock: the runtime stamps log lines with it.
"""

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from math import inf

from swarmlet._util.waiting import ChangeSignal, wait_for_event, wait_until
from swarmlet.errors import SwarmletError
from swarmlet.features.logs.archive import EXPIRY_S, ArchiveFailed, Block, Cursor, LogArchive, Source
from swarmlet.features.logs.reader import LogReader, list_revisions
from swarmlet.model.ids import TaskId, stack_of
from swarmlet.model.objects import Task
from swarmlet.model.state import ClusterState
from swarmlet.node.runtime.interface import ContainerId, Runtime
from swarmlet.node.tasks.state import LocalTaskState

FLUSH_S = 5.0
# How long a search, and the removal of a container, wait for unread lines.
CATCH_UP_S = 2.0
LAST_LINES_S = 30.0
BYTES_PER_S_MAX = 8 << 20
"""Limits the processor time that a flood of output can take from the node."""


class LogCollector:
    """Runs a reader for each of this node's containers, and writes their lines to the archive in batches."""

    def __init__(
        self,
        archive: LogArchive,
        runtime: Runtime,
        state: Callable[[], ClusterState],
        read_secrets: Callable[[Task], list[bytes] | None],
    ) -> None:
        self._archive = archive
        self._runtime = runtime
        self._state = state
        self.read_secrets = read_secrets
        self.changed = ChangeSignal()
        self.written = ChangeSignal()
        self.problem = ""
        self.counters = {"archived": 0, "gaps": 0}
        self._readers: dict[ContainerId, LogReader] = {}
        self._current: dict[TaskId, LogReader] = {}
        self._pending = asyncio.Event()
        self._urgent = asyncio.Event()

    def on_task_step(self, known: LocalTaskState) -> None:
        """Follow a task's container. Must be called before a task that has ended loses its secrets."""
        container = known.container
        task = known.task
        reader = self._current.get(known.task_id)
        if reader and reader.container != container and (container or not known.needs_inspection):
            self._current.pop(known.task_id).end()
        if container is None:
            return

        # A new reader continues at the archive's cursor, or else starts at the task's creation.
        if container not in self._readers:
            first_cursor = None
            if task:
                source = Source(stack_of(task.service), task.service, task.id, task.slot)
                first_cursor = Cursor(source, task.created_at)
            has_log = task is None or task.template.options.logging.driver != "none"
            if has_log and (cursor := self._archive.cursors.get(container, first_cursor)):
                self._current[known.task_id] = self._add_reader(container, cursor)

        reader = self._readers.get(container)
        if reader and reader.update(known):
            self._refresh(reader)
            self._request_flush(False)

    async def finish(self, container: ContainerId) -> None:
        """Archive the last lines of a container that is about to be removed, or else record a gap."""
        if reader := self._readers.get(container):
            reader.end()
            await asyncio.wait([reader.following], timeout=LAST_LINES_S)
            reader.following.cancel()
            await asyncio.wait([reader.following])
            await self._wait(lambda: not reader.lines or self.problem, LAST_LINES_S)

    async def catch_up(self, is_selected: Callable[[Source], bool]) -> list[Source]:
        """Archive what some tasks have written until now, and return the tasks for which that takes too long."""
        readers = [reader for reader in self._readers.values() if is_selected(reader.saved.source)]
        now = time.time()
        for reader in readers:
            reader.woken.set()

        # First the readers reach the present, then their lines are written.
        await self._wait(lambda: all(reader.read_to >= now for reader in readers), CATCH_UP_S)
        await self._wait(lambda: not any(reader.has_lines_before(now) for reader in readers), CATCH_UP_S)

        lagging_sources = []
        for reader in readers:
            if reader.read_to < now or reader.has_lines_before(now):
                lagging_sources.append(reader.saved.source)
        return lagging_sources

    async def run(self) -> None:
        """Write batches and delete expired lines, until cancelled."""
        while True:
            await wait_for_event(self._pending, EXPIRY_S if self._archive.has_file else inf)
            await wait_for_event(self._urgent, FLUSH_S)
            self._pending.clear()
            self._urgent.clear()
            size_bytes = await self._flush()
            await asyncio.sleep(FLUSH_S if self.problem else size_bytes / BYTES_PER_S_MAX)

    async def report_vanished_containers(self) -> None:
        """Record a gap for each container that was removed while the agent was down."""
        while inherited := dict(self._archive.cursors):
            with suppress(SwarmletError, TimeoutError):
                async with asyncio.timeout(LAST_LINES_S):
                    existing = {container.id for container in await self._runtime.list()}
                unattended = self._archive.cursors.keys() - existing - self._readers.keys()
                for container in inherited.keys() & unattended:
                    self._add_reader(ContainerId(container), inherited[container]).end()
                return
            await asyncio.sleep(FLUSH_S)

    async def close(self) -> None:
        """Stop the readers. The next agent continues from their saved cursors."""
        followers = [reader.following for reader in self._readers.values()]
        for following in followers:
            following.cancel()
        await asyncio.gather(*followers, return_exceptions=True)

    def _add_reader(self, container: ContainerId, cursor: Cursor) -> LogReader:
        self._readers[container] = LogReader(self._runtime, container, cursor, self._request_flush, self.changed)
        self._request_flush(True)  # only a saved cursor reveals a container that vanishes
        return self._readers[container]

    def _request_flush(self, is_urgent: bool) -> None:
        self._pending.set()
        if is_urgent:
            self._urgent.set()

    async def _wait(self, condition: Callable[[], object], timeout_s: float) -> None:
        if not condition():
            self._request_flush(any(reader.lines for reader in self._readers.values()))
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await wait_until(condition, self.changed)

    def _refresh(self, reader: LogReader) -> None:
        if reader.task is not None:
            reader.revisions = list_revisions(self._state(), reader.task) or reader.revisions
            reader.add_secrets(self.read_secrets(reader.task))

    async def _flush(self) -> int:
        for reader in self._readers.values():
            if reader.lines:
                self._refresh(reader)

        batches = {container: reader.take_batch() for container, reader in self._readers.items()}
        ended = {container for container, reader in self._readers.items() if reader.is_done}
        cursors = self._archive.cursors | {container: batch.cursor for container, batch in batches.items()}
        cursors = {container: cursor for container, cursor in cursors.items() if container not in ended}

        def write() -> None:
            blocks: list[Block] = []
            for batch in batches.values():
                blocks.extend(batch.encode())
            self._archive.write(blocks, cursors, time.time())

        try:
            await asyncio.to_thread(write)
        except ArchiveFailed as error:
            self.problem = str(error)
            for container in ended:
                self._readers[container].discard_lines()
            self._request_flush(True)
        else:
            self.problem = ""
            for container, batch in batches.items():
                self._readers[container].commit(batch)
                gaps = sum(line.stream == "gap" for line in batch.lines)
                self.counters["archived"] += len(batch.lines) - gaps
                self.counters["gaps"] += gaps
            for container in ended - {reader.container for reader in self._current.values()}:
                del self._readers[container]
            self.written.notify()
        self.changed.notify()
        return sum(batch.size_bytes for batch in batches.values())
