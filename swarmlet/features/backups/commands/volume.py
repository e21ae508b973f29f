"""`swarmlet volume restore`, which takes a snapshot or a backup, and the group `swarmlet volume backup`."""

from typing import Annotated

import typer

from swarmlet.api.queries import StackQuery
from swarmlet.cli.arguments import build_validated_request
from swarmlet.cli.connection import connect
from swarmlet.cli.options import DryRunOption, YesOption
from swarmlet.cli.waiting import DetachOption
from swarmlet.client import ApiClient
from swarmlet.errors import ActionFailed
from swarmlet.features.backups.commands import backup
from swarmlet.features.backups.schema import BackupRestoreRequest
from swarmlet.features.volumes.commands.operations import (
    NodeOption,
    VolumeArgument,
    confirm_data_loss,
    describe_replacement,
    finish_operation,
)
from swarmlet.features.volumes.endpoints import (
    GET_VOLUME,
    LIST_VOLUMES,
    RESTORE_VOLUME,
)
from swarmlet.features.volumes.schema import VolumeRestoreRequest, VolumeView

app = typer.Typer()
app.add_typer(backup.app)


@app.command()
def restore(
    volume: VolumeArgument,
    snapshot: Annotated[str | None, typer.Option("--snapshot", metavar="NAME", help="The snapshot to restore.")] = None,
    backup_id: Annotated[
        str | None, typer.Option("--backup", metavar="ID", help="The backup to restore, or 'latest'.")
    ] = None,
    name: Annotated[
        str, typer.Option("--as", metavar="NAME", show_default=False, help="Restore the backup into a new volume.")
    ] = "",
    node: NodeOption = "",
    detach: DetachOption = False,
    _dry_run: DryRunOption = False,
    yes: YesOption = False,
) -> None:
    """Restore a snapshot or a backup of a volume and its services' other volumes.

    The replaced content is kept as another snapshot. With --as, nothing is replaced.
    """
    if snapshot and backup_id:
        raise typer.BadParameter("pass --snapshot or --backup, not both")
    if name and not backup_id:
        raise typer.BadParameter("--as needs --backup")

    client = connect()
    if backup_id:
        request = build_validated_request(BackupRestoreRequest, backup=backup_id, node=node, name=name)
        backup.restore_backup(client, volume, request, detach=detach, yes=yes)
        return

    current = client.latest.call(GET_VOLUME, volume)
    if not snapshot:
        known = ", ".join(snapshot.name for snapshot in current.snapshots) or "none"
        raise ActionFailed("NoSource", f"pass --backup ID or --snapshot NAME (the snapshots of {volume}: {known})")

    restored = _find_restored_volumes(client, current, snapshot)
    confirm_data_loss(map(describe_replacement, restored), f"Restore the snapshot {snapshot}?", yes)
    started = client.call(RESTORE_VOLUME, volume, body=VolumeRestoreRequest(snapshot=snapshot, node=node))
    finish_operation(client, started, f"restored on {started.target}", detach=detach)


def _find_restored_volumes(client: ApiClient, volume: VolumeView, snapshot: str) -> list[VolumeView]:
    """Return the volumes that are restored with a volume's snapshot: those with a snapshot of the same set."""
    set_id = next((taken.set_id for taken in volume.snapshots if taken.name == snapshot), "")
    # A snapshot without a set id was taken alone or is unknown, so only this volume is concerned.
    candidates = client.latest.call(LIST_VOLUMES, query=StackQuery(stack=volume.stack)) if set_id else [volume]
    members = []
    for candidate in candidates:
        if any(taken.set_id == set_id for taken in candidate.snapshots):
            members.append(candidate)
    return members or [volume]  # nothing matches if the snapshot is unknown
