"""Print a stack's log stream. A followed stream that breaks continues at its cursor, through any node."""

import time
from collections.abc import Callable, Sequence
from contextlib import closing
from http import HTTPStatus

from swarmlet.api.common_endpoints import GET_TASK
from swarmlet.api.schema.services import TaskView
from swarmlet.cli.convergence import TERMINAL_PHASES
from swarmlet.client import ApiClient, ApiError, is_transient_error
from swarmlet.errors import ActionFailed, SwarmletError
from swarmlet.features.logs.endpoints import STREAM_STACK_LOGS, LogStreamQuery
from swarmlet.features.stacks.commands.log_streams.printing import LogPrinter

RECONNECT_S = 0.5
END_POLL_S = 1.0
"""How often a follower checks whether more lines can come."""
NAMES_MAX = 300
"""The most services and tasks that fit in a request's URL."""


def join_names(names: Sequence[str]) -> str:
    """Return the parameter that selects some services, replicas and tasks. Raises `ActionFailed` for too many."""
    if len(names) > NAMES_MAX:
        message = f"{len(names)} tasks match, but at most {NAMES_MAX} can be named: run 'swarmlet logs STACK.SERVICE'"
        raise ActionFailed("TooManyLogs", message)
    return ",".join(names)


def print_logs(
    client: ApiClient, stack: str, query: LogStreamQuery, printer: LogPrinter, has_ended: Callable[[], bool]
) -> None:
    """Print the selected lines. With `query.follow`, continue until `has_ended` returns True.

    Raises:
        ActionFailed: If a node that has a selected task did not send its lines.
    """
    if query.follow:
        cursor = _follow(client, stack, query, printer, has_ended)
        query = query.model_copy(update={"follow": False, "cursor": cursor})  # for the last lines

    unreached: list[str] = []
    for chunk in client.stream(STREAM_STACK_LOGS, stack, query=query, may_idle=True):
        printer.print_chunk(chunk)
        unreached = chunk.unreached
    if unreached:
        raise ActionFailed("NotAllRead", f"not all logs could be read: the lines of {', '.join(unreached)} are missing")


def have_tasks_ended(client: ApiClient, tasks: Sequence[TaskView]) -> bool:
    """Return whether all the tasks have ended for good, or are gone."""
    for task in tasks:
        current = task if task.phase in TERMINAL_PHASES else refresh_task(client, task)
        if current is not None and current.phase not in TERMINAL_PHASES:
            return False
    return True


def refresh_task(client: ApiClient, task: TaskView) -> TaskView | None:
    """Return a task's present state, None if it is gone, or the given state if that is unknown.

    A node that has just restarted knows no tasks, so a 404 counts only if a linearizable read confirms it.
    """
    for reader in (client, client.latest):
        try:
            return reader.call(GET_TASK, task.id)
        except SwarmletError as error:
            if get_http_status(error) != HTTPStatus.NOT_FOUND:
                return task
    return None


def get_http_status(error: SwarmletError) -> int | None:
    """Return the status of an error that an agent has sent."""
    return error.problem.status if isinstance(error, ApiError) else None


def _follow(
    client: ApiClient, stack: str, query: LogStreamQuery, printer: LogPrinter, has_ended: Callable[[], bool]
) -> str:
    """Print lines until `has_ended` returns True, and return the cursor after them."""
    cursor = ""
    failure_count = 0
    check_at = 0.0
    while True:
        resumed_query = query.model_copy(update={"cursor": cursor})
        try:
            with closing(client.stream(STREAM_STACK_LOGS, stack, query=resumed_query, may_idle=True)) as chunks:
                for chunk in chunks:
                    if failure_count > 1:
                        printer.print_notice("log stream resumed")
                    failure_count = 0
                    printer.print_chunk(chunk)
                    cursor = chunk.cursor
                    if time.monotonic() >= check_at:
                        if has_ended():
                            return cursor
                        check_at = time.monotonic() + END_POLL_S
        except SwarmletError as error:
            if not is_transient_error(error) and get_http_status(error) != HTTPStatus.TOO_MANY_REQUESTS:
                raise
            failure_count += 1
            # A single failure is not worth a notice, because the next attempt usually reaches another node.
            if failure_count == 2:
                printer.print_notice(f"log stream interrupted, reconnecting: {error}")
        time.sleep(RECONNECT_S)
