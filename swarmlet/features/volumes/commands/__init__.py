"""`swarmlet volume`: create, move, snapshot, import, export and remove volumes."""

import sys
from typing import Annotated

import typer

from swarmlet.api.common_endpoints import LIST_NODES
from swarmlet.cli.arguments import build_validated_request
from swarmlet.cli.completion import complete_names
from swarmlet.cli.connection import connect
from swarmlet.cli.losses import Destruction, ForceOption, destroy, destroy_all
from swarmlet.cli.options import DRY_RUN, DryRunOption, YesOption, confirm
from swarmlet.cli.output import format_count, print_document, print_result, print_warnings
from swarmlet.cli.plan_output import format_volume_changes
from swarmlet.cli.waiting import DetachOption
from swarmlet.errors import ActionFailed
from swarmlet.features.volumes.commands import transfers
from swarmlet.features.volumes.commands.operations import (
    NodeOption,
    VolumeArgument,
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
from swarmlet.model.warnings import WarningKind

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
        bool, typer.Option("--force", help="Give up the only copy, or lost data that services wait for.")
    ] = False,
    _dry_run: DryRunOption = False,
    yes: YesOption = False,
) -> None:
    """Delete volumes that no service uses, with their replicas and snapshots. Backups are kept."""
    client = connect()
    if snapshot is not None:
        requests = [Destruction(REMOVE_SNAPSHOT, name, snapshot) for name in names]
        replies = list(destroy_all(client, requests, f"Delete the snapshot {snapshot}?", yes=yes, force=force))
        print_result(replies, [f"{name}: snapshot {snapshot} removed" for name in names])
        return

    volumes = [client.latest.call(GET_VOLUME, name) for name in dict.fromkeys(names)]
    count = format_count(len(volumes), "volume")
    removals = remove_volumes(client, volumes, f"Permanently remove {count}?", yes=yes, force=force)
    print_result(removals, f"{count} removed")


app.command("import")(transfers.import_volume)
app.command("export")(transfers.export_volume)


@app.command()
def move(
    volume: VolumeArgument,
    node: TargetArgument = "",
    detach: DetachOption = False,
    yes: YesOption = False,
    force: ForceOption = False,
    _dry_run: DryRunOption = False,
) -> None:
    """Move a volume to another node, with its services and their other volumes.

    The data is copied while the services run. They stop only while the last changes are copied. Their files outside
    volumes do not move, so those need --force.
    """
    client = connect()
    request = Destruction(MOVE_VOLUME, volume, body=VolumeNodeRequest(node=node))
    started = destroy(client, request, f"Move {volume}?", yes=yes, force=force, asks_if_lossless=False)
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
    force: ForceOption = False,
    _dry_run: DryRunOption = False,
    yes: YesOption = False,
) -> None:
    """Fail a volume over to a replica after its node is lost.

    Losing writes needs --force. Make sure that the lost node is really off or cut off from clients.
    """
    client = connect()
    request = Destruction(PROMOTE_VOLUME, volume, body=VolumeNodeRequest(node=node))
    started = destroy(client, request, "Promote this copy?", yes=yes, force=force)
    finish_operation(client, started, f"promoted on {started.target}", detach=detach)


@app.command()
def cancel(volume: VolumeArgument, _dry_run: DryRunOption = False, yes: YesOption = False) -> None:
    """Cancel a volume's move, import, restore, snapshot or failover. The volume stays as it was."""
    client = connect()
    operation = client.latest.call(GET_VOLUME, volume).operation
    if operation is None or operation.is_finished:
        raise ActionFailed("NoOperation", f"{volume} has no operation in progress: see 'swarmlet volume ls'")
    request = Destruction(CANCEL_VOLUME_OPERATION, operation.id)
    print_result(
        destroy(client, request, f"Cancel the operation on {volume}?", yes=yes),
        f"{', '.join(operation.volumes)}: {operation.kind} cancelled",
    )
    if operation.reason:  # the leader began this operation by itself, for example to drain a node
        print_warnings(
            WarningKind.OPERATION_WILL_REPEAT.describe(f"the cluster will start it again while {operation.reason}")
        )
