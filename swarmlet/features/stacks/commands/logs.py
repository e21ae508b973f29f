"""`swarmlet logs`: print the logs of a stack, or of some of its services or tasks.

Every option only selects lines of one stream, which the cluster merges from the nodes' archives.
"""

import re
import time
from collections.abc import Sequence
from typing import Annotated, NamedTuple

import typer

from swarmlet.api.common_endpoints import LIST_SERVICES, LIST_STACKS, LIST_TASKS
from swarmlet.api.schema.services import TaskView
from swarmlet.cli.arguments import parse_timestamp
from swarmlet.cli.completion import complete_names
from swarmlet.cli.connection import connect
from swarmlet.cli.targets import TASK_ID, list_target_tasks, no_such_tasks_error
from swarmlet.client import ApiClient
from swarmlet.errors import ActionFailed
from swarmlet.features.diagnosis.commands.crash_records import fetch_crash_records
from swarmlet.features.diagnosis.schema.crashes import TaskSnapshotView
from swarmlet.features.logs.endpoints import LogStreamQuery
from swarmlet.features.projects.commands.names import require_project, resolve_target
from swarmlet.features.stacks.commands.log_streams.printing import LogPrinter, name_replica
from swarmlet.features.stacks.commands.log_streams.reading import have_tasks_ended, join_names, print_logs

app = typer.Typer()


class Run(NamedTuple):
    """One run of a task's container."""

    stack: str
    task: str
    since: float
    until: float


def _resolve_targets(context: typer.Context, names: list[str] | None) -> list[str | None]:
    return [resolve_target(context, name) for name in names or ()]


@app.command()
def logs(
    targets: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[TASK|STACK|STACK.SERVICE]...",
            callback=_resolve_targets,
            help="A stack, or some of its services and task IDs. Default: this directory's project.",
            autocompletion=complete_names(LIST_STACKS, LIST_SERVICES, LIST_TASKS),
        ),
    ] = None,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Follow new output, including that of new tasks.")
    ] = False,
    tail: Annotated[
        str, typer.Option("--tail", "-n", metavar="N", help="Show only the last N lines of each replica.")
    ] = "all",
    since: Annotated[
        str | None, typer.Option(metavar="TIME", help="Start at a time: 10m (ago) or 2026-01-31T12:00.")
    ] = None,
    until: Annotated[str | None, typer.Option(metavar="TIME", help="End at a time.")] = None,
    grep: Annotated[
        str | None, typer.Option(metavar="REGEX", help="Show only matching lines; '(?i)error' ignores case.")
    ] = None,
    revision: Annotated[
        int | None, typer.Option(min=1, help="Show only this deployment from 'swarmlet history'.")
    ] = None,
    previous: Annotated[bool, typer.Option("--previous", "-p", help="Show each replica's previous run.")] = False,
    timestamps: Annotated[bool, typer.Option("--timestamps", "-t", help="Show timestamps.")] = False,
    has_no_prefix: Annotated[
        bool, typer.Option("--no-log-prefix", help="Do not begin each line with the name of its replica.")
    ] = False,
    color: Annotated[
        bool | None, typer.Option("--color/--no-color", help="Color each task's name. Default: on a terminal.")
    ] = None,
) -> None:
    """Print the last seven days of logs of a stack, or of its services or tasks. Secrets are redacted."""
    if sum((follow, previous, bool(revision))) > 1:
        raise ActionFailed("NothingToFollow", "choose only one of --follow, --previous and --revision")

    targets = targets or [require_project()]
    now = time.time()
    since_at = max(parse_timestamp(since, now), 0.0) if since else 0.0
    until_at = max(parse_timestamp(until, now), 0.0) if until else None
    if until_at is not None and since_at > until_at:
        raise ActionFailed("NoSuchTime", f"--since {since} is later than --until {until}: swap them")
    count = _parse_tail(tail)
    query = LogStreamQuery(revision=revision, since=since_at, until=until_at, grep=grep, tail=count, follow=follow)

    client = connect()
    is_single_task = len(targets) == 1 and TASK_ID.fullmatch(targets[0]) is not None
    printer = LogPrinter(None if has_no_prefix or is_single_task else name_replica, timestamps, color)
    if previous:
        for target in targets:
            _print_previous_runs(client, target, query, printer)
    else:
        _print_targets(client, targets, query, printer)


def _parse_tail(text: str) -> int | None:
    """Return a number of lines, or None for all of them, which Compose spells `all` or -1."""
    if text in ("all", "-1"):
        return None
    if not re.fullmatch("[0-9]{1,15}", text):
        raise typer.BadParameter("expected a number of lines, or 'all'", param_hint="'--tail' / '-n'")
    return int(text)


def select_previous_runs(crashes: Sequence[TaskSnapshotView]) -> list[Run]:
    """Return each replica's latest ended run, the oldest first. `crashes` must be ordered newest first."""
    runs: dict[tuple[str, int | str], Run] = {}
    for number, crash in enumerate(crashes):
        if crash.record.started_at is None:
            continue  # the container never started, so there was no run
        earlier_ends = (earlier.record.at for earlier in crashes[number + 1 :] if earlier.task == crash.task)
        preceding_end = next(earlier_ends, 0.0)
        # A task of a global service has no slot, so its node identifies the replica.
        replica = (crash.service, crash.slot or crash.node)
        runs.setdefault(replica, Run(crash.service.partition(".")[0], crash.task, preceding_end, crash.record.at))
    return list(reversed(runs.values()))


def _print_previous_runs(client: ApiClient, target: str, query: LogStreamQuery, printer: LogPrinter) -> None:
    runs = select_previous_runs(fetch_crash_records(client, target, include_normal_exits=True))
    if not runs:
        raise ActionFailed("NoPreviousRun", f"no previous run of '{target}' found: omit --previous")
    for run in runs:
        until = run.until if query.until is None else min(run.until, query.until)
        run_query = query.model_copy(update={"only": run.task, "since": max(run.since, query.since), "until": until})
        print_logs(client, run.stack, run_query, printer, has_ended=lambda: True)


def _print_targets(client: ApiClient, targets: list[str], query: LogStreamQuery, printer: LogPrinter) -> None:
    """Print the merged lines of some targets in one stack. Raises `ActionFailed` or `ApiError` for an unknown one."""
    named_tasks: list[TaskView] = []
    stacks = set[str]()
    for target in targets:
        # A task's ID does not reveal its stack. And a follower should learn of a wrong name before it waits.
        needs_lookup = query.follow or TASK_ID.fullmatch(target)
        tasks = list_target_tasks(client, target, everything=True) if needs_lookup else []
        task = next((task for task in tasks if task.id == target), None)
        if task is not None:
            named_tasks.append(task)
        stacks.add((task.service if task else target).partition(".")[0])
    if len(stacks) > 1:
        raise ActionFailed("SeveralStacks", f"name only one stack and its services, not {' and '.join(sorted(stacks))}")
    (stack,) = stacks

    def has_ended() -> bool:
        if query.until is not None and time.time() > query.until:
            return True
        # A service or a stack can always gain tasks.
        return len(named_tasks) == len(targets) and have_tasks_ended(client, named_tasks)

    only = "" if stack in targets else join_names(targets)
    print_logs(client, stack, query.model_copy(update={"only": only}), printer, has_ended)

    # The lines of a removed stack or service outlast it, so a name is unknown only if it had none.
    for target in targets:
        if target not in printer.seen_names and not list_target_tasks(client, target, everything=True):
            raise no_such_tasks_error(target)
