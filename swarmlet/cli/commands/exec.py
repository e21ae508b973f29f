"""`swarmlet exec`: run a command in a running task."""

import typer

from swarmlet.cli.connection import connect
from swarmlet.cli.sessions import (
    Command,
    Directory,
    Interactive,
    Target,
    Terminal,
    User,
    Variables,
    command_request,
    resolve_task,
)
from swarmlet.cli.terminal import converse
from swarmlet.errors import Failed, shown
from swarmlet.node.exec.requests import ExecRequest

app = typer.Typer()


@app.command("exec", context_settings={"allow_interspersed_args": False})
def exec_(
    target: Target,
    command: Command = None,
    interactive: Interactive = False,
    tty: Terminal = False,
    env: Variables = None,
    user: User = "",
    workdir: Directory = None,
) -> None:
    """Run a command in a running task.

    Example: swarmlet exec -it shop.web sh

    Options go before the task. Exits with the command's exit code. The command is killed if you disconnect.
    """
    words = command or []
    if words[:1] == ["--"]:
        words = words[1:]
    elif words and words[0].startswith("-"):
        raise Failed("BadCommand", f"{shown(words[0])} is no program: write options before {target}")
    wanted = command_request(ExecRequest, words, interactive, tty, env, user=user, working_dir=workdir)
    client = connect()
    raise typer.Exit(converse(client.sessions.execute(resolve_task(client, target), wanted), wanted))
