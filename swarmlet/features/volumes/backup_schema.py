"""The API models of a backup, which a volume shows too."""

from swarmlet.api.schema import ApiModel


class RestoreTestView(ApiModel):
    """The result of a test restore."""

    backup: str
    finished_at: float
    error: str
    has_started_services: bool
    """Otherwise the data was only restored and compared with its manifest."""
    is_inconclusive: bool = False
    """The test's copy reached a disk or memory limit, so `error` says nothing about the backup."""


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
    nodes: list[str]
    """The names of the nodes that store a copy. Empty for S3 and SFTP."""
    set_id: str
    """The id of the stack's backup that this is part of."""
    pause_s: float
    """For how long the services were frozen."""
    warning: str
    """Why it may not have the services' data."""
    test: RestoreTestView | None
