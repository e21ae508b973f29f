"""`swarmlet ls` and `rm`: list and remove stacks."""

from typing import Annotated

import typer

from swarmlet.api.common_endpoints import LIST_STACKS
from swarmlet.cli.arguments import declare_timeout
from swarmlet.cli.connection import connect
from swarmlet.cli.convergence import wait_removed
from swarmlet.cli.listing import listing_command, show_table
from swarmlet.cli.losses import Destruction, ForceOption, destroy
from swarmlet.cli.options import DryRunOption, YesOption
from swarmlet.cli.output import (
    ProgressPrinter,
    format_age,
    print_result,
    print_warnings,
)
from swarmlet.cli.waiting import DetachOption
from swarmlet.features.projects.commands.default_stack import DefaultStackArgument
from swarmlet.features.projects.commands.names import require_own_project, resolve_stack
from swarmlet.features.stacks.endpoints import REMOVE_STACK, StackRemovalQuery
from swarmlet.features.volumes.commands.operations import (
    wait_for_removal,
)
from swarmlet.features.volumes.endpoints import GET_VOLUME_OPERATION
from swarmlet.model.warnings import WarningKind

app = typer.Typer()


@app.command("ls")
@listing_command
def list_stacks() -> None:
    """List stacks, and say which have a held or failed deployment."""
    listed_views = show_table(
        connect().call(LIST_STACKS),
        "name state services deployed=deployed_at | revision clone_of=parent purpose",
        empty="no stack is deployed: run 'swarmlet deploy STACK -f compose.yaml'",
        services=lambda stack: len(stack.services),
        deployed=lambda stack: format_age(stack.deployed_at),
    )
    # The state is that of the running services, which stay healthy while a later deployment is held.
    for view in listed_views:
        print_warnings(WarningKind.STACK_PROBLEM.describe(view.problem))


@app.command("rm")
def remove(
    stack: DefaultStackArgument = None,
    volumes: Annotated[
        bool,
        typer.Option("--volumes", help="Also delete its volumes, except external ones and those in use elsewhere."),
    ] = False,
    detach: DetachOption = False,
    timeout: Annotated[float | None, declare_timeout("How long to wait. Default: the tasks' grace periods.")] = None,
    force: ForceOption = False,
    _dry_run: DryRunOption = False,
    yes: YesOption = False,
) -> None:
    """Remove a stack and wait for its tasks to stop. Its volumes are kept without --volumes, unless it is a preview.

    Its stored variables last as long as its volumes. It no longer follows a Git repository.
    """
    if volumes and detach:
        raise typer.BadParameter("--volumes has to wait for the tasks to stop, so omit --detach")
    stack = resolve_stack(stack) or require_own_project()
    client = connect()
    request = Destruction(REMOVE_STACK, stack, query=StackRemovalQuery(volumes=volumes))
    reply = destroy(client, request, f"Remove the stack {stack}?", yes=yes, force=force)
    progress = ProgressPrinter()
    if not detach:
        wait_removed(client, stack, timeout, progress)
    for operation_id in reply.volume_operations:
        wait_for_removal(client, client.latest.call(GET_VOLUME_OPERATION, operation_id), progress)

    volumes_note = ""
    if reply.kept_volumes:
        volumes_note = f"; kept {', '.join(reply.kept_volumes)}: see 'swarmlet volume ls {stack}'"
    variables_note = "; its stored variables and keys stay with them" if reply.keeps_variables else ""
    print_result(reply, f"{stack}: removed{volumes_note}{variables_note}")
