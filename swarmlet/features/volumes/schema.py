"""Models for volumes, their copies, snapshots and backups, and the operations on them."""

from typing import Annotated

from pydantic import Field

from swarmlet.api.schema import ApiModel, LossReport, RequestModel
from swarmlet.model.ids import NAME_PATTERN
from swarmlet.model.volumes import VOLUME_COPIES_MAX, Delivery

HostName = Annotated[str, Field(pattern=r"^[A-Za-z0-9_.-]{1,64}$")]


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


class VolumeOperationView(LossReport):
    """A move, failover, restore, snapshot or deletion, and its progress."""

    id: str
    kind: str
    volumes: list[str]
    source: str
    """The node that had the volumes when the operation began."""
    target: str
    step: str
    """`preparing`, `stopping`, `finalizing`, and finally `done` or `failed`."""
    is_finished: bool
    snapshot: str = ""
    """The name of the snapshot that it takes."""
    copied_bytes: int = 0
    total_bytes: int = 0
    """0 if unknown."""
    progress: str
    """The step and the bytes copied, in words."""
    reason: str = ""
    error: str = ""
    started_at: float


class VolumeCopyView(ApiModel):
    """A node's copy of a volume, as that node last reported it."""

    node: str
    role: str
    """`primary`, `replica`, `incoming`, `stale` or `missing`."""
    is_available: bool
    """False if the node does not respond, so that the report may be out of date."""
    epoch: int
    used_bytes: int | None = None
    free_bytes: int | None = None
    free_inodes: int | None = None
    """Null unless its file system is short of inodes."""
    lag_s: float | None = None
    """For a replica: an upper bound on its age. It may be too high by a third of `max_lag`."""
    is_in_sync: bool | None = None
    """For a replica: whether it has every write that the ingress has acknowledged. Null without `confirm_writes`."""
    error: str = ""


class VolumeSnapshotView(ApiModel):
    """A read-only snapshot of a volume. It stays on the node where it was taken."""

    volume: str
    name: str
    node: str
    created_at: float
    epoch: int
    set_id: str = ""
    """The same for the snapshots of a placement group that are from one instant, and are restored together."""
    is_available: bool = True
    """False while its node is down."""


class DataLossView(ApiModel):
    """The window of writes that a failover may have lost, in Unix time."""

    since: float
    until: float
    former_node: str
    spares_confirmed_writes: bool = False
    """Whether every write that the ingress had acknowledged was kept."""


class VolumeView(ApiModel):
    """A volume, its copies and its users."""

    name: str
    id: str
    stack: str
    volume_class: str
    """`local`, `btrfs`, `replicated` (on btrfs, with replicas), `network` or `host`."""
    state: str
    """`pending` (no data yet), `ready`, `degraded`, `locked`, `unavailable`, `unknown` (its node does not respond, and
    is not declared down yet), or the kind of its current operation.
    """
    node: str
    """The primary. Empty for a network volume."""
    epoch: int
    is_restored: bool = False
    """Whether this epoch began with a restore or an import, rather than with a move or a failover."""
    created_at: float
    path: str = ""
    replicas: int = 1
    """The number of copies that it should have, including the primary."""
    used_bytes: int | None = None
    """Measured at intervals, without snapshots. Null if unknown."""
    used_by: list[str] = Field(default_factory=list)
    """The services and jobs that mount it or still have a task with it. Those of other stacks may be hidden."""
    is_external: bool = False
    lock: str = ""
    """The token of the migration that keeps tasks from using it."""
    is_prunable: bool = False
    """True if swarmlet manages its data, nothing refers to it, and it is not external."""
    copies: list[VolumeCopyView] = Field(default_factory=list)
    snapshots: list[VolumeSnapshotView] = Field(default_factory=list)
    points_in_time: list[float] = Field(default_factory=list)
    """The times of its periodic snapshots, oldest first."""
    size_limit_bytes: int | None = None
    operation: VolumeOperationView | None = None
    """The operation in progress, or else the most recent one."""
    last_loss: DataLossView | None = None
    delivery: Delivery | None = None
    """For a relative directory: the result of the last merge of its files."""
    last_backup: BackupView | None = None
    """The newest complete backup."""
    problems: list[str] = Field(default_factory=list)

    @property
    def argument(self) -> str:
        """The name that commands take."""
        return self.name


class VolumeNodeRequest(RequestModel):
    """The node that a volume should be on."""

    node: str = ""
    """A node's name or id. Empty lets the cluster choose."""


class VolumeCreateRequest(VolumeNodeRequest):
    """A request to create a volume."""

    name: str
    stack: str | None = Field(default=None, pattern=NAME_PATTERN)
    """The stack that owns it. By default the one that its name begins with."""
    replicas: int = Field(default=1, ge=1, le=VOLUME_COPIES_MAX)
    is_adopted: bool = False
    """Its files belong to its services. A relative directory that it stands for delivers only what Git has."""
    host_names: dict[HostName, HostName] = Field(default_factory=dict, max_length=1_000)
    """The host names that replicas with this volume keep, by the names that they would get, such as `db-1`."""


class VolumeImportRequest(VolumeCreateRequest):
    """A request to fill a volume from an archive, which is uploaded next."""

    replace: bool = False
    """Allow replacing the content of an existing volume, which keeps its stack and replicas."""
    force: bool = False
    """Give up the data on a node that is not responding. Make sure first that the node is off."""


class VolumeSnapshotRequest(RequestModel):
    """A request to take a snapshot."""

    name: str = ""
    """By default the time in UTC."""


class VolumeRestoreRequest(VolumeNodeRequest):
    """A request to replace a volume's content with one of its snapshots."""

    snapshot: str
    again: bool = False
    """Restore even if the volume's last restore was of this very snapshot, which loses the writes since."""
    force: bool = False
    """Give up the data on a node that is not responding. Make sure first that the node is off."""


class VolumeLockRequest(RequestModel):
    """A request to lock or unlock a stack's volumes."""

    lock: str = Field(max_length=100, pattern=r"^[a-z0-9-]*$")
    """A token that the caller chooses. Empty unlocks the volumes."""
    expected: str | None = None
    """Only if this is their present lock."""
