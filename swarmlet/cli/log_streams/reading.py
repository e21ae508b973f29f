"""Reads back what tasks have written: their whole logs, or the runs that ended last.

- The lines of all tasks are merged by their time.
- What is missing is said by a line of the stream `gap`. Only the missing log of a task that is to run is a failure.
- The last lines of a run whose container is gone come from the record of its death.
"""

import heapq
import re
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import takewhile

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.api.client import ApiClient, ApiError
from swarmlet.api.schema.deaths import SnapshotView
from swarmlet.api.schema.services import GAP, LogLineView, TaskView
from swarmlet.errors import Failed, SwarmletError

TASKS_MAX = 200
"""Logs read at the same time: each is a connection here, and a stream of its node."""

Say = Callable[[LogLineView], None]


class LogOptions(Struct, frozen=True):
    """Of each task's log."""

    follow: bool = False
    tail: int | None = None
    since: float | None = None
    """Wall time: only later lines."""
    until: float = float("inf")
    grep: re.Pattern[str] | None = None

    def shows(self, line: LogLineView) -> bool:
        return line.stream == GAP or (line.at <= self.until and (not self.grep or bool(self.grep.search(line.text))))


def read_back(client: ApiClient, tasks: Sequence[TaskView], wanted: LogOptions, say: Say) -> None:
    """What fails is told at the end."""
    check_number(tasks)
    failures: list[str] = []

    def lines(task: TaskView) -> Iterator[LogLineView]:
        try:
            yield from _lines(client, task.id, wanted)
        except SwarmletError as error:
            if task.desired == "run" and not has_no_log_yet(error):
                failures.append(f"{task.id}: {error}")
            else:
                yield gap(task, f"its log can't be read: {error}")

    for line in heapq.merge(*map(lines, tasks), key=lambda each: each.at):
        say(line)
    check_failures(failures)


def last_runs(deaths: Sequence[SnapshotView]) -> list[tuple[SnapshotView, float]]:
    """Of each replica the run that ended last, and when the one before it in that log ended. `deaths`: newest first."""
    found: dict[tuple[str, int | str], tuple[SnapshotView, float]] = {}
    for number, death in enumerate(deaths):
        if death.record.started_at is not None:
            before = next((each.record.at for each in deaths[number + 1 :] if each.task == death.task), 0.0)
            found.setdefault((death.service, death.slot or death.node), (death, before))
    return list(found.values())


def read_runs(client: ApiClient, runs: Sequence[tuple[SnapshotView, float]], wanted: LogOptions, say: Say) -> None:
    check_number(runs)

    def lines(death: SnapshotView, after: float) -> Iterator[LogLineView]:
        after, why = max(after, wanted.since or 0.0), "it was rotated"
        during = replace(wanted, since=after, until=min(wanted.until, death.record.at))
        try:
            for line in _lines(client, death.task, during):
                if line.at > death.record.at:
                    break
                after = line.at
                yield line
            else:
                return
        except SwarmletError as error:
            why = str(error)
        told = f"only the last lines of this run are left, from the record of its death ({why})"
        yield LogLineView.of(death, at=after, stream=GAP, text=told)
        yield from _chosen((LogLineView.of(each, death) for each in death.record.lines if each.at > after), during)

    for line in heapq.merge(*(lines(*run) for run in runs), key=lambda each: each.at):
        say(line)


def _lines(client: ApiClient, task: str, wanted: LogOptions) -> Iterable[LogLineView]:
    if wanted.grep is None and wanted.until == float("inf"):
        return client.tasks.logs(task, tail=wanted.tail, since=wanted.since, gaps=True)
    return _chosen(client.tasks.logs(task, since=wanted.since, gaps=True), wanted)


def _chosen(lines: Iterable[LogLineView], wanted: LogOptions) -> Iterable[LogLineView]:
    """A tail is one of the lines that pass."""
    shown = filter(wanted.shows, takewhile(lambda line: line.at <= wanted.until or line.stream == GAP, lines))
    return shown if wanted.tail is None else deque(shown, maxlen=wanted.tail)


def gap(task: TaskView, text: str) -> LogLineView:
    return LogLineView(task=task.id, node=task.node, at=time.time(), stream=GAP, text=text)


def has_no_log_yet(error: SwarmletError) -> bool:
    return isinstance(error, ApiError) and error.problem.title == "No log yet"


def check_failures(failures: Sequence[str]) -> None:
    if failures:
        raise Failed("NotAllRead", f"not all logs could be read: {'; '.join(failures)}")


def check_number(tasks: Sequence[object]) -> None:
    if len(tasks) > TASKS_MAX:
        told = f"that would be the logs of {len(tasks)} tasks, at most {TASKS_MAX} are read at once: name a service"
        raise Failed("TooManyLogs", told)
