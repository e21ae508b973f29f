"""Endpoints for volumes. Most changes return an operation: poll `GET_VOLUME_OPERATION` until it `is_finished`."""

from swarmlet.api.endpoint import DryRun, Endpoint, filtered_listing, in_any_stack, in_stack
from swarmlet.api.queries import Flag, Query, StackQuery
from swarmlet.api.schema import SESSION
from swarmlet.features.volumes.schema import (
    VolumeCreateRequest,
    VolumeImportRequest,
    VolumeLockRequest,
    VolumeNodeRequest,
    VolumeOperationView,
    VolumeRestoreRequest,
    VolumeSnapshotRequest,
    VolumeView,
)
from swarmlet.model.access import Permission


class VolumeRemovalQuery(Query):
    """The conditions under which a volume is removed."""

    id: str | None = None
    """Only if it has this id, and is not a later volume with the same name."""
    prune: Flag = False
    """Only if it is prunable."""
    force: Flag = False
    """Even if it is the only copy, or if its data is lost and services use it. They then start on an empty volume."""


LIST_VOLUMES = filtered_listing("/v1/volumes", VolumeView, lambda volume: volume.stack, StackQuery)
GET_VOLUME = Endpoint("GET /v1/volumes/{volume}", in_stack(Permission.READ), reply=VolumeView)
CREATE_VOLUME = Endpoint(
    "POST /v1/volumes",
    in_any_stack(Permission.DEPLOY),
    body=VolumeCreateRequest,
    reply=VolumeOperationView,
    dry_run=DryRun.PLAN,
    shown_by="swarmlet volume ls",
)
REMOVE_VOLUME = Endpoint(
    "DELETE /v1/volumes/{volume}",
    in_stack(Permission.DEPLOY),
    query=VolumeRemovalQuery,
    reply=VolumeOperationView,
    dry_run=DryRun.PLAN,
    destroys=True,
    shown_by="swarmlet volume ls",
)
MOVE_VOLUME = Endpoint(
    "POST /v1/volumes/{volume}/move",
    in_stack(Permission.OPERATE),
    body=VolumeNodeRequest,
    reply=VolumeOperationView,
    dry_run=DryRun.PLAN,
    shown_by="swarmlet volume ls",
    destroys=True,
)
PROMOTE_VOLUME = Endpoint(
    "POST /v1/volumes/{volume}/promote",
    in_stack(Permission.OPERATE),
    body=VolumeNodeRequest,
    reply=VolumeOperationView,
    dry_run=DryRun.PLAN,
    destroys=True,
    shown_by="swarmlet volume ls",
)
RESTORE_VOLUME = Endpoint(
    "POST /v1/volumes/{volume}/restore",
    in_stack(Permission.DEPLOY),
    body=VolumeRestoreRequest,
    destroys=True,
    reply=VolumeOperationView,
    dry_run=DryRun.PLAN,
    shown_by="swarmlet volume ls",
)
TAKE_SNAPSHOT = Endpoint(
    "POST /v1/volumes/{volume}/snapshots",
    in_stack(Permission.DEPLOY),
    body=VolumeSnapshotRequest,
    reply=VolumeOperationView,
    dry_run=DryRun.PLAN,
    shown_by="swarmlet volume ls",
)
REMOVE_SNAPSHOT = Endpoint(
    "DELETE /v1/volumes/{volume}/snapshots/{snapshot}",
    in_stack(Permission.DEPLOY),
    dry_run=DryRun.PLAN,
    destroys=True,
    shown_by="swarmlet volume ls --snapshots",
)
SET_VOLUME_LOCK = Endpoint(
    "PUT /v1/stacks/{stack}/volume-lock",
    in_stack(Permission.DEPLOY),
    body=VolumeLockRequest,
    dry_run=DryRun.PLAN,
    destroys=True,
)
GET_VOLUME_OPERATION = Endpoint(
    "GET /v1/volume-operations/{operation}", in_stack(Permission.READ), reply=VolumeOperationView
)
CANCEL_VOLUME_OPERATION = Endpoint(
    "POST /v1/volume-operations/{operation}/cancel",
    in_stack(Permission.DEPLOY),
    dry_run=DryRun.PLAN,
    destroys=True,
    shown_by="swarmlet volume ls",
)

START_VOLUME_IMPORT = Endpoint(
    "POST /v1/volume-imports",
    in_any_stack(Permission.EXEC),
    body=VolumeImportRequest,
    reply=VolumeOperationView,
    dry_run=DryRun.PLAN,
    destroys=True,
    shown_by="swarmlet volume ls",
)
"""Send the archive to `UPLOAD_VOLUME_ARCHIVE` next."""
UPLOAD_VOLUME_ARCHIVE = Endpoint(
    "POST /v1/volume-operations/{operation}/upload", in_stack(Permission.EXEC), produces=(SESSION,)
)
START_VOLUME_EXPORT = Endpoint(
    "POST /v1/volumes/{volume}/export",
    in_stack(Permission.EXEC),
    reply=VolumeOperationView,
    dry_run=DryRun.PLAN,
    shown_by="swarmlet volume ls",
)
DOWNLOAD_SNAPSHOT = Endpoint(
    "POST /v1/volumes/{volume}/snapshots/{snapshot}/download", in_stack(Permission.EXEC), produces=(SESSION,)
)
