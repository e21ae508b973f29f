"""The store's description of a copy. It does no I/O, so that pure cores can take it as input."""

from collections.abc import Iterable
from dataclasses import dataclass

from swarmlet.model.ids import VolumeId
from swarmlet.model.volumes import CopyRole, SnapshotInfo, VolumeClass

CREATE = "create"
"""The operation name under which `VolumeStore.create` fills its incoming copy."""


@dataclass(frozen=True)
class Incoming:
    """A copy that an operation is filling."""

    operation: str
    epoch: int
    is_complete: bool
    """The copy is verified and synced to disk, so it can be activated as the primary."""


@dataclass(frozen=True)
class SyncSnapshot:
    """A complete snapshot for replication. Snapshots that a placement group took together share one name."""

    name: str
    epoch: int
    created_at: float
    """By the primary's clock."""
    sequence: int = 0
    """Counts the primary's snapshots of the volume, so it orders them even if that clock was set back."""


@dataclass(frozen=True)
class Copy:
    """The data, snapshots and role that this node's disk has for one volume."""

    id: VolumeId
    name: str
    role: CopyRole
    """INCOMING only if the node has no other copy. MISSING if the marker or the files are unusable; see `error`."""
    epoch: int = 0
    """The volume's epoch that this copy belongs to. It rises when the primary changes or the content is replaced."""
    volume_class: VolumeClass = VolumeClass.LOCAL
    has_data: bool = False
    """The copy has files that are or were mounted, and not only snapshots or a replica."""
    sync_snapshots: tuple[SyncSnapshot, ...] = ()
    """Oldest first."""
    snapshots: tuple[SnapshotInfo, ...] = ()
    partial_snapshots: tuple[str, ...] = ()
    """The names of snapshots that were begun but not completed."""
    incoming: Incoming | None = None
    error: str = ""


def find_common_snapshot(copy: Copy | None, group: Iterable[Copy | None]) -> SyncSnapshot | None:
    """Return a copy's newest sync snapshot that all replicas of its placement group have too.

    A failover may promote only that snapshot, so that all volumes of the group are from the same instant.
    """
    replicas = [member for member in group if member and member.role is CopyRole.REPLICA]
    own_snapshots = copy.sync_snapshots if copy else ()
    common_names = {snapshot.name for snapshot in own_snapshots}
    for replica in replicas:
        common_names &= {snapshot.name for snapshot in replica.sync_snapshots}

    for snapshot in reversed(own_snapshots):
        if snapshot.name in common_names:
            return snapshot
    return None
