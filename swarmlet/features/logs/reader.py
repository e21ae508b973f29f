"""Reads one container's log from a cursor, across its restarts, and turns the lines into redacted blocks.

Host clock: the runtime stamps log lines with it.
"""

import asyncio
import time
from collections.abc import Callable, Iterator
from contextlib import aclosing
from itertools import chain, groupby
from math import inf

import structlog
from msgspec import Struct
from msgspec.structs import replace

from swarmlet._util.waiting import ChangeSignal, wait_for_event, wait_until
from swarmlet.features.logs.archive import Block, Cursor, Lines
from swarmlet.model.ids import stack_of
from swarmlet.model.objects import Task
from swarmlet.model.state import ClusterState
from swarmlet.node.runtime.interface import ContainerId, ContainerState, LogLine, Runtime
from swarmlet.node.tasks.private_values import TaskOutputFilter
from swarmlet.node.tasks.state import LocalTaskState

POLL_S = 1.0
RETRY_S = 5.0
# The size of a reader's buffer, and what each line counts besides its text.
BLOCK_BYTES = 512 << 10
LINE_BYTES = 100
UNREAD = "its last lines may be missing: its container was removed before they were archived"
ROTATED = "earlier lines may be missing: the log was rotated while it was not being read"
WITHHELD = "lines were not archived, because this node cannot redact the task's secrets"

log = structlog.get_logger()


def list_revisions(state: ClusterState, task: Task) -> list[tuple[float, int]]:
    """Return the start and number of each stack revision that has a task's version of its service."""
    name = task.service.partition(".")[2]
    stored_revisions = state.stack_revisions.get(stack_of(task.service), {})
    history = [stored.value for _, stored in sorted(stored_revisions.items())]
    is_deployed = any(revision.changed.get(name) == task.revision for revision in history)

    revisions = []
    has_task_version = True
    for revision in history:
        service_revision = revision.changed.get(name)
        if service_revision and is_deployed:
            has_task_version = service_revision == task.revision
        elif service_revision:
            # A service also changes without a deploy, as when a secret is rotated.
            has_task_version = revision.created_at <= task.created_at
        if has_task_version and name in revision.services:
            revisions.append((revision.created_at, revision.number))
    return revisions


class Batch(Struct, frozen=True):
    """Lines of one container on their way to the archive. `secrets` is None if they cannot be redacted."""

    lines: list[LogLine]
    size_bytes: int
    after: float
    cursor: Cursor
    revisions: list[tuple[float, int]]
    environment: dict[str, str]
    secrets: list[bytes] | None

    def encode(self) -> Iterator[Block]:
        """Yield a redacted block for each stack revision, and one for each gap."""
        redactor = TaskOutputFilter(self.environment if self.lines else {}, self.secrets)
        after = self.after
        for (number, gap), group in groupby(self.lines, self._classify):
            lines = list(group)
            source = replace(self.cursor.source, revision=number)
            times = [line.at for line in lines]
            if gap or not redactor.is_complete:
                yield Block(source, min(after, *times), max(times), gap or WITHHELD)
            else:
                text = redactor.redact_lines("\n".join(line.text for line in lines)).encode()
                body = Lines(times, [line.stream for line in lines], text).compress()
                yield Block(source, min(times), max(times), body=body)
            after = times[-1]

    def _classify(self, line: LogLine) -> tuple[int, str]:
        for start, number in reversed(self.revisions):  # noqa: B007 - the oldest also has the earlier lines
            if start <= line.at:
                break
        return number, line.text if line.stream == "gap" else ""


class LogReader:
    """The unarchived lines of one container, and the coroutine that reads them."""

    def __init__(
        self,
        runtime: Runtime,
        container: ContainerId,
        saved: Cursor,
        flush: Callable[[bool], None],
        changed: ChangeSignal,
    ) -> None:
        self._runtime = runtime
        self.container = container
        self.saved = saved
        self._flush = flush
        self._changed = changed
        self.task: Task | None = None
        self.revisions = [(0.0, saved.source.revision)]
        self.lines: list[LogLine] = []
        self.read_to = 0.0
        """The time up to which the log is known to be read."""
        self.woken = asyncio.Event()
        self._at = saved.at
        self._count = saved.count
        self._size_bytes = 0
        self._environment: dict[str, str] | None = None
        self._secrets: list[list[bytes]] = []
        """The secrets at the start, before their last rotation, and now."""
        self._seen: tuple[ContainerState | None, object] = ContainerState.CREATED, None
        self._is_unread = False
        self._is_ending = False
        self.following = asyncio.create_task(self._follow())

    @property
    def is_done(self) -> bool:
        """Whether the container is being removed, and no more lines will be read."""
        return self._is_ending and self.following.done()

    def update(self, known: LocalTaskState) -> bool:
        """Take note of the container's state, and return whether it has changed."""
        self.task = known.task
        before = self._seen
        self._seen = (known.container_state, known.last_end)
        if before != self._seen:
            self._is_unread |= before[0] is not ContainerState.RUNNING
            self.read_to = 0.0
            self.woken.set()
        return before != self._seen or not self._secrets

    def end(self) -> None:
        """Read what is left, and stop."""
        self._is_unread |= self.task is None
        self._is_ending = True
        self._flush(bool(self.lines))
        self.woken.set()

    def add_secrets(self, secrets: list[bytes] | None) -> None:
        """Redact these values too. A task may print a secret long after its rotation."""
        if secrets is not None and [secrets] != self._secrets[-1:]:
            self._secrets[1:] = [*self._secrets[1:][-1:], secrets]

    def has_lines_before(self, at: float) -> bool:
        """Return whether a line that was written before a time still waits to be archived."""
        return bool(self.lines) and self.lines[0].at < at

    def take_batch(self) -> Batch:
        """Return the buffered lines, unless they wait for secrets that the task's next start will bring."""
        is_known = self._secrets and self._environment is not None
        if not self._secrets and self.task is not None and self.task.may_start and not self._is_ending:
            return Batch([], 0, 0.0, self.saved, [], {}, None)
        cursor = Cursor(replace(self.saved.source, revision=self.revisions[-1][1]), self._at, self._count)
        secrets = [*chain(*self._secrets)] if is_known else None
        return Batch(
            self.lines[:], self._size_bytes, self.saved.at, cursor, self.revisions, self._environment or {}, secrets
        )

    def commit(self, batch: Batch) -> None:
        """Forget lines that are now in the archive."""
        del self.lines[: len(batch.lines)]
        self.saved = batch.cursor
        self._size_bytes = self._size_bytes - batch.size_bytes

    def discard_lines(self) -> None:
        """Replace the buffered lines with a gap."""
        self.lines[:] = [LogLine(time.time(), "gap", UNREAD)] if self.lines else []

    async def _follow(self) -> None:
        try:
            while self._is_unread or not self._is_ending:
                if not self._is_unread:
                    self.read_to = inf
                    self._flush(bool(self.lines))  # the next agent would lack the secrets of an ended task
                    self._changed.notify()
                    await self.woken.wait()
                    self.woken.clear()
                    continue
                self._is_unread = False
                try:
                    await self._read()
                except BaseException as error:
                    self._is_unread = True
                    if self._is_ending or not isinstance(error, Exception):
                        raise
                    log.debug("log_not_read", container=self.container, error=type(error).__name__)
                    await asyncio.sleep(RETRY_S)
                if self._seen[0] is ContainerState.RUNNING and not self._is_ending:
                    self._is_unread = True
                    await asyncio.sleep(POLL_S)
        except Exception as error:  # noqa: BLE001 - it becomes a gap
            log.info("last_log_lines_not_read", container=self.container, error=type(error).__name__)
        finally:
            if self._is_unread and self._is_ending:
                self.lines.append(LogLine(time.time(), "gap", UNREAD))
            self.read_to = inf
            self._flush(True)

    async def _read(self) -> None:
        """Read the log from its start, and buffer the lines after the cursor."""
        began_at = time.time()
        # Several lines may have the cursor's time, and `_count` of them were read before.
        repeats_to_skip = self._count
        is_past_cursor = self._count == 0
        is_cursor_ahead = False

        async def pause() -> None:
            nonlocal began_at
            self.read_to = began_at
            self._changed.notify()
            await wait_for_event(self.woken, POLL_S)
            self.woken.clear()
            began_at = time.time()

        async with aclosing(self._runtime.logs(self.container, None, True, pause)) as lines:
            async for line in lines:
                if not is_past_cursor:
                    if line.at == self._at and line.stream != "gap":
                        repeats_to_skip -= 1
                        is_past_cursor = repeats_to_skip == 0
                        continue
                    if line.at < self._at:
                        continue
                    # A later time means either that the cursor's line is gone, or that the clock was set back.
                    is_cursor_unseen = repeats_to_skip == self._count
                    if is_cursor_unseen and (is_cursor_ahead := is_cursor_ahead or await self._find_cursor()):
                        continue
                    is_past_cursor = True
                    if repeats_to_skip == self._count and line.stream != "gap":
                        self.lines.append(LogLine(line.at, "gap", ROTATED))

                if self._environment is None and self.task is not None:
                    await self._read_environment(self.task)
                if not self.lines:
                    self._flush(False)
                self.lines.append(line)
                if line.stream != "gap":
                    self._count = self._count + 1 if line.at == self._at else 1
                    self._at = line.at

                self._size_bytes += len(line.text) + LINE_BYTES
                if self._size_bytes > BLOCK_BYTES:
                    self._flush(True)
                    await wait_until(lambda: self._size_bytes <= BLOCK_BYTES, self._changed)

    async def _find_cursor(self) -> bool:
        """Return whether the log still has the last line that was read."""
        async with aclosing(self._runtime.logs(self.container, None, False)) as lines:
            async for line in lines:
                if line.at == self._at and line.stream != "gap":
                    return True
        return False

    async def _read_environment(self, task: Task) -> None:
        """Get the variables from the container, since the template's are encrypted."""
        diagnostics = await self._runtime.read_diagnostics(self.container)
        variables = {}
        for assignment in diagnostics.environment:
            name, _, value = assignment.partition("=")
            variables[name] = value
        if variables or not task.template.environment:
            self._environment = {name: variables.get(name, "") for name in task.template.environment}
