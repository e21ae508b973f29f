"""Endpoints for volume backups and their repositories."""

from swarmlet.api.endpoint import DryRun, Endpoint, filtered_listing, in_cluster, in_stack
from swarmlet.api.schema import SESSION
from swarmlet.features.backups.schema import (
    BackupDownloadRequest,
    BackupRestoreReply,
    BackupRestoreRequest,
    BackupRunRequest,
    BackupTestRequest,
    PasswordView,
    RepositoryRequest,
    RepositoryView,
    StackBackupsView,
    VolumeBackupsView,
)
from swarmlet.model.access import Permission

LIST_STACK_BACKUPS = filtered_listing("/v1/stack-backups", StackBackupsView, lambda backups: backups.stack)
GET_STACK_BACKUPS = Endpoint("GET /v1/stack-backups/{stack}", in_stack(Permission.READ), reply=StackBackupsView)
LIST_VOLUME_BACKUPS = filtered_listing("/v1/volume-backups", VolumeBackupsView, lambda backups: backups.stack)
GET_VOLUME_BACKUPS = Endpoint("GET /v1/volume-backups/{volume}", in_stack(Permission.READ), reply=VolumeBackupsView)
REQUEST_BACKUP = Endpoint(
    "POST /v1/stack-backups/{stack}",
    in_stack(Permission.DEPLOY),
    body=BackupRunRequest,
    dry_run=DryRun.PLAN,
    shown_by="swarmlet backup ls",
)
"""The backup has ended once its state is none of `requested`, `running` and `testing`."""
RESTORE_BACKUP = Endpoint(
    "POST /v1/volume-backups/{volume}/restore",
    in_stack(Permission.DEPLOY),
    body=BackupRestoreRequest,
    reply=BackupRestoreReply,
    destroys=True,
    dry_run=DryRun.PLAN,
    shown_by="swarmlet backup ls",
)
TEST_BACKUP = Endpoint(
    "POST /v1/stack-backups/{stack}/test",
    in_stack(Permission.DEPLOY),
    body=BackupTestRequest,
    dry_run=DryRun.PLAN,
    shown_by="swarmlet backup ls",
)
REMOVE_BACKUP = Endpoint(
    "DELETE /v1/stack-backups/{stack}/{backup}", in_stack(Permission.DEPLOY), dry_run=DryRun.PLAN, destroys=True
)
DOWNLOAD_BACKUP = Endpoint(
    "POST /v1/volume-backups/{volume}/download",
    in_stack(Permission.EXEC),
    body=BackupDownloadRequest,
    produces=(SESSION,),
)
LIST_REPOSITORIES = Endpoint("GET /v1/backup-repositories", in_cluster(Permission.READ), reply=list[RepositoryView])
SET_REPOSITORY = Endpoint(
    "PUT /v1/backup-repositories/{repository}",
    in_cluster(Permission.ADMINISTER),
    body=RepositoryRequest,
    dry_run=DryRun.PLAN,
    timeout_s=70,
)
"""The node opens the repository first."""
TAKE_OVER_REPOSITORY = Endpoint(
    "POST /v1/backup-repositories/{repository}/take-over",
    in_cluster(Permission.ADMINISTER),
    dry_run=DryRun.PLAN,
    destroys=True,
)
EXPORT_REPOSITORY_PASSWORD = Endpoint(
    "POST /v1/backup-repositories/{repository}/password", in_cluster(Permission.ADMINISTER), reply=PasswordView
)
REMOVE_REPOSITORY = Endpoint(
    "DELETE /v1/backup-repositories/{repository}", in_cluster(Permission.ADMINISTER), dry_run=DryRun.PLAN, destroys=True
)
