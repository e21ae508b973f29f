"""`swarmlet env`, and the reading of a project with the variables that are stored with its stack."""

import os
import sys
from getpass import getpass
from pathlib import Path
from typing import Annotated

import typer

from swarmlet._util.text_files import STANDARD_INPUT, read_exact_text
from swarmlet.api.schema.stacks import VariablesChange, VariablesReply, VariableView
from swarmlet.cli.connection import connect
from swarmlet.cli.listing import listing_command, show_table
from swarmlet.cli.losses import Destruction, ForceOption, destroy
from swarmlet.cli.options import DryRunOption, YesOption
from swarmlet.cli.output import print_result
from swarmlet.client import ApiClient, ApiError
from swarmlet.compose import format_env_line, locate_variables, parse_env_file
from swarmlet.features.projects.commands import compose_files
from swarmlet.features.projects.commands.compose_files import ComposeProject
from swarmlet.features.projects.commands.default_stack import DefaultStackOption
from swarmlet.features.projects.commands.names import require_own_project
from swarmlet.features.stacks.endpoints import (
    CHANGE_VARIABLES,
    LIST_UNDEPLOYED_VARIABLES,
    LIST_VARIABLES,
    REVEAL_VARIABLES,
)

app = typer.Typer(name="env", no_args_is_help=True, help="Manage the variables that are stored with a stack.")


def fetch_stored_variables(client: ApiClient, stack: str) -> dict[str, str]:
    """Return the stored variables that a deploy of the stack uses."""
    return {view.name: view.value or "" for view in client.call(REVEAL_VARIABLES, stack)}


def read_project(files: list[Path] | None, profiles: list[str] | None, stack: str | None) -> ComposeProject:
    """Read a project for the selected cluster, which is contacted only if a variable is not in the environment."""
    paths = files or compose_files.find_default_compose_files()
    return compose_files.read_compose_files(
        paths, profiles or [], stack=stack, fetch_stored=lambda name: fetch_stored_variables(connect(), name)
    )


@app.command("ls")
@listing_command
def list_variables(
    stack: DefaultStackOption = None,
    reveal: Annotated[bool, typer.Option("--reveal", help="Print the values too, as an env file.")] = False,
) -> None:
    """List the names of a stack's stored variables, and the changes that are not deployed yet."""
    stack = _choose_stack(stack)
    endpoint = REVEAL_VARIABLES if reveal else LIST_VARIABLES
    columns = "name value" if reveal else "name"
    empty = f"{stack} has no stored variables: run 'swarmlet env set --stack {stack} NAME'"
    client = connect()
    show_table(client.call(endpoint, stack), columns, empty=empty, exact_line=_format_assignment if reveal else None)
    if notice := _describe_undeployed(client, stack):
        print(notice, file=sys.stderr)


def _describe_undeployed(client: ApiClient, stack: str) -> str:
    """Return a line about the changes that the stack's services lack. It is empty if there are none."""
    try:
        undeployed = client.call(LIST_UNDEPLOYED_VARIABLES, stack)
    except ApiError as error:
        return f"Changes that are not deployed cannot be shown: {error}"
    remedy = f"Run 'swarmlet deploy {stack}'."
    if not undeployed.is_known:
        return f"Changes may not be deployed. {remedy}"
    changes = [f"{change.name} ({change.action})" for change in undeployed.changes]
    return f"Not deployed yet: {', '.join(changes)}. {remedy}" if changes else ""


def _format_assignment(view: VariableView) -> str:
    return format_env_line(view.name, view.value or "")


@app.command("set")
def set_variables(
    assignments: Annotated[
        list[str] | None, typer.Argument(metavar="NAME[=VALUE]...", help="NAME alone prompts, or reads standard input.")
    ] = None,
    file: Annotated[Path | None, typer.Option("--file", help="Read variables from an env file, such as .env.")] = None,
    generate: Annotated[list[str] | None, typer.Option(metavar="NAME", help="If unset, store a random value.")] = None,
    stack: DefaultStackOption = None,
    yes: YesOption = False,
    force: ForceOption = False,
    _dry_run: DryRunOption = False,
) -> None:
    """Store variables, encrypted, for the next deploys of a stack. The shell overrides them."""
    if not (assignments or file or generate):
        raise typer.BadParameter("pass NAME=VALUE, NAME, --file or --generate")
    stack = _choose_stack(stack)
    if assignments and stack in assignments:
        raise typer.BadParameter(f"{stack} is the stack, and not a variable: leave it out")

    # The arguments override the file.
    values, empty_lines = _read_env_file(file) if file else ({}, "")
    for assignment in assignments or ():
        name, has_value, value = assignment.partition("=")
        values[name] = value if has_value else _read_value(name)
    # `model_construct` leaves the validation to the server.
    request = VariablesChange.model_construct(values=dict(values), generate=generate or [], env_file=empty_lines)
    change = Destruction(CHANGE_VARIABLES, stack, body=request)
    reply = destroy(connect(), change, "Replace the generated values?", yes=yes, force=force, asks_if_lossless=False)
    _print_change(stack, reply, "set")


@app.command()
def unset(
    names: Annotated[list[str], typer.Argument(metavar="NAME...", help="The variables to delete.")],
    use_default: Annotated[
        bool, typer.Option("--use-default", help="Let the next deploy go without them, even if they were not stored.")
    ] = False,
    stack: DefaultStackOption = None,
    yes: YesOption = False,
    force: ForceOption = False,
    _dry_run: DryRunOption = False,
) -> None:
    """Delete stored variables. A deploy that uses them then needs other values, or --use-default."""
    stack = _choose_stack(stack)
    deletions = dict.fromkeys(names, None)  # a value of None deletes the variable
    request = VariablesChange.model_construct(values=deletions, use_default=names if use_default else [])
    change = Destruction(CHANGE_VARIABLES, stack, body=request)
    question = f"Unset {', '.join(names)} in {stack}?"
    reply = destroy(connect(), change, question, yes=yes, force=force, asks_if_lossless=not use_default)
    _print_change(stack, reply, "unset")


def _choose_stack(stack: str | None) -> str:
    return stack or require_own_project("pass --stack STACK")


def _print_change(stack: str, reply: VariablesReply, verb: str) -> None:
    summary = "nothing changed"
    if reply.changed:
        summary = f"{verb} {', '.join(reply.changed)}; this takes effect at the next deploy, or now if it follows Git"
    print_result(reply, f"{stack}: {summary}")


def _read_env_file(file: Path) -> tuple[dict[str, str], str]:
    """Return the variables to which a file gives a value, and an env file that has its empty ones on their lines.

    The agent lets an empty line of a file neither replace a stored value nor allow a return to a default.
    """
    text = read_exact_text(file)
    values = parse_env_file(text, str(file), os.environ)
    empty_names = {line: name for name, line in locate_variables(text, str(file)).items() if not values[name]}
    empty_lines = ""
    for line in range(1, max(empty_names, default=0) + 1):
        empty_lines += f"{empty_names[line]}=\n" if line in empty_names else "\n"
    return {name: value for name, value in values.items() if value}, empty_lines


def _read_value(name: str) -> str:
    """Ask for a value without showing it, or read it from a pipe."""
    if sys.stdin.isatty():
        value = getpass(f"{name}: ")
    else:
        value = read_exact_text(STANDARD_INPUT).removesuffix("\n").removesuffix("\r")
    if value:
        return value
    raise typer.BadParameter(f"the value of {name} is empty, so nothing was stored: write {name}= if you mean that")
