"""Models for volume backups and their repositories. Only `PasswordView` contains a secret."""

from pydantic import Field

from swarmlet.api.schema import ApiModel, RequestModel
from swarmlet.model.backups import RepositoryAccess

DEFAULT_REPOSITORY, LATEST = "default", "latest"


class BackupView(ApiModel):
    """One complete backup of a volume."""

    id: str
    volume_id: str
    """The volume that it was taken from. A volume that was removed and created again has another id."""
    created_at: float
    method: str
    size_bytes: int
    """Before deduplication and compression."""
    repository: str
    node: str
    """The name of the node that stores it. Empty for S3 and SFTP."""


class RestoreTestView(ApiModel):
    """The result of a test restore."""

    backup: str
    finished_at: float
    error: str
    is_read_only: bool
    """The node lacked the space for a restore, so the backup was only read and its checksums verified."""


class VolumeBackupsView(ApiModel):
    """A volume's backups, and the outcome of the last attempt. It remains when the volume is removed."""

    volume: str
    stack: str
    schedule: str
    """Empty if the volume is backed up only on demand."""
    state: str
    """`ok`, `none`, `requested`, `running`, `restoring`, `failed`, `overdue` or `removed`."""
    problem: str
    backups: list[BackupView]
    """Oldest first."""
    latest: str
    """The backup that `latest` restores: the volume's newest, else the newest of a removed volume of this name."""
    unrelated: list[str]
    """The backups of removed volumes of this name, unless the present volume was restored from them."""
    finished_at: float
    """When the last attempt ended; 0 if there was none."""
    error: str
    """Why the last attempt failed."""
    last_test: RestoreTestView | None
    restore_error: str
    """Why the last restore failed, or why a pending one cannot start yet."""
    cluster_state: str = "saved"
    """`saved`, `saving` or `failed`. A restored cluster or stack knows the newest backup only once this is `saved`."""


class BackupRunRequest(RequestModel):
    """A request to back up a volume now."""

    repository: str = Field(default="", max_length=64)
    """Empty uses the repository of the volume's policy."""
    is_tested: bool = False
    """Also restore the new backup as a test."""


class BackupRestoreRequest(RequestModel):
    """A request to replace a volume's content with a backup."""

    backup: str = Field(default=LATEST, max_length=64)
    node: str = Field(default="", max_length=256)
    """The node for the restored volume. Empty keeps the volume's node, or chooses one if that is lost."""


class BackupRestoreReply(ApiModel):
    """The operation that restores a backup."""

    revision: int
    operation: str
    backup: str


class StackRestoreRequest(RequestModel):
    """A request to restore a stack's definition and volumes."""

    repository: str = Field(default=DEFAULT_REPOSITORY, max_length=64)
    state: str = Field(default="", max_length=64)
    """The restic snapshot of the saved cluster state. Empty uses the newest one that has the stack."""


class StackRestoreReply(ApiModel):
    """A committed restore of a stack. Its volumes are restored in the background."""

    revision: int
    saved_at: float
    """When the stack's definition was saved."""
    volumes: dict[str, str]
    """The backup that is being restored, by volume."""
    revisions: dict[str, str]
    """The target revision of each service."""
    warnings: list[str]


class RepositoryRequest(RequestModel):
    """A request to add a repository or to change its location or credentials. Without a password, one is generated."""

    access: RepositoryAccess


class RepositoryView(ApiModel):
    """A backup repository, without its credentials."""

    name: str
    url: str
    is_password_exported: bool
    state_saved_at: float
    """When the cluster state was last saved in it; 0 if never."""
    state_error: str


class PasswordView(ApiModel):
    """A repository's main password, which opens all its backups and the cluster's secrets in them."""

    password: str
