"""Replication of a btrfs volume: the primary takes "sync" snapshots, and sends them to replicas with `btrfs send`.

The receiver lists its snapshots, and the sender picks the newest one that both have as the parent. Each stream is
received into a new tree, which counts only once the marker says so: a cut stream leaves something that looks like a
snapshot (https://github.com/digint/btrbk/issues/161). Older snapshots are discarded in the same marker update, so a
replica always has a complete one (https://github.com/longhorn/longhorn/issues/7425).

The volumes of a placement group take their snapshots together, under one name, while their writers are frozen.

A named snapshot is sent as its difference from a sync snapshot that both sides have, so it takes little space there.
"""

import secrets
from collections.abc import Callable, Collection, Mapping
from contextlib import ExitStack
from functools import partial
from typing import NamedTuple, Protocol

from pydantic import Field

from swarmlet._util import strict_paths
from swarmlet._util.channel import run_all, run_with_background
from swarmlet.features.volumes.copying import Progress, check_space, ignore_progress, watch_space
from swarmlet.features.volumes.errors import CopyMissing, StorageError, TransferFailed
from swarmlet.features.volumes.storage.disk import Disk, new_tree
from swarmlet.features.volumes.storage.freezing import Freeze
from swarmlet.features.volumes.storage.link import Link
from swarmlet.features.volumes.storage.marker import Marker, Tree, TreeKind
from swarmlet.features.volumes.storage.rsync import Status
from swarmlet.model.frozen import FrozenModel
from swarmlet.model.ids import NodeId, VolumeId
from swarmlet.model.volumes import VolumeRef

FREEZE_LIMIT_S = 30.0
WARNING_CHARACTERS_MAX = 2000


class Inventory(FrozenModel):
    """The names of the receiver's sync snapshots."""

    names: tuple[str, ...]


class SyncOffer(FrozenModel):
    """The snapshot that the sender is about to send."""

    name: str = Field(max_length=64)
    epoch: int
    sequence: int = Field(ge=0, lt=1 << 63)
    created_at: float = Field(allow_inf_nan=False)
    parent: str
    """The snapshot that both sides have, from which only the difference is sent. Empty for a full copy."""
    waited_s: float = Field(default=0.0, ge=0, allow_inf_nan=False)
    """How long after the request the sender has begun to take the snapshot, at least."""


class SentRound(Protocol):
    """A round for which responses wait."""

    waited_s: float

    async def wait_until_complete(self) -> None:
        """Wait until the replica may keep the snapshots."""

    def record_receipt(self, ref: VolumeRef) -> None:
        """Note that the replica has stored one volume's snapshot."""


class NamedOffer(FrozenModel):
    """The named snapshot that the sender is about to send."""

    created_at: float = Field(allow_inf_nan=False)
    set_id: str = Field(max_length=64)
    warning: str = Field(max_length=WARNING_CHARACTERS_MAX)


class _PendingSnapshot(NamedTuple):
    """A sync snapshot that is recorded in the volume's marker file, but is not complete yet."""

    ref: VolumeRef
    live_data: Tree
    snapshot: Tree


class Replicator:
    """Takes, sends and receives the sync snapshots of a node's volumes."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._needs_full_copy: set[VolumeId] = set()
        """The volumes whose last incremental transfer could not be applied on this node."""

    async def take_snapshots(self, group: Mapping[VolumeRef, Collection[NodeId]], node: NodeId, freeze: Freeze) -> str:
        """Snapshot all volumes of a group at one instant for the replica on `node`, and return the snapshots' name.

        `group` maps each volume to all its replica nodes. Older snapshots that no replica needs are discarded.
        """
        name = secrets.token_hex(6)
        pending = list[_PendingSnapshot]()

        async def take_btrfs_snapshots() -> None:
            await run_all(*(self._disk.clone(ref.id, live_data, snapshot) for ref, live_data, snapshot in pending))

        def mark_complete(ref: VolumeRef, snapshot: Tree, marker: Marker) -> Marker:
            marker.require_data(ref, may_be_sealed=True)  # raises if the data has been replaced meanwhile
            # Recording the snapshot as offered to the node protects it from pruning until the node has fetched it.
            marker = marker.with_completed(snapshot).changed(offered={**marker.offered, node: name})
            return marker.pruned_for(group[ref])

        with ExitStack() as in_use:
            for ref in group:
                pending.append(await self._begin_snapshot(ref, name, in_use))

            # One btrfs snapshot is like a power cut. Several are from one instant only if their writers are frozen.
            if len(pending) == 1:
                await take_btrfs_snapshots()
            else:
                # Flushing the file system, which all the volumes share, leaves little to write during the freeze.
                first = pending[0]
                await self._disk.helper.run("sync", tree=self._disk.locate(first.ref.id, first.live_data))
                await freeze(take_btrfs_snapshots, FREEZE_LIMIT_S)

            for ref, _, snapshot in pending:
                await self._disk.update(ref.id, partial(mark_complete, ref, snapshot))
        return name

    async def _begin_snapshot(self, ref: VolumeRef, name: str, in_use: ExitStack) -> _PendingSnapshot:
        """Record a new sync snapshot in the marker. `in_use` keeps it and the live data from being deleted."""
        marker = await self._disk.read(ref.id)
        data = marker.require_data(ref, may_be_sealed=True)
        if not data.is_btrfs:
            raise StorageError(f"volume {ref.name} is not stored on btrfs, so it cannot be replicated")
        # Delete discarded snapshots first, because a full pool has no space for another one.
        await self._disk.tidy(ref.id)
        await self._disk.require_files(ref.id, data)

        sequence = max((tree.sequence for tree in marker.sync_snapshots), default=0) + 1
        tree = new_tree(TreeKind.SYNC, is_btrfs=True, name=name, epoch=ref.epoch, sequence=sequence)
        in_use.enter_context(self._disk.using(data, tree))
        await self._disk.update(ref.id, lambda marker: marker.with_tree(tree))
        return _PendingSnapshot(ref, data, tree)

    async def send(
        self,
        ref: VolumeRef,
        link: Link,
        replica_node: NodeId,
        name: str,
        progress: Progress,
        round_: SentRound | None = None,
    ) -> None:
        """Send the named sync snapshot to a replica, and record the replica's acknowledgement."""
        inventory = await link.receive(Inventory)
        marker = await self._disk.read(ref.id)
        marker.require_data(ref, may_be_sealed=True)
        snapshots = marker.sync_snapshots
        tree = next((tree for tree in snapshots if (tree.name, tree.epoch) == (name, ref.epoch)), None)
        if tree is None:
            raise CopyMissing(f"volume {ref.name} has no such snapshot to replicate")

        # The parent is the newest snapshot that the replica has too. Only the difference from it is sent.
        parent = next((other for other in reversed(snapshots) if other.name in inventory.names), None)
        with self._disk.using(tree, parent):
            await self._disk.require_files(ref.id, tree)
            fields = tree.model_dump(include={"name", "epoch", "sequence", "created_at"})
            waited_s = round_.waited_s if round_ else 0.0
            await link.send(SyncOffer(**fields, parent=parent.name if parent else "", waited_s=waited_s))
            # If the parent is the requested snapshot itself, the replica has it already.
            if parent != tree:
                snapshot_location = self._disk.locate(ref.id, tree)
                parent_location = parent and self._disk.locate(ref.id, parent)
                async with self._disk.helper.start("btrfs-send", tree=snapshot_location, parent=parent_location) as job:
                    before_end = round_.wait_until_complete if round_ else None
                    await link.pump(job, _make_byte_counter(progress), before_end=before_end)

            if not (await link.receive(Status)).is_complete:
                raise TransferFailed("the other node did not confirm the transfer")
            if round_:
                round_.record_receipt(ref)
            await self._disk.update(
                ref.id, lambda marker: marker.changed(acknowledged={**marker.acknowledged, replica_node: tree.name})
            )

    async def receive(self, ref: VolumeRef, link: Link, group_snapshot_name: str, progress: Progress) -> SyncOffer:
        """Receive a sync snapshot from the primary, and return its description.

        `group_snapshot_name` is the newest snapshot that all volumes of the group have, which must not be discarded.
        """
        marker = await self._disk.read(ref.id)
        marker.check_accepts_replica(ref)
        snapshots = await link.keep_alive(self._prepare_to_receive(ref.id, marker))
        written_at = await link.keep_alive(self._disk.find_last_write(marker))
        with self._disk.using(*snapshots):
            # Listing no snapshots makes the primary send a full copy.
            names = () if ref.id in self._needs_full_copy else tuple(tree.name for tree in snapshots)
            await link.send(Inventory(names=names))
            offer = await link.receive(SyncOffer)
            if offer.epoch != ref.epoch or offer.parent not in ("", *names):
                raise TransferFailed(f"the other node offered a snapshot that does not fit volume {ref.name}")
            # Equal names mean that this node has the snapshot already, so no data follows.
            if offer.name != offer.parent:
                await self._receive_snapshot(ref, link, offer, group_snapshot_name, written_at, progress)
        await link.send(Status(is_complete=True))
        return offer

    async def send_named(self, ref: VolumeRef, link: Link, name: str) -> None:
        """Send a named snapshot of the current epoch to a replica."""
        inventory = await link.receive(Inventory)
        marker = await self._disk.read(ref.id)
        tree = marker.require_snapshot(name)
        # Within one epoch, both are snapshots of the same subvolume. btrfs matches files by their inode numbers, which
        # could confuse the files of different subvolumes.
        parents = [sync for sync in marker.sync_snapshots if sync.name in inventory.names and sync.epoch == tree.epoch]
        if tree.epoch != ref.epoch or not parents:
            raise CopyMissing(f"the replica of volume {ref.name} has no base for the snapshot {name!r}")

        with self._disk.using(tree, parents[-1]):
            await self._disk.require_files(ref.id, tree)
            warning = tree.warning[:WARNING_CHARACTERS_MAX]
            await link.send(NamedOffer(created_at=tree.created_at, set_id=tree.set_id, warning=warning))
            locations = {"tree": self._disk.locate(ref.id, tree), "parent": self._disk.locate(ref.id, parents[-1])}
            async with self._disk.helper.start("btrfs-send", **locations) as job:
                await link.pump(job, _make_byte_counter(ignore_progress))
        await link.receive(Status)

    async def receive_named(self, ref: VolumeRef, link: Link, name: str) -> None:
        """Receive a named snapshot from the primary. It replaces an earlier one of that name."""
        marker = await self._disk.read(ref.id)
        marker.check_accepts_replica(ref)
        snapshots = await link.keep_alive(self._prepare_to_receive(ref.id, marker))
        with self._disk.using(*snapshots):
            await link.send(Inventory(names=tuple(tree.name for tree in snapshots)))
            offer = await link.receive(NamedOffer)
            # It is an incomplete sync snapshot until it has arrived, so that the remains of a cut stream are deleted.
            tree = new_tree(TreeKind.SYNC, is_btrfs=True, name=name, epoch=ref.epoch, **offer.model_dump())

            def record(marker: Marker) -> Marker:
                marker.check_accepts_replica(ref)
                marker = marker.without(marker.find(TreeKind.SNAPSHOT, name))
                return marker.with_completed(tree, kind=TreeKind.SNAPSHOT)

            await self._receive_tree(ref, link, tree, record, ignore_progress)
        await link.send(Status(is_complete=True))

    async def _prepare_to_receive(self, volume: VolumeId, marker: Marker) -> list[Tree]:
        """Mount the pool, delete the remains of failed transfers, and return the sync snapshots whose files exist."""
        await self._disk.call(partial(self._disk.directory.mkdir, 0o700, parents=True, exist_ok=True))
        await self._disk.mount_pool(may_create=True)
        await self._disk.tidy(volume)
        existing = []
        for tree in marker.sync_snapshots:
            if await self._disk.call(strict_paths.is_dir, self._disk.path_of(volume, tree)):
                existing.append(tree)
        return existing

    async def _receive_snapshot(
        self,
        ref: VolumeRef,
        link: Link,
        offer: SyncOffer,
        group_snapshot_name: str,
        written_at: float,
        progress: Progress,
    ) -> None:
        """Receive a sync snapshot, and record it as the volume's replica. `written_at` dates replaced data."""
        tree = new_tree(TreeKind.SYNC, is_btrfs=True, **offer.model_dump(exclude={"parent", "waited_s"}))

        def record(marker: Marker) -> Marker:
            return marker.with_replica(ref, tree, written_at, group_snapshot_name)

        try:
            await self._receive_tree(ref, link, tree, record, progress)
        except StorageError as error:
            # These errors of `btrfs receive` mean that it cannot find data to which the incremental stream refers.
            if "parent subvol" in str(error) or "clone" in str(error):
                self._needs_full_copy.add(ref.id)  # the same increment would fail again
            raise
        self._needs_full_copy.discard(ref.id)

    async def _receive_tree(
        self, ref: VolumeRef, link: Link, tree: Tree, record: Callable[[Marker], Marker], progress: Progress
    ) -> None:
        """Receive a `btrfs send` stream into a new tree, verify it, and then apply `record` to the marker."""
        location = self._disk.locate(ref.id, tree)
        pool = self._disk.directory_for(is_btrfs=True)
        await self._disk.call(check_space, pool)

        try:
            with self._disk.using(tree):
                await self._disk.update(ref.id, lambda marker: marker.changed(name=ref.name).with_tree(tree))
                async with self._disk.helper.start("btrfs-receive", tree=location) as job:
                    await run_with_background(link.pump(job, _make_byte_counter(progress)), watch_space(pool))
                await link.keep_alive(self._disk.helper.run("check-received", tree=location))
                # Check again, because btrfs counts the used space only after a sync. If a snapshot that eats into the
                # disk's reserve were kept, all later transfers would be refused, even one that would free the space.
                await self._disk.call(check_space, pool)
                await self._disk.update(ref.id, record)
        except StorageError:
            await self._disk.tidy(ref.id)
            raise


def _make_byte_counter(progress: Progress) -> Callable[[int], None]:
    """Return a function that adds up chunk sizes and reports their sum, with 0 for the unknown total."""
    copied_bytes = 0

    def count(size_bytes: int) -> None:
        nonlocal copied_bytes
        copied_bytes += size_bytes
        progress(copied_bytes, 0)

    return count
