"""`swarmlet ls` and `rm`: list and remove stacks."""

from typing import Annotated

import typer

from swarmlet.api.common_endpoints import LIST_STACKS
from swarmlet.api.queries import StackQuery
from swarmlet.cli.arguments import declare_timeout
from swarmlet.cli.connection import connect
from swarmlet.cli.convergence import wait_removed
from swarmlet.cli.listing import listing_command, show_table
from swarmlet.cli.options import DRY_RUN, DryRunOption, YesOption, confirm, is_interactive
from swarmlet.cli.output import (
    ProgressPrinter,
    format_age,
    format_count,
    print_result,
    print_warnings,
)
from swarmlet.cli.waiting import DetachOption
from swarmlet.errors import ActionFailed
from swarmlet.features.projects.commands.default_stack import DefaultStackArgument
from swarmlet.features.projects.commands.names import require_project, resolve_stack
from swarmlet.features.stacks.endpoints import REMOVE_STACK
from swarmlet.features.volumes.commands.operations import (
    MANAGED_CLASSES,
    confirm_data_loss,
    describe_removal,
    remove_volumes,
)
from swarmlet.features.volumes.endpoints import LIST_VOLUMES
from swarmlet.features.volumes.schema import VolumeView

app = typer.Typer()


@app.command("ls")
@listing_command
def list_stacks() -> None:
    """List stacks, and say which have a held or failed deployment."""
    listed_views = show_table(
        connect().call(LIST_STACKS),
        "name state services deployed=deployed_at | revision clone_of=parent",
        empty="no stack is deployed: run 'swarmlet deploy STACK -f compose.yaml'",
        services=lambda stack: len(stack.services),
        deployed=lambda stack: format_age(stack.deployed_at),
    )
    # The state is that of the running services, which stay healthy while a later deployment is held.
    for view in listed_views:
        print_warnings(view.problem)


@app.command("rm")
def remove(
    stack: DefaultStackArgument = None,
    volumes: Annotated[
        bool,
        typer.Option("--volumes", help="Also delete its volumes, except external ones and those in use elsewhere."),
    ] = False,
    detach: DetachOption = False,
    timeout: Annotated[float | None, declare_timeout("How long to wait. Default: the tasks' grace periods.")] = None,
    _dry_run: DryRunOption = False,
    yes: YesOption = False,
) -> None:
    """Remove a stack and wait for its tasks to stop. Its volumes are kept without --volumes, unless it is a preview.

    Its stored variables last as long as its volumes. It no longer follows a Git repository.
    """
    if volumes and detach:
        raise typer.BadParameter("--volumes has to wait for the tasks to stop, so omit --detach")
    # In a script, `swarmlet rm $PREVIEW` with an unset variable must not remove the project's own stack.
    if stack is None and not (yes or DRY_RUN.get() or is_interactive()):
        raise typer.BadParameter("name the stack or pass --yes, because there is no terminal to ask on")
    stack = resolve_stack(stack) or require_project()
    client = connect()
    # Whether it is a clone matters only for --volumes and for the confirmation question. Otherwise skip the request.
    is_clone = False
    if volumes or (is_interactive() and not yes):
        is_clone = any(view.parent for view in client.latest.call(LIST_STACKS) if view.name == stack)

    # A clone's volumes are removed with it.
    deleted_volumes = []
    if volumes and not is_clone:
        stack_volumes = client.latest.call(LIST_VOLUMES, query=StackQuery(stack=stack))
        deleted_volumes = [volume for volume in stack_volumes if _is_removed_with_stack(volume)]
    if deleted_volumes and stack not in {view.name for view in client.latest.call(LIST_STACKS)}:
        raise ActionFailed(
            "NoStack", f"the stack {stack} is not deployed: delete its volumes with 'swarmlet volume prune {stack}'"
        )

    if deleted_volumes:
        question = f"Remove the stack {stack}, and permanently delete {format_count(len(deleted_volumes), 'volume')}?"
        confirm_data_loss(map(describe_removal, deleted_volumes), question, yes)
    elif is_clone:
        confirm(f"Remove the preview {stack} with its volumes?", yes)
    else:
        confirm(f"Remove the stack {stack} and stop all its tasks?", yes)
    if deleted_volumes and DRY_RUN.get():  # the plan of the first step alone would say that the volumes are kept
        volume_count = format_count(len(deleted_volumes), "volume")
        print_result(deleted_volumes, f"dry run: {stack} would be removed, and then {volume_count}")
        return

    reply = client.call(REMOVE_STACK, stack)
    if not detach:
        wait_removed(client, stack, timeout, ProgressPrinter())
    remove_volumes(client, deleted_volumes)

    reply.kept_volumes = sorted(set(reply.kept_volumes) - {volume.name for volume in deleted_volumes})
    volumes_note = ""
    if reply.kept_volumes:
        volumes_note = f"; kept {', '.join(reply.kept_volumes)}: see 'swarmlet volume ls {stack}'"
    # The variables were kept for the sake of volumes that are gone now. A second removal deletes them too.
    if reply.keeps_variables and not reply.kept_volumes:
        reply = client.call(REMOVE_STACK, stack)
    variables_note = "; its stored variables and keys stay with them" if reply.keeps_variables else ""
    print_result(reply, f"{stack}: removed{volumes_note}{variables_note}")


def _is_removed_with_stack(volume: VolumeView) -> bool:
    is_shared = any(not user.startswith(f"{volume.stack}.") for user in volume.used_by)
    return volume.volume_class in MANAGED_CLASSES and not (volume.is_external or is_shared)
