"""`VolumeStore`: this node's copies of volumes, each a set of directories (trees) listed in a state file (marker).

The store knows nothing of the cluster. Its callers decide what should happen, and it refuses whatever contradicts the
marker on disk. Every method can be cancelled or killed at any point and then repeated. Data is deleted only by
the `delete` and `discard` methods. All methods raise `StorageError`.

    first mount     create, merge, mount_path
    move            target: begin_incoming, receive (each pass), activate
                    source: send, seal, send(is_final=True), then discard_stale_data, or unseal on failure
    restore         begin_incoming, then import_tar, copy_to_incoming, run_restic or finish_incoming, then activate
    replication     primary: take_sync_snapshots, send_replica; replica: receive_replica
    promotion       begin_incoming, stage_replica, activate

Transfers take an accepted `Channel`. Either side may be the RPC handler; the other uses `link.connect`.
"""

import asyncio
import json
import time
from collections import defaultdict
from collections.abc import (
    AsyncGenerator,
    AsyncIterable,
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Iterable,
    Mapping,
    Sequence,
)
from contextlib import AbstractAsyncContextManager, AsyncExitStack, aclosing, asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Protocol
from weakref import WeakValueDictionary

from swarmlet._util.channel import Channel
from swarmlet.features.volumes.copying import Progress, count_bytes, ignore_progress, read_disk_space, watch_space
from swarmlet.features.volumes.errors import CopyMismatch, CopyMissing, StorageError
from swarmlet.features.volumes.interfaces import SnapshotDetails
from swarmlet.features.volumes.storage import archive
from swarmlet.features.volumes.storage.copies import CREATE, Copy, Incoming, SyncSnapshot, find_common_snapshot
from swarmlet.features.volumes.storage.disk import Disk, new_tree
from swarmlet.features.volumes.storage.freezing import Freeze, Freezer, Work, run_unfrozen
from swarmlet.features.volumes.storage.helper.linux import sync_file_system
from swarmlet.features.volumes.storage.helper.merge import Step
from swarmlet.features.volumes.storage.jobs import JOB_TIMEOUT_S, HelperClient, Job
from swarmlet.features.volumes.storage.link import STALL_TIMEOUT_S, connect, open_link
from swarmlet.features.volumes.storage.marker import Marker, Tree, TreeKind
from swarmlet.features.volumes.storage.mirroring import Forecast
from swarmlet.features.volumes.storage.replication import Replicator, SentRound, SyncOffer
from swarmlet.features.volumes.storage.restic_cache import ResticCaches
from swarmlet.features.volumes.storage.rsync import receive_tree, send_tree
from swarmlet.features.volumes.storage.snapshots import MakeRoom, SnapshotRequest, Snapshotter
from swarmlet.model.backups import Manifest
from swarmlet.model.disk_space import DiskSpace, Fullness
from swarmlet.model.ids import NodeId, VolumeId
from swarmlet.model.snapshot_names import name_unused_data
from swarmlet.model.volumes import CopyRole, SnapshotInfo, VolumeClass, VolumeRef

POOL_SIZE_BYTES = 10 << 30


@dataclass(frozen=True)
class Usage:
    """The size of a copy without its snapshots, and the space of its file system."""

    used_bytes: int
    is_empty: bool
    space: DiskSpace
    file_count: int | None
    """Counted only while the file system is short of inodes."""


class StackCopies(Protocol):
    """The decisions about the space of clones and test restores, which need the cluster's state."""

    async def confine_volume(self, ref: VolumeRef) -> str:
        """Return the id of the limited file system for a volume's plain trees, or an empty string."""

    async def claim_space(self, volume: VolumeId, volume_class: VolumeClass, needed_bytes: int) -> None:
        """Evict copies of stacks for production's new data, or raise `NotEnoughSpace` for too much of their own."""


class VolumeStore:
    """The copies of volumes in one directory. Use one instance per directory; it does nothing until it is called."""

    def __init__(
        self,
        directory: Path,
        *,
        pool_size_bytes: int = POOL_SIZE_BYTES,
        is_rootless_podman: bool = False,
        stall_timeout_s: float = STALL_TIMEOUT_S,
        make_room: MakeRoom | None = None,  # Optional: without it, a snapshot that does not fit is refused.
        stack_copies: StackCopies | None = None,  # Optional: without it, all volumes are treated alike.
    ) -> None:
        self.directory = directory
        # Files of rootless containers belong to subordinate user ids, which only Podman's user namespace can access.
        self.helper = HelperClient(directory, ("podman", "unshare") if is_rootless_podman else ())
        self._disk = Disk(directory, self.helper, pool_size_bytes)
        self._stack_copies = stack_copies
        self._replicator = Replicator(self._disk)
        self._snapshotter = Snapshotter(self._disk, make_room)
        self._restic_caches = ResticCaches(self._disk)
        self.freezer = Freezer(directory, self.helper)
        self._stall_timeout_s = stall_timeout_s
        self._locks: WeakValueDictionary[tuple[str, ...], asyncio.Lock] = WeakValueDictionary()

    @property
    def disk(self) -> Disk:
        """The volumes directory, for the limits of stacks' copies."""
        return self._disk

    async def close(self) -> None:
        """Stop the helper if the store started it. The pool stays mounted, because tasks outlive the agent."""
        await self.helper.close()

    # Copies

    async def list_copies(self) -> dict[VolumeId, Copy]:
        """List all copies, including those of volumes that the cluster does not know."""
        copies = {}
        for volume in await self._disk.list_ids():
            if copy := await self.find_copy(volume):
                copies[copy.id] = copy
        return copies

    async def find_copy(self, volume: VolumeId) -> Copy | None:
        """Describe the copy of a volume, or return None if this node has nothing of it."""
        marker = Marker(id=volume)  # stays empty if the real one cannot be read
        try:
            marker = await self._disk.read(volume)
            if current := _find_current(marker):
                await self._disk.require_files(volume, current)
        except StorageError as error:
            # If only the files are missing, the marker still describes the copy.
            copy = _describe(marker) if marker.trees else Copy(volume, "", CopyRole.MISSING)
            return replace(copy, role=CopyRole.MISSING, error=str(error))
        return _describe(marker) if marker.trees else None

    async def measure(self, volume: VolumeId) -> Usage:
        """Measure a copy. This visits every file, so call it rarely. It also finishes postponed deletions."""
        await self._disk.tidy(volume)
        marker = await self._disk.read(volume)
        tree = _find_current(marker) or marker.find(TreeKind.INCOMING)
        if tree:
            with self._disk.using(tree):
                path = await self._disk.require_files(volume, tree)
                used_bytes = await self._disk.measure(volume, tree)
                is_empty = tree.kind is not TreeKind.INCOMING and await self._disk.is_empty(volume, tree)
                space = await self._disk.call(read_disk_space, path)
                lacks_inodes = space.inode_fullness is not Fullness.ROOMY
                file_count = await self._disk.count_files(volume, tree) if lacks_inodes else None
            return Usage(used_bytes, is_empty, space, file_count)
        # The data is absent, so it is not known to be empty.
        return Usage(0, False, await self._disk.call(read_disk_space, self.directory), None)

    async def is_empty(self, ref: VolumeRef) -> bool:
        """Return whether this node has the volume's data of that epoch, and it has no file or directory."""
        tree = _find_current(await self._disk.read(ref.id))
        if tree is None or tree.kind is not TreeKind.DATA or tree.epoch != ref.epoch:
            return False
        with self._disk.using(tree):
            await self._disk.require_files(ref.id, tree)
            return await self._disk.is_empty(ref.id, tree)

    async def read_space(self, volume_class: VolumeClass) -> tuple[int, int]:
        """Return the free bytes and the capacity of the disk for a class of volumes."""
        space = await self.read_disk_space(volume_class)
        return space.free_bytes, space.capacity_bytes

    async def read_disk_space(self, volume_class: VolumeClass) -> DiskSpace:
        """Return the bytes and the inodes of the disk for a class of volumes."""
        return await self._disk.call(
            read_disk_space, self._disk.directory_for(is_btrfs=volume_class is VolumeClass.BTRFS)
        )

    async def is_pool_on_same_disk(self) -> bool:
        """Return whether btrfs and plain volumes take their space from one file system."""
        return await self._disk.is_pool_on_same_disk()

    async def release_space(self) -> None:
        """Wait until the disk counts deleted plain snapshots as free, which it does once its journal is written."""
        await self._disk.call(sync_file_system, self.directory)

    async def sync(self, ref: VolumeRef) -> None:
        """Write a primary copy's buffered data to disk."""
        async with self._open_for_reading(ref, None) as tree:
            await self.helper.run("sync", tree=self._disk.locate(ref.id, tree))

    async def limit_size(self, ref: VolumeRef, size_bytes: int, *, is_confined: bool) -> None:
        """Set the quota of a btrfs volume's data, or remove it with 0. Only a stack's copy keeps its other limit."""
        async with self._open_for_reading(ref, None) as tree:
            await self.helper.run(
                "limit-size", tree=self._disk.locate(ref.id, tree), size_bytes=size_bytes, is_confined=is_confined
            )

    async def require_space(self, volume: VolumeId, volume_class: VolumeClass, needed_bytes: int) -> None:
        """Raise `NotEnoughSpace` unless a new copy of that class and size leaves the reserve free."""
        if self._stack_copies:
            await self._stack_copies.claim_space(volume, volume_class, needed_bytes)
        await self._disk.require_space(needed_bytes, is_btrfs=volume_class is VolumeClass.BTRFS)

    async def watch_space(self, volume_class: VolumeClass) -> None:
        """Raise `NotEnoughSpace` as soon as the disk for a class of volumes has only its reserve left."""
        await watch_space(self._disk.directory_for(is_btrfs=volume_class is VolumeClass.BTRFS))

    async def create(self, ref: VolumeRef, volume_class: VolumeClass) -> None:
        """Create the empty primary copy of an unprovisioned volume. An existing one is kept."""
        async with self._lock(ref.id, CREATE):
            marker = await self._disk.read(ref.id)
            if marker.is_primary_at(ref.epoch):
                return
            if marker.epoch != 0:  # this node has had a copy of the volume before
                raise marker.mismatch(ref)
            await self.begin_incoming(ref, volume_class, CREATE)
            await self.finish_incoming(ref.id, CREATE)
            await self.activate(ref, CREATE)

    async def mount_path(self, ref: VolumeRef) -> Path:
        """Return the directory to mount, after checking the copy's id, epoch and role. Each epoch has its own path.

        Mount it with `nodev` and `nosuid`: its content may come from an archive or another node.

        Raises:
            CopyMissing: If the data is not on this node.
            CopyMismatch: If the copy is sealed or has another epoch.
        """
        return await self._disk.require_files(ref.id, (await self._disk.read(ref.id)).require_data(ref))

    async def merge(
        self, ref: VolumeRef, steps: Sequence[Step], contents: AsyncIterable[bytes], *, is_fill: bool = False
    ) -> dict[str, Any]:
        """Apply a deploy's changes to the primary copy, and return the result of `Merge.run`.

        A fill that is interrupted leaves `UNFINISHED_FILL_NAME` in the copy.
        """
        plan = await asyncio.to_thread(json.dumps, steps)
        async with self._lock(ref.id, TreeKind.DATA):
            tree = self._disk.locate(ref.id, (await self._disk.read(ref.id)).require_data(ref))
            async with self.helper.start("merge", tree=tree, is_fill=is_fill) as job:
                await job.write(f"{plan}\n".encode())
                async for content in contents:
                    if not await job.write(content):  # the job has read the last file that it needs
                        break
                job.close_input()
                output = b""
                while chunk := await job.read():
                    output += chunk
                await job.wait()
        return dict(json.loads(output))

    @asynccontextmanager
    async def inspect(self, ref: VolumeRef, module: str) -> AsyncIterator[Job]:
        """Run one of swarmlet's modules as a program that can only read the live data, which it sees as `/data`."""
        async with (
            self._open_for_reading(ref, None) as tree,
            self.helper.start("inspect", tree=self._disk.locate(ref.id, tree), module=module) as job,
        ):
            yield job

    @asynccontextmanager
    async def run_sandboxed(
        self, command: Sequence[str], environment: Mapping[str, str], files: Mapping[str, str]
    ) -> AsyncIterator[Job]:
        """Run a command in the helper's sandbox, which has no volume. Also raises `OSError`."""
        await asyncio.to_thread(self.directory.mkdir, 0o700, parents=True, exist_ok=True)
        async with self.helper.start("sandbox", command=command, environment=environment, files=files) as job:
            yield job

    async def seal(self, ref: VolumeRef) -> None:
        """Mark a primary copy of this or an earlier epoch as stale ("sealed"), so that it is not mounted again."""

        def demote(marker: Marker) -> Marker:
            is_affected = marker.role is CopyRole.PRIMARY and marker.epoch <= ref.epoch
            return marker.changed(role=CopyRole.STALE) if is_affected else marker

        async with self._lock(ref.id, TreeKind.DATA):  # waits for a merge
            await self._disk.update(ref.id, demote)

    async def unseal(self, ref: VolumeRef) -> None:
        """Make a sealed copy the primary again, after an operation has failed and left the epoch unchanged."""

        def restore(marker: Marker) -> Marker:
            marker.require_data(ref, may_be_sealed=True)  # raises unless this node has the data of that epoch
            return marker.changed(role=CopyRole.PRIMARY)

        await self._disk.update(ref.id, restore)

    async def adopt(self, ref: VolumeRef, found_epoch: int) -> None:
        """Make the data of an earlier epoch the primary of `ref`'s epoch, after an operator has chosen this copy."""

        def switch(marker: Marker) -> Marker:
            # Unless this is a repeated call, raise if the data that the operator has chosen is no longer here.
            if not marker.is_primary_at(ref.epoch):
                marker.require_data(ref.model_copy(update={"epoch": found_epoch}), may_be_sealed=True)
            return marker.changed(name=ref.name, epoch=ref.epoch, role=CopyRole.PRIMARY, acknowledged={})

        await self._disk.update(ref.id, switch)

    async def keep_stale_data(self, ref: VolumeRef, set_id: str = "") -> None:
        """Turn data of an epoch before `ref`'s into the snapshot `diverged-epoch-N`, as after a failover."""
        await self._retire_stale_data(ref, keeps_data=True, set_id=set_id)

    async def discard_stale_data(self, ref: VolumeRef) -> None:
        """Delete data that is older than `ref`, once a move has committed. Snapshots and sync snapshots are kept."""
        await self._retire_stale_data(ref, keeps_data=False)

    async def delete(self, volume: VolumeId) -> None:
        """Delete everything of a volume on this node, including its snapshots."""
        await self._disk.discard_all(volume)
        await self._disk.empty_trash(volume)

    # Incoming copies

    async def begin_incoming(self, ref: VolumeRef, volume_class: VolumeClass, operation: str) -> None:
        """Create the empty copy that an operation will fill, unless it exists. `ref` has the future epoch."""
        is_btrfs = volume_class is VolumeClass.BTRFS
        file_system = await self._stack_copies.confine_volume(ref) if self._stack_copies else ""

        def begin(marker: Marker) -> Marker:
            if ref.epoch <= marker.epoch:
                raise marker.mismatch(ref)
            # A volume has at most one incoming copy. A repeated call reuses it, and another operation replaces it.
            earlier = marker.find(TreeKind.INCOMING)
            if earlier and (earlier.name, earlier.epoch, earlier.is_btrfs) == (operation, ref.epoch, is_btrfs):
                return marker
            if earlier and earlier.is_complete and earlier.epoch < ref.epoch:
                # The earlier operation may have committed, in which case this is the only copy of that epoch.
                # Host clock: a node expires its snapshots by its own clock, even while it is cut off.
                marker = marker.with_snapshot_of(earlier, name_unused_data(earlier.epoch), time.time())
            else:
                marker = marker.without(earlier)
            tree = new_tree(TreeKind.INCOMING, is_btrfs=is_btrfs, name=operation, epoch=ref.epoch)
            return marker.changed(name=ref.name).with_tree(tree, confined_to="" if is_btrfs else file_system)

        await self._disk.update(ref.id, begin)
        await self._disk.tidy(ref.id)
        async with self._fill_incoming(ref.id, operation):
            pass  # entering the block creates the directory

    async def finish_incoming(self, volume: VolumeId, operation: str) -> None:
        """Mark an incoming copy as complete when it is meant to be empty, or after `run_restic` has filled it."""
        async with self._fill_incoming(volume, operation) as tree:
            if tree:  # None if the copy is complete already
                # An empty directory was synced when it was created.
                has_files = await self._disk.call(lambda: any(self._disk.path_of(volume, tree).iterdir()))
                if has_files:
                    await self.helper.run("sync", timeout_s=JOB_TIMEOUT_S, tree=self._disk.locate(volume, tree))
                await self._mark_complete(volume, tree)

    async def discard_incoming(self, volume: VolumeId, operation: str) -> None:
        """Delete the incoming copy of an operation that has failed."""
        await self._disk.update(volume, lambda marker: marker.without(marker.find(TreeKind.INCOMING, operation)))
        await self._disk.empty_trash(volume)

    async def activate(self, ref: VolumeRef, operation: str | None = None) -> None:
        """Make the complete incoming copy for `ref`'s epoch the primary. Old data becomes `before-epoch-N`.

        If an operation is given, the copy must be from that operation.
        """

        def switch(marker: Marker) -> Marker:
            if marker.is_primary_at(ref.epoch):
                return marker
            tree = marker.find(TreeKind.INCOMING, operation)
            if tree is None or not tree.is_complete or tree.epoch != ref.epoch:
                raise CopyMissing(f"this node has no complete copy of volume {ref.name} for epoch {ref.epoch}")
            # Host clock: a node expires its snapshots by its own clock, even while it is cut off.
            return marker.with_primary(ref, tree, time.time())

        await self._disk.update(ref.id, switch)
        await self._disk.tidy(ref.id)

    # Transfers

    async def send(
        self, ref: VolumeRef, channel: Channel, *, is_final: bool, progress: Progress = ignore_progress
    ) -> None:
        """Send one rsync pass of the data to `receive`. Nothing may write to the volume during a final pass."""
        async with open_link(channel, self._stall_timeout_s) as link, self._open_for_reading(ref, None) as tree:
            await send_tree(link, self.helper, self._disk.locate(ref.id, tree), is_final, progress)

    async def receive(
        self, volume: VolumeId, operation: str, channel: Channel, *, progress: Progress = ignore_progress
    ) -> bool:
        """Receive one pass into an incoming copy, and return whether it is now complete, verified and synced."""
        async with open_link(channel, self._stall_timeout_s) as link, self._fill_incoming(volume, operation) as tree:
            name = self._disk.locate(volume, tree) if tree else None  # None if the copy is complete already
            check_space = partial(self._require_space_to_grow, volume, tree)
            complete = partial(self._mark_complete, volume, tree)
            return await receive_tree(link, self.helper, name, check_space, complete, progress)

    async def copy_to_incoming(
        self,
        ref: VolumeRef,
        operation: str,
        *,
        snapshot: str | None = None,
        is_final: bool = True,
        origin: VolumeRef | None = None,
        progress: Progress = ignore_progress,
    ) -> None:
        """Fill an incoming copy from a snapshot (a restore), or from the data at `ref` (a change of class).

        For a clone, `origin` is the volume that has the snapshot.
        """
        origin = origin or ref
        async with self._open_for_reading(origin, snapshot) as source, self._fill_incoming(ref.id, operation) as tree:
            if tree is None:
                return  # the incoming copy is complete already
            shares_blocks = source.is_btrfs and tree.is_btrfs  # such a copy needs no extra space
            if snapshot and not shares_blocks:
                await self._require_space_to_grow(ref.id, tree, await self._disk.measure(origin.id, source))
            if snapshot and not shares_blocks and origin.id != ref.id:
                await self._fill_clone(origin, snapshot, ref.id, tree, progress)
            else:
                await self._copy_tree(origin.id, source, ref.id, tree, is_final, progress)

    async def _fill_clone(
        self, origin: VolumeRef, snapshot: str, volume: VolumeId, tree: Tree, progress: Progress
    ) -> None:
        """Copy another volume's snapshot into an emptied tree. It cannot change, so no pass has to compare files."""
        await self._disk.remove_files(volume, tree)
        await self._disk.create_files(volume, tree)
        async with aclosing(self.export_tar(origin, snapshot)) as chunks:
            counted = count_bytes(chunks, progress)
            await archive.extract(self.helper, self._disk.locate(volume, tree), counted, self._stall_timeout_s)
        await self._mark_complete(volume, tree)

    async def import_tar(self, volume: VolumeId, operation: str, chunks: AsyncIterable[bytes]) -> None:
        """Fill an incoming copy from a tar stream, plain or gzipped, and mark it as complete."""
        async with self._fill_incoming(volume, operation, starts_empty=True) as tree:
            if tree:  # None if the copy is complete already
                await archive.extract(self.helper, self._disk.locate(volume, tree), chunks, self._stall_timeout_s)
                await self._mark_complete(volume, tree)

    async def export_tar(self, ref: VolumeRef, snapshot: str | None) -> AsyncGenerator[bytes, None]:
        """Stream a snapshot, or the data if nothing writes to it, as a tar archive. Use `contextlib.aclosing`."""
        async with (
            self._open_for_reading(ref, snapshot) as tree,
            self.helper.start("tar-create", tree=self._disk.locate(ref.id, tree), is_snapshot=bool(snapshot)) as job,
        ):
            while chunk := await archive.read_chunk(job, self._stall_timeout_s):
                yield chunk

    # Snapshots

    async def take_snapshots(
        self,
        refs: Sequence[VolumeRef],
        request: SnapshotRequest,
        freeze: Freeze = run_unfrozen,
        progress: Progress = ignore_progress,
    ) -> None:
        """Take a named snapshot of volumes at one instant. Do nothing if an earlier attempt has completed it."""
        async with self._lock_all(refs, TreeKind.SNAPSHOT):
            await self._snapshotter.take(refs, request, self._excluding_merges(refs, freeze), progress)

    async def forecast_snapshots(self, refs: Sequence[VolumeRef]) -> Forecast:
        """Measure what a new snapshot of volumes would take. This visits every file, but reads none."""
        return await self._snapshotter.forecast(refs)

    async def list_snapshots(self, volume_class: VolumeClass) -> dict[VolumeId, list[SnapshotInfo]]:
        """List the complete snapshots on the disk of a class of volumes. Damaged copies are left out."""
        is_btrfs = volume_class is VolumeClass.BTRFS
        is_one_disk = await self._disk.is_pool_on_same_disk()
        snapshots = defaultdict[VolumeId, list[SnapshotInfo]](list)
        for volume in await self._disk.list_ids():
            with suppress(CopyMissing):
                for tree in (await self._disk.read(volume)).trees:
                    is_on_disk = is_one_disk or tree.is_btrfs == is_btrfs
                    if tree.kind is TreeKind.SNAPSHOT and tree.is_complete and is_on_disk:
                        snapshots[volume].append(_describe_snapshot(tree))
        return dict(snapshots)

    async def measure_snapshots(self, snapshots: Iterable[tuple[VolumeId, str]]) -> int:
        """Return the bytes that deleting plain snapshots would free. Each is given by its volume and name."""
        names_by_volume = defaultdict[VolumeId, list[str]](list)
        for volume, name in snapshots:
            names_by_volume[volume].append(name)
        size_bytes = 0
        for volume, names in names_by_volume.items():
            marker = await self._disk.read(volume)
            trees = [tree for tree in marker.trees if tree.name in names and not tree.is_btrfs]
            paths = [self._disk.locate(volume, tree) for tree in trees]
            size_bytes += int(await self.helper.run("measure-unshared", timeout_s=JOB_TIMEOUT_S, trees=paths))
        return size_bytes

    async def describe_snapshot(self, volume: VolumeId, name: str) -> SnapshotDetails:
        """Return the details of a complete snapshot."""
        tree = (await self._disk.read(volume)).require_snapshot(name)
        return SnapshotDetails(tree.warning, tree.pause_s)

    async def delete_snapshot(self, volume: VolumeId, name: str) -> None:
        """Delete a snapshot, complete or not. If it is being read, its files are removed later."""
        await self._disk.update(volume, lambda marker: marker.without(marker.find(TreeKind.SNAPSHOT, name)))
        await self._disk.empty_trash(volume)

    # Replication

    async def take_sync_snapshots(
        self, group: Mapping[VolumeRef, Collection[NodeId]], replica_node: NodeId, freeze: Freeze = run_unfrozen
    ) -> str:
        """Snapshot a group at one instant for `send_replica`, and return the snapshots' name.

        `group` has the replica nodes of each volume.
        """
        async with self._lock_all(group, TreeKind.SYNC):
            return await self._replicator.take_snapshots(group, replica_node, self._excluding_merges(group, freeze))

    async def send_replica(
        self, ref: VolumeRef, channel: Channel, replica_node: NodeId, name: str, *, progress: Progress = ignore_progress
    ) -> None:
        """Send a sync snapshot to `receive_replica`, and return once the replica has recorded it as complete."""
        async with open_link(channel, self._stall_timeout_s) as link:
            await self._replicator.send(ref, link, replica_node, name, progress)

    async def receive_replica(
        self, ref: VolumeRef, channel: Channel, group: Sequence[VolumeId] = (), *, progress: Progress = ignore_progress
    ) -> str:
        """Receive a sync snapshot from the primary of `ref`'s epoch, and return its name.

        The newest snapshot that all volumes of `group` have is kept. A former primary must be sealed first. Its data is
        kept as the snapshot `diverged-epoch-N`.
        """
        return (await self.receive_round(ref, channel, group, progress=progress)).name

    async def send_round(
        self,
        ref: VolumeRef,
        channel: Channel,
        replica_node: NodeId,
        begin: Callable[[], Awaitable[str]],
        round_: SentRound,
    ) -> None:
        """Like `send_replica`, for the snapshot whose name `begin` returns after any time."""
        async with open_link(channel, self._stall_timeout_s) as link:
            name = await link.keep_alive(self._tidy_during(ref.id, begin))
            await self._replicator.send(ref, link, replica_node, name, ignore_progress, round_)

    async def _tidy_during(self, volume: VolumeId, begin: Callable[[], Awaitable[str]]) -> str:
        await self._disk.tidy(volume)
        return await begin()

    async def receive_round(
        self, ref: VolumeRef, channel: Channel, group: Sequence[VolumeId] = (), *, progress: Progress = ignore_progress
    ) -> SyncOffer:
        """Like `receive_replica`, but return the snapshot's description."""
        common = await self.find_common_snapshot(ref.id, group)
        async with open_link(channel, self._stall_timeout_s) as link:
            return await self._replicator.receive(ref, link, common.name if common else "", progress)

    async def send_snapshot_to_replica(self, ref: VolumeRef, channel: Channel, name: str) -> None:
        """Send a named snapshot of `ref`'s epoch to `receive_snapshot_as_replica`."""
        async with open_link(channel, self._stall_timeout_s) as link:
            await self._replicator.send_named(ref, link, name)

    async def receive_snapshot_as_replica(self, ref: VolumeRef, channel: Channel, name: str) -> None:
        """Receive a named snapshot from the primary, with its set and its time. It stays after a promotion."""
        async with open_link(channel, self._stall_timeout_s) as link:
            await self._replicator.receive_named(ref, link, name)

    async def find_common_snapshot(self, volume: VolumeId, group: Sequence[VolumeId]) -> SyncSnapshot | None:
        """Return a volume's newest sync snapshot that this node's replicas of a group have too."""
        others = []
        for member in group:
            if member != volume:
                others.append(await self.find_copy(member))
        return find_common_snapshot(await self.find_copy(volume), others)

    async def stage_replica(self, volume: VolumeId, operation: str, group: Sequence[VolumeId] = ()) -> None:
        """Fill a failover's incoming copy from the newest snapshot that all replicas of the group have.

        This happens before the failover commits, so that an unusable replica makes it fail without any change.
        """
        async with self._fill_incoming(volume, operation) as tree:
            if tree is None:
                return  # the incoming copy is complete already
            group_snapshot = await self.find_common_snapshot(volume, group)
            marker = await self._disk.read(volume)
            name = group_snapshot.name if group_snapshot else None
            source = next((snapshot for snapshot in marker.sync_snapshots if snapshot.name == name), None)
            if source is None or marker.role is not CopyRole.REPLICA:
                raise CopyMissing(f"this node has no complete replica of volume {marker.name} and its group")
            with self._disk.using(source):
                await self._copy_tree(volume, source, volume, tree, is_final=True, progress=ignore_progress)

    async def discard_sync_snapshots(self, volume: VolumeId) -> None:
        """Delete a replica that is no longer needed, or the snapshots that a primary kept for its replicas."""

        def discard(marker: Marker) -> Marker:
            # A replica consists only of its sync snapshots, so it is no longer one without them.
            role = CopyRole.STALE if marker.role is CopyRole.REPLICA else marker.role
            return marker.without(*marker.sync_snapshots).changed(role=role, acknowledged={})

        await self._disk.update(volume, discard)
        await self._disk.empty_trash(volume)

    # Backups

    @asynccontextmanager
    async def run_restic(
        self,
        ref: VolumeRef,
        arguments: Sequence[str],
        environment: Mapping[str, str],
        *,
        snapshot: str | None = None,
        operation: str | None = None,
        files: Mapping[str, str] | None = None,
        is_cached: bool = False,
    ) -> AsyncIterator[Job]:
        """Run restic with the helper's privileges. It sees the volume as `/data`, the network, and no other host files.

        Read the job's output to its end, then call `wait`. See `helper/restic.py` for the accepted arguments.

        Args:
            snapshot: For `backup /data`: the snapshot to read. Default: the data.
            operation: For `restore ID --target /`: the incoming copy to empty and fill. Call `finish_incoming` next.
            files: Keys and certificates by name, which restic finds in `/run`.
            is_cached: For `backup` and `check --with-cache`: keep the repository's index and directories on this node.
        """
        access: AbstractAsyncContextManager[Tree | None]
        if operation:
            access = self._fill_incoming(ref.id, operation, starts_empty=True)
        else:
            access = self._open_for_reading(ref, snapshot)
        cache = self._restic_caches.lend(ref.id) if is_cached else nullcontext()
        async with access as tree, cache as cache_tree:
            if tree is None:
                raise CopyMismatch(f"the incoming copy of volume {ref.name} is already complete")
            async with self.helper.start(
                "restic-restore" if operation else "restic-backup",
                tree=self._disk.locate(ref.id, tree),
                arguments=list(arguments),
                environment=dict(environment),
                files=dict(files or {}),
                **({"cache_tree": cache_tree} if cache_tree else {}),
            ) as job:
                job.close_input()
                yield job

    async def compute_manifest(
        self, ref: VolumeRef, exclusions: Sequence[str] = (), *, snapshot: str | None = None, operation: str = ""
    ) -> Manifest:
        """Summarize a snapshot, or the incoming copy of an operation. This reads all files."""
        marker = await self._disk.read(ref.id)
        tree = marker.require_snapshot(snapshot) if snapshot else marker.require_incoming(operation)
        with self._disk.using(tree):
            await self._disk.require_files(ref.id, tree)
            request = {"tree": self._disk.locate(ref.id, tree), "exclusions": list(exclusions)}
            return Manifest.model_validate_json(await self.helper.run("manifest", timeout_s=JOB_TIMEOUT_S, **request))

    async def count_unlogged_tables(self, ref: VolumeRef, snapshot: str) -> int:
        """Return the number of PostgreSQL's tables whose rows a start on a snapshot would delete."""
        async with self._open_for_reading(ref, snapshot) as tree:
            location = self._disk.locate(ref.id, tree)
            return int(await self.helper.run("count-unlogged-tables", timeout_s=JOB_TIMEOUT_S, tree=location))

    async def restore_holes(self, volume: VolumeId, operation: str) -> None:
        """Make the large files of an incoming copy sparse, where they have blocks of zeros."""
        async with self._fill_incoming(volume, operation) as tree:
            if tree:  # None if the copy is complete already
                await self.helper.run("restore-holes", timeout_s=JOB_TIMEOUT_S, tree=self._disk.locate(volume, tree))

    @asynccontextmanager
    async def fill_directory(self, volume: VolumeId, operation: str) -> AsyncIterator[Path]:
        """Empty an incoming copy and yield its directory, for a container to fill. Call `finish_incoming` next."""
        async with self._fill_incoming(volume, operation, starts_empty=True) as tree:
            if tree is None:
                raise CopyMismatch(f"the incoming copy of volume {volume} is already complete")
            yield self._disk.path_of(volume, tree)

    @asynccontextmanager
    async def modify_copy(self, ref: VolumeRef, operation: str) -> AsyncIterator[Path]:
        """Copy the data at `ref` into an incoming copy, and yield its directory for a container to change.

        Nothing may write to the data. Call `finish_incoming` next.
        """
        async with self._open_for_reading(ref, None) as source, self._fill_incoming(ref.id, operation) as tree:
            if tree is None:
                raise CopyMismatch(f"the incoming copy of volume {ref.name} is already complete")
            if not tree.is_btrfs:
                await self._require_space_to_grow(ref.id, tree, await self._disk.measure(ref.id, source))
            await self._copy_tree(ref.id, source, ref.id, tree, True, ignore_progress, completes=False)
            yield self._disk.path_of(ref.id, tree)

    def _lock(self, *key: str) -> asyncio.Lock:
        """Return the lock for a key, such as a volume and a kind of tree. It exists only while it is in use."""
        return self._locks.setdefault(key, asyncio.Lock())

    @asynccontextmanager
    async def _lock_all(self, refs: Iterable[VolumeRef], kind: TreeKind) -> AsyncIterator[None]:
        """Lock one kind of tree in several volumes. The fixed order prevents deadlocks."""
        async with AsyncExitStack() as locks:
            for volume in sorted(ref.id for ref in refs):
                await locks.enter_async_context(self._lock(volume, kind))
            yield

    def _excluding_merges(self, refs: Collection[VolumeRef], freeze: Freeze) -> Freeze:
        """Wrap a freeze so that it also blocks `merge`, which writes a deploy's files into the volumes."""

        async def run(work: Work, limit_s: float) -> None:
            async with self._lock_all(refs, TreeKind.DATA):
                await freeze(work, limit_s)

        return run

    async def _require_space_to_grow(self, volume: VolumeId, tree: Tree | None, total_bytes: int) -> None:
        """Raise `NotEnoughSpace` unless a partly filled tree can grow to a size."""
        if tree:
            needed_bytes = total_bytes - await self._disk.measure(volume, tree)
            await self.require_space(volume, VolumeClass.BTRFS if tree.is_btrfs else VolumeClass.LOCAL, needed_bytes)

    @asynccontextmanager
    async def _open_for_reading(self, ref: VolumeRef, snapshot: str | None) -> AsyncIterator[Tree]:
        """Yield a snapshot, or the live data if none is named, and keep it from being deleted during the block."""
        marker = await self._disk.read(ref.id)
        tree = marker.require_data(ref, may_be_sealed=True) if snapshot is None else marker.require_snapshot(snapshot)
        with self._disk.using(tree):
            await self._disk.require_files(ref.id, tree)
            yield tree

    @asynccontextmanager
    async def _fill_incoming(
        self, volume: VolumeId, operation: str, *, starts_empty: bool = False
    ) -> AsyncIterator[Tree | None]:
        """Lock an operation's incoming copy, create its directory, and yield it for writing.

        Yield None if the copy is complete already. It must not change then, because its operation may have committed.
        """
        async with self._lock(volume, TreeKind.INCOMING, operation):
            tree = (await self._disk.read(volume)).require_incoming(operation)
            if tree.is_complete:
                yield None
                return
            with self._disk.using(tree):
                if starts_empty:
                    await self._disk.remove_files(volume, tree)
                await self._disk.create_files(volume, tree)
                yield tree

    async def _mark_complete(self, volume: VolumeId, tree: Tree | None, *, is_from_replica: bool = False) -> None:
        if tree:  # None if the copy is complete already
            # Host clock: a node expires its snapshots by its own clock, even while it is cut off.
            changes = {"created_at": time.time(), "is_from_replica": is_from_replica}
            await self._disk.update(volume, lambda marker: marker.with_completed(tree, **changes))

    async def _copy_tree(
        self,
        origin: VolumeId,
        source: Tree,
        volume: VolumeId,
        tree: Tree,
        is_final: bool,
        progress: Progress,
        *,
        completes: bool = True,
    ) -> None:
        """Copy `source` of the volume `origin` into `tree` of `volume`, on this node.

        A final pass is verified, and marks the tree as complete if `completes` is set.
        """
        completed_tree = tree if completes else None
        # A btrfs snapshot is instant, so the passes before the final one have nothing to do.
        if source.is_btrfs and tree.is_btrfs:
            if is_final:
                await self._disk.clone(volume, source, tree, is_writable=tree.kind is TreeKind.INCOMING, origin=origin)
                await self._mark_complete(volume, completed_tree, is_from_replica=source.kind is TreeKind.SYNC)
            return

        async def send(channel: Channel) -> None:
            async with open_link(channel, self._stall_timeout_s) as link:
                await send_tree(link, self.helper, self._disk.locate(origin, source), is_final, progress)

        async def receive(channel: Channel) -> None:
            async with open_link(channel, self._stall_timeout_s) as link:
                name = self._disk.locate(volume, tree)
                check_space = partial(self._require_space_to_grow, volume, tree)
                complete = partial(self._mark_complete, volume, completed_tree)
                await receive_tree(link, self.helper, name, check_space, complete, ignore_progress)

        await self._disk.create_files(volume, tree)
        await connect(send, receive)

    async def _retire_stale_data(self, ref: VolumeRef, *, keeps_data: bool, set_id: str = "") -> None:
        """Turn live data of an epoch before `ref`'s into a snapshot, or delete it unless `keeps_data` is set."""
        written_at = await self._disk.find_last_write(await self._disk.read(ref.id)) if keeps_data else 0.0

        def retire(marker: Marker) -> Marker:
            data = marker.find(TreeKind.DATA)
            if data is None or marker.epoch >= ref.epoch:
                return marker
            marker = marker.changed(role=CopyRole.STALE)
            return marker.with_diverged_data(written_at, set_id) if keeps_data else marker.without(data)

        await self._disk.update(ref.id, retire)
        await self._disk.empty_trash(ref.id)


def _find_current(marker: Marker) -> Tree | None:
    """Return a replica's newest sync snapshot, or the live data of any other copy."""
    return marker.sync_snapshots[-1] if marker.role is CopyRole.REPLICA else marker.find(TreeKind.DATA)


def _describe_snapshot(tree: Tree) -> SnapshotInfo:
    return SnapshotInfo(
        name=tree.name,
        created_at=tree.created_at,
        epoch=tree.epoch,
        set_id=tree.set_id,
        may_lack_writes=bool(tree.warning),
    )


def _describe(marker: Marker) -> Copy:
    """Convert a marker that has at least one tree into the public description of the copy."""
    incoming = marker.find(TreeKind.INCOMING)
    snapshots = []
    partial_snapshots = []
    for tree in marker.trees:
        if tree.kind is not TreeKind.SNAPSHOT:
            continue
        if tree.is_complete:
            snapshots.append(_describe_snapshot(tree))
        else:
            partial_snapshots.append(tree.name)

    # During a conversion the trees have different classes, so the most relevant tree decides.
    is_btrfs = (_find_current(marker) or incoming or marker.trees[-1]).is_btrfs
    return Copy(
        id=marker.id,
        name=marker.name,
        role=marker.role,
        epoch=marker.epoch,
        volume_class=VolumeClass.BTRFS if is_btrfs else VolumeClass.LOCAL,
        has_data=marker.find(TreeKind.DATA) is not None,
        sync_snapshots=tuple(
            SyncSnapshot(tree.name, tree.epoch, tree.created_at, tree.sequence) for tree in marker.sync_snapshots
        ),
        snapshots=tuple(snapshots),
        partial_snapshots=tuple(partial_snapshots),
        incoming=Incoming(incoming.name, incoming.epoch, incoming.is_complete) if incoming else None,
    )
