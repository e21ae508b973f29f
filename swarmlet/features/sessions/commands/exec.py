"""`swarmlet exec`: run a command in a running task."""

import typer

from swarmlet.cli.connection import connect
from swarmlet.errors import ActionFailed, quote_for_message
from swarmlet.features.sessions.client.tasks import SessionsApi
from swarmlet.features.sessions.commands.relay import (
    CommandArgument,
    EnvOption,
    TaskTargetArgument,
    UserOption,
    WorkdirOption,
    build_command_request,
    resolve_task,
)
from swarmlet.features.sessions.commands.streams import ComposeStyleCommand, InteractiveOption, TtyOption
from swarmlet.features.sessions.commands.terminal import relay_session
from swarmlet.node.exec.requests import ExecRequest

app = typer.Typer()


@app.command("exec", cls=ComposeStyleCommand, context_settings={"allow_interspersed_args": False})
def exec_(
    target: TaskTargetArgument,
    command: CommandArgument = None,
    interactive: InteractiveOption = None,
    tty: TtyOption = None,
    env: EnvOption = None,
    user: UserOption = "",
    workdir: WorkdirOption = None,
) -> None:
    """Run a command in a running task.

    Example: swarmlet exec shop.web sh

    The command is connected to your terminal or piped input, as with 'docker compose exec', and its exit code is
    returned. It is killed if you disconnect. Options go before the task.
    """
    arguments = command or []
    # Option parsing stops at the task, so a `--` or a misplaced option after it arrives as part of the command.
    if arguments[:1] == ["--"]:
        arguments = arguments[1:]
    elif arguments and arguments[0].startswith("-"):
        raise ActionFailed(
            "BadCommand", f"{quote_for_message(arguments[0])} is not a program: put options before {target}"
        )
    request = build_command_request(ExecRequest, arguments, interactive, tty, env, user=user, working_dir=workdir)
    client = connect()
    session = SessionsApi(client).execute(resolve_task(client, target), request)
    raise typer.Exit(relay_session(session, request))
