"""`swarmlet exec`: run a command in a running task."""

from typing import Annotated

import typer

from swarmlet.cli.connection import connect
from swarmlet.errors import ActionFailed, quote_for_message
from swarmlet.features.sessions.client.tasks import SessionsApi
from swarmlet.features.sessions.commands.relay import (
    CommandArgument,
    EnvOption,
    InteractiveOption,
    TaskTargetArgument,
    TtyOption,
    UserOption,
    WorkdirOption,
    build_command_request,
    resolve_task,
)
from swarmlet.features.sessions.commands.terminal import relay_session
from swarmlet.node.exec.requests import ExecRequest

app = typer.Typer()


@app.command("exec", context_settings={"allow_interspersed_args": False})
def exec_(
    target: TaskTargetArgument,
    command: CommandArgument = None,
    interactive: InteractiveOption = False,
    tty: TtyOption = False,
    env: EnvOption = None,
    user: UserOption = "",
    workdir: WorkdirOption = None,
    no_tty: Annotated[bool, typer.Option("-T", help="As in Docker Compose: pass standard input, no terminal.")] = False,
) -> None:
    """Run a command in a running task.

    Example: swarmlet exec -it shop.web sh

    Options go before the task. Exits with the command's exit code. The command is killed if you disconnect.
    """
    arguments = command or []
    # Option parsing stops at the task, so a `--` or a misplaced option after it arrives as part of the command.
    if arguments[:1] == ["--"]:
        arguments = arguments[1:]
    elif arguments and arguments[0].startswith("-"):
        raise ActionFailed(
            "BadCommand", f"{quote_for_message(arguments[0])} is not a program: put options before {target}"
        )
    request = build_command_request(
        ExecRequest, arguments, interactive or no_tty, tty and not no_tty, env, user=user, working_dir=workdir
    )
    client = connect()
    session = SessionsApi(client).execute(resolve_task(client, target), request)
    raise typer.Exit(relay_session(session, request))
