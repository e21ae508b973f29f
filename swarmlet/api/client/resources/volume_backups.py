"""Client methods for volume backups and their repositories."""

from collections.abc import Sequence

from swarmlet.api.client.calls import ApiCall, ModeT, ResourceApi, api_path, call, get, list_call, write_call
from swarmlet.api.schema import WriteReply
from swarmlet.api.schema.volume_backups import (
    BackupRestoreReply,
    BackupRestoreRequest,
    BackupRunRequest,
    BackupTestRequest,
    PasswordView,
    RepositoryRequest,
    RepositoryView,
    StackRestoreReply,
    StackRestoreRequest,
    VolumeBackupsView,
)

STACK_RESTORE_TIMEOUT_S = 3600.0
"""The response follows the download of the stack's images."""
REPOSITORY_TIMEOUT_S = 70.0
"""For requests during which the node opens a repository."""


class VolumeBackupsApi(ResourceApi[ModeT]):
    """Client methods for volume backups and their repositories."""

    @call
    def list(self) -> ApiCall[Sequence[VolumeBackupsView]]:
        """List the volumes that have backups or a backup policy."""
        return list_call(api_path("volume-backups"), VolumeBackupsView)

    @call
    def get(self, volume: str) -> ApiCall[VolumeBackupsView]:
        """Return a volume's backups."""
        return get(api_path("volume-backups", volume), VolumeBackupsView)

    @call
    def run(self, volume: str, wanted: BackupRunRequest) -> ApiCall[WriteReply]:
        """Request a backup. It has ended once its state is none of `requested`, `running` and `testing`."""
        path = api_path("volume-backups", volume)
        return write_call("POST", path, WriteReply, wanted, shown_by="swarmlet volume backup ls")

    @call
    def restore(self, volume: str, wanted: BackupRestoreRequest) -> ApiCall[BackupRestoreReply]:
        """Start to replace a volume's content with a backup."""
        path = api_path("volume-backups", volume, "restore")
        return write_call("POST", path, BackupRestoreReply, wanted, shown_by="swarmlet volume backup ls")

    @call
    def test(self, volume: str, backup: str) -> ApiCall[WriteReply]:
        """Request a test restore of a backup. It has ended once the state is no longer `testing`."""
        path, body = api_path("volume-backups", volume, "test"), BackupTestRequest(backup=backup)
        return write_call("POST", path, WriteReply, body, shown_by="swarmlet volume backup ls")

    @call
    def remove(self, volume: str, backup: str) -> ApiCall[WriteReply]:
        """Delete a backup with the rest of its set."""
        return write_call("DELETE", api_path("volume-backups", volume, "backups", backup), WriteReply)

    @call
    def restore_stack(self, stack: str, wanted: StackRestoreRequest) -> ApiCall[StackRestoreReply]:
        """Deploy a stack as it was saved in a repository, and start to restore its volumes."""
        path = api_path("stack-restores", stack)
        restore = write_call("POST", path, StackRestoreReply, wanted, shown_by="swarmlet volume backup ls")
        return restore.with_timeout(STACK_RESTORE_TIMEOUT_S)

    @call
    def repositories(self) -> ApiCall[Sequence[RepositoryView]]:
        """List the backup repositories."""
        return list_call(api_path("backup-repositories"), RepositoryView)

    @call
    def set_repository(self, name: str, wanted: RepositoryRequest) -> ApiCall[WriteReply]:
        """Add a repository, or change its location or credentials."""
        return write_call("PUT", api_path("backup-repositories", name), WriteReply, wanted).with_timeout(
            REPOSITORY_TIMEOUT_S
        )

    @call
    def take_over_repository(self, name: str) -> ApiCall[WriteReply]:
        """Let this cluster write to a read-only repository."""
        return write_call("POST", api_path("backup-repositories", name, "take-over"), WriteReply)

    @call
    def export_password(self, name: str) -> ApiCall[PasswordView]:
        """Return a repository's main password."""
        return write_call("POST", api_path("backup-repositories", name, "password"), PasswordView)

    @call
    def remove_repository(self, name: str) -> ApiCall[WriteReply]:
        """Forget a repository and the backups in it."""
        return write_call("DELETE", api_path("backup-repositories", name), WriteReply)
