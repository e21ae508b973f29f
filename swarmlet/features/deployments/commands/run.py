"""`swarmlet run`: run a one-off command in a new task of a service."""

import shlex
import signal
import sys
from contextlib import redirect_stdout
from typing import Annotated

import typer

from swarmlet.api.common_endpoints import LIST_SERVICES, LIST_STACKS
from swarmlet.cli.arguments import InvalidArgument, build_validated_request, parse_duration_s
from swarmlet.cli.completion import complete_names
from swarmlet.cli.connection import connect
from swarmlet.client import ApiClient
from swarmlet.errors import ActionFailed, quote_for_message
from swarmlet.features.projects.commands.names import find_project, resolve_name
from swarmlet.features.sessions.commands.relay import (
    EnvOption,
    UserOption,
    WorkdirOption,
    parse_variables,
    print_notice,
)
from swarmlet.features.sessions.commands.streams import (
    ComposeStyleCommand,
    InteractiveOption,
    TtyOption,
    detect_streams,
)
from swarmlet.features.stacks.commands.one_off import run_one_off
from swarmlet.features.stacks.schema.one_off import TIMEOUT_S_MAX, OneOffRequest

app = typer.Typer()


@app.command(cls=ComposeStyleCommand, context_settings={"allow_interspersed_args": False})
def run(
    service: Annotated[
        str,
        typer.Argument(
            metavar="STACK.SERVICE",
            help="The service whose settings the task gets.",
            autocompletion=complete_names(LIST_SERVICES),
        ),
    ],
    command: Annotated[
        list[str] | None,
        typer.Argument(metavar="COMMAND...", help="The command and its arguments. Default: the service's."),
    ] = None,
    env: EnvOption = None,
    user: UserOption = "",
    workdir: WorkdirOption = None,
    entrypoint: Annotated[str | None, typer.Option(metavar="COMMAND", help="Replace the entry point.")] = None,
    no_deps: Annotated[bool, typer.Option("--no-deps", help="Neither start nor wait for depends_on.")] = False,
    interactive: InteractiveOption = None,
    tty: TtyOption = None,
    _remove: Annotated[bool, typer.Option("--rm", help="Accepted as in Docker Compose. It is the default.")] = False,
    timeout: Annotated[str, typer.Option(metavar="DURATION", help="Stop the command after this long.")] = "1h",
) -> None:
    """Run a one-off command in a new task of a service.

    Example: swarmlet run shop.web ./manage.py migrate

    The task has the service's image, environment, secrets, networks and volumes, and gets no traffic. It is connected
    to your terminal or piped input, and its exit status is returned. Options go before the service.

    If this directory's project is not deployed yet, it is first deployed as with 'swarmlet deploy --no-start'.
    """
    arguments = command or []
    if arguments[:1] == ["--"]:
        arguments = arguments[1:]
    elif arguments and arguments[0].startswith("-") and entrypoint is None:
        # Without --entrypoint to pass it to, this is probably an option of `run` that was put after the service.
        problem = f"{quote_for_message(arguments[0])} is not a program"
        raise ActionFailed("BadCommand", f"{problem}: put options before {service}, or '--' before the arguments")
    timeout_s = parse_duration_s(timeout)
    if not 0 < timeout_s <= TIMEOUT_S_MAX:
        raise InvalidArgument(timeout, "a duration of more than 0 and at most 168h")

    # `-t` only confirms the default, as in Compose, so that `run -t` with redirected input or output loses no data.
    streams = detect_streams(interactive, False if tty is False else None)
    request = build_validated_request(
        OneOffRequest,
        command=arguments,
        entrypoint=None if entrypoint is None else _split_entrypoint(entrypoint),
        environment=parse_variables(env),
        user=user,
        working_dir=workdir,
        tty=streams.tty,
        stdin=streams.stdin,
        needs_dependencies=not no_deps,
        timeout_s=timeout_s,
    )

    client = connect()
    _deploy_new_project(client, service)
    service = resolve_name(service)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # a cancelled CI job cleans up like Ctrl-C
    ended = run_one_off(client, service, request)
    if ended.exit_code is None:
        problem = f"the command in {service} did not finish: {ended.reason}"
        raise ActionFailed("CommandFailed", f"{problem}: see 'swarmlet diagnose {service.partition('.')[0]}'")
    raise typer.Exit(ended.exit_code)


def _split_entrypoint(text: str) -> list[str]:
    try:
        return shlex.split(text)
    except ValueError as error:
        raise InvalidArgument(text, "a command whose quotes are closed") from error


def _deploy_new_project(client: ApiClient, service: str) -> None:
    """Deploy this directory's project without starting it, if it has no stack yet and the name refers to it."""
    project = find_project()
    if project is None:
        return
    # A name that still has a dot after this belongs to another stack.
    name = service.removeprefix(f"{project}.")
    if "." in name:
        return
    if project in {stack.name for stack in client.latest.call(LIST_STACKS)}:
        # Docker Compose would use the local files as they are now, so point out the difference.
        print_notice("using the deployed configuration and files: deploy first if you have changed them")
        return

    from swarmlet.compose import parse_stack
    from swarmlet.features.deployments.commands.deploy import deploy
    from swarmlet.features.stacks.commands.variables import read_project

    if name not in parse_stack(*read_project(files=None, profiles=None, stack=project)).spec.services:
        remedy = "check the name, or enable its profile with 'swarmlet deploy --no-start --profile NAME'"
        raise ActionFailed("NoService", f"this directory's project has no service {quote_for_message(name)}: {remedy}")
    print_notice(f"the stack {project} does not exist yet: deploying it without starting it")
    with redirect_stdout(sys.stderr):
        deploy(no_start=True)
