"""Restore one volume with its placement group from a snapshot or a backup, for `swarmlet restore --volume`."""

from http import HTTPStatus

from swarmlet.cli.arguments import build_validated_request
from swarmlet.cli.losses import Destruction, destroy
from swarmlet.client import ApiClient, ApiError
from swarmlet.features.backups.commands import backup
from swarmlet.features.backups.schema import BackupRestoreRequest
from swarmlet.features.volumes.commands.operations import (
    finish_restore,
    print_repeated_restore,
)
from swarmlet.features.volumes.endpoints import GET_VOLUME, RESTORE_VOLUME
from swarmlet.features.volumes.schema import VolumeRestoreRequest, VolumeSnapshotView


def fetch_snapshots(client: ApiClient, volume: str) -> list[VolumeSnapshotView]:
    """Return a volume's snapshots. A removed volume has none, but may still have backups."""
    try:
        return client.latest.call(GET_VOLUME, volume).snapshots
    except ApiError as error:
        if error.problem.status != HTTPStatus.NOT_FOUND:
            raise
        return []


def restore_volume_backup(
    client: ApiClient,
    volume: str,
    backup_id: str,
    *,
    name: str,
    node: str,
    again: bool,
    force: bool,
    detach: bool,
    yes: bool,
) -> None:
    """Confirm and restore a backup. With a `name`, create a new volume from it instead."""
    request = build_validated_request(
        BackupRestoreRequest, backup=backup_id, node=node, name=name, again=again, force=force
    )
    backup.restore_backup(client, volume, request, detach=detach, yes=yes)


def restore_volume_snapshot(
    client: ApiClient,
    volume: str,
    snapshot: str,
    *,
    node: str,
    again: bool,
    force: bool,
    detach: bool,
    yes: bool,
) -> None:
    """Confirm and restore a snapshot or a point in time."""
    request = VolumeRestoreRequest(snapshot=snapshot, node=node, again=again, force=force)
    question = f"Restore the snapshot {snapshot}?"
    restore = Destruction(RESTORE_VOLUME, volume, body=request)
    started = destroy(client, restore, question, yes=yes, force=force, asks_if_lossless=False)
    if started.is_finished:  # a new operation cannot be
        print_repeated_restore(started)
        return
    finish_restore(client, started, f"restored on {started.target}", detach=detach)
