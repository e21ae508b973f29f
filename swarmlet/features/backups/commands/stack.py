"""`swarmlet stack restore`: restore a whole stack from a backup repository."""

import sys
from functools import partial
from typing import Annotated

import typer

from swarmlet.cli.arguments import build_validated_request
from swarmlet.cli.connection import connect
from swarmlet.cli.convergence import summarize_health, wait_converged
from swarmlet.cli.options import YesOption
from swarmlet.cli.output import ProgressPrinter, format_count, format_time, print_result
from swarmlet.cli.remedies import retry_after_remedies
from swarmlet.cli.waiting import DetachOption, poll_until_timeout
from swarmlet.errors import ActionFailed
from swarmlet.features.backups.endpoints import GET_VOLUME_BACKUPS, RESTORE_STACK
from swarmlet.features.backups.schema import StackRestoreRequest
from swarmlet.features.projects.commands.compose_files import StackArgument
from swarmlet.features.stacks.endpoints import GET_STACK
from swarmlet.features.volumes.commands.operations import confirm_data_loss, wait_for_operation
from swarmlet.features.volumes.endpoints import GET_VOLUME_OPERATION

app = typer.Typer()


@app.command()
def restore(
    stack: StackArgument,
    repository: Annotated[str, typer.Option(show_default=False, help="Read only this backup repository.")] = "",
    state: Annotated[str, typer.Option(metavar="ID", help="Use this saved state, not the newest.")] = "",
    name: Annotated[
        str, typer.Option("--as", metavar="NAME", show_default=False, help="Restore an isolated copy under this name.")
    ] = "",
    detach: DetachOption = False,
    yes: YesOption = False,
) -> None:
    """Restore a stack's definition, secrets and volumes from a backup repository.

    The stack may come from another cluster. The present content of its volumes is kept as snapshots. Services with
    volumes are stopped until all volumes are restored.

    With --as, the stack is left as it is. The copy has one replica of each service, and no outbound network, published
    ports, routes, schedules or backups: use 'exec' and 'port-forward', or deploy your files over it.
    """
    request = build_validated_request(StackRestoreRequest, repository=repository, state=state, name=name)
    if not name:
        confirm_data_loss([], f"Replace the stack {stack} and the content of its volumes with their backups?", yes)

    client = connect()
    progress = ProgressPrinter()
    reply = retry_after_remedies(client, name or stack, lambda: client.call(RESTORE_STACK, stack, body=request))
    stack = name or stack  # from here on, the restored stack, which is the copy with --as
    for warning in reply.warnings:
        print(f"warning: {warning}", file=sys.stderr)

    volumes = "no volume"
    if reply.data_at:
        volumes = f"{format_count(len(reply.volumes), 'volume')} as of {format_time(reply.data_at)}"
    restored = f"with its definition as of {format_time(reply.saved_at)} and {volumes}"
    if detach:
        print_result(reply, f"{stack}: being restored {restored}")
        return

    # Wait for the volumes. A restored copy reports its volume operations, and a restore in place is followed through
    # the backup state of each volume.
    for operation in reply.operations:
        wait_for_operation(client, client.latest.call(GET_VOLUME_OPERATION, operation), progress)
    replaced_volumes = {} if name else reply.volumes
    for volume, backup in replaced_volumes.items():
        fetch_backups = partial(client.latest.call, GET_VOLUME_BACKUPS, volume)
        for view in poll_until_timeout(fetch_backups, timeout_s=None, progress=progress):
            if view.state != "restoring":
                break
            progress.update(f"{volume}: {view.restore_error or f'restoring backup {backup}'}")
        if view.restore_error:
            remedy = "Services with volumes stay stopped: repeat this command, or deploy to use the data as it is"
            raise ActionFailed("NotRestored", f"volume {volume} was not restored: {view.restore_error}. {remedy}")

    services = wait_converged(partial(client.latest.call, GET_STACK, stack), None, progress, reply.revisions).services
    print_result(reply, f"{stack}: {summarize_health(services, progress)}, {restored}")
