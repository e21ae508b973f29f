"""The default of commands that would otherwise cover all stacks: the directory's project.

It is apart from `names`, which every command imports, because it loads the API's models.
"""

import sys
from typing import Annotated

import typer

from swarmlet.api.common_endpoints import LIST_STACKS
from swarmlet.cli.output import is_machine_readable
from swarmlet.client import ApiClient
from swarmlet.features.projects.commands.names import find_project

AllStacksOption = Annotated[bool, typer.Option("--all-stacks", "-A", help="Ignore this directory's project.")]


def find_default_stack(client: ApiClient) -> str | None:
    """Return the directory's project if it is deployed."""
    project = find_project()
    if project is None:
        return None
    stacks = [stack.name for stack in client.call(LIST_STACKS)]
    if project not in stacks:
        return None
    if len(stacks) > 1 and not is_machine_readable():
        print(f"note: showing the stack {project}; add --all-stacks for the others", file=sys.stderr)
    return project
