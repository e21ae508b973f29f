"""Follow task logs across restarts, replacements and lost connections, with one thread per task.

- A stream ends when the container exits. It is reopened after a restart, and once more after the task's final exit.
- A broken stream, whether to the client or between nodes, resumes after its last line through any node.
- An interruption and its end are each reported once. A task is abandoned only when the cluster no longer knows it, or
  when it should stop and its node stays unreachable.
"""

import queue
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from http import HTTPStatus

from swarmlet.api.common_endpoints import GET_TASK
from swarmlet.api.schema.services import LogLineView, TaskView
from swarmlet.cli.convergence import TERMINAL_PHASES
from swarmlet.client import ApiClient, ApiError, is_transient_error
from swarmlet.errors import SwarmletError
from swarmlet.features.stacks.commands.log_streams.order import REORDER_WINDOW_S, LineMerger, LogCursor
from swarmlet.features.stacks.commands.log_streams.reading import (
    TASKS_MAX,
    LogLineHandler,
    LogOptions,
    check_log_count,
    has_no_log_yet,
    make_missing_output_notice,
)
from swarmlet.features.stacks.endpoints import STREAM_LOGS, LogsQuery

RECONNECT_S = 0.5
NEW_TASK_POLL_S = 0.5
FAILURES_MAX = 120
"""After this many failed reads in a row, a log is no longer followed, unless its task should still be running."""
BUFFERED_LINES_MAX = 10_000
"""Lines buffered ahead of the terminal, over all tasks. Readers block beyond this limit."""
LATE_LINE_GRACE_S = 2.0
"""How long after `until` to wait for lines that were written before it."""
RETRYABLE_STATUSES = (HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT, HTTPStatus.TOO_MANY_REQUESTS)

ReaderMessage = LogLineView | list[TaskView] | Exception | None
"""A reader thread's message: a log line, new tasks, a fatal error, or None when the thread ends."""


def follow_task_logs(
    client: ApiClient,
    tasks: Sequence[TaskView],
    options: LogOptions,
    print_line: LogLineHandler,
    list_current_tasks: Callable[[], Sequence[TaskView]] | None = None,
) -> None:
    """Stream the tasks' logs, merged by timestamp, until all tasks have ended.

    If `list_current_tasks` is given, it is polled, and new tasks are followed too, without end.
    """
    check_log_count(tasks)
    threads = _ReaderThreads()
    merger = LineMerger()

    def follow(task: TaskView, tail: int | None) -> None:
        cursor = LogCursor(tail, options.since)
        threads.start(_FollowedLog(client, task, cursor, threads.stop_event).lines())

    for task in tasks:
        follow(task, options.tail)
    if list_current_tasks is not None:
        threads.start(_poll_new_tasks(list_current_tasks, tasks, threads.stop_event))

    try:
        while threads.running and time.time() < options.until + LATE_LINE_GRACE_S:
            message = threads.take()
            if isinstance(message, LogLineView) and options.matches(message):
                merger.add(message, time.monotonic())

            # A message is either a log line, or a list of new tasks from `_poll_new_tasks`.
            new_tasks = message if isinstance(message, list) else []
            for task in new_tasks:
                if threads.running > TASKS_MAX:
                    notice = f"it is not followed: {TASKS_MAX} logs are open already"
                    print_line(make_missing_output_notice(task, notice))
                else:
                    follow(task, None)

            for line in merger.pop_ready_lines(time.monotonic()):
                print_line(line)
    finally:
        threads.stop_event.set()
        for line in merger.pop_ready_lines(float("inf")):
            print_line(line)


class _ReaderThreads:
    """Threads that read log streams into one bounded queue."""

    def __init__(self) -> None:
        self.running = 0
        self.stop_event = threading.Event()
        self._arriving: queue.Queue[ReaderMessage] = queue.Queue(BUFFERED_LINES_MAX)

    def start(self, source: Iterator[ReaderMessage]) -> None:
        self.running += 1
        threading.Thread(target=self._enqueue_all, args=(source,), daemon=True).start()

    def take(self) -> LogLineView | list[TaskView] | None:
        """Return the next message, or None after a short timeout. Re-raises a reader thread's exception."""
        try:
            arrived = self._arriving.get(timeout=REORDER_WINDOW_S / 3)
        except queue.Empty:
            return None
        if isinstance(arrived, Exception):
            raise arrived
        if arrived is None:  # a reader has ended
            self.running -= 1
        return arrived

    def _enqueue_all(self, source: Iterator[ReaderMessage]) -> None:
        """Put a source's messages into the queue, then any exception that it raises, and finally None."""
        try:
            for message in source:
                self._arriving.put(message)
        except Exception as error:  # noqa: BLE001 - `take` raises it
            self._arriving.put(error)
        self._arriving.put(None)


def _poll_new_tasks(
    list_tasks: Callable[[], Sequence[TaskView]], initial_tasks: Sequence[TaskView], stop_event: threading.Event
) -> Iterator[list[TaskView]]:
    """Yield the tasks that have appeared since the last poll, until `stop_event` is set."""
    # Task ids are derived by hashing, so a later task can get the id of a deleted one.
    seen = {(task.id, task.created_at) for task in initial_tasks}
    while not stop_event.wait(NEW_TASK_POLL_S):
        try:
            new_tasks = [task for task in list_tasks() if (task.id, task.created_at) not in seen]
        except SwarmletError as error:
            if not is_transient_error(error) and _http_status(error) != HTTPStatus.TOO_MANY_REQUESTS:
                raise
        else:
            seen |= {(task.id, task.created_at) for task in new_tasks}
            yield new_tasks


class _FollowedLog:
    """One task's log stream, which reconnects after restarts and errors."""

    def __init__(self, client: ApiClient, task: TaskView, cursor: LogCursor, stop_event: threading.Event) -> None:
        self._client = client
        self._task = task
        self._cursor = cursor
        self._stop_event = stop_event
        self._began_at = time.time()
        self._failures = 0
        self._is_interrupted = False

    def lines(self) -> Iterator[LogLineView]:
        """Yield the task's log lines and notices of interruptions, until the task has ended or is gone."""
        last_read: TaskView | None = None  # the task's state before its log was last read to the end
        while True:
            task = self._task
            # A task that is still in the same backoff has written nothing new.
            is_idle = (
                last_read is not None
                and task.phase == last_read.phase == "backoff"
                and task.restarts == last_read.restarts
            )
            try:
                if not is_idle:
                    yield from self._read_stream()
                last_read = task
                self._failures = 0
                if task.phase in TERMINAL_PHASES:
                    return
            except SwarmletError as error:
                last_read = None
                yield from self._handle_error(error)

            if self._stop_event.wait(RECONNECT_S):
                return
            # Give up if the task is gone, or if it was told to stop and its log cannot be read.
            if not self._is_still_known() or (self._failures > FAILURES_MAX and task.desired != "run"):
                if last_read is None:  # the last read has failed
                    yield make_missing_output_notice(task, "the rest of its log is missing: the task is gone")
                return

    def _read_stream(self) -> Iterator[LogLineView]:
        """Open the log at the cursor, and yield its new lines until the stream ends."""
        cursor = self._cursor
        query = LogsQuery(follow=True, tail=cursor.tail, since=cursor.since or 0.0, gaps=True)
        lines = self._client.stream(STREAM_LOGS, self._task.id, query=query, may_idle=True)
        # `--tail 0` skips the existing lines. A reconnection must still get the lines written since following began.
        if cursor.tail == 0:
            cursor.tail = None
            cursor.since = self._began_at

        try:
            for line in cursor.filter_new_lines(lines):
                if self._is_interrupted:
                    notice = make_missing_output_notice(self._task, "log stream resumed")
                    yield notice.model_copy(update={"at": line.at})
                self._failures = 0
                self._is_interrupted = False
                yield line
        except ApiError as error:
            # A missing log is normal before the task's first line, and an error afterwards.
            if not has_no_log_yet(error) or cursor.at is not None:
                raise
        cursor.tail = None  # `--tail` limits only the first read

    def _handle_error(self, error: SwarmletError) -> Iterator[LogLineView]:
        """Count a failed read, and yield a notice at the second failure in a row. Raise an error that is permanent."""
        if not is_transient_error(error) and _http_status(error) not in RETRYABLE_STATUSES:
            raise error
        self._failures += 1
        is_unknown_to_node = _http_status(error) == HTTPStatus.NOT_FOUND and self._task.phase == "pending"
        if self._failures > 1 and not self._is_interrupted and not is_unknown_to_node:
            self._is_interrupted = True
            yield make_missing_output_notice(self._task, f"log stream interrupted, reconnecting: {error}")

    def _is_still_known(self) -> bool:
        """Refresh the task and return whether it still exists.

        A node that has just restarted knows no tasks, so a 404 counts only if a linearizable read confirms it.
        """
        linearizable_client = self._client.latest
        for client in (self._client, linearizable_client):
            try:
                self._task = client.call(GET_TASK, self._task.id)
            except SwarmletError as error:
                if _http_status(error) == HTTPStatus.NOT_FOUND:
                    continue  # let the linearizable read confirm it, unless this was that read
            return True  # the task was found, or another error leaves open whether it exists
        return False


def _http_status(error: SwarmletError) -> int | None:
    return error.problem.status if isinstance(error, ApiError) else None
