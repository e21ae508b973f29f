"""The space that automatic snapshots take on a node's disks. `lifetimes.py` decides in which order they go."""

import asyncio
import time
from collections.abc import Sequence
from math import inf

import structlog

from swarmlet._util.waiting import wait_until
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.errors import SwarmletError
from swarmlet.features.volumes.calls import SnapshotCost
from swarmlet.features.volumes.confinement.space import CopySpace
from swarmlet.features.volumes.local_copies import LocalCopies
from swarmlet.features.volumes.snapshots.lifetimes import (
    SnapshotSet,
    is_part_of,
    list_droppable_sets,
    list_snapshots_in_use,
    may_make_room,
    select_for_new_snapshot,
    select_for_space,
)
from swarmlet.features.volumes.storage.mirroring import Forecast
from swarmlet.model.disk_space import Fullness
from swarmlet.model.ids import StackName
from swarmlet.model.quantities import format_name_list
from swarmlet.model.volumes import CopyRole, Volume, VolumeClass, VolumeRef, compute_reserve_bytes, is_short_of_space

ROUND_S = 2.0
RETRY_S = 15.0
BTRFS_FREEING_S = 30.0
"""The wait after deleting btrfs snapshots before deleting more. btrfs frees their space in the background."""
DROP_SHOWN_S = 3600.0
"""For how long a problem is reported after snapshots were deleted for lack of space."""
UNDO_DROP_SHOWN_S = 24 * 3600.0

log = structlog.get_logger()


class SnapshotSpace:
    """Deletes automatic snapshots when the services, or a new snapshot, need their space. Clones go first."""

    def __init__(self, consensus: Consensus, copies: LocalCopies, stack_copies: CopySpace) -> None:
        self._stack_copies = stack_copies
        self._consensus = consensus
        self._copies = copies
        self._store = copies.context.store
        self._dropping = asyncio.Lock()
        self._btrfs_dropped_at = -inf
        self._dropped_at: dict[StackName, float] = {}
        """The monotonic time at which each stack last lost old snapshots."""
        self._undo_dropped_at: dict[StackName, float] = {}
        """The same for the snapshot that could undo a stack's latest deployment."""

    async def run(self) -> None:
        """Watch the disks that hold snapshots, until cancelled."""
        while True:
            await wait_until(self._list_classes, self._copies.context.changed)
            pause_s = ROUND_S
            for volume_class in self._list_classes():
                try:
                    await self.relieve(volume_class)
                except SwarmletError as error:  # the volumes report the full disk itself
                    log.warning("snapshots_not_dropped_for_space", error=str(error))
                    pause_s = RETRY_S
            await asyncio.sleep(pause_s)

    def problems(self) -> list[str]:
        """Return the recent losses of snapshots."""
        problems = []
        remedy = "free some space in volumes.dir, or raise volumes.pool_size for btrfs volumes"
        if stacks := _list_recent(self._undo_dropped_at, UNDO_DROP_SHOWN_S):
            problems.append(f"a full disk has cost {stacks} the snapshot that could undo a deployment: {remedy}")
        if stacks := _list_recent(self._dropped_at, DROP_SHOWN_S):
            problems.append(f"old snapshots of {stacks} were deleted for lack of space: {remedy}")
        return problems

    async def relieve(self, volume_class: VolumeClass) -> None:
        """Delete snapshots from the disk of a class of volumes, if the services are about to run short of space."""
        if not is_short_of_space(*await self._store.read_space(volume_class)):
            return
        async with self._dropping:
            sets = await self._list_sets(volume_class)
            frees_at_once = volume_class is not VolumeClass.BTRFS and not await self._store.is_pool_on_same_disk()
            while sets and (frees_at_once or time.monotonic() - self._btrfs_dropped_at >= BTRFS_FREEING_S):
                await self._stack_copies.relieve(volume_class)
                free_bytes, capacity_bytes = await self._store.read_space(volume_class)
                selected = select_for_space(sets, free_bytes, capacity_bytes, frees_at_once=frees_at_once)
                if not selected:
                    return
                await self._drop(selected)
                if not frees_at_once:
                    self._btrfs_dropped_at = time.monotonic()
                sets = await self._list_sets(volume_class)

    async def make_room(self, refs: Sequence[VolumeRef], name: str, forecast: Forecast) -> None:
        """Delete the oldest snapshots until a new one fits. Delete nothing if it would not fit even then."""
        if not may_make_room(name):
            return
        async with self._dropping:
            sets = await self._list_sets_for_room(refs, forecast)
            evictable_bytes = await self._stack_copies.measure_room(refs[0].id, VolumeClass.LOCAL)
            freeable_bytes = evictable_bytes + await self._measure(sets)
            if await self._read_spare_bytes(VolumeClass.LOCAL) + freeable_bytes < forecast.copy_bytes:
                return
            if self._stack_copies.is_production(refs[0].id):
                await self._stack_copies.relieve(VolumeClass.LOCAL, forecast.copy_bytes)
            for snapshot_set in sets:
                if await self._read_spare_bytes(VolumeClass.LOCAL) >= forecast.copy_bytes:
                    return
                # A restore may have begun to read it during the measurement.
                if list_snapshots_in_use(self._consensus.replica.state).isdisjoint(snapshot_set.names.values()):
                    await self._drop([snapshot_set])

    async def estimate(self, refs: Sequence[VolumeRef]) -> SnapshotCost:
        """Measure a new snapshot of volumes, and the room for it."""
        forecast = await self._store.forecast_snapshots(refs)
        classes = set[VolumeClass]()
        for ref in refs:
            if copy := await self._store.find_copy(ref.id):
                classes.add(copy.volume_class)

        room_bytes = await self._read_spare_bytes(VolumeClass.BTRFS) if VolumeClass.BTRFS in classes else 0
        has_room = room_bytes >= 0
        if VolumeClass.LOCAL in classes:
            room_bytes = await self._read_spare_bytes(VolumeClass.LOCAL)
            # Measuring the older snapshots visits all their files, so it is done only if the answer depends on it.
            if room_bytes < forecast.copy_bytes:
                room_bytes += await self._stack_copies.measure_room(refs[0].id, VolumeClass.LOCAL)
                room_bytes += await self._measure(await self._list_sets_for_room(refs, forecast))
            has_room &= room_bytes >= forecast.copy_bytes
            space = await self._store.read_disk_space(VolumeClass.LOCAL)
            if space.inode_fullness is Fullness.FULL:  # the free bytes can take no new file
                room_bytes = 0
                has_room = False
        return SnapshotCost(
            size_bytes=forecast.size_bytes,
            copy_bytes=forecast.copy_bytes,
            room_bytes=max(0, room_bytes),
            has_room=has_room,
            duration_s=forecast.duration_s,
        )

    def _list_classes(self) -> set[VolumeClass]:
        """Return the classes of volumes whose disks may hold snapshots."""
        classes = set[VolumeClass]()
        for worker in self._copies.workers.values():
            if worker.copy and worker.copy.snapshots and worker.copy.role is not CopyRole.MISSING:
                # A volume that was converted to btrfs still has its plain snapshots.
                classes |= {VolumeClass.LOCAL, worker.copy.volume_class}
        return classes

    async def _read_spare_bytes(self, volume_class: VolumeClass) -> int:
        """Return the free space above the reserve, which is negative on a full disk."""
        free_bytes, capacity_bytes = await self._store.read_space(volume_class)
        return free_bytes - compute_reserve_bytes(capacity_bytes)

    async def _list_sets(self, volume_class: VolumeClass) -> list[SnapshotSet]:
        snapshots = await self._store.list_snapshots(volume_class)
        return list_droppable_sets(self._consensus.replica.state, snapshots)

    async def _list_sets_for_room(self, refs: Sequence[VolumeRef], forecast: Forecast) -> list[SnapshotSet]:
        sets = await self._list_sets(VolumeClass.LOCAL)
        return select_for_new_snapshot(self._consensus.replica.state, sets, refs, forecast.bases)

    async def _measure(self, sets: Sequence[SnapshotSet]) -> int:
        snapshots = []
        for snapshot_set in sets:
            snapshots += [(volume, snapshot_set.names[volume]) for volume in snapshot_set.volumes]
        return await self._store.measure_snapshots(snapshots)

    async def _drop(self, sets: Sequence[SnapshotSet]) -> None:
        """Delete this node's part of some sets, also from its other disk, since a part of a set is of no use."""
        state = self._consensus.replica.state
        for snapshot_set in sets:
            log.warning("snapshot_dropped_for_space", stack=snapshot_set.stack, snapshot=snapshot_set.name)
            dropped_at = self._undo_dropped_at if snapshot_set.is_undo else self._dropped_at
            dropped_at[snapshot_set.stack] = time.monotonic()
            self._copies.context.counters["snapshots_dropped"] += len(snapshot_set.volumes)
            for volume in state.volumes_of_stack(snapshot_set.stack):
                await self._drop_part(snapshot_set, volume)
        await self._store.release_space()

    async def _drop_part(self, snapshot_set: SnapshotSet, volume: Volume) -> None:
        copy = await self._store.find_copy(volume.id)
        for info in copy.snapshots if copy else ():
            if is_part_of(snapshot_set, self._consensus.replica.state, volume, info):
                await self._store.delete_snapshot(volume.id, info.name)
                self._copies.refresh(volume.id)


def _list_recent(dropped_at: dict[StackName, float], shown_s: float) -> str:
    """Forget the stacks whose loss is older than a limit, and name the others."""
    for stack in list(dropped_at):
        if time.monotonic() - dropped_at[stack] >= shown_s:
            del dropped_at[stack]
    return format_name_list(sorted(dropped_at))
