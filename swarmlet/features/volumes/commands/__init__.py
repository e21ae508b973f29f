"""`swarmlet volume`: create, move, snapshot, restore and remove volumes."""

import sys
from typing import Annotated

import typer

from swarmlet.api.common_endpoints import LIST_NODES
from swarmlet.cli.arguments import build_validated_request
from swarmlet.cli.completion import complete_names
from swarmlet.cli.connection import connect
from swarmlet.cli.options import DRY_RUN, DryRunOption, YesOption, confirm
from swarmlet.cli.output import format_count, print_document, print_result
from swarmlet.cli.plan_output import format_volume_changes
from swarmlet.cli.waiting import DetachOption
from swarmlet.errors import ActionFailed
from swarmlet.features.volumes.commands import transfers
from swarmlet.features.volumes.commands.operations import (
    NodeOption,
    VolumeArgument,
    confirm_data_loss,
    describe_removal,
    finish_operation,
    remove_volumes,
)
from swarmlet.features.volumes.commands.transfers import NewVolumeArgument, ReplicasOption, StackOption
from swarmlet.features.volumes.endpoints import (
    CANCEL_VOLUME_OPERATION,
    CREATE_VOLUME,
    GET_VOLUME,
    LIST_VOLUMES,
    MOVE_VOLUME,
    PROMOTE_VOLUME,
    REMOVE_SNAPSHOT,
    REMOVE_VOLUME,
    TAKE_SNAPSHOT,
    VolumeRemovalQuery,
)
from swarmlet.features.volumes.schema import (
    VolumeCreateRequest,
    VolumeNodeRequest,
    VolumeSnapshotRequest,
)

app = typer.Typer(name="volume", no_args_is_help=True, help="Manage volumes and their backups.")
TargetArgument = Annotated[
    str,
    typer.Argument(
        metavar="NODE", show_default=False, help="Default: the best node.", autocompletion=complete_names(LIST_NODES)
    ),
]


@app.command()
def inspect(volume: VolumeArgument) -> None:
    """Print a volume's copies, snapshots, latest operation and problems as JSON."""
    print_document(connect().call(GET_VOLUME, volume).model_dump(exclude_none=True))


@app.command()
def create(
    volume: NewVolumeArgument,
    stack: StackOption = None,
    node: NodeOption = "",
    replicas: ReplicasOption = 1,
    _dry_run: DryRunOption = False,
) -> None:
    """Create an empty volume, for a Compose file that declares it external."""
    client = connect()
    started = client.call(
        CREATE_VOLUME,
        body=build_validated_request(VolumeCreateRequest, name=volume, stack=stack, node=node, replicas=replicas),
    )
    finish_operation(client, started, f"created on {started.target}")


@app.command("rm")
def remove(
    names: Annotated[
        list[str], typer.Argument(metavar="VOLUME", help="The volumes.", autocompletion=complete_names(LIST_VOLUMES))
    ],
    snapshot: Annotated[
        str | None, typer.Option("--snapshot", metavar="NAME", help="Delete only this snapshot of the volumes.")
    ] = None,
    force: Annotated[
        bool, typer.Option("--force", help="Give up lost data that services wait for. They start on an empty volume.")
    ] = False,
    _dry_run: DryRunOption = False,
    yes: YesOption = False,
) -> None:
    """Delete volumes that no service uses, with their replicas and snapshots. Backups are kept."""
    client = connect()
    if snapshot is not None:
        confirm_data_loss([], f"Permanently delete the snapshot {snapshot} of {', '.join(names)} and its group?", yes)
        replies = []
        lines = []
        for name in names:
            replies.append(client.call(REMOVE_SNAPSHOT, name, snapshot))
            lines.append(f"{name}: snapshot {snapshot} removed")
        print_result(replies, lines)
        return

    volumes = [client.latest.call(GET_VOLUME, name) for name in dict.fromkeys(names)]
    if not DRY_RUN.get():
        # Try all removals as dry runs, so that any refusal comes before the question and before any deletion.
        for volume in volumes:
            plan = client.plan(REMOVE_VOLUME, volume.name, query=VolumeRemovalQuery(id=volume.id, force=force))
            # A plan's sizes are measured for it, while those of a volume's view can be minutes old.
            sizes = {planned.name: planned.used_bytes for planned in plan.volumes}
            volume.used_bytes = sizes.get(volume.name, volume.used_bytes)

    count = format_count(len(volumes), "volume")
    losses = []
    users = set[str]()
    for volume in volumes:
        losses.append(describe_removal(volume))
        users.update(volume.used_by)
    if force and users:
        losses.append(f"{', '.join(sorted(users))} will start WITHOUT THIS DATA")
    confirm_data_loss(losses, f"Permanently remove {count}?", yes)
    print_result(remove_volumes(client, volumes, force=force), f"{count} removed")


app.command("import")(transfers.import_volume)
app.command("export")(transfers.export_volume)


@app.command()
def move(
    volume: VolumeArgument, node: TargetArgument = "", detach: DetachOption = False, _dry_run: DryRunOption = False
) -> None:
    """Move a volume to another node, with its services and their other volumes.

    The data is copied while the services run. They stop only while the last changes are copied.
    """
    client = connect()
    started = client.call(MOVE_VOLUME, volume, body=VolumeNodeRequest(node=node))
    finish_operation(client, started, f"moved from {started.source} to {started.target}", detach=detach)


@app.command()
def snapshot(
    volume: VolumeArgument,
    name: Annotated[str, typer.Argument(show_default=False, help="Default: the time in UTC.")] = "",
    detach: DetachOption = False,
    _dry_run: DryRunOption = False,
) -> None:
    """Take a snapshot of a volume and its services' other volumes, at one instant.

    This is instant for replicated volumes. A local volume is copied, and its services are frozen briefly. See also
    'volume ls --snapshots' and 'volume rm --snapshot'.
    """
    client = connect()
    started = client.call(TAKE_SNAPSHOT, volume, body=VolumeSnapshotRequest(name=name))
    finish_operation(client, started, f"snapshot {started.snapshot} taken", detach=detach)


@app.command()
def promote(
    volume: VolumeArgument,
    node: TargetArgument = "",
    detach: DetachOption = False,
    _dry_run: DryRunOption = False,
    yes: YesOption = False,
) -> None:
    """Fail a volume over to a replica after its node is lost, however many writes that loses.

    Shows the window of lost writes first. Make sure that the lost node is really off or cut off from clients.
    """
    client = connect()
    if not DRY_RUN.get():
        plan = client.plan(PROMOTE_VOLUME, volume, body=VolumeNodeRequest(node=node))
        planned = [change for change in plan.volumes if change.action == "promote"]
        confirm_data_loss(format_volume_changes(planned), "Promote this copy?", yes)
        node = node or planned[0].target  # promote exactly the copy that the user has confirmed
    started = client.call(PROMOTE_VOLUME, volume, body=VolumeNodeRequest(node=node))
    finish_operation(client, started, f"promoted on {started.target}", detach=detach)


@app.command()
def cancel(volume: VolumeArgument, _dry_run: DryRunOption = False, yes: YesOption = False) -> None:
    """Cancel a volume's move, import, restore, snapshot or failover. The volume stays as it was."""
    confirm(f"Cancel the operation on {volume}, and discard what it has copied?", yes)
    client = connect()
    operation = client.latest.call(GET_VOLUME, volume).operation
    if operation is None or operation.is_finished:
        raise ActionFailed("NoOperation", f"{volume} has no operation in progress: see 'swarmlet volume ls'")
    print_result(
        client.call(CANCEL_VOLUME_OPERATION, operation.id),
        f"{', '.join(operation.volumes)}: {operation.kind} cancelled",
    )
    if operation.reason:  # the leader began this operation by itself, for example to drain a node
        print(f"warning: the cluster will start it again while {operation.reason}", file=sys.stderr)
