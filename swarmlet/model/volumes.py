"""Volumes: the cluster's record of where data is, the operations that change it, and what nodes report about it.

Invariants:
- A volume has one primary node, which holds its writable copy. Only an operation changes that node or replaces the
  content, and doing so increments the volume's epoch.
- The copy on disk carries the volume's id and epoch. A node mounts it only if both match the committed record.
- Once a volume is provisioned, a missing copy is an error. Nothing creates an empty one in its place.
- A volume outlives its tasks, services, stack and node. Only an explicit request deletes it.
"""

from enum import StrEnum
from typing import Annotated

from pydantic import Field

from swarmlet.model.backups import BackupPolicy
from swarmlet.model.exclusive import LEASE_MIN_S, LEASE_S
from swarmlet.model.frozen import FrozenModel, StoredModel
from swarmlet.model.ids import NO_NODE, NodeId, ServiceId, StackName, VolumeId
from swarmlet.model.texts import DriverOptions, EncryptedText, PublicLocation, PublicName, PublicReport

VOLUMES = "volumes/"
VOLUME_OPERATIONS = "volume-operations/"
VOLUME_COPIES_MAX = 3
SHORT_OF_SPACE_RESERVES = 2
"""Clones, then old snapshots, are dropped once the free space is less than this multiple of the disk's reserve."""
RESERVE_SHARE = 0.1
"""The fraction of a disk that stays free for the services, within the two limits below."""
RESERVE_BYTES_MIN = 32 << 20
RESERVE_BYTES_MAX = 1 << 30
CLUSTER_VOLUME_NAME_PATTERN = r"^[A-Za-z0-9][A-Za-z0-9_.~-]*$"
"""Declared names, and the names derived from them in `volume_claims`."""


class VolumeClass(StrEnum):
    """How a volume is stored, which decides what happens when its node is drained or lost."""

    LOCAL = "local"
    """A directory that swarmlet manages. It can be moved; if its node is lost, its services wait."""
    BTRFS = "btrfs"
    """A btrfs subvolume. Its snapshots are instant, and may be sent to other nodes, one of which can take over."""
    NETWORK = "network"
    """A share on the user's NFS or SMB server. Any node can mount it once the previous writer is fenced."""
    HOST = "host"
    """A host path or device that the user manages. It pins its services, but is never moved or deleted."""


MANAGED_CLASSES = (VolumeClass.LOCAL, VolumeClass.BTRFS)


SURVIVING_COPIES = 2
"""The copies of each volume under `survive: server`."""


class VolumeOptions(FrozenModel):
    """The settings that a Compose file declares under a volume's `x-swarmlet` key."""

    replicas: int = Field(default=1, ge=1, le=VOLUME_COPIES_MAX)
    """Number of copies, including the primary."""
    sync_interval_s: float = Field(default=5.0, ge=1)
    max_lag_s: float = Field(default=60.0, ge=0)
    """Failover is automatic only if it loses at most this many seconds of writes. `lease_s` counts as part of them."""
    lease_s: float = Field(default=LEASE_S, ge=LEASE_MIN_S, le=LEASE_S)
    """The longest that a writer may run without the leader's confirmation, and thus the wait before a failover."""
    confirms_writes: bool = True
    """Whether the ingress holds the response to a write until a replica has the volume's data."""
    backup: BackupPolicy | None = None
    is_left_out_of_backups: bool = False
    """Leave this volume out of its stack's backups."""
    has_snapshots: bool = True
    """Whether the volume is part of its stack's snapshots before deployments, and of its points in time."""
    btrfs: bool = False
    size_bytes: int = 0
    """The btrfs quota of its data, without snapshots. 0 means none."""
    snapshot_interval_s: float = Field(default=60.0, ge=2)
    keep_snapshots_s: float = Field(default=24 * 3600.0, ge=0)
    """For how long a btrfs volume keeps its periodic snapshots. 0 takes none."""

    @property
    def is_gated(self) -> bool:
        """Whether these settings ask for the output gate."""
        return self.replicas > 1 and self.confirms_writes

    @property
    def volume_class(self) -> VolumeClass:
        """The class that a managed volume needs for these settings."""
        has_quota = self.size_bytes != 0
        needs_btrfs = self.btrfs or self.replicas > 1 or has_quota
        return VolumeClass.BTRFS if needs_btrfs else VolumeClass.LOCAL


class VolumeRef(FrozenModel):
    """The exact version of a volume that a task or an operation was created for."""

    name: PublicName
    id: VolumeId
    epoch: int


class DataLoss(FrozenModel):
    """The window of writes that a failover may have lost, in Unix time."""

    since: float
    until: float
    former_node: NodeId
    spares_confirmed_writes: bool = False
    """Whether the promoted replica had every write that the ingress had acknowledged."""

    def has_same_cause(self, other: "DataLoss | None") -> bool:
        """Return whether another volume's failover was away from the same node during the same outage."""
        if other is None or other.former_node != self.former_node:
            return False
        return other.since <= self.until and self.since <= other.until


class Delivery(FrozenModel):
    """The result of merging a project's relative directory into its volume. The counts are of files and links."""

    value: PublicName = Field(max_length=64)
    """The id of the uploaded version of the directory that was merged (`workloads.seeds`)."""
    added: int = 0
    updated: int = 0
    deleted: int = 0
    conflicts: tuple[Annotated[PublicLocation, Field(max_length=1024)], ...] = Field(default=(), max_length=100)
    """The first paths that both the project and the service have changed. The volume keeps the service's version."""
    conflict_count: int = 0

    @property
    def outcome(self) -> tuple[str, tuple[str, ...]]:
        """The part of the result that stays the same when the merge is repeated."""
        return self.value, self.conflicts


class Volume(StoredModel, key=VOLUMES + "{name}"):
    """A volume and the node that holds its current data."""

    name: PublicName
    id: VolumeId
    """Distinguishes this volume from earlier and later ones with the same name."""
    stack: StackName
    volume_class: VolumeClass = VolumeClass.LOCAL
    node: NodeId
    """The primary: the node with the writable copy. A network volume has none.

    It stays set when that node is removed, so that the volume is reported as lost instead of being created anew.
    """
    epoch: int = 1
    """Rises whenever the primary changes or the content is replaced. Copies from earlier epochs are never mounted."""
    created_at: float
    is_provisioned: bool = False
    """The primary has created its copy. Until then there is no data, and the volume may be assigned elsewhere."""
    is_initialized: bool = False
    """The services that write to it have been ready at least once.

    A database cannot recover from a copy that was taken before that, during its first start.
    """
    is_empty: bool = False
    """The primary's last measurement found nothing in it. False if it has data, or has not been measured."""
    service: ServiceId = ServiceId("")
    """The service that an anonymous volume belongs to; empty for all other volumes."""
    slot: int = 0
    """The replica index that an anonymous or per-replica volume belongs to; 0 for all other volumes."""
    target: PublicLocation = ""
    """Where an anonymous volume is mounted."""
    path: PublicLocation = ""
    """The host path of a bind mount."""
    driver_options: DriverOptions = Field(default_factory=dict)
    options: VolumeOptions = VolumeOptions()
    replica_nodes: tuple[NodeId, ...] = ()
    """The nodes that should hold a replica, without the primary."""
    synced_replicas: tuple[NodeId, ...] = ()
    """The replica nodes that have every write which the ingress has acknowledged. Only they are promoted unasked."""
    sync_generation: int = 0
    """Counts the primary's changes of `synced_replicas`, so that a delayed one cannot replace a later one."""
    operation: PublicName = ""
    """The id of the operation in progress. A volume takes part in at most one at a time."""
    lock: EncryptedText = ""
    """The token of a migration that is copying the data elsewhere, or has done so. No task may use a locked volume."""
    last_loss: DataLoss | None = None
    restored_divergences: tuple[PublicName, ...] = ()
    """The latest snapshots of diverged data that a user has restored, and is no longer reminded of."""
    delivery: Delivery | None = None
    """The result of the last merge of a project directory into this volume."""
    is_external: bool = False
    """The volume was last declared `external`, or was created by hand and never declared. `volume prune` keeps it."""
    is_adopted: bool = False
    """Its data was copied from elsewhere, and belongs to its services. A deploy delivers only what Git has."""
    host_names: dict[PublicName, PublicLocation] = Field(default_factory=dict)
    """The host names under which replicas wrote to it before its adoption, by the names that they would have now."""

    @property
    def label(self) -> str:
        """Its name without that of its stack, such as `data`, or `web:/cache` for an anonymous volume."""
        if self.service:
            return f"{self.service.removeprefix(f'{self.stack}.')}:{self.target}"
        return self.name.removeprefix(f"{self.stack}_")

    @property
    def ref(self) -> VolumeRef:
        """A reference to the volume at its current epoch."""
        return VolumeRef(name=self.name, id=self.id, epoch=self.epoch)

    def is_mountable_on(self, node: NodeId) -> bool:
        """Return whether tasks on a node may mount the volume: it is the primary, or the volume is a network share."""
        return self.node == node or self.volume_class is VolumeClass.NETWORK


class OperationKind(StrEnum):
    """What a volume operation does."""

    MOVE = "move"
    """Copy the volumes to another node, or to another storage class on the same node, without losing a write."""
    FAILOVER = "failover"
    """Make sure that the writers on the lost primary have stopped, then promote a replica."""
    RESTORE = "restore"
    """Create a volume, or replace its content, from a `RestoreSource`."""
    SNAPSHOT = "snapshot"
    DELETE = "delete"


class OperationStep(StrEnum):
    """The steps of a volume operation, in order. An operation skips those that it does not need."""

    PREPARING = "preparing"
    """Data is being copied while tasks run."""
    CAPTURING = "capturing"
    """The writers of a set of snapshots are frozen for a moment, and the last changes are copied."""
    STOPPING = "stopping"
    """The tasks that mount the volumes are being stopped or fenced."""
    FINALIZING = "finalizing"
    """No task runs. The last changes are being copied and verified."""
    DONE = "done"
    FAILED = "failed"
    """The volumes are as they were before the operation."""


class RestoreSourceKind(StrEnum):
    """Where a restore takes its data from."""

    EMPTY = "empty"
    UPLOAD = "upload"
    SNAPSHOT = "snapshot"
    BACKUP = "backup"
    CONVERSION = "conversion"
    """The volume's own database, in the format of another major version. It is read once the tasks have stopped."""


class RestoreSource(FrozenModel):
    """The data that a restore puts into its volumes."""

    kind: RestoreSourceKind
    names: dict[PublicName, PublicName] = Field(default_factory=dict)
    """By volume: the name of its snapshot, or the id of its backup."""
    records: dict[PublicName, PublicName] = Field(default_factory=dict)
    """By volume: the name of the `VolumeBackups` record that lists its backup."""
    policies: dict[PublicName, BackupPolicy] = Field(default_factory=dict)
    """By volume, for a dump that is restored under another name: the policy that says how to load it."""
    is_compared: bool = False
    """The restore fails unless the files match the backup's manifest."""
    node: NodeId = NO_NODE
    """The node that holds the snapshots. Snapshots stay where they were taken when a volume moves."""
    origins: dict[PublicName, VolumeRef] = Field(default_factory=dict)
    """By volume, if it is filled from another volume's snapshot, as in a clone: that volume."""


class VolumeOperation(StoredModel, key=VOLUME_OPERATIONS + "{id}"):
    """A resumable change to a group of volumes, which succeeds or fails for all of them."""

    id: PublicName
    kind: OperationKind
    stack: StackName
    volumes: tuple[VolumeRef, ...]
    """The volumes at their epochs before the operation. A volume that the operation creates has epoch 0."""
    source: NodeId = NO_NODE
    target: NodeId = NO_NODE
    step: OperationStep = OperationStep.PREPARING
    restore_from: RestoreSource | None = None
    snapshot: PublicName = ""
    """The name of the snapshot to take."""
    set_id: PublicName = ""
    """Shared by the operations, one per node, that take their snapshots at one instant, and by those snapshots."""
    set_nodes: tuple[NodeId, ...] = ()
    """The nodes of those operations, sorted."""
    is_forced: bool = False
    """An operator requested this failover, and accepts any loss of writes."""
    is_joint: bool = False
    """The operation is advanced together with others by the code that started it, so that all commit or none does."""
    adopted: dict[PublicName, int] = Field(default_factory=dict)
    """The volumes for which a failover uses the data that the target node already has, each with that data's epoch."""
    converts_on_target: bool = False
    """This move to another node also converts its volumes to btrfs, as a move within one node always does."""
    reason: EncryptedText = ""
    error: EncryptedText = ""
    is_cancelled: bool = False
    """Whether it failed only because it was cancelled."""
    started_at: float
    step_since: float

    @property
    def blocks_tasks(self) -> bool:
        """Whether the tasks that mount the volumes must stop, and no new ones may start."""
        return self.step in (OperationStep.STOPPING, OperationStep.FINALIZING)

    @property
    def converts_to_btrfs(self) -> bool:
        """Whether it is a move after which its plain volumes are btrfs volumes."""
        return self.kind is OperationKind.MOVE and (self.converts_on_target or self.source == self.target)

    @property
    def converts_database(self) -> bool:
        """Whether it is a restore from the volume's own data, which takes the steps of a move from STOPPING on."""
        return self.restore_from is not None and self.restore_from.kind is RestoreSourceKind.CONVERSION

    @property
    def is_finished(self) -> bool:
        """Whether the operation has succeeded or failed."""
        return self.step in (OperationStep.DONE, OperationStep.FAILED)

    def next_ref(self, ref: VolumeRef) -> VolumeRef:
        """Return one of the operation's volumes at the epoch that a move, failover or restore commits."""
        # A failover may adopt data that the target node already has. The new epoch must exceed that data's epoch too.
        adopted_epoch = self.adopted.get(ref.name, 0)
        return VolumeRef(name=ref.name, id=ref.id, epoch=max(ref.epoch, adopted_epoch) + 1)


class CopyRole(StrEnum):
    """The state of a volume's copy on one node."""

    PRIMARY = "primary"
    REPLICA = "replica"
    """A complete, read-only and synced snapshot of the primary."""
    INCOMING = "incoming"
    """A copy that an operation is still filling, or that is waiting for the operation to commit."""
    STALE = "stale"
    """Snapshots, or data that is not the committed primary. It is never mounted."""
    MISSING = "missing"
    """The node should hold the primary but does not."""


class SnapshotInfo(FrozenModel):
    """A named, read-only snapshot on a node."""

    name: PublicName
    created_at: float
    epoch: int
    set_id: PublicName = ""
    """The same for the snapshots that are from one instant, also across nodes."""
    may_lack_writes: bool = False
    """Whether a running database has failed to write its memory to disk for it."""


class RepositoryStall(FrozenModel):
    """A backup repository that has stopped serving a node."""

    repository: PublicName
    since: float = Field(ge=0, le=2**40)
    """The Unix time of the first request that it has not served."""
    cause: PublicReport = ""
    """The error of the last request. Empty if there was no response at all."""


class CopyReport(FrozenModel):
    """A node's gossiped report on its copy of a volume."""

    role: CopyRole
    epoch: int = 0
    has_data: bool = False
    """The node has files of that epoch that tasks have mounted, not only snapshots or a replica."""
    used_bytes: int | None = None
    """None until measured. Refreshed rarely."""
    is_empty: bool | None = None
    """Whether that measurement found no file or directory in it; None until measured."""
    free_bytes: int | None = None
    """Free space of the file system that holds the copy."""
    capacity_bytes: int | None = None
    free_inodes: int | None = Field(default=None, ge=0, lt=2**63)
    """Reported only while the file system is short of inodes, like the next two."""
    capacity_inodes: int | None = Field(default=None, ge=0, lt=2**64)
    file_count: int | None = Field(default=None, ge=0, lt=2**63)
    """The inodes that the copy takes, without its snapshots."""
    stall: RepositoryStall | None = None
    """Set while the backup or the restore of this copy waits for its repository."""
    synced_at: float = 0.0
    """For a replica: when the primary took the newest snapshot that this node has of all volumes in the group.

    While replication works, this Unix time is refreshed only every third of `max_lag_s`.
    """
    sync_sequence: int = Field(default=0, ge=0, lt=2**63)
    """The number of that snapshot, by which replicas are compared; 0 if unknown."""
    have_writers_started: bool = False
    """For the primary of a volume that is not initialized yet: its writers have become ready."""
    snapshots: tuple[SnapshotInfo, ...] = ()
    points: tuple[int, ...] = ()
    """The Unix times of the periodic snapshots, which `snapshots` leaves out to keep the report small."""
    operation: PublicName = ""
    """The operation that the remaining fields describe."""
    completed_step: OperationStep | None = None
    copied_bytes: int = 0
    total_bytes: int = 0
    replica_age_s: float | None = None
    """On the target of a failover: an upper bound on its replica's age when the old writers were stopped, if known."""
    error: PublicReport = ""
    """Why the node has given up the operation, or else why the copy is unusable or not replicated."""


def compute_reserve_bytes(capacity_bytes: int) -> int:
    """Return the free space of a disk that copies, snapshots and clones must leave to the services."""
    return int(min(max(RESERVE_SHARE * capacity_bytes, RESERVE_BYTES_MIN), RESERVE_BYTES_MAX))


def is_short_of_space(free_bytes: int, capacity_bytes: int) -> bool:
    """Return whether old snapshots must go from a disk."""
    return free_bytes < SHORT_OF_SPACE_RESERVES * compute_reserve_bytes(capacity_bytes)
