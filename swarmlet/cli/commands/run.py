"""`swarmlet run`: run a one-off command in a new task of a service."""

import secrets
import signal
import sys
from collections.abc import Callable
from typing import Annotated

import typer

from swarmlet.api.client import ApiClient
from swarmlet.api.schema.one_off import TIMEOUT_S_MAX, OneOffRequest, OneOffView
from swarmlet.cli.arguments import InvalidArgument, parse_duration_s
from swarmlet.cli.completion import complete_names
from swarmlet.cli.connection import connect
from swarmlet.cli.heartbeat import HEARTBEAT
from swarmlet.cli.log_streams.following import follow_task_logs
from swarmlet.cli.log_streams.printing import make_log_printer
from swarmlet.cli.log_streams.reading import LogOptions
from swarmlet.cli.output import ProgressPrinter
from swarmlet.cli.waiting import poll_until_timeout
from swarmlet.errors import ActionFailed, SwarmletError, escape_unprintable, quote_for_message

app = typer.Typer()


@app.command(context_settings={"allow_interspersed_args": False})
def run(
    service: Annotated[
        str,
        typer.Argument(
            metavar="STACK.SERVICE",
            help="The service whose settings the task gets.",
            autocompletion=complete_names("services"),
        ),
    ],
    command: Annotated[list[str], typer.Argument(metavar="COMMAND...", help="The command and its arguments.")],
    timeout: Annotated[str, typer.Option(metavar="DURATION", help="Stop the command after this long.")] = "1h",
) -> None:
    """Run a one-off command in a new task of a service.

    Example: swarmlet run shop.web ./manage.py migrate

    The task has the service's image, environment, secrets, networks and volumes, and gets no traffic. Its output is
    printed and its exit status returned. Ctrl-C stops it. Options go before the service.
    """
    arguments = command[1:] if command[0] == "--" else command
    if not arguments or (command[0].startswith("-") and command[0] != "--"):
        raise ActionFailed(
            "BadCommand", f"{quote_for_message(command[0])} is not a program: put options before {service}"
        )
    if not 0 < (timeout_s := parse_duration_s(timeout)) <= TIMEOUT_S_MAX:
        raise InvalidArgument(timeout, "a duration of more than 0 and at most 168h")
    client, name = connect(), secrets.token_hex(16)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # a cancelled CI job cleans up like Ctrl-C
    try:
        client.services.start_one_off(service, name, OneOffRequest(command=tuple(arguments), timeout_s=timeout_s))
        ended = _follow_output(client, service, name)
    except KeyboardInterrupt:
        _clean_up(client, service, name)
        raise
    # After any other error the command goes on until its timeout: a broken connection must not abort a migration.
    _clean_up(client, service, name)
    if ended.exit_code is None:
        raise ActionFailed("RunFailed", f"the command in {service} did not finish: {ended.reason}")
    raise typer.Exit(ended.exit_code)


def _follow_output(client: ApiClient, service: str, name: str) -> OneOffView:
    """Print the command's output, and return its final state."""
    started = _wait(client, service, name, lambda view: view.task is not None and view.task.phase == "running")
    if started.task is not None and (started.ended_at is None or started.exit_code is not None):
        follow_task_logs(client, [started.task], LogOptions(True, None), make_log_printer(timestamps=False, names={}))
    return _wait(client, service, name, lambda _: False)


def _wait(client: ApiClient, service: str, name: str, until: Callable[[OneOffView], bool]) -> OneOffView:
    """Poll until the condition holds or the command has ended, and print what it waits for."""
    notices = _StderrProgress()
    # The run's own deadline ends this loop.
    for view in poll_until_timeout(lambda: client.latest.services.get_one_off(service, name), None, notices):
        if view.ended_at is not None or until(view):
            break
        reason = view.reason or (view.task.message if view.task and view.task.phase in ("pending", "pulling") else "")
        if reason:
            notices.update(reason)
    return view


def _clean_up(client: ApiClient, service: str, name: str) -> None:
    try:
        client.services.remove_one_off(service, name)
    except SwarmletError as error:
        _print_notice(f"the task was not removed, and the cluster will do so after its timeout: {error}")


class _StderrProgress(ProgressPrinter):
    """Progress on standard error, because standard output belongs to the command."""

    def update(self, line: str) -> None:
        if line != self.status:
            _print_notice(line)
        self.status = HEARTBEAT.status = line


def _print_notice(line: str) -> None:
    print(f"swarmlet: {escape_unprintable(line)}", file=sys.stderr, flush=True)
