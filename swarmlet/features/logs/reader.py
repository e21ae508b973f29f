"""Read one container's log from a cursor, across its restarts, and turn the lines into redacted blocks.

A "gap" is a pseudo-line, or a block without lines, whose text says why lines are missing.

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
BLOCK_BYTES = 512 << 10
"""The size of a reader's buffer. Reading pauses when the buffer is full."""
LINE_BYTES = 100
"""The memory that a buffered line takes besides its text."""
# The texts of gaps.
UNREAD = "its last lines may be missing: its container was removed before they were archived"
ROTATED = "earlier lines may be missing: the log was rotated while it was not being read"
WITHHELD = "lines were not archived, because this node cannot redact the task's secrets"

log = structlog.get_logger()


def list_revisions(state: ClusterState, task: Task) -> list[tuple[float, int]]:
    """Return the activation time and number of each deployment that contains a task's version of its service."""
    service_name = task.service.partition(".")[2]
    history = state.list_activated_deployments(stack_of(task.service))
    # `changed` has the new version of each service that a deployment changed.
    was_version_deployed = any(deployment.changed.get(service_name) == task.revision for deployment in history)

    deployments = []
    has_task_version = True  # carries over to the deployments that leave the service unchanged
    for deployment in history:
        service_revision = deployment.changed.get(service_name)
        if service_revision and was_version_deployed:
            has_task_version = service_revision == task.revision
        elif service_revision:
            # The task's version came from no deploy, as when a secret is rotated. Time then decides: a deployment
            # that changed the service after the task's creation has another version.
            has_task_version = deployment.activated_at <= task.created_at
        if has_task_version and service_name in deployment.services:
            deployments.append((deployment.activated_at, deployment.number))
    return deployments


class Batch(Struct, frozen=True):
    """Lines of one container on their way to the archive. `secrets` is None if they cannot be redacted."""

    lines: list[LogLine]
    size_bytes: int
    previous_at: float
    """The time of the last line that was archived before this batch."""
    cursor: Cursor
    """The position in the log after this batch."""
    revisions: list[tuple[float, int]]
    """The activation time and number of each deployment that the lines may belong to, oldest first."""
    environment: dict[str, str]
    secrets: list[bytes] | None

    def encode(self) -> Iterator[Block]:
        """Yield a redacted block for each deployment, and one for each gap."""
        redactor = TaskOutputFilter(self.environment if self.lines else {}, self.secrets)
        previous_at = self.previous_at
        for (revision, gap_reason), group in groupby(self.lines, self._classify):
            lines = list(group)
            source = replace(self.cursor.source, revision=revision)
            times = [line.at for line in lines]
            # Lines that cannot be fully redacted are withheld, and become a gap too.
            if gap_reason or not redactor.is_complete:
                yield Block(source, min(previous_at, *times), max(times), gap_reason or WITHHELD)
            else:
                text = redactor.redact_lines("\n".join(line.text for line in lines)).encode()
                body = Lines(times, [line.stream for line in lines], text).compress()
                yield Block(source, min(times), max(times), body=body)
            previous_at = times[-1]

    def _classify(self, line: LogLine) -> tuple[int, str]:
        """Return the key that groups lines into blocks: the deployment, and the gap's text or ""."""
        # Find the newest deployment that began before the line. If there is none, the loop ends at the oldest.
        for start, number in reversed(self.revisions):  # noqa: B007 - `number` is used after the loop
            if start <= line.at:
                break
        return number, line.text if line.stream == "gap" else ""


class LogReader:
    """The unarchived lines of one container, and the coroutine that reads them."""

    def __init__(
        self,
        runtime: Runtime,
        container: ContainerId,
        archived_cursor: Cursor,
        request_flush: Callable[[bool], None],
        changed: ChangeSignal,
    ) -> None:
        self._runtime = runtime
        self.container = container
        self.archived_cursor = archived_cursor
        """The position up to which the log is in the archive."""
        self._request_flush = request_flush
        """Asks the collector to write the buffered lines. The argument tells whether that is urgent."""
        self._changed = changed
        self.task: Task | None = None
        self.revisions = [(0.0, archived_cursor.source.revision)]
        """The activation time and number of each deployment that the lines may belong to, oldest first."""
        self.lines: list[LogLine] = []
        self.read_until = 0.0
        """All lines written before this time have been read. Infinite while the reader has nothing to read."""
        self.woken = asyncio.Event()
        # The position up to which the log has been read: the last line's time, and how many lines had that time.
        self._last_line_at = archived_cursor.at
        self._lines_at_last_time = archived_cursor.count
        self._size_bytes = 0
        self._environment: dict[str, str] | None = None
        """The task's variables, whose values are redacted, or None until they have been read."""
        self._secret_versions: list[list[bytes]] = []
        """Up to three versions of the task's secrets: the first, the previous and the current one."""
        self._observed_state: tuple[ContainerState | None, object] = ContainerState.CREATED, None
        """The container's state and the outcome of its last run, as of the last `update`."""
        self._may_have_unread_lines = False
        self._is_ending = False
        """Whether the container is being removed, so that the reader stops at the end of the log."""
        self.follow_task = asyncio.create_task(self._follow())
        """The asyncio task that reads the log."""

    @property
    def is_done(self) -> bool:
        """Whether the container is being removed, and no more lines will be read."""
        return self._is_ending and self.follow_task.done()

    def update(self, task_state: LocalTaskState) -> bool:
        """Note the container's state. Return True if it has changed, or if the task's secrets are still needed."""
        self.task = task_state.task
        previous_state = self._observed_state
        self._observed_state = (task_state.container_state, task_state.last_end)
        if previous_state != self._observed_state:
            # If the container was running, its log is being followed, so no line is missed. Otherwise it may have run
            # and printed lines since the last update.
            was_running = previous_state[0] is ContainerState.RUNNING
            if not was_running:
                self._may_have_unread_lines = True
            self.read_until = 0.0  # no part of the log is known to be fully read any more
            self.woken.set()
        return previous_state != self._observed_state or not self._secret_versions

    def end(self) -> None:
        """Make the reader read the rest of the log and then stop."""
        # Without a task, nothing is known about the container's runs, so its log must be read.
        self._may_have_unread_lines |= self.task is None
        self._is_ending = True
        self._request_flush(bool(self.lines))  # urgent if lines are waiting
        self.woken.set()

    def add_secrets(self, secrets: list[bytes] | None) -> None:
        """Add the task's current secrets to the values to redact.

        Earlier versions stay, because a task may print a secret long after its rotation.
        """
        latest_version = self._secret_versions[-1] if self._secret_versions else None
        if secrets is not None and secrets != latest_version:
            self._secret_versions.append(secrets)
            # Keep the first version, and after it only the previous and the new version.
            del self._secret_versions[1:-2]

    def has_read(self, until: float) -> bool:
        """Return whether all lines that were written before a time have been read."""
        # The reader of a fast writer never reaches the end of the log, but it does reach a later line. A line from the
        # future proves nothing, because the clock was set back.
        has_read_later_line = self._lines_at_last_time > 0 and until <= self._last_line_at <= time.time()
        return self.read_until >= until or has_read_later_line

    def has_lines_before(self, at: float) -> bool:
        """Return whether a line that was written before a time still waits to be archived."""
        return bool(self.lines) and self.lines[0].at < at

    def take_batch(self) -> Batch:
        """Return the buffered lines as a batch. They stay in the buffer until `commit`.

        The batch is empty while the task's secrets are unknown but may still arrive with its next start.
        """
        may_start_again = self.task is not None and self.task.may_start and not self._is_ending
        if not self._secret_versions and may_start_again:
            return Batch(
                lines=[],
                size_bytes=0,
                previous_at=0.0,
                cursor=self.archived_cursor,
                revisions=[],
                environment={},
                secrets=None,
            )

        # Without the secrets or the variables, the batch gets `secrets=None`, and its lines are archived as a gap.
        can_redact = self._secret_versions and self._environment is not None
        _, latest_revision = self.revisions[-1]
        source = replace(self.archived_cursor.source, revision=latest_revision)
        return Batch(
            lines=self.lines[:],
            size_bytes=self._size_bytes,
            previous_at=self.archived_cursor.at,
            cursor=Cursor(source, self._last_line_at, self._lines_at_last_time),
            revisions=self.revisions,
            environment=self._environment or {},
            secrets=[*chain(*self._secret_versions)] if can_redact else None,
        )

    def commit(self, batch: Batch) -> None:
        """Forget lines that are now in the archive."""
        del self.lines[: len(batch.lines)]
        self.archived_cursor = batch.cursor
        self._size_bytes = self._size_bytes - batch.size_bytes

    def discard_lines(self) -> None:
        """Replace the buffered lines with a gap."""
        self.lines[:] = [LogLine(time.time(), "gap", UNREAD)] if self.lines else []

    async def _follow(self) -> None:
        """Read the log whenever it may have new lines, until the container is removed.

        The collector drives this loop through `update` and `end`, which set its two flags and `woken`.
        """
        try:
            while self._may_have_unread_lines or not self._is_ending:
                if not self._may_have_unread_lines:
                    # Sleep until the container changes. Have the buffered lines archived first: if the agent restarted,
                    # it would no longer have the ended task's secrets, which it needs to redact them.
                    self.read_until = inf  # nothing is left to read, so no search has to wait for this reader
                    self._request_flush(bool(self.lines))  # urgent if lines are waiting
                    self._changed.notify()
                    await self.woken.wait()
                    self.woken.clear()
                    continue
                self._may_have_unread_lines = False
                try:
                    await self._read()
                except BaseException as error:
                    # A failed read is retried, unless the container is being removed or the reader is cancelled.
                    self._may_have_unread_lines = True
                    if self._is_ending or not isinstance(error, Exception):
                        raise
                    log.debug("log_not_read", container=self.container, error=type(error).__name__)
                    await asyncio.sleep(RETRY_S)
                # The stream can end although the container still runs, so it is opened again after a pause.
                container_state, _ = self._observed_state
                if container_state is ContainerState.RUNNING and not self._is_ending:
                    self._may_have_unread_lines = True
                    await asyncio.sleep(POLL_S)
        except Exception as error:  # noqa: BLE001 - it becomes a gap
            log.info("last_log_lines_not_read", container=self.container, error=type(error).__name__)
        finally:
            # Lines that could not be read before the container's removal are recorded as a gap.
            if self._may_have_unread_lines and self._is_ending:
                self.lines.append(LogLine(time.time(), "gap", UNREAD))
            self.read_until = inf
            self._request_flush(True)  # urgent

    async def _read(self) -> None:
        """Read the log from its start, and buffer the lines after the cursor."""
        began_at = time.time()
        # Several lines may have the cursor's timestamp. Those that were read before must be skipped.
        repeats_to_skip = self._lines_at_last_time
        is_past_cursor = self._lines_at_last_time == 0  # no line has been read yet, so none is skipped
        # True while skipping lines that only look new: the clock was set back, and the cursor's line follows them.
        is_cursor_line_ahead = False

        async def pause() -> None:
            """Wait for more output. The runtime calls this when it has reached the end of the log."""
            nonlocal began_at
            self.read_until = began_at  # every line that was written before this round of reading has been seen
            self._changed.notify()
            await wait_for_event(self.woken, POLL_S)
            self.woken.clear()
            began_at = time.time()

        async with aclosing(self._runtime.logs(self.container, tail=None, follow=True, pause=pause)) as lines:
            async for line in lines:
                # Skip the lines up to the cursor.
                if not is_past_cursor:
                    if line.at == self._last_line_at and line.stream != "gap":
                        repeats_to_skip -= 1
                        is_past_cursor = repeats_to_skip == 0
                        continue
                    if line.at < self._last_line_at:
                        continue
                    # This line is newer than the cursor. If the cursor's own line has not appeared yet, then either the
                    # clock was set back and that line is still ahead, or log rotation has deleted it.
                    is_cursor_unseen = repeats_to_skip == self._lines_at_last_time  # none was skipped yet
                    is_cursor_line_ahead = is_cursor_unseen and (
                        is_cursor_line_ahead or await self._is_cursor_line_in_log()
                    )
                    if is_cursor_line_ahead:
                        continue
                    is_past_cursor = True
                    if is_cursor_unseen and line.stream != "gap":
                        # The cursor's line is gone from the log, so later lines may be gone too.
                        self.lines.append(LogLine(line.at, "gap", ROTATED))

                # Buffer the line, and advance the read position.
                if self._environment is None and self.task is not None:
                    await self._read_environment(self.task)
                if not self.lines:
                    # The first buffered line schedules a write that is not urgent.
                    self._request_flush(False)
                self.lines.append(line)
                if line.stream != "gap":
                    self._lines_at_last_time = self._lines_at_last_time + 1 if line.at == self._last_line_at else 1
                    self._last_line_at = line.at

                # A full buffer stops the reading until the collector has archived it.
                self._size_bytes += len(line.text) + LINE_BYTES
                if self._size_bytes > BLOCK_BYTES:
                    self._request_flush(True)  # urgent
                    await wait_until(lambda: self._size_bytes <= BLOCK_BYTES, self._changed)

    async def _is_cursor_line_in_log(self) -> bool:
        """Return whether the log still has the last line that was read."""
        async with aclosing(self._runtime.logs(self.container, tail=None, follow=False)) as lines:
            async for line in lines:
                if line.at == self._last_line_at and line.stream != "gap":
                    return True
        return False

    async def _read_environment(self, task: Task) -> None:
        """Read the values of the task's variables from its container, since the task's template has them encrypted."""
        diagnostics = await self._runtime.read_diagnostics(self.container)
        variables = {}
        for assignment in diagnostics.environment:
            name, _, value = assignment.partition("=")
            variables[name] = value
        # An empty result means that the container could not be read, unless the task has no variables.
        if variables or not task.template.environment:
            self._environment = {name: variables.get(name, "") for name in task.template.environment}
