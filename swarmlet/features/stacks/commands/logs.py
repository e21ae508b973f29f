"""`swarmlet logs`: print the logs of a task, a service or a stack. `log_streams` reads them.

By default only tasks that should be running are shown, or the stopped ones if there are no others. `--all` and the
filters search the archive instead, as does a target without tasks. Gaps are reported on standard error.
"""

import re
import time
from collections.abc import Iterable, Sequence
from http import HTTPStatus
from typing import Annotated

import typer

from swarmlet.api.common_endpoints import LIST_SERVICES, LIST_STACKS, LIST_TASKS
from swarmlet.api.schema.services import LogLineView, TaskView
from swarmlet.cli.arguments import parse_timestamp
from swarmlet.cli.completion import complete_names
from swarmlet.cli.connection import connect
from swarmlet.cli.targets import TASK_ID, list_target_tasks, no_such_tasks_error
from swarmlet.client import ApiClient, ApiError
from swarmlet.errors import ActionFailed
from swarmlet.features.diagnosis.commands.crash_records import fetch_crash_records
from swarmlet.features.logs.endpoints import ArchivedLine
from swarmlet.features.projects.commands.names import require_project, resolve_target
from swarmlet.features.stacks.commands.log_streams.following import follow_task_logs
from swarmlet.features.stacks.commands.log_streams.printing import make_log_printer
from swarmlet.features.stacks.commands.log_streams.reading import (
    LogLineHandler,
    LogOptions,
    print_run_logs,
    print_task_logs,
    select_previous_runs,
)
from swarmlet.features.stacks.commands.log_streams.searching import build_search, search_logs

app = typer.Typer()


@app.command()
def logs(
    target: Annotated[
        str | None,
        typer.Argument(
            metavar="TASK|STACK|STACK.SERVICE",
            callback=resolve_target,
            help="A task ID, a service or a stack. Default: this directory's project.",
            autocompletion=complete_names(LIST_STACKS, LIST_SERVICES, LIST_TASKS),
        ),
    ] = None,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Follow new output, including that of new tasks.")
    ] = False,
    tail: Annotated[
        int | None, typer.Option("--tail", "-n", min=0, help="Show only the last N lines of each task, or of a search.")
    ] = None,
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
    all_tasks: Annotated[
        bool, typer.Option("--all", "-a", help="Include the replaced tasks of the last seven days.")
    ] = False,
    color: Annotated[
        bool | None, typer.Option("--color/--no-color", help="Color each task's name. Default: on a terminal.")
    ] = None,
) -> None:
    """Print the logs of a task, service or stack, or search those of the last seven days."""
    if sum((follow, previous, bool(revision))) > 1:
        raise ActionFailed("NothingToFollow", "choose only one of --follow, --previous and --revision")

    target = target or require_project()
    now = time.time()
    options = LogOptions(
        follow=follow,
        tail=tail,
        since=parse_timestamp(since, now) if since else None,
        until=parse_timestamp(until, now) if until else float("inf"),
        # Container logs are filtered here. In all other cases the nodes apply --grep to their archives.
        grep=_compile_grep(grep) if follow or previous else None,
    )
    if (options.since or 0.0) > options.until:
        raise ActionFailed("NoSuchTime", f"--since {since} is later than --until {until}: swap them")

    client = connect()
    # The printer reads each task's line prefix from `names`, which is filled below as tasks become known.
    names = dict[str, str]()
    is_single_task = TASK_ID.fullmatch(target) is not None
    print_line = make_log_printer(timestamps, {} if is_single_task else names, color)  # one task needs no prefix
    if previous:
        runs = select_previous_runs(fetch_crash_records(client, target, include_normal_exits=True))
        if not runs:
            raise ActionFailed("NoPreviousRun", f"no previous run of '{target}' found: omit --previous")
        names |= {crash.task: f"{crash.service}.{crash.slot}" for crash, _ in runs}
        print_run_logs(client, runs, options, print_line)
        return

    # The nodes' log archives are read in two cases. `is_search`: an option selects past lines. `reads_only_archives`:
    # nothing is followed, and either --grep is given or the target has no tasks left.
    is_search = bool(all_tasks or since or until or revision)
    is_following = follow and options.until > now  # no new line can precede an `--until` in the past
    known_tasks = _list_known_tasks(client, target, may_be_removed=not follow)
    reads_only_archives = not follow and bool(grep or not known_tasks)
    if is_search or reads_only_archives:
        # The lines of tasks that are followed below are left out here, so that they are not printed twice.
        followed_ids = {task.id for task in known_tasks} if is_following else set()
        stack, query = build_search(target, known_tasks, options, grep, revision)
        lines = search_logs(client, stack, query, allow_unreached=follow)
        archived = (line for line in lines if line.task not in followed_ids)
        has_output = _print_archived(archived, print_line, names, all_tasks)
        if not (has_output or known_tasks or follow):
            list_target_tasks(client, target)  # for an unknown name, this raises an error with similar names
            raise no_such_tasks_error(target)
        if not is_following:
            return

    # Read or follow the logs of the tasks' containers.
    selected_tasks = select_log_tasks(known_tasks, is_search)
    excluded_ids = {task.id for task in known_tasks} - {task.id for task in selected_tasks}

    def select_and_name(tasks: Iterable[TaskView]) -> Sequence[TaskView]:
        """Drop the tasks that were excluded at the start, and record the line prefix of each other task."""
        shown = [task for task in tasks if task.id not in excluded_ids]
        for task in shown:
            names[task.id] = f"{task.service}.{task.slot}" + (f" {task.id}" if all_tasks else "")
        return shown

    def list_current() -> Sequence[TaskView]:
        return select_and_name(_list_current_tasks(client, target))

    if is_following:
        list_new_tasks = None if is_single_task else list_current  # a service or a stack can gain tasks
        follow_task_logs(client, select_and_name(selected_tasks), options, print_line, list_new_tasks)
    else:
        print_task_logs(client, select_and_name(selected_tasks), options, print_line)


def select_log_tasks(tasks: list[TaskView], everything: bool) -> list[TaskView]:
    """Select the tasks whose logs are shown: a service's tasks that should run, or all its tasks if none should."""
    running_services = {task.service for task in tasks if task.desired == "run"}
    return [task for task in tasks if everything or task.desired == "run" or task.service not in running_services]


def _print_archived(
    lines: Iterable[LogLineView], print_line: LogLineHandler, names: dict[str, str], with_ids: bool
) -> bool:
    """Print lines from the log archives, record their tasks' prefixes in `names`, and return whether there were any."""
    has_output = False
    for line in lines:
        if isinstance(line, ArchivedLine):
            names[line.task] = f"{line.service}.{line.slot}" + (f" {line.task}" if with_ids else "")
        print_line(line)
        has_output = True
    return has_output


def _list_known_tasks(client: ApiClient, target: str, may_be_removed: bool) -> list[TaskView]:
    """List all the target's tasks. With `may_be_removed`, an unknown target has none instead of being an error."""
    try:
        return list_target_tasks(client, target, everything=True)
    except ApiError as error:
        if not may_be_removed or error.problem.status != HTTPStatus.NOT_FOUND:
            raise
        return []


def _list_current_tasks(client: ApiClient, target: str) -> list[TaskView]:
    """List the target's tasks, including stopped ones, because a task may start and end between two polls."""
    try:
        return list_target_tasks(client, target, everything=True)
    except (ApiError, ActionFailed):
        # A node that has just restarted knows no services, so ask again with a read that goes through the leader.
        return list_target_tasks(client, target, everything=True, latest=True)


def _compile_grep(pattern: str | None) -> re.Pattern[str] | None:
    try:
        return None if pattern is None else re.compile(pattern)
    except re.error as error:
        message = f"--grep takes a regular expression ({error}): for a literal match use '{re.escape(pattern or '')}'"
        raise ActionFailed("BadPattern", message) from None
