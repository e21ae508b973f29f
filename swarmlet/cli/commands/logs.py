"""`swarmlet logs`: of a task, a service or a whole stack. `cli.log_streams` reads them.

- Tasks that are to run are meant; where none is, those that there were. `--all` means both, and so does a time.
- A terminal gets a colour for each task, and a program's own colours, but none of its other escapes. Files and pipes
  get the lines as they are.
- What is missing is said on standard error.
"""

import os
import re
import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Annotated

import typer

from swarmlet.api.client import ApiClient, ApiError
from swarmlet.api.schema.services import GAP, LogLineView, TaskView
from swarmlet.cli.commands.deaths import deaths_of
from swarmlet.cli.completion import names_of
from swarmlet.cli.connection import connect
from swarmlet.cli.log_streams.following import follow_tasks
from swarmlet.cli.log_streams.reading import LogOptions, Say, last_runs, read_back, read_runs
from swarmlet.cli.output import is_for_programs, print_record
from swarmlet.cli.words import TASK_ID, moment, no_such_tasks, tasks_of
from swarmlet.errors import Failed, one_line
from swarmlet.model.evidence import printable

COLOURS = (36, 32, 33, 35, 34, 96, 92, 93, 95, 94)
"""No red: it would look like an error."""
STYLE, PLAIN = re.compile(r"(\x1b\[[0-9;]*m)"), "\x1b[0m"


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
        str | None, typer.Option(metavar="TIME", help="Only later lines: 10m (ago), or 2026-01-31T12:00.")
    ] = None,
    until: Annotated[str | None, typer.Option(metavar="TIME", help="Only lines up to then.")] = None,
    grep: Annotated[
        str | None, typer.Option(metavar="REGEX", help="Only lines that match; '(?i)error' ignores case.")
    ] = None,
    previous: Annotated[bool, typer.Option("--previous", "-p", help="Each replica's run that ended last.")] = False,
    timestamps: Annotated[bool, typer.Option("--timestamps", "-t", help="Show when each line was written.")] = False,
    all_tasks: Annotated[
        bool, typer.Option("--all", "-a", help="Also of tasks that were replaced or stopped.")
    ] = False,
    color: Annotated[
        bool | None, typer.Option("--color/--no-color", help="A colour for each task; a terminal gets it anyway.")
    ] = None,
) -> None:
    """Print the logs of a task, or of all tasks of a service or stack in the order of their times."""
    if previous and follow:
        raise Failed("NothingToFollow", "a run that has ended writes no more lines: leave out --follow or --previous")
    now = time.time()
    wanted = LogOptions(
        follow, tail, moment(since, now) if since else None, moment(until, now) if until else float("inf"), _regex(grep)
    )
    if (wanted.since or 0.0) > wanted.until:
        raise Failed("NoSuchTime", f"--since {since} is later than --until {until}: swap them")
    client, names, is_one = connect(), dict[str, str](), TASK_ID.fullmatch(target) is not None
    say = printer(timestamps, {} if is_one else names, color)
    if previous:
        if not (runs := last_runs(deaths_of(client, target, everything=True))):
            raise Failed("NoPreviousRun", f"no run of '{target}' is known to have ended: leave out --previous")
        names |= {death.task: f"{death.service}.{death.slot}" for death, _ in runs}
        read_runs(client, runs, wanted, say)
        return
    known = tasks_of(client, target, everything=True)
    if not known and not follow:
        raise no_such_tasks(target)
    chosen = choose(known, all_tasks or bool(since or until))
    left_out = {task.id for task in known} - {task.id for task in chosen}

    def named(tasks: Iterable[TaskView]) -> Sequence[TaskView]:
        meant = [task for task in tasks if task.id not in left_out]
        names.update({task.id: f"{task.service}.{task.slot}" + (f" {task.id}" if all_tasks else "") for task in meant})
        return meant

    if follow and wanted.until > now:
        follow_tasks(client, named(chosen), wanted, say, None if is_one else lambda: named(_tasks_now(client, target)))
    else:
        read_back(client, named(chosen), wanted, say)


def choose(tasks: list[TaskView], everything: bool) -> list[TaskView]:
    running = [task for task in tasks if task.desired == "run"]
    return tasks if everything or not running else running


def _tasks_now(client: ApiClient, target: str) -> list[TaskView]:
    """Also stopped ones: a task may come and go between two questions."""
    try:
        return tasks_of(client, target, everything=True)
    except (ApiError, Failed):
        # A peer that has just restarted knows of no service. Only then is a leader needed to follow logs.
        return tasks_of(client, target, everything=True, latest=True)


def _regex(written: str | None) -> re.Pattern[str] | None:
    try:
        return None if written is None else re.compile(written)
    except re.error as error:
        told = f"--grep takes a regular expression ({error}): for this very text write '{re.escape(written or '')}'"
        raise Failed("BadPattern", told) from None


def printer(timestamps: bool, names: Mapping[str, str], color: bool | None = None) -> Say:
    """`names`: how to call the tasks, by their ids. Nothing stands before the lines of one without."""
    colours: dict[str, int] = {}

    def say(line: LogLineView) -> None:
        whose = one_line(f"{names.get(line.task, line.task)}@{line.node}")
        if is_for_programs():
            print_record(line)
        elif line.stream == GAP:
            print(f"swarmlet: {whose}: {one_line(line.text)}", file=sys.stderr, flush=True)
        else:
            file = sys.stderr if line.stream == "stderr" else sys.stdout
            if color or (color is None and file.isatty() and not os.environ.get("NO_COLOR")):
                whose = f"\x1b[{colours.setdefault(line.task, COLOURS[len(colours) % len(COLOURS)])}m{whose}{PLAIN}"
                text = _with_styles_only(line.text)
            else:
                text = printable(line.text) if file.isatty() else line.text
            at = f"{_iso(line.at)}  " if timestamps else ""
            print(f"{at}{whose}  {text}" if line.task in names else at + text, file=file, flush=True)

    return say


def _with_styles_only(text: str) -> str:
    parts = STYLE.split(text)
    parts[::2] = map(printable, parts[::2])
    return "".join(parts) + (PLAIN if len(parts) > 1 else "")


def _iso(at: float) -> str:
    return f"{time.strftime('%Y-%m-%dT%H:%M:%S', time.localtime(at))}.{int(at * 1000) % 1000:03}"
