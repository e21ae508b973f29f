"""The arguments that name a stack, and their default: the directory's project.

It is apart from `names`, which every command imports, because it loads the API's models.
"""

import sys
from typing import Annotated

import typer

from swarmlet.api.common_endpoints import LIST_STACKS
from swarmlet.cli.completion import complete_names
from swarmlet.cli.output import is_machine_readable
from swarmlet.client import ApiClient
from swarmlet.features.projects.commands.names import find_project, require_project


def _reject_empty_name(stack: str | None) -> str | None:
    # Otherwise an unset variable, as in `swarmlet rm "$PREVIEW"`, would select the directory's stack.
    if stack == "":
        raise typer.BadParameter("the stack's name is empty")
    return stack


AllStacksOption = Annotated[bool, typer.Option("--all-stacks", "-A", help="Ignore this directory's project.")]
_STACK_HELP = "The stack. Default: this directory's."
_complete_stacks = complete_names(LIST_STACKS)
DefaultStackArgument = Annotated[
    str | None,
    typer.Argument(metavar="STACK", callback=_reject_empty_name, help=_STACK_HELP, autocompletion=_complete_stacks),
]
DefaultStackOption = Annotated[
    str | None,
    typer.Option(
        "--stack", metavar="STACK", callback=_reject_empty_name, help=_STACK_HELP, autocompletion=_complete_stacks
    ),
]
LeadingStackArgument = Annotated[
    list[str] | None, typer.Argument(metavar="[STACK]", help=_STACK_HELP, autocompletion=_complete_stacks)
]
"""An optional stack before a required argument. The parser allows that only for a list: see `choose_leading_stack`."""
StackFilterArgument = Annotated[
    str | None,
    typer.Argument(
        metavar="STACK",
        callback=_reject_empty_name,
        help="Only this stack. Default: this directory's, or else all.",
        autocompletion=_complete_stacks,
    ),
]


def choose_leading_stack(stacks: list[str] | None) -> str:
    """Return the stack that a `LeadingStackArgument` names, or else the directory's."""
    if not stacks:
        return require_project()
    if len(stacks) > 1:
        raise typer.BadParameter(f"expected at most one stack, got {' '.join(stacks)}")
    return stacks[0]


def choose_listed_target(
    client: ApiClient, target: str | None, all_stacks: bool, *, has_rows_without_stack: bool = False
) -> str | None:
    """Return what a listing covers: its argument, or else the directory's project if deployed. None means all.

    `has_rows_without_stack` says that the listing may omit rows even if no other stack is deployed.
    """
    if target or all_stacks:
        return target
    project = find_project()
    if project is None:
        return None
    stacks = [stack.name for stack in client.call(LIST_STACKS)]
    if project not in stacks:
        return None
    may_omit_rows = len(stacks) > 1 or has_rows_without_stack
    if may_omit_rows and not is_machine_readable():
        print(f"note: showing the stack {project}; add --all-stacks for the whole cluster", file=sys.stderr)
    return project
