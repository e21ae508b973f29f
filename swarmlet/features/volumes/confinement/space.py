"""The disk space of this node's copies of stacks: their limits, and their eviction when production needs the space.

Nothing here needs a leader. Where the kernel cannot limit a copy, the eviction alone protects production.
"""

import asyncio
import os
import shutil
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any

import structlog

from swarmlet._util import strict_paths
from swarmlet._util.channel import run_with_background
from swarmlet._util.waiting import ChangeSignal, wait_for_event, wait_until
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.errors import SwarmletError
from swarmlet.features.volumes.confinement.quotas import FileSystemQuota, Quota, SubvolumeQuota
from swarmlet.features.volumes.confinement.reports import LimitReports
from swarmlet.features.volumes.copying import WATCH_INTERVAL_S
from swarmlet.features.volumes.core.confinement import (
    SPARE_SHARE,
    QuotaUsage,
    divide_space,
    identify_copy,
    list_copies_on,
    may_evict,
)
from swarmlet.features.volumes.errors import NotEnoughSpace, StorageError
from swarmlet.features.volumes.storage.helper import CONFINED_NAME
from swarmlet.features.volumes.storage.marker import TreeKind
from swarmlet.features.volumes.storage.store import VolumeStore
from swarmlet.model.ids import StackName, VolumeId, stack_of
from swarmlet.model.observed import ExceededLimit, LimitKind
from swarmlet.model.quantities import format_size
from swarmlet.model.snapshot_names import SnapshotKind, find_snapshot_kind
from swarmlet.model.state import ClusterState
from swarmlet.model.volumes import Volume, VolumeClass, compute_reserve_bytes, is_short_of_space
from swarmlet.node.local_tasks import LocalTaskTable
from swarmlet.node.runtime.interface import Runtime

ROUND_S = 1.0
REMOVAL_TIMEOUT_S = 10.0
FREEING_TIMEOUT_S = 60.0
LIMIT_TOLERANCE = 0.05
"""A limit is left alone while it is off by less than this share of the room that it should leave."""
EVICTED_NAME = "evicted"
EVICTED = "this copy was deleted, because production needs the space"

log = structlog.get_logger()


class CopySpace:
    """Limits and evicts this node's copies, which it knows by `identify_copy`. Methods raise `StorageError`."""

    def __init__(
        self, consensus: Consensus, store: VolumeStore, runtime: Runtime, tasks: LocalTaskTable, reports: LimitReports
    ) -> None:
        self._consensus = consensus
        self._store = store
        self._disk = store.disk
        self._runtime = runtime
        self._tasks = tasks
        self._reports = reports
        self._directory = store.directory / CONFINED_NAME
        self._copies: dict[str, StackName] = {}
        self._quotas: dict[str, Quota] = {}
        """By the copy's id for a file system, and by the volume's id for a subvolume."""
        self._unopened = set[str]()
        """The copies whose file system has not been mounted yet, or could not be."""
        self._evicted = set[str]()
        self._changed = ChangeSignal()
        self._changing = asyncio.Lock()
        self._is_short = asyncio.Event()

    @property
    def _state(self) -> ClusterState:
        return self._consensus.replica.state

    async def confine(self, stack: StackName) -> str:
        """Put a copy's limits in force before it writes, and return the id of its file system, if it has one."""
        copy = identify_copy(self._state, stack)
        if not copy:
            return ""
        await self._find_subvolumes(copy, stack)
        async with self._changing:
            await self._open(copy, stack)
            if copy in self._evicted:
                raise NotEnoughSpace(EVICTED)
            await self._set_limits(required_copy=copy)
        return copy if copy in self._quotas else ""

    async def guard_transfer(self, volume: Volume, transfer: Coroutine[Any, Any, None]) -> None:
        """Run a transfer. If the volume is a copy's, end it upon eviction, and report a lack of space as a limit."""
        copy = identify_copy(self._state, volume.stack)
        if not copy:
            await transfer
            return

        async def abort_when_evicted() -> None:
            await wait_until(lambda: copy in self._evicted, self._changed)
            raise NotEnoughSpace(EVICTED)

        try:
            await run_with_background(transfer, abort_when_evicted())
        except NotEnoughSpace:
            await self._report(copy, volume.stack, LimitKind.DISK, volume.volume_class)
            raise

    async def relieve(self, volume_class: VolumeClass, needed_bytes: int = 0) -> None:
        """Evict copies, the largest first, until a disk can take more bytes without losing a snapshot."""
        # The lock is held during writes to the file systems of copies, which a busy copy can stall.
        if not await self._lacks_space(volume_class, needed_bytes):
            return
        async with self._changing:
            if not await self._lacks_space(volume_class, needed_bytes):
                return
            sizes = await self._measure_evictable(volume_class)
            for copy in sorted(sizes, key=sizes.__getitem__, reverse=True):
                with _logging_errors():  # the next copy, and then the snapshots, must still go
                    await self._evict(copy, volume_class)
                if not await self._lacks_space(volume_class, needed_bytes):
                    return

    async def make_room(self, volume_id: VolumeId, volume_class: VolumeClass, needed_bytes: int) -> None:
        """Evict copies for new data of a production volume if it fits then. Refuse a copy's data that does not fit."""
        if self._copies and not self.is_production(volume_id):
            async with self._changing:
                await self._set_limits()  # the snapshot that fills a clone has just taken space
            if await self._lacks_space(volume_class, int(needed_bytes / SPARE_SHARE)):
                raise NotEnoughSpace(f"{format_size(needed_bytes)} are needed, which is more than copies may use here")
        elif evictable_bytes := await self.measure_room(volume_id, volume_class):
            free_bytes, capacity_bytes = await self._store.read_space(volume_class)
            if free_bytes + evictable_bytes - compute_reserve_bytes(capacity_bytes) >= needed_bytes:
                await self.relieve(volume_class, needed_bytes)

    async def measure_room(self, volume_id: VolumeId, volume_class: VolumeClass) -> int:
        """Return the bytes that evictions may free for a volume. No copy is evicted for another one."""
        if not self._copies or not self.is_production(volume_id):
            return 0
        return sum((await self._measure_evictable(volume_class)).values())

    def is_production(self, volume_id: VolumeId) -> bool:
        """Return whether a volume is known, and belongs to no copy."""
        for stored in self._state.volumes.values():
            if stored.value.id == volume_id:
                return not self._state.is_copy(stored.value.stack)
        return False

    async def wait_for_copies(self) -> None:
        """Wait until this node has a copy."""
        await wait_until(lambda: self._copies, self._changed)

    async def follow_free_space(self) -> None:
        """Adapt the limits to the space that production leaves, until cancelled."""
        while True:
            await self.wait_for_copies()
            self._is_short.clear()
            with _logging_errors():
                for volume_class in await self._list_disks():
                    await self.relieve(volume_class)
                async with self._changing:
                    await self._set_limits()
            await wait_for_event(self._is_short, ROUND_S)

    async def watch_limits(self) -> None:
        """Notice at once when a copy reaches a limit or the disk runs short, until cancelled."""
        was_short = False
        while True:
            await self.wait_for_copies()
            for quota, usage in (await self._read_quotas()).items():
                # A new subvolume has no limit yet.
                if usage.limit_bytes and usage.is_full and (stack := self._copies.get(quota.copy)):
                    await self._report(quota.copy, stack, LimitKind.DISK, _class_of(quota), usage.limit_bytes)
            is_short = await self._lacks_space(VolumeClass.LOCAL, 0)
            if is_short and not was_short:
                self._is_short.set()
            was_short = is_short
            await asyncio.sleep(WATCH_INTERVAL_S)

    async def follow_copies(self, is_current: asyncio.Event) -> None:
        """Take over the copies of an earlier agent, and clean up after those that have gone, until cancelled."""
        while True:
            on_disk = await self._disk.list_confined()
            copies = list_copies_on(self._state, self._consensus.node_id) if on_disk else {}
            for copy in on_disk:
                with _logging_errors():
                    if copy in copies:
                        await self._maintain(copy, copies[copy])
                    elif is_current.is_set():  # an outdated state may lack a copy that exists
                        await self._remove_if_unused(copy)
            self._reports.expire(copies)
            await asyncio.sleep(ROUND_S)
            if not on_disk:
                await wait_until(lambda: self._copies or self._reports.limits, self._changed)

    def problems(self) -> list[str]:
        """Return a warning if containers of copies run without a hard disk limit."""
        unlimited = self._copies.keys() - self._quotas.keys() - self._evicted - self._unopened
        if not unlimited or self._runtime.name != "podman":
            return []
        return ["clones and test restores have no hard disk limit here: run the agent as root, with loop devices"]

    async def _open(self, copy: str, stack: StackName) -> None:
        """Begin to track a copy, and create or mount its file system."""
        if copy in self._copies and copy not in self._unopened:
            return
        home = self._directory / copy
        for directory in (self._store.directory, home):
            await self._disk.call(os.makedirs, directory, 0o700, True)
        # A file system that cannot be mounted still takes space, so the eviction must know of it.
        self._unopened.add(copy)
        self._copies[copy] = stack
        self._changed.notify()
        if copy in self._evicted or await self._disk.call(strict_paths.exists, home / EVICTED_NAME):
            self._evicted.add(copy)
            await self._report(copy, stack, LimitKind.EVICTED, VolumeClass.LOCAL)
        # A plain process can write anywhere, so a file system would not confine it.
        elif self._runtime.name == "podman" and await self._disk.mount_confined(copy, may_create=True):
            await self._add_quota(copy, FileSystemQuota(copy, self._disk.confined_path(copy)))
        self._unopened.discard(copy)

    async def _maintain(self, copy: str, stack: StackName) -> None:
        async with self._changing:
            await self._open(copy, stack)
            if copy in self._evicted:
                await self._delete_data(copy, stack)  # in case the eviction was interrupted
        await self._find_subvolumes(copy, stack)

    async def _find_subvolumes(self, copy: str, stack: StackName) -> None:
        """Have btrfs count the blocks of a copy's volumes. That takes a while if it has not counted any so far."""
        for volume in self._state.volumes_of_stack(stack):
            if volume.volume_class is not VolumeClass.BTRFS:
                continue
            data = (await self._disk.read(volume.id)).find(TreeKind.DATA)
            if data is None or not data.is_btrfs:
                self._quotas.pop(volume.id, None)
                continue
            tree = self._disk.locate(volume.id, data)
            quota = self._quotas.get(volume.id)
            counted = quota if isinstance(quota, SubvolumeQuota) and quota.tree == tree else None
            if counted and not await self._disk.call(counted.needs_recount):
                continue
            await self._disk.require_files(volume.id, data)
            quota = SubvolumeQuota(copy, tree, Path(await self._disk.helper.run("count-blocks", tree=tree)))
            await self._add_quota(volume.id, quota)

    async def _add_quota(self, key: str, quota: Quota) -> None:
        await self._disk.call(quota.read)  # a quota that cannot be read would get no limit
        self._quotas[key] = quota

    async def _set_limits(self, required_copy: str = "") -> None:
        """Divide each disk's spare space among its quotas. Only a failure to limit `required_copy` is raised."""
        # A removed clone's volume may pass to production. `SnapshotKeeper` then lifts its limit.
        self._quotas = {key: quota for key, quota in self._quotas.items() if not self.is_production(VolumeId(key))}
        for volume_class in await self._list_disks():
            classes = await self._list_classes_on(volume_class)
            usages = await self._read_quotas()
            quotas = [quota for quota in usages if _class_of(quota) in classes]
            limits = divide_space([usages[quota] for quota in quotas], *await self._store.read_space(volume_class))
            changes = []
            for quota, limit_bytes in zip(quotas, limits, strict=True):
                usage = usages[quota]
                raise_bytes = limit_bytes - usage.limit_bytes
                if not usage.limit_bytes or abs(raise_bytes) > LIMIT_TOLERANCE * (limit_bytes - usage.used_bytes):
                    changes.append((raise_bytes, quota, limit_bytes))
            # Lower limits first, so that their sum is never too high.
            for _, quota, limit_bytes in sorted(changes, key=lambda change: change[0]):
                # A damaged copy must not keep the others from starting, or their limits from falling.
                with nullcontext() if quota.copy == required_copy else _logging_errors():
                    await quota.set_limit(self._disk, limit_bytes)

    async def _read_quotas(self) -> dict[Quota, QuotaUsage]:
        def read(quotas: list[Quota]) -> dict[Quota, QuotaUsage]:
            usages = {}
            for quota in quotas:
                # It may just have been deleted. A damaged one keeps its limit, and must not fail production's work.
                with suppress(OSError):
                    usages[quota] = quota.read()
            return usages

        return await self._disk.call(read, list(self._quotas.values()))

    async def _list_disks(self) -> list[VolumeClass]:
        """Return a class of volumes for each disk that copies use."""
        has_subvolumes = VolumeClass.BTRFS in map(_class_of, self._quotas.values())
        if has_subvolumes and not await self._store.is_pool_on_same_disk():
            return [VolumeClass.LOCAL, VolumeClass.BTRFS]
        return [VolumeClass.LOCAL]

    async def _list_classes_on(self, volume_class: VolumeClass) -> set[VolumeClass]:
        """Return the classes of volumes that are on the same disk as the given one."""
        return {VolumeClass.LOCAL, VolumeClass.BTRFS} if await self._store.is_pool_on_same_disk() else {volume_class}

    async def _lacks_space(self, volume_class: VolumeClass, needed_bytes: int) -> bool:
        free_bytes, capacity_bytes = await self._store.read_space(volume_class)
        return is_short_of_space(free_bytes - needed_bytes, capacity_bytes)

    async def _measure_evictable(self, volume_class: VolumeClass) -> dict[str, int]:
        """Return the copies that may be evicted from a disk, with the bytes that each is known to take there."""
        classes = await self._list_classes_on(volume_class)
        sizes = {}
        for copy, stack in list(self._copies.items()):
            try:
                stored_volumes = await self._disk.list_confined_volumes(copy)
            except StorageError as error:
                # It may hold production's data, so it stays. The restore or snapshot that needs room must go on.
                log.warning("copy_not_evictable", stack=stack, error=str(error))
                continue
            state = self._state
            # The name may belong to another stack by now.
            if copy in self._evicted or identify_copy(state, stack) != copy:
                continue
            used_classes = {VolumeClass.LOCAL}  # for its containers
            for volume in state.volumes_of_stack(stack):
                if volume.node == self._consensus.node_id or volume.operation:
                    used_classes |= {volume.volume_class, volume.options.volume_class}
            if classes & used_classes and may_evict(state, stack, stored_volumes):
                sizes[copy] = 0
        for quota, usage in (await self._read_quotas()).items():
            if quota.copy in sizes and _class_of(quota) in classes:
                sizes[quota.copy] += usage.allocated_bytes
        return sizes

    async def _evict(self, copy: str, volume_class: VolumeClass) -> None:
        """Stop a copy for good, delete its data, and wait until the disk has the space back."""
        stack = self._copies[copy]
        self._evicted.add(copy)
        await self._report(copy, stack, LimitKind.EVICTED, volume_class)
        self._changed.notify()
        with suppress(StorageError):  # a full disk may refuse even an empty file
            await self._disk.call((self._directory / copy / EVICTED_NAME).touch)
        await self._delete_data(copy, stack)
        if VolumeClass.BTRFS in await self._list_classes_on(volume_class):
            await self._disk.helper.run("free-deleted", timeout_s=FREEING_TIMEOUT_S)
        else:
            await self._store.release_space()

    async def _delete_data(self, copy: str, stack: StackName) -> None:
        """Delete a copy's containers, its volumes, and the snapshots that were taken to fill them."""
        stored_volumes = await self._disk.list_confined_volumes(copy)
        state = self._state
        if identify_copy(state, stack) != copy or not may_evict(state, stack, stored_volumes):
            return
        operations = {volume.id: state.operation_of(volume) for volume in state.volumes_of_stack(stack)}
        removals = []
        for runner in self._tasks.runners.values():
            known = runner.task_state
            if known.task and known.container and stack_of(known.task.service) == stack:
                removals.append(asyncio.wait_for(self._runtime.remove(known.container), REMOVAL_TIMEOUT_S))
        # The data must go even if the engine fails. The next round tries the containers again.
        await asyncio.gather(*removals, return_exceptions=True)

        self._forget_quotas(copy)
        await self._disk.helper.run("remove-confined", copy=copy)
        for volume_id, operation in operations.items():
            await self._store.delete(volume_id)
            if operation and (source := operation.restore_from):
                for name, origin in source.origins.items():
                    if find_snapshot_kind(source.names[name]) is SnapshotKind.CLONE:
                        await self._store.delete_snapshot(origin.id, source.names[name])

    async def _remove_if_unused(self, copy: str) -> None:
        """Delete the file system of a copy that has left this node, once its containers and volumes have gone."""
        async with self._changing:
            stack = self._copies.get(copy, StackName(""))
            has_tasks = any(stack_of(task.service) == stack for task in self._tasks.local_tasks())
            has_successor = stack in self._state.stacks and identify_copy(self._state, stack) != copy
            if has_tasks and not has_successor:
                return
            stored_volumes = await self._disk.list_confined_volumes(copy)
            if self._state.unreadable or copy in list_copies_on(self._state, self._consensus.node_id):
                return
            self._copies.pop(copy, None)
            self._unopened.discard(copy)
            self._forget_quotas(copy)
            if not stored_volumes:
                await self._disk.helper.run("remove-confined", copy=copy)
                await self._disk.call(shutil.rmtree, self._directory / copy)
                self._evicted.discard(copy)
            elif any(map(self.is_production, stored_volumes)):  # it has passed to a stack that mounts it
                await self._disk.call(FileSystemQuota(copy, self._disk.confined_path(copy)).lift)

    def _forget_quotas(self, copy: str) -> None:
        self._quotas = {key: quota for key, quota in self._quotas.items() if quota.copy != copy}

    async def _report(
        self, copy: str, stack: StackName, kind: LimitKind, volume_class: VolumeClass, size_bytes: int = 0
    ) -> None:
        is_in_pool = volume_class is VolumeClass.BTRFS and not await self._store.is_pool_on_same_disk()
        if identify_copy(self._state, stack) == copy:
            limit = ExceededLimit(copy_id=copy, kind=kind, size_bytes=size_bytes, is_in_pool=is_in_pool)
            self._reports.record(stack, limit)


def _class_of(quota: Quota) -> VolumeClass:
    return VolumeClass.BTRFS if isinstance(quota, SubvolumeQuota) else VolumeClass.LOCAL


@contextmanager
def _logging_errors() -> Iterator[None]:
    """Log the failure of a step that a later round repeats."""
    try:
        yield
    except SwarmletError as error:
        log.warning("copy_upkeep_failed", error=str(error))
