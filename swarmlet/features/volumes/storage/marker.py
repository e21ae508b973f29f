"""The marker: the state file that lists a node's versions (trees) of one volume, with the copy's role and epoch.

A copy consists of trees, which are directories or btrfs subvolumes. Trees are never renamed. The marker gives each its
purpose, so every change of state is one atomic file replacement.

Invariants:
- A tree is recorded before it is created, and marked complete only after it is synced to disk.
- Only trees that the marker lists as trash are deleted.
- The epoch never decreases.
"""

from collections.abc import Collection
from enum import StrEnum
from typing import Self

from pydantic import Field

from swarmlet.features.volumes.errors import CopyMismatch, CopyMissing
from swarmlet.model.frozen import FieldOf, FrozenModel
from swarmlet.model.ids import VolumeId
from swarmlet.model.snapshot_names import name_diverged_data, name_replaced_data
from swarmlet.model.volumes import CopyRole, VolumeRef

SYNC_SNAPSHOTS_KEPT = 2
"""The older of the two is the base of the next transfer if the acknowledgement of the newer one was lost."""


class TreeKind(StrEnum):
    """The purpose of a tree."""

    DATA = "data"
    INCOMING = "incoming"
    SNAPSHOT = "snapshot"
    SYNC = "sync"
    """A snapshot for replication: taken on the primary, or received on a replica."""
    TRASH = "trash"


class Tree(FrozenModel):
    """One version of a volume's files."""

    directory: str
    kind: TreeKind
    is_btrfs: bool
    confined_to: str = ""
    """For a plain tree of a clone or test restore: the id of the limited file system that holds it."""
    name: str = ""
    """The name of a snapshot, or the operation that fills an incoming copy. Sync snapshots match across nodes by it."""
    epoch: int = 0
    sequence: int = 0
    """Orders the sync snapshots of one epoch, independently of clocks."""
    created_at: float = 0.0
    is_complete: bool = False
    set_id: str = ""
    """An ID that is shared by the snapshots which were taken of a placement group's volumes at one instant."""
    warning: str = ""
    """Why a snapshot may lack writes that a service has acknowledged."""
    pause_s: float = 0.0
    """For how long the writers were frozen for a snapshot."""
    is_mirror: bool = False
    """The tree is a plain snapshot that no task has ever mounted, so later snapshots may share its files."""
    is_from_replica: bool = False
    """The tree was cloned from a sync snapshot, so the sync snapshots remain valid bases for incremental transfers."""


class Marker(FrozenModel):
    """The state of a volume's copy on this node."""

    id: VolumeId
    name: str = ""
    epoch: int = 0
    role: CopyRole = CopyRole.INCOMING
    trees: tuple[Tree, ...] = ()
    acknowledged: dict[str, str] = Field(default_factory=dict)
    """The newest sync snapshot that each replica node has confirmed."""
    offered: dict[str, str] = Field(default_factory=dict)
    """The sync snapshot that each replica node is fetching, or will fetch after the rest of the group."""

    @property
    def sync_snapshots(self) -> list[Tree]:
        """The complete sync snapshots, oldest first."""
        complete = (tree for tree in self.trees if tree.kind is TreeKind.SYNC and tree.is_complete)
        return sorted(complete, key=lambda tree: (tree.epoch, tree.sequence))

    @property
    def mirror_base(self) -> Tree | None:
        """The newest snapshot with which a new snapshot of plain data can share files."""
        mirrors = [tree for tree in self.trees if tree.kind is TreeKind.SNAPSHOT and tree.is_mirror]
        data = self.find(TreeKind.DATA)
        file_system = data.confined_to if data else ""
        complete = [tree for tree in mirrors if tree.is_complete and tree.confined_to == file_system]
        return max(complete, key=lambda tree: tree.created_at, default=None)

    def find(self, kind: TreeKind, name: str | None = None) -> Tree | None:
        """Return the tree of a kind, and with a name if one is given."""
        for tree in self.trees:
            if tree.kind is kind and (name is None or tree.name == name):
                return tree
        return None

    def is_primary_at(self, epoch: int) -> bool:
        """Return whether this is the primary copy of an epoch."""
        return self.role is CopyRole.PRIMARY and self.epoch == epoch

    def require_data(self, ref: VolumeRef, *, may_be_sealed: bool = False) -> Tree:
        """Return the live data if it has the epoch of `ref`. Raises `CopyMissing` or `CopyMismatch`.

        `may_be_sealed` also accepts a former primary that has been sealed, which means that it can no longer be
        mounted.
        """
        data = self.find(TreeKind.DATA)
        if data is None:
            raise CopyMissing(f"volume {ref.name} has no data on this node: see 'swarmlet volume inspect {ref.name}'")
        if self.epoch != ref.epoch or not (may_be_sealed or self.role is CopyRole.PRIMARY):
            raise self.mismatch(ref)
        return data

    def require_snapshot(self, name: str) -> Tree:
        """Return a complete snapshot. Raises `CopyMissing`."""
        tree = self.find(TreeKind.SNAPSHOT, name)
        if tree is None or not tree.is_complete:
            raise CopyMissing(f"volume {self.name or self.id} has no snapshot {name!r} on this node")
        return tree

    def require_incoming(self, operation: str) -> Tree:
        """Return the incoming copy of an operation. Raises `CopyMissing`."""
        tree = self.find(TreeKind.INCOMING, operation)
        if tree is None:
            raise CopyMissing(f"volume {self.name or self.id} has no incoming copy of operation {operation} here")
        return tree

    def mismatch(self, ref: VolumeRef) -> CopyMismatch:
        """Build the error for a request that does not fit this copy."""
        return CopyMismatch(
            f"this node's copy of volume {ref.name} is {self.role} at epoch {self.epoch}, which does not fit a request "
            f"for epoch {ref.epoch}: see 'swarmlet volume inspect {ref.name}'"
        )

    def changed(self, **changes: FieldOf[Self]) -> Self:
        """Return a marker with other field values."""
        return self.model_copy(update=changes)

    def with_tree(self, tree: Tree, **changes: FieldOf[Tree]) -> Self:
        """Return a marker with the tree added, or replaced if one has the same directory.

        `changes` apply to the tree.
        """
        others = (other for other in self.trees if other.directory != tree.directory)
        return self.changed(trees=(*others, tree.model_copy(update=changes)))

    def with_completed(self, tree: Tree, **changes: FieldOf[Tree]) -> Self:
        """Mark a tree as complete. Raises `CopyMissing` if it was discarded while it was being filled."""
        if tree not in self.trees:
            raise CopyMissing(f"the new copy of volume {self.name or self.id} was discarded while it was being written")
        return self.with_tree(tree, is_complete=True, **changes)

    def without(self, *trees: Tree | None) -> Self:
        """Return a marker in which the given trees are trash, to be deleted later. None is ignored."""
        marker = self
        for tree in filter(None, trees):
            marker = marker.with_tree(tree, kind=TreeKind.TRASH)
        return marker

    def with_snapshot_of(self, tree: Tree | None, name: str, now: float, set_id: str = "") -> Self:
        """Turn a tree into a snapshot, with a suffix if the name is taken."""
        if tree is None:
            return self
        if self.find(TreeKind.SNAPSHOT, name):
            name = f"{name}-{tree.directory}"
        return self.with_tree(tree, kind=TreeKind.SNAPSHOT, name=name, created_at=now, set_id=set_id)

    def with_diverged_data(self, written_at: float, set_id: str = "") -> Self:
        """Turn the live data of a former primary, if any, into a snapshot that is dated by its last write."""
        name = name_diverged_data(self.epoch)
        return self.with_snapshot_of(self.find(TreeKind.DATA), name, written_at, set_id)

    def with_primary(self, ref: VolumeRef, tree: Tree, now: float) -> Self:
        """Make a complete tree the live data of a new epoch, and keep the previous data as a snapshot."""
        if ref.epoch <= self.epoch:
            raise self.mismatch(ref)
        # An incoming tree is named after its operation. With that name as their set id, the snapshots of all volumes
        # that the operation replaces are restored together.
        snapshot_name = name_replaced_data(ref.epoch)
        marker = self.with_snapshot_of(self.find(TreeKind.DATA), snapshot_name, now, set_id=tree.name)
        marker = marker.with_completed(tree, kind=TreeKind.DATA, name="", epoch=ref.epoch)
        # The sync snapshots can be the bases of incremental transfers only if the new data descends from them.
        if not tree.is_from_replica:
            marker = marker.without(*marker.sync_snapshots)
        return marker.changed(name=ref.name, epoch=ref.epoch, role=CopyRole.PRIMARY, acknowledged={})

    def check_accepts_replica(self, ref: VolumeRef) -> None:
        """Raise `CopyMismatch` unless this copy may receive a snapshot from the primary of `ref`'s epoch.

        It may not if it is the primary itself, knows a later epoch, or has the live data of that same epoch.
        """
        has_data_of_same_epoch = self.find(TreeKind.DATA) is not None and ref.epoch == self.epoch
        if self.role is CopyRole.PRIMARY or ref.epoch < self.epoch or has_data_of_same_epoch:
            raise self.mismatch(ref)

    def with_replica(self, ref: VolumeRef, tree: Tree, written_at: float, group_snapshot_name: str = "") -> Self:
        """Record a received snapshot as the replica, and keep the data of a former primary as a snapshot.

        Old sync snapshots become trash, except for `group_snapshot_name`. That is the newest snapshot that all volumes
        of the placement group have, which a failover would promote. `written_at` dates the former primary's data.
        """
        self.check_accepts_replica(ref)
        same_name = [other for other in self.sync_snapshots if other.name == tree.name]
        marker = self.without(*same_name)
        marker = marker.with_diverged_data(written_at)
        marker = marker.with_completed(tree).changed(epoch=ref.epoch, role=CopyRole.REPLICA, acknowledged={})
        outdated = [old for old in marker.sync_snapshots[:-SYNC_SNAPSHOTS_KEPT] if old.name != group_snapshot_name]
        return marker.without(*outdated)

    def pruned_for(self, replica_nodes: Collection[str]) -> Self:
        """Discard the primary's sync snapshots that no replica needs as the parent of its next transfer."""
        acknowledged = {node: name for node, name in self.acknowledged.items() if node in replica_nodes}
        offered = {node: name for node, name in self.offered.items() if node in replica_nodes}
        needed_names = {*acknowledged.values(), *offered.values()}
        # A replica that has confirmed nothing in this epoch may still have a snapshot of an earlier epoch, which can be
        # the base of an incremental transfer.
        if len(acknowledged) < len(replica_nodes):
            from_earlier_epochs = [tree for tree in self.sync_snapshots if tree.epoch < self.epoch]
            needed_names.update(tree.name for tree in from_earlier_epochs[-SYNC_SNAPSHOTS_KEPT:])

        older = self.sync_snapshots[:-SYNC_SNAPSHOTS_KEPT]
        marker = self
        for tree in older:
            if tree.name not in needed_names:
                marker = marker.without(tree)
        return marker.changed(acknowledged=acknowledged, offered=offered)
