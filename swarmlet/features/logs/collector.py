"""Copy the log of each local container to this node's log archive, with secrets redacted.

The container's own log is the buffer: while the archive is slow or failing, its reader waits and the task does not.
Every line that cannot be archived is covered by a gap, a record that says why lines are missing.

Host clock: the runtime stamps log lines with it.
"""

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from math import inf
from typing import NamedTuple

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
"""How long lines are collected before they are written, unless a flush is urgent."""
CATCH_UP_S = 2.0
"""How long `catch_up` waits for lines that are not archived yet."""
LAST_LINES_S = 30.0
"""How long the removal of a container waits for its last lines."""
BYTES_PER_S_MAX = 8 << 20
"""Limits the processor time that a flood of output can take from the node."""


class LaggingTask(NamedTuple):
    """A task whose newest lines are not archived yet."""

    source: Source
    is_advancing: bool
    """Whether some of its lines were archived during the wait."""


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
        """Notified after each successful write to the archive."""
        self.problem = ""
        """The error of the last write to the archive, or ""."""
        self.counters = {"archived": 0, "gaps": 0}
        self._readers: dict[ContainerId, LogReader] = {}
        """All readers, by container. An ended reader stays at least until its last lines are written."""
        self._reader_by_task: dict[TaskId, LogReader] = {}
        """An index into `_readers` for each task's current container, to notice when it is replaced or removed."""
        self._flush_requested = asyncio.Event()
        """Set when there is something to write."""
        self._flush_is_urgent = asyncio.Event()
        """Set when the next write must not wait for more lines."""

    def on_task_step(self, task_state: LocalTaskState) -> None:
        """Start, update or end the reader of a task's container after the task's state has changed.

        Must be called before the secrets of an ended task are discarded, because its last lines need redacting.
        """
        container = task_state.container
        task = task_state.task
        reader = self._reader_by_task.get(task_state.task_id)
        # End the reader if the task has another container, or is confirmed to have none. While an inspection is
        # pending, `container is None` may only mean that the container has not been found yet.
        has_container_or_confirmed_none = bool(container) or not task_state.needs_inspection
        if reader and reader.container != container and has_container_or_confirmed_none:
            self._reader_by_task.pop(task_state.task_id).end()
        if container is None:
            return

        # A new reader continues at the archive's cursor, or else starts at the task's creation.
        if container not in self._readers:
            if task:
                source = Source(stack_of(task.service), task.service, task.id, task.slot)
                first_cursor: Cursor | None = Cursor(source, task.created_at)
            else:
                first_cursor = None  # the task is unknown, so its log is read only if the archive has a cursor
            has_log = task is None or task.template.options.logging.driver != "none"
            if has_log and (cursor := self._archive.cursors.get(container, first_cursor)):
                self._reader_by_task[task_state.task_id] = self._add_reader(container, cursor)

        reader = self._readers.get(container)
        needs_refresh = reader is not None and reader.update(task_state)
        if reader and needs_refresh:
            self._refresh_metadata(reader)
            self._request_flush(is_urgent=False)

    async def finish(self, container: ContainerId) -> None:
        """Archive the last lines of a container that is about to be removed, or else record a gap."""
        if reader := self._readers.get(container):
            # Give the reader some time to finish, cancel it, and then wait until its lines are written.
            reader.end()
            await asyncio.wait([reader.follow_task], timeout=LAST_LINES_S)
            reader.follow_task.cancel()
            await asyncio.wait([reader.follow_task])
            await self._flush_and_wait(lambda: not reader.lines or self.problem, LAST_LINES_S)

    async def catch_up(self, is_selected: Callable[[Source], bool], until: float | None = None) -> list[LaggingTask]:
        """Archive the lines that the selected tasks wrote before `until`, or now. Return those that have timed out."""
        now = time.time() if until is None else until
        cursors = {}
        for reader in self._readers.values():
            if is_selected(reader.archived_cursor.source):
                cursors[reader] = reader.archived_cursor
                reader.woken.set()

        # First the readers reach that time, then their lines are written.
        await self._wait(lambda: all(reader.has_read(now) for reader in cursors), CATCH_UP_S)
        await self._flush_and_wait(lambda: not any(reader.has_lines_before(now) for reader in cursors), CATCH_UP_S)

        lagging_tasks = []
        for reader, cursor in cursors.items():
            if not reader.has_read(now) or reader.has_lines_before(now):
                lagging_tasks.append(LaggingTask(cursor.source, is_advancing=reader.archived_cursor != cursor))
        return lagging_tasks

    async def run(self) -> None:
        """Write batches and delete expired lines, until cancelled."""
        while True:
            # Wait until there is something to write or to expire. Then let more lines gather, unless it is urgent.
            await wait_for_event(self._flush_requested, EXPIRY_S if self._archive.has_file else inf)
            await wait_for_event(self._flush_is_urgent, FLUSH_S)
            self._flush_requested.clear()
            self._flush_is_urgent.clear()
            size_bytes = await self._flush()
            # Pause after a failure, and otherwise in proportion to the bytes written, which limits the CPU use.
            await asyncio.sleep(FLUSH_S if self.problem else size_bytes / BYTES_PER_S_MAX)

    async def report_vanished_containers(self) -> None:
        """Record a gap for each container that was removed while the agent was down."""
        # A container has vanished if it has a saved cursor, but neither exists nor has a reader. A reader that is ended
        # at once fails to read its log, and records the gap.
        while saved_cursors := dict(self._archive.cursors):  # repeats only after a failed listing
            try:
                async with asyncio.timeout(LAST_LINES_S):
                    existing = {container.id for container in await self._runtime.list()}
                vanished = self._archive.cursors.keys() - existing - self._readers.keys()
                # A cursor that was added during the listing may belong to a container that is newer than the list.
                for container in saved_cursors.keys() & vanished:
                    self._add_reader(ContainerId(container), saved_cursors[container]).end()
            except (SwarmletError, TimeoutError):
                await asyncio.sleep(FLUSH_S)  # the listing has failed, so try again
            else:
                return

    async def close(self) -> None:
        """Stop the readers. The next agent continues from their saved cursors."""
        follow_tasks = [reader.follow_task for reader in self._readers.values()]
        for follow_task in follow_tasks:
            follow_task.cancel()
        await asyncio.gather(*follow_tasks, return_exceptions=True)

    def _add_reader(self, container: ContainerId, cursor: Cursor) -> LogReader:
        self._readers[container] = LogReader(self._runtime, container, cursor, self._request_flush, self.changed)
        # The cursor is saved at once. Without it, the next agent could not tell that the container has vanished.
        self._request_flush(is_urgent=True)
        return self._readers[container]

    def _request_flush(self, is_urgent: bool) -> None:
        self._flush_requested.set()
        if is_urgent:
            self._flush_is_urgent.set()

    async def _flush_and_wait(self, condition: Callable[[], object], timeout_s: float) -> None:
        """Request a flush and wait until a condition holds, or the timeout passes."""
        if not condition():
            self._request_flush(is_urgent=any(reader.lines for reader in self._readers.values()))
            await self._wait(condition, timeout_s)

    async def _wait(self, condition: Callable[[], object], timeout_s: float) -> None:
        """Wait until a condition holds, or the timeout passes."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await wait_until(condition, self.changed)

    def _refresh_metadata(self, reader: LogReader) -> None:
        """Give a reader the current deployments and secrets of its task, for labeling and redacting lines."""
        if reader.task is not None:
            # If the history no longer has a deployment with this task's version, keep the ones that were found earlier.
            reader.revisions = list_revisions(self._state(), reader.task) or reader.revisions
            reader.add_secrets(self.read_secrets(reader.task))

    async def _flush(self) -> int:
        """Write all readers' buffered lines and cursors in one transaction, and return the size of the lines."""
        for reader in self._readers.values():
            if reader.lines:
                self._refresh_metadata(reader)

        batches = {container: reader.take_batch() for container, reader in self._readers.items()}
        ended_containers = {container for container, reader in self._readers.items() if reader.is_done}
        # The cursors of removed containers are dropped from the archive.
        cursors = self._archive.cursors | {container: batch.cursor for container, batch in batches.items()}
        cursors = {container: cursor for container, cursor in cursors.items() if container not in ended_containers}

        def write() -> None:
            blocks: list[Block] = []
            for batch in batches.values():
                blocks.extend(batch.encode())
            self._archive.write(blocks, cursors, time.time())

        try:
            await asyncio.to_thread(write)
        except ArchiveFailed as error:
            self.problem = str(error)
            # Live readers keep their lines for the retry. The lines of removed containers become a gap.
            for container in ended_containers:
                self._readers[container].discard_lines()
            self._request_flush(is_urgent=True)
        else:
            self.problem = ""
            for container, batch in batches.items():
                self._readers[container].commit(batch)
                gap_count = sum(line.stream == "gap" for line in batch.lines)
                self.counters["archived"] += len(batch.lines) - gap_count
                self.counters["gaps"] += gap_count
            # An ended reader is kept while a task still refers to it, so that no second reader is started for its log.
            for container in ended_containers - {reader.container for reader in self._reader_by_task.values()}:
                del self._readers[container]
            self.written.notify()
        self.changed.notify()
        return sum(batch.size_bytes for batch in batches.values())
