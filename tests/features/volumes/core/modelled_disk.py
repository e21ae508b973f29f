"""A model of one volume's copy in a `VolumeStore`. Files are a tuple of write ids; refusals match the real store's."""

from dataclasses import dataclass, field

from swarmlet.features.volumes.errors import StorageError
from swarmlet.features.volumes.storage.copies import Copy, Incoming, SyncSnapshot
from swarmlet.features.volumes.storage.marker import SYNC_SNAPSHOTS_KEPT
from swarmlet.model.ids import VolumeId
from swarmlet.model.volumes import CopyRole, SnapshotInfo

Files = tuple[int, ...]


@dataclass
class ModelledCopy:
    id: VolumeId
    epoch: int = 0
    role: CopyRole = CopyRole.INCOMING
    data: Files | None = None
    incoming: Incoming | None = None
    incoming_files: Files = ()
    replicas: dict[SyncSnapshot, Files] = field(default_factory=dict)
    snapshots: dict[str, Files] = field(default_factory=dict)
    snapshot_sets: dict[str, str] = field(default_factory=dict)
    partial_snapshots: set[str] = field(default_factory=set)

    def describe(self) -> Copy | None:
        if self.data is None and not (self.incoming or self.replicas or self.snapshots or self.partial_snapshots):
            self.epoch, self.role = 0, CopyRole.INCOMING  # the marker goes with the last tree
            return None
        return Copy(
            self.id,
            self.id,
            self.role,
            self.epoch,
            has_data=self.data is not None,
            sync_snapshots=tuple(self.replicas),
            snapshots=tuple(
                SnapshotInfo(name=name, created_at=1, epoch=0, set_id=self.snapshot_sets.get(name, ""))
                for name in self.snapshots
            ),
            partial_snapshots=tuple(sorted(self.partial_snapshots)),
            incoming=self.incoming,
        )

    def is_primary_at(self, epoch: int) -> bool:
        return self.role is CopyRole.PRIMARY and self.epoch == epoch

    def read(self, epoch: int) -> Files:
        if self.data is None or self.epoch != epoch:
            raise StorageError("no data of that epoch")
        return self.data

    def begin_incoming(self, epoch: int, operation: str) -> None:
        if epoch <= self.epoch:
            raise StorageError("the copy is newer")
        if self.incoming is None or self.incoming.operation != operation:
            self.incoming, self.incoming_files = Incoming(operation, epoch, is_complete=False), ()

    def complete_incoming(self, files: Files) -> None:
        assert self.incoming is not None
        if not self.incoming.is_complete:
            self.incoming = Incoming(self.incoming.operation, self.incoming.epoch, is_complete=True)
            self.incoming_files = files

    def stage_replica(self, epoch: int, operation: str, snapshot: SyncSnapshot | None) -> None:
        self.begin_incoming(epoch, operation)
        if self.role is not CopyRole.REPLICA or snapshot is None:
            raise StorageError("no complete replica")
        self.complete_incoming(self.replicas[snapshot])

    def activate(self, epoch: int) -> None:
        if self.incoming is None or not self.incoming.is_complete or self.incoming.epoch != epoch:
            raise StorageError("no complete copy")
        self.keep_data(f"before-epoch-{epoch}", self.incoming.operation)
        self.data, self.incoming, self.epoch, self.role = self.incoming_files, None, epoch, CopyRole.PRIMARY

    def receive_replica(self, snapshot: SyncSnapshot, files: Files, keep: SyncSnapshot | None) -> None:
        epoch = snapshot.epoch
        if self.role is CopyRole.PRIMARY or epoch < self.epoch or (self.data is not None and epoch == self.epoch):
            raise StorageError("the copy does not accept a replica")
        self.keep_data(f"diverged-epoch-{self.epoch}")
        replicas = {**self.replicas, snapshot: files}
        ordered = sorted(replicas, key=lambda held: (held.epoch, int(held.name)))
        self.replicas = {held: replicas[held] for held in ordered if held in (*ordered[-SYNC_SNAPSHOTS_KEPT:], keep)}
        self.epoch, self.role = epoch, CopyRole.REPLICA

    def keep_data(self, name: str, set_id: str = "") -> None:
        if self.data is not None:
            self.snapshots[name], self.data, self.role = self.data, None, CopyRole.STALE
            self.snapshot_sets[name] = set_id

    def discard_replica(self) -> None:
        self.replicas = {}
        self.role = CopyRole.STALE if self.role is CopyRole.REPLICA else self.role
