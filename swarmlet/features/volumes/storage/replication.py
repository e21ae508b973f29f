"""Replication of a btrfs volume: sync snapshots, sent incrementally.

The receiver lists its snapshots, and the sender picks the newest one that both have as the parent. Each stream is
received into a new tree, which counts only once the marker says so: a cut stream leaves something that looks like a
snapshot (https://github.com/digint/btrbk/issues/161). Older snapshots are discarded in the same marker update, so a
replica always has a complete one (https://github.com/longhorn/longhorn/issues/7425).

The volumes of a placement group take their snapshots together, under one name, while their writers are frozen.
"""

import secrets
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import ExitStack
from functools import partial

from pydantic import Field

from swarmlet._util import strict_paths
from swarmlet._util.channel import run_all, run_with_background
from swarmlet.features.volumes.storage.disk import Disk, new_tree
from swarmlet.features.volumes.storage.errors import CopyMissing, StorageError, TransferFailed
from swarmlet.features.volumes.storage.freezing import Freeze
from swarmlet.features.volumes.storage.link import Link
from swarmlet.features.volumes.storage.marker import Marker, Tree, TreeKind
from swarmlet.features.volumes.storage.rsync import Progress, Status
from swarmlet.features.volumes.storage.space import check_space, watch_space
from swarmlet.model.frozen import FrozenModel
from swarmlet.model.ids import NodeId, VolumeId
from swarmlet.model.volumes import VolumeRef

FREEZE_LIMIT_S = 30.0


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


class Replicator:
    """Takes, sends and receives the sync snapshots of a node's volumes."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._needs_full_copy: set[VolumeId] = set()

    async def take_snapshots(self, group: Mapping[VolumeRef, Collection[NodeId]], node: NodeId, freeze: Freeze) -> str:
        """Take a sync snapshot of each volume for a replica node, and return their name.

        `group` has the replica nodes of each volume. Snapshots that none of them needs are discarded.
        """
        name = secrets.token_hex(6)
        parts = list[tuple[VolumeRef, Tree, Tree]]()

        async def clone_all() -> None:
            await run_all(*(self._disk.clone(ref.id, data, tree) for ref, data, tree in parts))

        def complete(ref: VolumeRef, tree: Tree, marker: Marker) -> Marker:
            marker.require_data(ref, may_be_sealed=True)
            return marker.with_completed(tree).changed(offered={**marker.offered, node: name}).pruned_for(group[ref])

        with ExitStack() as in_use:
            for ref in group:
                data, tree = await self._begin_snapshot(ref, name, in_use)
                parts.append((ref, data, tree))

            if len(parts) == 1:
                await clone_all()
            else:
                first_ref, first_data, _ = parts[0]
                await self._disk.helper.run("sync", tree=self._disk.locate(first_ref.id, first_data))
                await freeze(clone_all, FREEZE_LIMIT_S)

            for ref, _, tree in parts:
                await self._disk.update(ref.id, partial(complete, ref, tree))
        return name

    async def _begin_snapshot(self, ref: VolumeRef, name: str, in_use: ExitStack) -> tuple[Tree, Tree]:
        """Record a new sync snapshot, and return the volume's data and that snapshot."""
        marker = await self._disk.read(ref.id)
        data = marker.require_data(ref, may_be_sealed=True)
        if not data.is_btrfs:
            raise StorageError(f"volume {ref.name} is not stored on btrfs, so it cannot be replicated")
        await self._disk.tidy(ref.id)  # first, because a full pool has no space for another snapshot
        await self._disk.require_files(ref.id, data)

        sequence = max((tree.sequence for tree in marker.sync_snapshots), default=0) + 1
        tree = new_tree(TreeKind.SYNC, is_btrfs=True, name=name, epoch=ref.epoch, sequence=sequence)
        in_use.enter_context(self._disk.using(data, tree))
        await self._disk.update(ref.id, lambda marker: marker.with_tree(tree))
        return data, tree

    async def send(self, ref: VolumeRef, link: Link, replica_node: NodeId, name: str, progress: Progress) -> None:
        """Send a sync snapshot."""
        inventory = await link.receive(Inventory)
        marker = await self._disk.read(ref.id)
        marker.require_data(ref, may_be_sealed=True)
        snapshots = marker.sync_snapshots
        tree = next((tree for tree in snapshots if (tree.name, tree.epoch) == (name, ref.epoch)), None)
        if tree is None:
            raise CopyMissing(f"volume {ref.name} has no such snapshot to replicate")

        parent = next((other for other in reversed(snapshots) if other.name in inventory.names), None)
        with self._disk.using(tree, parent):
            await self._disk.require_files(ref.id, tree)
            fields = tree.model_dump(include={"name", "epoch", "sequence", "created_at"})
            await link.send(SyncOffer(**fields, parent=parent.name if parent else ""))
            if parent != tree:
                location = self._disk.locate(ref.id, tree)
                parent_name = parent and self._disk.locate(ref.id, parent)
                async with self._disk.helper.start("btrfs-send", tree=location, parent=parent_name) as job:
                    await link.pump(job, _count_bytes(progress))

            if not (await link.receive(Status)).is_complete:
                raise TransferFailed("the other node did not confirm the transfer")
            await self._disk.update(
                ref.id, lambda marker: marker.changed(acknowledged={**marker.acknowledged, replica_node: tree.name})
            )

    async def receive(self, ref: VolumeRef, link: Link, keep: str, progress: Progress) -> str:
        """Receive a sync snapshot and return its name. See `Marker.with_replica` for `keep`."""
        marker = await self._disk.read(ref.id)
        marker.check_accepts_replica(ref)
        snapshots = await link.keep_alive(self._prepare(ref.id, marker))
        with self._disk.using(*snapshots):
            names = () if ref.id in self._needs_full_copy else tuple(tree.name for tree in snapshots)
            await link.send(Inventory(names=names))
            offer = await link.receive(SyncOffer)
            if offer.epoch != ref.epoch or offer.parent not in ("", *names):
                raise TransferFailed(f"the other node offered a snapshot that does not fit volume {ref.name}")
            if offer.name != offer.parent:
                await self._receive_snapshot(ref, link, offer, keep, progress)
        await link.send(Status(is_complete=True))
        return offer.name

    async def _prepare(self, volume: VolumeId, marker: Marker) -> list[Tree]:
        """Free the space of earlier attempts, and return the sync snapshots whose files exist."""
        await self._disk.call(self._disk.directory.mkdir, 0o700, True, True)
        await self._disk.mount_pool(may_create=True)
        await self._disk.tidy(volume)
        existing = []
        for tree in marker.sync_snapshots:
            if await self._disk.call(strict_paths.is_dir, self._disk.path_of(volume, tree)):
                existing.append(tree)
        return existing

    async def _receive_snapshot(
        self, ref: VolumeRef, link: Link, offer: SyncOffer, keep: str, progress: Progress
    ) -> None:
        tree = new_tree(TreeKind.SYNC, is_btrfs=True, **offer.model_dump(exclude={"parent"}))
        name = self._disk.locate(ref.id, tree)
        pool = self._disk.directory_for(is_btrfs=True)
        await self._disk.call(check_space, pool)

        try:
            with self._disk.using(tree):
                await self._disk.update(ref.id, lambda marker: marker.changed(name=ref.name).with_tree(tree))
                async with self._disk.helper.start("btrfs-receive", tree=name) as job:
                    await run_with_background(link.pump(job, _count_bytes(progress)), watch_space(pool))
                await link.keep_alive(self._disk.helper.run("check-received", tree=name))
                # btrfs counts data only once it is synced. A snapshot that was kept in the reserve would block all
                # later ones, including the one that frees its space.
                await self._disk.call(check_space, pool)
                # Host clock: snapshots expire by it, also on a node that is cut off.
                await self._disk.update(ref.id, lambda marker: marker.with_replica(ref, tree, time.time(), keep))
        except StorageError as error:
            if "parent subvol" in str(error) or "clone" in str(error):
                self._needs_full_copy.add(ref.id)  # the same increment would fail again
            await self._disk.tidy(ref.id)
            raise
        self._needs_full_copy.discard(ref.id)


def _count_bytes(progress: Progress) -> Callable[[int], None]:
    copied_bytes = 0

    def count(size_bytes: int) -> None:
        nonlocal copied_bytes
        copied_bytes += size_bytes
        progress(copied_bytes, 0)

    return count
