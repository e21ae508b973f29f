"""Read existing task logs: entire logs, or each replica's previous run.

- The lines of all tasks are merged by timestamp.
- Missing output is reported as a line in the `GAP` stream. A missing log is an error only if the task should be
  running.
- If a run's container is gone, its last lines come from the crash record.
"""

import heapq
import re
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import takewhile

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.api.schema import ProblemType
from swarmlet.api.schema.services import GAP, LogLineView, TaskView
from swarmlet.client import ApiClient, ApiError
from swarmlet.errors import ActionFailed, SwarmletError
from swarmlet.features.diagnosis.schema.crashes import TaskSnapshotView
from swarmlet.features.stacks.endpoints import STREAM_LOGS, LogsQuery

TASKS_MAX = 200
"""Maximum number of logs read at once. Each needs a client connection and a stream from its node."""

LogLineHandler = Callable[[LogLineView], None]


class LogOptions(Struct, frozen=True):
    """Options that select the lines of each task's log."""

    follow: bool = False
    tail: int | None = None
    since: float | None = None
    """Show only lines after this Unix time."""
    until: float = float("inf")
    grep: re.Pattern[str] | None = None

    def matches(self, line: LogLineView) -> bool:
        """Return whether a log line passes the `until` and `grep` filters. Notices of missing output always pass."""
        return line.stream == GAP or (line.at <= self.until and (not self.grep or bool(self.grep.search(line.text))))


def print_task_logs(
    client: ApiClient, tasks: Sequence[TaskView], options: LogOptions, print_line: LogLineHandler
) -> None:
    """Print the tasks' existing logs, merged by timestamp. Read errors are raised at the end."""
    check_log_count(tasks)
    failures: list[str] = []

    def lines(task: TaskView) -> Iterator[LogLineView]:
        try:
            yield from _fetch_lines(client, task.id, options)
        except SwarmletError as error:
            # An unreadable log fails the command only if the task should be running. Otherwise a notice is enough.
            if task.desired == "run" and not has_no_log_yet(error):
                failures.append(f"{task.id}: {error}")
            else:
                yield make_missing_output_notice(task, f"its log can't be read: {error}")

    for line in heapq.merge(*map(lines, tasks), key=lambda line: line.at):
        print_line(line)
    raise_if_logs_unread(failures)


def select_previous_runs(crashes: Sequence[TaskSnapshotView]) -> list[tuple[TaskSnapshotView, float]]:
    """Return each replica's latest ended run, with the time at which that task's preceding run ended.

    `crashes` must be ordered newest first.
    """
    runs: dict[tuple[str, int | str], tuple[TaskSnapshotView, float]] = {}
    for number, crash in enumerate(crashes):
        if crash.record.started_at is None:
            continue  # the container never started, so there was no run
        earlier_ends = (earlier.record.at for earlier in crashes[number + 1 :] if earlier.task == crash.task)
        preceding_end = next(earlier_ends, 0.0)
        # A task of a global service has no slot, so its node identifies the replica.
        replica = (crash.service, crash.slot or crash.node)
        runs.setdefault(replica, (crash, preceding_end))
    return list(runs.values())


def print_run_logs(
    client: ApiClient, runs: Sequence[tuple[TaskSnapshotView, float]], options: LogOptions, print_line: LogLineHandler
) -> None:
    """Print the logs of ended runs, falling back to the last lines in their crash records."""
    check_log_count(runs)

    def lines(crash: TaskSnapshotView, after: float) -> Iterator[LogLineView]:
        """Yield a run's lines after the Unix time `after`: from its container's log, else from its crash record."""
        after = max(after, options.since or 0.0)
        run_options = replace(options, since=after, until=min(options.until, crash.record.at))
        try:
            for line in _fetch_lines(client, crash.task, run_options):
                if line.at > crash.record.at:  # only a notice of missing lines passes the `until` filter this late
                    incomplete_reason = "it was rotated"
                    break
                after = line.at
                yield line
            else:
                return  # the log had the whole run, so the crash record is not needed
        except SwarmletError as error:
            incomplete_reason = str(error)

        message = f"only the last lines of this run are left, from its crash record ({incomplete_reason})"
        yield LogLineView.from_sources(crash, at=after, stream=GAP, text=message)
        recorded = (LogLineView.from_sources(line, crash) for line in crash.record.lines if line.at > after)
        yield from _filter_lines(recorded, run_options)

    for line in heapq.merge(*(lines(*run) for run in runs), key=lambda line: line.at):
        print_line(line)


def _fetch_lines(client: ApiClient, task: str, options: LogOptions) -> Iterable[LogLineView]:
    since = options.since or 0.0
    if options.grep is None and options.until == float("inf"):
        return client.stream(STREAM_LOGS, task, query=LogsQuery(tail=options.tail, since=since, gaps=True))
    # With a filter, `tail` counts only the matching lines, so it is applied here and not by the node.
    lines = client.stream(STREAM_LOGS, task, query=LogsQuery(since=since, gaps=True))
    return _filter_lines(lines, options)


def _filter_lines(lines: Iterable[LogLineView], options: LogOptions) -> Iterable[LogLineView]:
    """Filter lines by `until` and `grep`, then apply `tail` to the matches."""
    lines_in_time = takewhile(lambda line: line.at <= options.until or line.stream == GAP, lines)
    matches = filter(options.matches, lines_in_time)
    return matches if options.tail is None else deque(matches, maxlen=options.tail)


def make_missing_output_notice(task: TaskView, text: str) -> LogLineView:
    """Create a log line that reports missing output of a task."""
    return LogLineView(task=task.id, node=task.node, at=time.time(), stream=GAP, text=text)


def has_no_log_yet(error: SwarmletError) -> bool:
    """Return whether an API error means that the task has no log yet."""
    return isinstance(error, ApiError) and error.problem.type == ProblemType.NO_LOG_YET


def raise_if_logs_unread(failures: Sequence[str]) -> None:
    """Raise `ActionFailed` if any log could not be read."""
    if failures:
        raise ActionFailed("NotAllRead", f"not all logs could be read: {'; '.join(failures)}")


def check_log_count(tasks: Sequence[object]) -> None:
    """Raise `ActionFailed` if there are more than `TASKS_MAX` logs to read."""
    if len(tasks) > TASKS_MAX:
        message = f"{len(tasks)} tasks match, but at most {TASKS_MAX} logs can be read at once: specify a service"
        raise ActionFailed("TooManyLogs", message)
