"""Arguments and requests of the commands that open a session in a task, such as `exec` and `task attach`."""

import os
import sys
from collections.abc import Sequence
from typing import Annotated, Any, TypeVar

import typer

from swarmlet.api.client import ApiClient
from swarmlet.cli.completion import names_of
from swarmlet.cli.terminal import STDIN, terminal_size
from swarmlet.cli.words import TASK_ID, checked_options
from swarmlet.errors import Failed, one_line, shown
from swarmlet.node.exec.requests import AttachRequest

RequestT = TypeVar("RequestT", bound=AttachRequest)
Target = Annotated[
    str,
    typer.Argument(
        metavar="TASK|STACK.SERVICE",
        help="A task ID, STACK.SERVICE.SLOT, or a service for any of its ready tasks.",
        autocompletion=names_of("services", "tasks"),
    ),
]
Command = Annotated[
    list[str] | None, typer.Argument(metavar="COMMAND", help="The command and its arguments. Default: sh.")
]
Interactive = Annotated[bool, typer.Option("--interactive", "-i", help="Forward standard input.")]
Terminal = Annotated[bool, typer.Option("--tty", "-t", help="Allocate a pseudo-TTY.")]
Variables = Annotated[
    list[str] | None,
    typer.Option("--env", "-e", metavar="NAME[=VALUE]", help="Set an environment variable, or pass on a local one."),
]
User = Annotated[
    str, typer.Option("--user", "-u", help="Run as USER[:GROUP] instead of the task's user.", show_default=False)
]
Directory = Annotated[str | None, typer.Option("--workdir", "-w", help="The working directory.")]


def command_request(
    kind: type[RequestT], words: Sequence[str], stdin: bool, tty: bool, variables: Sequence[str] | None, **more: Any
) -> RequestT:
    """Build a session request that runs a command in a task. The default command is an interactive `sh`."""
    if not words:
        words, stdin, tty = ["sh"], True, tty or os.isatty(STDIN)
    environment = {"TERM": "xterm"} if tty else {}  # the image may have no terminfo entry for a rarer terminal
    for variable in variables or ():
        name, has_value, value = variable.partition("=")
        if not has_value and name not in os.environ:
            raise Failed("NoSuchVariable", f"the variable {shown(name)} is not set here: write NAME=VALUE")
        environment[name] = value if has_value else os.environ[name]
    return session_request(kind, stdin, tty, command=words, environment=environment, **more)


def session_request(kind: type[RequestT], stdin: bool, tty: bool, **more: Any) -> RequestT:
    """Build an exec, attach or debug request with the local terminal's size."""
    if stdin and tty and not os.isatty(STDIN):
        raise Failed("NoTerminal", "your input is no terminal: leave out -t")
    rows, columns = terminal_size()
    with checked_options():
        return kind(stdin=stdin, tty=tty, rows=rows, columns=columns, **more)


def resolve_task(client: ApiClient, target: str) -> str:
    """Resolve a task ID, replica or service to the ID of one task."""
    if "." not in target and not TASK_ID.fullmatch(target):
        raise Failed("BadTarget", f"{shown(target)} is no task: write STACK.SERVICE, or an id of 'swarmlet ps'")
    task = client.sessions.task_of(target)
    if task != target and sys.stderr.isatty():
        print_notice(f"task {task} of {target}")
    return task


def print_notice(message: str) -> None:
    """Print a one-line notice to standard error."""
    sys.stderr.write(f"swarmlet: {one_line(message)}\n")
