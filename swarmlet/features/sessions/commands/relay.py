"""Arguments and requests of the commands that open a session in a task, such as `exec` and `task attach`."""

import os
import sys
from collections.abc import Sequence
from typing import Annotated, Any, TypeVar

import typer

from swarmlet.api.common_endpoints import LIST_SERVICES, LIST_TASKS
from swarmlet.cli.arguments import translate_validation_errors
from swarmlet.cli.completion import complete_names
from swarmlet.cli.targets import TASK_ID
from swarmlet.client import ApiClient
from swarmlet.errors import ActionFailed, escape_unprintable, quote_for_message
from swarmlet.features.projects.commands.names import resolve_service
from swarmlet.features.sessions.client.tasks import SessionsApi
from swarmlet.features.sessions.commands.streams import InputKind, classify_input, detect_streams
from swarmlet.features.sessions.commands.terminal import STDIN, terminal_size
from swarmlet.node.exec.requests import AttachRequest

RequestT = TypeVar("RequestT", bound=AttachRequest)
TaskTargetArgument = Annotated[
    str,
    typer.Argument(
        metavar="TASK|STACK.SERVICE",
        callback=resolve_service,
        help="A task ID, STACK.SERVICE.SLOT, or a service for any of its ready tasks.",
        autocompletion=complete_names(LIST_SERVICES, LIST_TASKS),
    ),
]
CommandArgument = Annotated[
    list[str] | None, typer.Argument(metavar="COMMAND", help="The command and its arguments. Default: sh.")
]
EnvOption = Annotated[
    list[str] | None,
    typer.Option("--env", "-e", metavar="NAME[=VALUE]", help="Set an environment variable, or pass on a local one."),
]
UserOption = Annotated[
    str, typer.Option("--user", "-u", help="Run as USER[:GROUP] instead of the task's user.", show_default=False)
]
WorkdirOption = Annotated[str | None, typer.Option("--workdir", "-w", help="The working directory.")]


def build_command_request(
    kind: type[RequestT],
    arguments: Sequence[str],
    interactive: bool | None,
    tty: bool | None,
    variables: Sequence[str] | None,
    **fields: Any,
) -> RequestT:
    """Build a session request that runs a command in a task, by default `sh`. None stands for an absent option."""
    streams = detect_streams(interactive, tty)
    if interactive is None and not streams.stdin and classify_input() is InputKind.REDIRECTED:
        print_notice("-t alone does not forward redirected input: omit -t to forward it, or add --interactive=false")
    environment = {"TERM": "xterm"} if streams.tty else {}  # the image may have no terminfo entry for a rarer terminal
    environment |= parse_variables(variables)
    command = arguments or ["sh"]
    return build_session_request(kind, streams.stdin, streams.tty, command=command, environment=environment, **fields)


def parse_variables(variables: Sequence[str] | None) -> dict[str, str]:
    """Parse the values of `--env`. A name without a value takes that of the local variable."""
    environment = {}
    for variable in variables or ():
        name, has_value, value = variable.partition("=")
        if not has_value and name not in os.environ:
            raise ActionFailed(
                "NoSuchVariable", f"the variable {quote_for_message(name)} is not set locally: use NAME=VALUE"
            )
        environment[name] = value if has_value else os.environ[name]
    return environment


def build_session_request(kind: type[RequestT], stdin: bool, tty: bool, **fields: Any) -> RequestT:
    """Build an exec, attach or debug request with the local terminal's size."""
    if stdin and tty and not os.isatty(STDIN):
        raise ActionFailed("NoTerminal", "the input device is not a TTY: omit -t")
    rows, columns = terminal_size()
    with translate_validation_errors():
        return kind(stdin=stdin, tty=tty, rows=rows, columns=columns, **fields)


def resolve_task(client: ApiClient, target: str) -> str:
    """Resolve a task ID, replica or service to the ID of one task."""
    if "." not in target and not TASK_ID.fullmatch(target):
        raise ActionFailed(
            "BadTarget",
            f"{quote_for_message(target)} is not a task: expected STACK.SERVICE, or an id from 'swarmlet ps'",
        )
    task = SessionsApi(client).resolve_task(target)
    if task != target and sys.stderr.isatty():
        print_notice(f"task {task} of {target}")
    return task


def print_notice(message: str) -> None:
    """Print a one-line notice to standard error."""
    sys.stderr.write(f"swarmlet: {escape_unprintable(message)}\n")
