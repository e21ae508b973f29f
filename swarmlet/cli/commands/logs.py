"""`swarmlet logs`: of a task, a service or a whole stack.

- Read back, the lines of all tasks are merged by their time. Followed, they come as they arrive, and tasks that begin
  meanwhile are followed, too.
- Tasks that are to run are meant; where none is, those that there were. `--all` means both.
- Of a task that is started again its next run is followed, too.
- A connection that is lost while following, here or between the peers, is made anew behind the last line.
- The log of a task that has ended may be gone with its host: that is said, and no failure.
"""

import heapq
import queue
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Annotated, Any

import typer
from msgspec import Struct
from msgspec.structs import replace

from swarmlet.api.schema.services import LogLineView, TaskView
from swarmlet.cli.completion import names_of
from swarmlet.cli.connection import connect
from swarmlet.cli.output import is_for_programs, print_record
from swarmlet.cli.waiting import ENDED
from swarmlet.cli.words import TASK_ID, moment, no_such_tasks, tasks_of
from swarmlet.client import ApiClient, ApiError, BrokenOff, NoPeer, may_pass
from swarmlet.errors import Failed, SwarmletError

RECONNECT_S = 1.0
REFUSALS_MAX = 30
"""So often a log that was being read is asked for again while it is refused: a node that restarts can't be reached, and
then takes a moment to find its tasks."""
NEW_TASKS_EVERY_S = 1.0
LINES_WAITING_MAX = 10_000
"""Log lines read ahead of the terminal, over all tasks; the readers wait beyond that."""
TASKS_MAX = 200
"""Logs read at the same time: each is a connection here, and a stream of its node."""


class LogOptions(Struct, frozen=True):
    """Of each task's log."""

    follow: bool = False
    tail: int | None = None
    since: float | None = None
    """Wall time: only later lines."""

    def after(self, line: LogLineView) -> "LogOptions":
        return replace(self, tail=None, since=line.at)


Say = Callable[[LogLineView], None]


def logs(
    target: Annotated[
        str,
        typer.Argument(
            metavar="TASK|STACK|STACK.SERVICE",
            help="A task's id, a service, or a stack.",
            autocompletion=names_of("stacks", "services", "tasks"),
        ),
    ],
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Go on with what comes, also of new tasks.")] = False,
    tail: Annotated[int | None, typer.Option("--tail", "-n", min=0, help="Only the last lines of each task.")] = None,
    since: Annotated[
        str | None, typer.Option(metavar="TIME", help="Only later lines: 10m ago, or 2026-01-31T12:00.")
    ] = None,
    timestamps: Annotated[bool, typer.Option("--timestamps", "-t", help="Show when each line was written.")] = False,
    all_tasks: Annotated[
        bool, typer.Option("--all", "-a", help="Also of tasks that were replaced or stopped.")
    ] = False,
) -> None:
    """Print logs of a task, also of one that ended a while ago, or of all tasks of a service or stack."""
    client = connect()
    wanted = LogOptions(follow, tail, None if since is None else moment(since, time.time()))
    chosen = choose(tasks_of(client, target, everything=True), all_tasks)
    if not chosen:
        raise no_such_tasks(target)
    names: dict[str, str] = {}

    def named(tasks: Sequence[TaskView]) -> Sequence[TaskView]:
        names.update({task.id: f"{task.service}.{task.slot}" + (f" {task.id}" if all_tasks else "") for task in tasks})
        return tasks

    def by_now() -> Sequence[TaskView]:
        try:
            return named(tasks_of(client, target))
        except ApiError:
            # A peer that has just restarted knows of no service. Only then is a leader needed to follow logs.
            return named(tasks_of(client, target, latest=True))

    is_one = TASK_ID.fullmatch(target) is not None
    say = printer(timestamps, names)
    if not is_one:
        named(chosen)
    if follow:
        follow_tasks(client, chosen, wanted, say, None if is_one else by_now)
    else:
        read_back(client, chosen, wanted, say)


def choose(tasks: list[TaskView], everything: bool) -> list[TaskView]:
    running = [task for task in tasks if task.desired == "run"]
    return tasks if everything or not running else running


def printer(timestamps: bool, names: Mapping[str, str]) -> Say:
    """`names`: how to call the tasks, by their ids. Nothing stands before the lines of one without."""

    def say(line: LogLineView) -> None:
        if is_for_programs():
            print_record(line)
            return
        at = f"{_iso(line.at)}  " if timestamps else ""
        whose = f"{names[line.task]}@{line.node}  " if line.task in names else ""
        print(f"{at}{whose}{line.text}", file=sys.stderr if line.stream == "stderr" else sys.stdout, flush=True)

    return say


def _iso(at: float) -> str:
    return f"{time.strftime('%Y-%m-%dT%H:%M:%S', time.localtime(at))}.{int(at * 1000) % 1000:03}"


def read_back(client: ApiClient, tasks: Sequence[TaskView], wanted: LogOptions, say: Say) -> None:
    """What there is, in the order of its time. What fails is told at the end."""
    _check_number(tasks)
    failures: list[str] = []

    def lines(task: TaskView) -> Iterator[LogLineView]:
        try:
            yield from _lines(client, task.id, wanted)
        except SwarmletError as error:
            failures.extend(_failures(task, error))

    for line in heapq.merge(*map(lines, tasks), key=lambda each: each.at):
        say(line)
    _check_failures(failures)


def follow_tasks(
    client: ApiClient,
    tasks: Sequence[TaskView],
    wanted: LogOptions,
    say: Say,
    others: Callable[[], Sequence[TaskView]] | None = None,
) -> None:
    """Until all have ended; for ever where `others` tells which tasks there are by now.

    A log that failed is then begun again behind its last line: by now its container may be there.
    """
    _check_number(tasks)
    arriving: queue.Queue[tuple[TaskView, LogLineView | SwarmletError | None]] = queue.Queue(LINES_WAITING_MAX)
    reading, read, failures = set[str](), set[str](), list[str]()
    left: dict[str, LogOptions] = {}
    """By task: what of its log has not arrived yet."""

    def begin(task: TaskView, wanted: LogOptions) -> None:
        if task.id not in reading | read and len(reading) < TASKS_MAX:
            reading.add(task.id)
            still = left.setdefault(task.id, wanted)
            threading.Thread(target=_follow, args=(client, task, still, arriving.put), daemon=True).start()

    for task in tasks:
        begin(task, wanted)
    looked_at = time.monotonic()
    while reading or others is not None:
        with suppress(queue.Empty):
            task, arrived = arriving.get(timeout=None if others is None else NEW_TASKS_EVERY_S)
            if isinstance(arrived, LogLineView):
                left[task.id] = left[task.id].after(arrived)
                say(arrived)
            else:
                reading.remove(task.id)
                if arrived is None:
                    read.add(task.id)
                elif others is None:
                    failures += _failures(task, arrived)
        if others is not None and time.monotonic() - looked_at >= NEW_TASKS_EVERY_S:
            looked_at = time.monotonic()
            for task in _now(others):
                begin(task, LogOptions(follow=True))
    _check_failures(failures)


def _follow(client: ApiClient, task: TaskView, wanted: LogOptions, put: Callable[[Any], None]) -> None:
    """`put` gets each line with its task, and at the end why it failed, or None."""
    failure = None
    try:
        for line in _followed(client, task.id, wanted):
            put((task, line))
    except SwarmletError as error:
        failure = error
    put((task, failure))


def _now(others: Callable[[], Sequence[TaskView]]) -> Sequence[TaskView]:
    """Nobody, while no peer can say."""
    try:
        return others()
    except SwarmletError as error:
        if not may_pass(error):
            raise
        return ()


def _followed(client: ApiClient, task: str, wanted: LogOptions) -> Iterator[LogLineView]:
    began_at = time.time()
    refusals_left = 0
    while True:
        try:
            for line in _lines(client, task, wanted):
                wanted, refusals_left = wanted.after(line), REFUSALS_MAX
                yield line
            if not _is_started_again(client, task):
                return
            if wanted.tail == 0:
                wanted = replace(wanted, tail=None, since=began_at)
        except (NoPeer, BrokenOff):
            refusals_left = REFUSALS_MAX
        except ApiError:
            if not refusals_left:
                raise
            refusals_left -= 1
        time.sleep(RECONNECT_S)


def _is_started_again(client: ApiClient, task: str) -> bool:
    """A log ends with each run of its task."""
    try:
        found = client.tasks.get(task)
    except ApiError:
        return False  # it is forgotten
    return found.desired == "run" and found.phase not in ENDED


def _lines(client: ApiClient, task: str, wanted: LogOptions) -> Iterator[LogLineView]:
    return client.tasks.logs(task, follow=wanted.follow, tail=wanted.tail, since=wanted.since)


def _failures(task: TaskView, error: SwarmletError) -> list[str]:
    """What has ended may have left no log; what is to run should have one."""
    if task.desired == "run" and not (isinstance(error, ApiError) and error.problem.title == "No log yet"):
        return [f"{task.id}: {error}"]
    print(f"swarmlet: {task.id}: {error}", file=sys.stderr)
    return []


def _check_failures(failures: Sequence[str]) -> None:
    if failures:
        raise Failed("NotAllRead", f"not all logs could be read: {'; '.join(failures)}")


def _check_number(tasks: Sequence[TaskView]) -> None:
    if len(tasks) > TASKS_MAX:
        told = f"that would be the logs of {len(tasks)} tasks, at most {TASKS_MAX} are read at once: name a service"
        raise Failed("TooManyLogs", told)
