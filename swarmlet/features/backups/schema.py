"""Models for volume backups and their repositories. Only `PasswordView` contains a secret."""

from pydantic import Field

from swarmlet.api.schema import ApiModel, LossReport, RequestModel
from swarmlet.features.volumes.schema import BackupView, RestoreTestView
from swarmlet.model.backups import RepositoryAccess

LATEST = "latest"


class BackupSetView(ApiModel):
    """One backup of a stack: the backups of its volumes that were taken together."""

    id: str
    taken_at: float
    repository: str
    size_bytes: int
    """Before deduplication and compression."""
    backups: dict[str, BackupView]
    """By volume."""
    removed_volumes: list[str]
    """Its volumes that have been removed since, even if new ones have their names."""
    is_complete: bool
    """Otherwise a volume's backup is lost, and the stack is never restored from the rest."""
    is_standalone: bool
    """It has one volume that no service mounted, so it is not a backup of the stack."""
    is_one_instant: bool
    """Otherwise it has dumps, which were taken before the files."""
    warning: str
    """Why it may not have the services' data."""
    test: RestoreTestView | None


class StackBackupsView(ApiModel):
    """A stack's backups, and the outcome of the last attempt. It remains when the stack is removed."""

    stack: str
    state: str
    """`ok`, `partial`, `degraded`, `suspect`, `failed`, `overdue`, `none`, `removed`; or `requested`, `running`,
    `testing` or `restoring`.
    """
    schedule: str
    """Empty if the stack is backed up only on demand."""
    repository: str
    """Where its next backup goes. That repository may not exist yet."""
    obstacle: str
    """Why a request for a backup would be refused now."""
    problem: str
    progress: str = ""
    """Why a running backup or restore does not advance: its repository has stalled. `problem` includes it."""
    volumes: list[str]
    """The volumes that its next backup covers."""
    uncovered: list[str]
    """The data of its services that the newest backup lacks, such as host paths. It makes the state `partial`."""
    sets: list[BackupSetView]
    """Oldest first."""
    latest: str
    """The newest complete set, preferring the present volumes' to those of removed ones."""
    finished_at: float
    """When the last attempt ended; 0 if there was none."""
    error: str
    """Why the last attempt failed."""
    dump_error: str
    """Why the files were backed up in place of a dump."""
    last_test: RestoreTestView | None
    """The result for the newest of its sets that has been tested."""
    cluster_state: str
    """`saved`, `saving` or `failed`. A restored cluster or stack knows the newest backup only once this is `saved`."""


class VolumeBackupsView(ApiModel):
    """A volume's backups, and the outcome of the last attempt. It remains when the volume is removed."""

    volume: str
    stack: str
    schedule: str
    """Empty if the volume is backed up only on demand."""
    state: str
    """The state of its stack's backups, or of its own if it is not part of them."""
    problem: str
    group: list[str]
    """The volumes that are restored together with this one, including itself."""
    uncovered: list[str]
    """The data of its stack that the newest backup lacks, such as host paths."""
    dump_error: str
    """Why the files were backed up in place of a dump."""
    backups: list[BackupView]
    """Oldest first."""
    latest: str
    """The backup that `latest` restores: the volume's newest, else the newest of a removed volume of this name."""
    unrelated: list[str]
    """The backups of removed volumes of this name, unless the present volume was restored from them."""
    missing: list[str] = Field(default_factory=list)
    """The backups that their repository no longer had when it was last checked."""
    finished_at: float
    """When the last attempt ended; 0 if there was none."""
    error: str
    """Why the last attempt failed."""
    last_test: RestoreTestView | None
    """The result for the newest of its backups that has been tested."""
    restore_error: str
    """Why the last restore failed, or why a pending one cannot start yet."""
    cluster_state: str = "saved"
    """`saved`, `saving` or `failed`. A restored cluster or stack knows the newest backup only once this is `saved`."""


class BackupRunRequest(RequestModel):
    """A request to back up a stack now."""

    repository: str = Field(default="", max_length=64)
    """Empty uses the repository of the stack's policy."""
    volume: str = Field(default="", max_length=256)
    """Back up only this volume of the stack, which no service may mount."""
    is_tested: bool = False
    """Also restore the new backup as a test."""


class BackupRestoreRequest(RequestModel):
    """A request to replace the content of a volume and its group with a backup."""

    backup: str = Field(default=LATEST, max_length=64)
    node: str = Field(default="", max_length=256)
    """The node for the restored volume. Empty keeps the volume's node, or chooses one if that is lost."""
    name: str = Field(default="", max_length=200)
    """Create a new volume of this name from this backup alone, and leave the original as it is."""
    again: bool = False
    """Restore even if the volume's last restore was of this very backup, which loses the writes since."""
    force: bool = False
    """Give up the data on a node that is not responding. Make sure first that the node is off."""


class BackupTestRequest(RequestModel):
    """A request to restore an existing backup as a test."""

    backup: str = Field(default=LATEST, max_length=64)
    """The id of the set."""


class BackupDownloadRequest(RequestModel):
    """A request for the content of a backup: its dump, one file, or a directory as a tar archive."""

    backup: str = Field(default=LATEST, max_length=64)
    path: str = Field(default="", max_length=4096, pattern=r"^[^\x00]*$")
    """Relative to the volume's root. Empty is everything."""


class BackupRestoreReply(LossReport):
    """The operation that restores a backup."""

    revision: int
    operation: str
    backup: str
    is_repeat: bool = False
    """Whether the request has changed nothing, because that operation has done the same or is doing it."""


class RepositoryRequest(RequestModel):
    """A request to add a repository or to change its location or credentials. Without a password, one is generated."""

    access: RepositoryAccess


class RepositoryView(ApiModel):
    """A backup repository, without its credentials."""

    name: str
    url: str
    is_password_exported: bool
    is_read_only: bool
    """Another cluster may use it, so this one only restores from it until it takes over."""
    is_automatic: bool = False
    """The cluster has created it on its nodes, where it gets a share of each disk."""
    state_saved_at: float
    """When the cluster state was last saved in it; 0 if never."""
    state_changed_at: float
    """Since when that state lacks a deployment, a secret or a similar change; 0 if it lacks none."""
    state_error: str


class PasswordView(ApiModel):
    """A repository's main password, which opens all its backups and the cluster's secrets in them."""

    password: str
