"""Named snapshots of a group of volumes, all from one instant.

A plain directory is copied while its services run, and the last changes while they are frozen. The copy is synced
only after they have been thawed. Each walk of a large tree takes seconds, so a recent one is not repeated.

Even a single btrfs volume needs the freeze: its snapshot lacks the buffered writes that arrive while it is taken, but
has the synced ones. A database's row could then name an empty file.

The first volume's snapshot is marked as complete last, so if it is complete, all the others are too.
"""

import math
import time
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from swarmlet._util.channel import run_all, run_with_background
from swarmlet.features.volumes.copying import PASSES_MAX, QUICK_PASS_S, Progress, check_space, watch_space
from swarmlet.features.volumes.errors import NotEnoughSpace, StorageError, TransferFailed
from swarmlet.features.volumes.storage.barrier import Barrier, Stage
from swarmlet.features.volumes.storage.disk import Disk, new_tree
from swarmlet.features.volumes.storage.freezing import Freeze, Work
from swarmlet.features.volumes.storage.helper.mirror import Cost
from swarmlet.features.volumes.storage.jobs import JOB_TIMEOUT_S
from swarmlet.features.volumes.storage.marker import Marker, Tree, TreeKind
from swarmlet.features.volumes.storage.mirroring import Forecast, Mirrors, MirrorTrees, sum_costs
from swarmlet.model.ids import VolumeId
from swarmlet.model.snapshot_names import UNFINISHED_POINT_NAME, SnapshotKind, find_snapshot_kind, name_point
from swarmlet.model.volumes import SHORT_OF_SPACE_RESERVES, VolumeRef

# Data is first copied in passes while its writers run, and then once more while they are frozen. The freeze may last
# `FREEZE_LIMIT_FACTOR` times as long as the last unfrozen pass, within these bounds.
FREEZE_LIMIT_MIN_S = 30.0
FREEZE_LIMIT_MAX_S = 600.0
FREEZE_LIMIT_FACTOR = 3
BTRFS_SIZE_TIMEOUT_S = 2.0
"""The size of a btrfs volume decides nothing about its snapshot, so a forecast omits it rather than wait longer."""

MakeRoom = Callable[[Sequence[VolumeRef], str, Forecast], Awaitable[None]]
"""May delete older snapshots for one that does not fit, given its volumes, its name and its forecast."""


class SnapshotRequest(NamedTuple):
    """The name of a group's snapshot, and what is recorded with it."""

    name: str
    """If this is `UNFINISHED_POINT_NAME`, the snapshot is a periodic one, and is named after its time in the end."""
    set_id: str = ""
    warning: str = ""
    is_preparation: bool = False
    """Only copy the data while its writers run, and leave the snapshots incomplete for a later request to resume."""
    barrier: Barrier | None = None
    """Joins this node's snapshots to those that other nodes take at the same instant."""
    idle_volumes: Collection[VolumeId] = ()
    """The volumes whose writers have all stopped. This only saves passes: the freeze does not rely on it."""


class _VolumeSnapshot(NamedTuple):
    """One volume's part of a group's snapshot: its live `data`, and the `tree` that becomes the snapshot."""

    ref: VolumeRef
    data: Tree
    tree: Tree
    base: Tree | None
    """The earlier snapshot with which a plain one shares its unchanged files."""

    @property
    def mirror_trees(self) -> MirrorTrees:
        """The trees that a pass over a plain directory uses."""
        return MirrorTrees(self.ref.id, self.data, self.tree, self.base)


class Snapshotter:
    """Takes the named snapshots of a node's volumes."""

    def __init__(self, disk: Disk, make_room: MakeRoom | None) -> None:
        self._disk = disk
        self._mirrors = Mirrors(disk)
        self._make_room = make_room

    async def forecast(self, refs: Sequence[VolumeRef]) -> Forecast:
        """Measure a new snapshot of volumes."""
        btrfs_sizes = []
        plain_directories = []
        with ExitStack() as in_use:
            for ref in refs:
                marker = await self._disk.read(ref.id)
                data = marker.require_data(ref, may_be_sealed=True)
                in_use.enter_context(self._disk.using(data, marker.mirror_base))
                await self._disk.require_files(ref.id, data)
                if data.is_btrfs:
                    btrfs_sizes.append(await self._measure_quickly(ref, data))
                else:
                    plain_directories.append(MirrorTrees(ref.id, data, None, marker.mirror_base))
            cost = await self._mirrors.estimate(plain_directories)
        forecast = await self._mirrors.forecast(plain_directories, cost)
        known_sizes = [size_bytes for size_bytes in btrfs_sizes if size_bytes is not None]
        is_size_known = len(known_sizes) == len(btrfs_sizes)
        return replace(forecast, size_bytes=cost.size_bytes + sum(known_sizes) if is_size_known else None)

    async def _measure_quickly(self, ref: VolumeRef, data: Tree) -> int | None:
        try:
            return await self._disk.measure(ref.id, data, timeout_s=BTRFS_SIZE_TIMEOUT_S)
        except StorageError:
            return None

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
            plain_directories = _list_mirror_trees(parts)
            cost = await self._check_space(parts, request)
            count_copied_bytes = _track_progress(cost, progress)
            space_watchers = [watch_space(self._disk.directory)] if plain_directories else []
            if request.is_preparation:
                copy = self._copy_while_running(plain_directories, cost, count_copied_bytes)
                await run_with_background(copy, *space_watchers)
                return
            pause_s = await run_with_background(
                self._fill_snapshots(parts, freeze, request, cost, count_copied_bytes), *space_watchers
            )

            # Host clock: snapshots expire by it, also on a node that is cut off.
            created_at = request.barrier.frozen_at if request.barrier else time.time()
            fields = {"created_at": created_at, "warning": request.warning, "pause_s": pause_s}
            is_periodic = request.name == UNFINISHED_POINT_NAME
            if is_periodic:
                # The time is rounded up, so that the snapshot has no later write.
                name = name_point(math.ceil(created_at))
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

        `in_use` keeps the snapshot, its base and the live data from being deleted.
        """
        data = (await self._disk.read(ref.id)).require_data(ref, may_be_sealed=True)
        new_snapshot = new_tree(
            TreeKind.SNAPSHOT,
            is_btrfs=data.is_btrfs,
            confined_to=data.confined_to,
            is_mirror=not data.is_btrfs,
            name=request.name,
            epoch=ref.epoch,
        )

        def record_snapshot(marker: Marker) -> Marker:
            # All snapshots of one request share its `set_id`, so another id means that another request took `earlier`.
            earlier = marker.find(TreeKind.SNAPSHOT, request.name)
            if earlier and earlier.set_id != request.set_id and earlier.is_complete:
                raise TransferFailed(f"volume {ref.name} already has a snapshot {request.name!r}")
            if earlier and not earlier.is_complete and (earlier.epoch, earlier.set_id) == (ref.epoch, request.set_id):
                return marker  # resume the interrupted attempt
            # Start afresh. This replaces any snapshot of this name that an earlier attempt has left.
            return marker.without(earlier).with_tree(new_snapshot, set_id=request.set_id)

        marker = await self._disk.update(ref.id, record_snapshot)
        tree = marker.find(TreeKind.SNAPSHOT, request.name)
        assert tree is not None
        base = None if data.is_btrfs else marker.mirror_base
        in_use.enter_context(self._disk.using(data, tree, base))
        await self._disk.require_files(ref.id, data)
        await self._disk.tidy(ref.id)
        if not tree.is_btrfs:
            await self._disk.create_files(ref.id, tree)
        return _VolumeSnapshot(ref, data, tree, base)

    async def _check_space(self, parts: Sequence[_VolumeSnapshot], request: SnapshotRequest) -> Cost:
        """Measure what remains to be copied. Raises `NotEnoughSpace` unless it fits, or room can be made for it."""
        # A btrfs snapshot copies nothing, so only the reserve must be free.
        if any(part.data.is_btrfs for part in parts):
            await self._disk.require_space(0, is_btrfs=True)
        plain_directories = _list_mirror_trees(parts)
        if not plain_directories:
            return Cost()

        if recalled := await self._recall_cost(plain_directories):
            return recalled
        cost = await self._mirrors.estimate(plain_directories)
        if find_snapshot_kind(request.name) is SnapshotKind.CLONE:
            # It is outside the clone's limit, and must not bring the disk to where production's snapshots are dropped.
            await self._disk.call(check_space, self._disk.directory, cost.copy_bytes, SHORT_OF_SPACE_RESERVES)
        try:
            await self._disk.require_space(cost.copy_bytes, is_btrfs=False)
        except NotEnoughSpace:
            if self._make_room is None:
                raise
            forecast = await self._mirrors.forecast(plain_directories, cost)
            await self._make_room([part.ref for part in parts], request.name, forecast)
            await self._disk.require_space(cost.copy_bytes, is_btrfs=False)
        return cost

    async def _recall_cost(self, plain_directories: Sequence[MirrorTrees]) -> Cost | None:
        """Return a recent measurement, if the snapshot fits with room to spare even though every file has changed."""
        walks = list(filter(None, map(self._mirrors.recall, plain_directories)))
        if len(walks) < len(plain_directories):
            return None
        cost = sum_costs([walk.cost for walk in walks])
        worst_bytes = cost.size_bytes + cost.copy_bytes
        try:
            await self._disk.call(check_space, self._disk.directory, worst_bytes, SHORT_OF_SPACE_RESERVES)
        except NotEnoughSpace:
            return None
        return cost

    async def _fill_snapshots(
        self,
        parts: Sequence[_VolumeSnapshot],
        freeze: Freeze,
        request: SnapshotRequest,
        cost: Cost,
        count: Callable[[int], None],
    ) -> float:
        """Copy the data into the snapshots, and return for how many seconds the writers were frozen."""
        pass_s = 0.0
        outdated = []
        for trees in _list_mirror_trees(parts):
            walk = self._mirrors.recall(trees)
            # Another pass over a prepared volume would only prolong the downtime of its stopped services.
            if walk and walk.pass_s is not None and trees.volume in request.idle_volumes:
                pass_s += walk.pass_s
            else:
                outdated.append(trees)
        pass_s += await self._copy_while_running(outdated, cost, count)
        limit_s = min(max(FREEZE_LIMIT_MIN_S, FREEZE_LIMIT_FACTOR * pass_s), FREEZE_LIMIT_MAX_S)
        return await self._copy_while_frozen(parts, freeze, request.barrier, limit_s, count)

    async def _copy_while_running(
        self, plain_directories: Sequence[MirrorTrees], cost: Cost, count: Callable[[int], None]
    ) -> float:
        """Copy until little is left, and return how long the volumes' last passes took together."""
        copy_began = time.monotonic()
        durations_s: dict[MirrorTrees, float] = {}
        pending = plain_directories
        round_s = math.inf
        for _ in range(PASSES_MAX):
            previous_round_s = round_s
            round_s = 0.0
            changed = []
            for trees in pending:
                began = time.monotonic()
                if await self._mirrors.run_pass(trees, count, is_final=False):
                    changed.append(trees)
                durations_s[trees] = time.monotonic() - began
                round_s += durations_s[trees]
            # Visiting many files, or comparing a busy database, takes as long in every pass.
            if round_s < QUICK_PASS_S or round_s > previous_round_s / 2:
                break
            pending = changed
        await self._mirrors.learn_rate(plain_directories, cost, copy_began)
        return sum(durations_s.values())

    async def _copy_while_frozen(
        self,
        parts: Sequence[_VolumeSnapshot],
        freeze: Freeze,
        barrier: Barrier | None,
        limit_s: float,
        count: Callable[[int], None],
    ) -> float:
        """Freeze the writers, bring all snapshots to the same instant, and return the seconds spent frozen."""

        async def capture(part: _VolumeSnapshot) -> None:
            if part.data.is_btrfs:
                await self._disk.clone(part.ref.id, part.data, part.tree)
            else:
                await self._mirrors.run_pass(part.mirror_trees, count, is_final=True)

        async def capture_all() -> None:
            await run_all(*map(capture, parts))

        for part in parts:
            if part.data.is_btrfs:  # its snapshot would otherwise write the cached data during the freeze
                tree = self._disk.locate(part.ref.id, part.data)
                await self._disk.helper.run("sync", timeout_s=JOB_TIMEOUT_S, tree=tree)
        work: Work = capture_all
        if barrier:
            await barrier.wait(Stage.COPIED)
            work = partial(barrier.run_frozen, work)
        began = time.monotonic()
        await freeze(work, limit_s)
        pause_s = time.monotonic() - began
        await self._mirrors.sync(_list_mirror_trees(parts))
        return pause_s


def _list_mirror_trees(parts: Sequence[_VolumeSnapshot]) -> list[MirrorTrees]:
    return [part.mirror_trees for part in parts if not part.data.is_btrfs]


def _track_progress(cost: Cost, progress: Progress) -> Callable[[int], None]:
    """Return a function that counts the bytes which passes have read, and reports their sum."""
    read_bytes = 0

    def count(size_bytes: int) -> None:
        nonlocal read_bytes
        read_bytes += size_bytes
        progress(read_bytes, max(cost.read_bytes, read_bytes))

    return count


def _complete(tree: Tree, fields: Mapping[str, object], marker: Marker) -> Marker:
    return marker.with_completed(tree, **fields)
