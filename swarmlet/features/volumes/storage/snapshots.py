"""Named snapshots of a group of volumes, all from one instant.

A plain directory is copied while its services run, and the last changes while they are frozen. The copy is verified
and synced only after they have been thawed. A btrfs volume needs the freeze only to agree with the other volumes.

The first volume's snapshot is marked as complete last, so if it is complete, all the others are too.
"""

import math
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from typing import NamedTuple

from swarmlet._util.channel import Channel, run_all, run_with_background
from swarmlet.features.volumes.storage.barrier import Barrier, Stage
from swarmlet.features.volumes.storage.disk import Disk, new_tree
from swarmlet.features.volumes.storage.errors import TransferFailed
from swarmlet.features.volumes.storage.freezing import Freeze, Work
from swarmlet.features.volumes.storage.jobs import JOB_TIMEOUT_S
from swarmlet.features.volumes.storage.link import connect, open_link
from swarmlet.features.volumes.storage.marker import Marker, Tree, TreeKind
from swarmlet.features.volumes.storage.rsync import PASSES_MAX, QUICK_PASS_S, Progress, read_digest, run_rsync
from swarmlet.features.volumes.storage.space import watch_space
from swarmlet.model.volumes import POINT_SNAPSHOT_PREFIX, VolumeRef

# Data is first copied in passes while its writers run, and then once more while they are frozen. The freeze may last
# `FREEZE_LIMIT_FACTOR` times as long as the last unfrozen pass, within these bounds.
FREEZE_LIMIT_MIN_S = 30.0
FREEZE_LIMIT_MAX_S = 600.0
FREEZE_LIMIT_FACTOR = 3
CAPTURES_MAX = 3
"""The limit for a set of several nodes, which may need their thorough captures one after another."""


class SnapshotRequest(NamedTuple):
    """The name of a group's snapshot, and what is recorded with it."""

    name: str
    """If this is just `POINT_SNAPSHOT_PREFIX`, the snapshot is a periodic one, and its time is appended to the name."""
    set_id: str = ""
    warning: str = ""
    is_preparation: bool = False
    """Only copy the data while its writers run, and leave the snapshots incomplete for a later request to resume."""
    barrier: Barrier | None = None
    """Joins this node's snapshots to those that other nodes take at the same instant."""


class _VolumeSnapshot(NamedTuple):
    """One volume's part of a group's snapshot: its live `data`, and the `tree` that becomes the snapshot."""

    ref: VolumeRef
    data: Tree
    tree: Tree


class Snapshotter:
    """Takes the named snapshots of a node's volumes."""

    def __init__(self, disk: Disk, stall_timeout_s: float) -> None:
        self._disk = disk
        self._stall_timeout_s = stall_timeout_s

    async def take(
        self, refs: Sequence[VolumeRef], request: SnapshotRequest, freeze: Freeze, progress: Progress
    ) -> None:
        """Take a snapshot of each volume at one instant. Do nothing if an earlier attempt has completed it."""
        earlier = (await self._disk.read(refs[0].id)).find(TreeKind.SNAPSHOT, request.name)
        if earlier and earlier.is_complete and earlier.set_id == request.set_id:
            return

        with ExitStack() as in_use:
            parts = []
            for ref in refs:
                parts.append(await self._begin_snapshot(ref, request, in_use))
            plain_directories = [part for part in parts if not part.data.is_btrfs]
            count_copied_bytes = await self._check_space(parts, progress)
            space_watchers = [watch_space(self._disk.directory)] if plain_directories else []
            if request.is_preparation:
                copy = self._copy_while_running(plain_directories, count_copied_bytes)
                await run_with_background(copy, *space_watchers)
                return
            pause_s = await run_with_background(
                self._fill_snapshots(parts, freeze, request.barrier, count_copied_bytes), *space_watchers
            )

            # Host clock: snapshots expire by it, also on a node that is cut off.
            created_at = request.barrier.frozen_at if request.barrier else time.time()
            fields = {"created_at": created_at, "warning": request.warning, "pause_s": pause_s}
            is_periodic = request.name == POINT_SNAPSHOT_PREFIX
            if is_periodic:
                # Complete the name with its time, rounded up, so that the snapshot has no later write.
                name = f"{request.name}{math.ceil(created_at)}"
                await self._require_unused_name(refs, name)
                fields["name"] = name
            if request.barrier:
                await request.barrier.wait(Stage.COMPLETE)
            # The first volume comes last, because its snapshot shows that the whole group is complete.
            for part in reversed(parts):
                await self._disk.update(part.ref.id, partial(_complete, part.tree, fields))

    async def _require_unused_name(self, refs: Sequence[VolumeRef], name: str) -> None:
        """Refuse the name of an earlier point, as after a step of the clock. A point has no other identity."""
        for ref in refs:
            if (await self._disk.read(ref.id)).find(TreeKind.SNAPSHOT, name):
                raise TransferFailed(f"volume {ref.name} already has a snapshot {name!r}")

    async def _begin_snapshot(self, ref: VolumeRef, request: SnapshotRequest, in_use: ExitStack) -> _VolumeSnapshot:
        """Record an incomplete snapshot in a volume's marker, or resume one that an earlier attempt has begun.

        `in_use` keeps the snapshot and the live data from being deleted.
        """
        data = (await self._disk.read(ref.id)).require_data(ref, may_be_sealed=True)
        new_snapshot = new_tree(TreeKind.SNAPSHOT, is_btrfs=data.is_btrfs, name=request.name, epoch=ref.epoch)

        def record_snapshot(marker: Marker) -> Marker:
            # All snapshots of one request share its `set_id`, so another id means that another request took `earlier`.
            earlier = marker.find(TreeKind.SNAPSHOT, request.name)
            if earlier and earlier.set_id != request.set_id and earlier.is_complete:
                raise TransferFailed(f"volume {ref.name} already has a snapshot {request.name!r}")
            if earlier and not earlier.is_complete and (earlier.epoch, earlier.set_id) == (ref.epoch, request.set_id):
                return marker  # resume the interrupted attempt
            # Start afresh. This replaces any snapshot of this name that an earlier attempt has left.
            return marker.without(earlier).with_tree(new_snapshot, set_id=request.set_id)

        tree = (await self._disk.update(ref.id, record_snapshot)).find(TreeKind.SNAPSHOT, request.name)
        assert tree is not None
        in_use.enter_context(self._disk.using(data, tree))
        await self._disk.require_files(ref.id, data)
        await self._disk.tidy(ref.id)
        if not tree.is_btrfs:
            await self._disk.create_files(ref.id, tree)
        return _VolumeSnapshot(ref, data, tree)

    async def _check_space(self, parts: Sequence[_VolumeSnapshot], progress: Progress) -> Callable[[int], None]:
        """Raise `NotEnoughSpace` unless all copies fit. Return a function that counts copied bytes."""
        total_bytes = 0
        present_bytes = 0  # copied by an earlier attempt
        copied_bytes = 0
        for part in parts:
            if not part.data.is_btrfs:
                total_bytes += await self._disk.measure(part.ref.id, part.data)
                present_bytes += await self._disk.measure(part.ref.id, part.tree)
        # Check each file system that is involved. A btrfs snapshot copies nothing, so only the reserve must be free.
        for is_btrfs in {part.data.is_btrfs for part in parts}:
            await self._disk.require_space(0 if is_btrfs else total_bytes - present_bytes, is_btrfs=is_btrfs)

        def count(size_bytes: int) -> None:
            nonlocal copied_bytes
            copied_bytes += size_bytes
            progress(copied_bytes, max(total_bytes, copied_bytes))

        return count

    async def _fill_snapshots(
        self, parts: Sequence[_VolumeSnapshot], freeze: Freeze, barrier: Barrier | None, count: Callable[[int], None]
    ) -> float:
        """Copy the data into the snapshots, and return for how many seconds the writers were frozen."""
        # A single btrfs snapshot is atomic, so it needs no freeze, unless it must agree with other nodes.
        if len(parts) == 1 and parts[0].data.is_btrfs and barrier is None:
            await self._disk.clone(parts[0].ref.id, parts[0].data, parts[0].tree)
            return 0.0
        pass_s = await self._copy_while_running([part for part in parts if not part.data.is_btrfs], count)
        limit_s = min(max(FREEZE_LIMIT_MIN_S, FREEZE_LIMIT_FACTOR * pass_s), FREEZE_LIMIT_MAX_S)
        return await self._copy_while_frozen(parts, freeze, barrier, limit_s, count)

    async def _copy_while_running(self, parts: Sequence[_VolumeSnapshot], count: Callable[[int], None]) -> float:
        """Copy until little is left, and return how long the last pass took."""
        if not parts:
            return 0.0
        pass_s = 0.0
        for _ in range(PASSES_MAX):
            began = time.monotonic()
            for part in parts:
                # `read_digest` caches the files' hashes, and syncs the disk, which must happen before rsync runs.
                # rsync detects changes by a file's time. A write through a memory mapping updates that time only if it
                # is the first write to its page since the last sync.
                await read_digest(self._disk.helper, self._disk.locate(part.ref.id, part.data), is_final=False)
                await self._run_rsync(part, count, is_thorough=False)
            if (pass_s := time.monotonic() - began) < QUICK_PASS_S:
                break
        return pass_s

    async def _copy_while_frozen(
        self,
        parts: Sequence[_VolumeSnapshot],
        freeze: Freeze,
        barrier: Barrier | None,
        limit_s: float,
        count: Callable[[int], None],
    ) -> float:
        """Freeze the writers, bring all snapshots to the same instant, and return the seconds spent frozen."""
        helper = self._disk.helper
        locate = self._disk.locate
        source_digests = dict[_VolumeSnapshot, str]()

        async def capture(part: _VolumeSnapshot, is_thorough: bool) -> None:
            if part.data.is_btrfs:
                await self._disk.clone(part.ref.id, part.data, part.tree)
                return
            # Hash the source while it is frozen, so that the copy can be compared with it after the thaw.
            source_digests[part], _ = await run_all(
                read_digest(helper, locate(part.ref.id, part.data), is_final=True),
                self._run_rsync(part, count, is_thorough=is_thorough),
            )

        async def capture_all(is_thorough: bool) -> None:
            await run_all(*(capture(part, is_thorough) for part in parts))

        pause_s = 0.0
        # A quick rsync run misses writes that change neither a file's size nor its time. If the digests then differ, a
        # thorough run follows, which copies every file.
        is_thorough = False
        for _ in range(CAPTURES_MAX if barrier else 2):
            for part in parts:  # leaves little to write during the freeze
                await helper.run("sync", timeout_s=JOB_TIMEOUT_S, tree=locate(part.ref.id, part.data))
            work: Work = partial(capture_all, is_thorough)
            if barrier:
                await barrier.wait(Stage.COPIED)
                work = partial(barrier.run_frozen, work)
            began = time.monotonic()
            await freeze(work, FREEZE_LIMIT_MAX_S if is_thorough else limit_s)
            pause_s += time.monotonic() - began

            # The copies no longer change, so they are verified after the writers have been thawed.
            copy_digests = []
            for part in source_digests:
                copy_digests.append(
                    await read_digest(helper, locate(part.ref.id, part.tree), is_final=True, syncs=True)
                )
            is_verified = copy_digests == list(source_digests.values())
            is_thorough = is_thorough or not is_verified
            # If any node has to capture its data again, all do, since they need a new common instant.
            if barrier:
                is_verified = await barrier.wait(Stage.VERIFIED, is_ok=is_verified)
            if is_verified:
                return pause_s
        raise TransferFailed("the copy differs from its source: check that no program of the host writes to the volume")

    async def _run_rsync(self, part: _VolumeSnapshot, count: Callable[[int], None], *, is_thorough: bool) -> None:
        """Copy a volume's live data into its snapshot, by running both sides of rsync on this node."""

        async def run(tree: Tree, channel: Channel) -> None:
            name = self._disk.locate(part.ref.id, tree)
            is_sender = tree is part.data
            async with open_link(channel, self._stall_timeout_s) as link:
                await run_rsync(
                    link, self._disk.helper, name, count if is_sender else _ignore, is_sender, is_thorough=is_thorough
                )

        await connect(partial(run, part.data), partial(run, part.tree))


def _complete(tree: Tree, fields: Mapping[str, object], marker: Marker) -> Marker:
    return marker.with_completed(tree, **fields)


def _ignore(_size_bytes: int) -> None:
    pass
