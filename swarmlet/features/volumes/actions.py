"""Carry out the planner's actions with the store and the other nodes."""

import asyncio
import time
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextlib import aclosing, asynccontextmanager, nullcontext
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

from swarmlet._util.channel import run_with_background
from swarmlet.features.volumes.calls import FETCH_DATA, FETCH_REPLICA, VolumeCalls
from swarmlet.features.volumes.core.assignments import Assignment
from swarmlet.features.volumes.core.copy_planner import Action, ActionKind, find_replicated_group
from swarmlet.features.volumes.core.operations import class_after
from swarmlet.features.volumes.storage.copies import Copy
from swarmlet.features.volumes.storage.errors import StorageError
from swarmlet.features.volumes.storage.rsync import PASSES_MAX, QUICK_PASS_S, Progress
from swarmlet.features.volumes.storage.snapshots import SnapshotRequest
from swarmlet.features.volumes.storage.store import VolumeStore
from swarmlet.features.volumes.writers import Writers
from swarmlet.model.ids import StackName, VolumeId, identify_original
from swarmlet.model.volumes import (
    CLONE_SNAPSHOT_PREFIX,
    CopyRole,
    RestoreSourceKind,
    Volume,
    VolumeClass,
    VolumeOperation,
    VolumeRef,
)

BackupRestorer = Callable[[VolumeOperation, VolumeRef, Progress], Awaitable[None]]
"""Fills the incoming copy of a restore from `operation.restore_from`, with `VolumeStore.run_restic`.

It gets the volume at its next epoch. The incoming copy already exists, and is marked as complete afterwards. A
`SwarmletError` is retried a few times and then fails the operation. It is cancelled if the operation ends.
"""

BULK_TRANSFERS_MAX = 3
"""Full copies that a node makes at once. Final passes and replication never wait, because tasks depend on them."""
STACK_BULK_TRANSFERS_MAX = 2
"""Fewer, so that the slow restore hooks of one stack cannot keep the others waiting."""


async def _refuse_backup(_operation: VolumeOperation, _ref: VolumeRef, _progress: Progress) -> None:
    raise StorageError("this node cannot restore backups")


class ActionRunner:
    """Runs actions on this node's copies. Every action can be cancelled and repeated."""

    def __init__(self, store: VolumeStore, calls: VolumeCalls, writers: Writers) -> None:
        self._store = store
        self._calls = calls
        self._bulk_transfers = asyncio.Semaphore(BULK_TRANSFERS_MAX)
        self._stack_transfers: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()
        self._origin_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self.restore_backup: BackupRestorer = _refuse_backup
        """The backups feature, which is built on this one, registers its handler here."""
        self.writers = writers

    async def run(self, action: Action, assignment: Assignment, progress: Progress) -> None:
        """Run an action on a volume that the cluster knows. Raises `SwarmletError`."""
        store = self._store
        volume = assignment.volume
        operation = assignment.operation
        origin = assignment.origin
        assert volume is not None
        match action.kind:
            case ActionKind.ACTIVATE:
                await store.activate(volume.ref, action.name)
            case ActionKind.ADOPT if origin:
                await store.adopt(volume.ref, origin.adopted[volume.name])
            case ActionKind.SEAL:
                await store.seal(volume.ref)
            case ActionKind.UNSEAL:
                await store.unseal(volume.ref)
            case ActionKind.DISCARD_INCOMING:
                await store.discard_incoming(volume.id, action.name)
            case ActionKind.DISCARD_PARTIAL_SNAPSHOT:
                await store.delete_snapshot(volume.id, action.name)
            case ActionKind.DISCARD_MOVED_DATA:
                await store.discard_stale_data(volume.ref)
            case ActionKind.KEEP_DIVERGED_DATA:
                await store.keep_stale_data(volume.ref, origin.id if origin else "")
            case ActionKind.DISCARD_SYNC_SNAPSHOTS:
                await store.discard_sync_snapshots(volume.id)
            case _:
                is_bulk = _is_bulk(action, volume, operation)
                async with self._claim_slot(volume.stack) if is_bulk else nullcontext():
                    await self._transfer(action, assignment, progress)

    @asynccontextmanager
    async def _claim_slot(self, stack: StackName) -> AsyncIterator[None]:
        stack_transfers = self._stack_transfers.setdefault(
            identify_original(stack), asyncio.Semaphore(STACK_BULK_TRANSFERS_MAX)
        )
        async with stack_transfers, self._bulk_transfers:
            yield

    async def _transfer(self, action: Action, assignment: Assignment, progress: Progress) -> None:
        volume = assignment.volume
        operation = assignment.operation
        assert volume is not None
        match action.kind:
            case ActionKind.REPLICATE:
                await self._replicate(assignment, progress)
            case ActionKind.STAGE_REPLICA if operation:
                await self._stage_replica(volume, operation, _ids_of(assignment.group))
            case ActionKind.FILL if operation:
                await self._fill(volume, operation, progress)
            case ActionKind.COPY if operation:
                copy = partial(self._copy, volume, operation, assignment.group, progress, is_final=action.is_final)
                await _repeat(copy, action)
            case ActionKind.SNAPSHOT if operation:
                await self._take_snapshots(operation.volumes, operation.snapshot, operation.id, progress)
            case _:
                raise AssertionError(f"{action} does not fit its assignment")

    async def _take_snapshots(self, refs: Sequence[VolumeRef], name: str, set_id: str, progress: Progress) -> None:
        ids = [ref.id for ref in refs]
        request = SnapshotRequest(name, set_id, await self.writers.flush(ids))
        await self._store.take_snapshots(refs, request, partial(self.writers.freeze, ids), progress)

    async def _snapshot_origins(self, refs: Sequence[VolumeRef], name: str, progress: Progress) -> None:
        """Take the snapshot that the volumes of a clone are filled from, unless another of them has done so."""
        async with self._origin_locks.setdefault(name, asyncio.Lock()):
            copy = await self._store.find_copy(refs[0].id)
            if copy is None or all(info.name != name for info in copy.snapshots):
                await self._take_snapshots(refs, name, name, progress)

    async def _replicate(self, assignment: Assignment, progress: Progress) -> None:
        """Fetch the snapshots that the primary takes of a whole group at one instant."""
        group = find_replicated_group(assignment)
        ids = _ids_of(assignment.group)
        copies = {member.id: await self._store.find_copy(member.id) for member in group}
        # A volume without a replica comes last, so that the others have a common snapshot while it is filled.
        first, *others = sorted(group, key=lambda member: not _is_replica(copies[member.id]))
        name = await self._fetch_replica(first, ids, progress, group=tuple(member.ref for member in others))
        for member in others:
            await self._fetch_replica(member, ids, progress, name=name)

    async def _begin(self, volume: Volume, operation: VolumeOperation) -> None:
        await self._store.begin_incoming(operation.next_ref(volume.ref), class_after(operation, volume), operation.id)

    async def _fetch_replica(self, volume: Volume, ids: Sequence[VolumeId], progress: Progress, **request: Any) -> str:
        receive = partial(self._store.receive_replica, volume.ref, group=ids, progress=progress)
        return await self._calls.connect(volume.node, FETCH_REPLICA, volume.ref, receive, **request)

    async def _stage_replica(self, volume: Volume, operation: VolumeOperation, group: Sequence[VolumeId]) -> None:
        if volume.name in operation.adopted:
            raise StorageError(f"the copy of volume {volume.name} that was to be promoted is gone")
        await self._begin(volume, operation)
        await self._store.stage_replica(volume.id, operation.id, group)

    async def _copy(
        self, volume: Volume, operation: VolumeOperation, group: Sequence[Volume], progress: Progress, *, is_final: bool
    ) -> None:
        if volume.volume_class is VolumeClass.BTRFS:
            await self._fetch_replica(volume, _ids_of(group), progress, is_final=is_final)
            if is_final:  # nothing writes any more, so each volume's own last snapshot fits the others
                await self._stage_replica(volume, operation, ())
            return
        await self._begin(volume, operation)
        copy: Coroutine[Any, Any, object]
        if operation.source == operation.target:
            copy = self._store.copy_to_incoming(volume.ref, operation.id, is_final=is_final, progress=progress)
        else:
            receive = partial(self._store.receive, volume.id, operation.id, progress=progress)
            copy = self._calls.connect(volume.node, FETCH_DATA, volume.ref, receive, is_final=is_final)
        await run_with_background(copy, self._store.watch_space(class_after(operation, volume)))

    async def _fill(self, volume: Volume, operation: VolumeOperation, progress: Progress) -> None:
        store = self._store
        source = operation.restore_from
        assert source is not None
        await self._begin(volume, operation)
        if source.kind is RestoreSourceKind.EMPTY:
            await store.finish_incoming(volume.id, operation.id)
        elif source.kind is not RestoreSourceKind.UPLOAD:
            await run_with_background(
                self._restore(volume, operation, progress), store.watch_space(volume.volume_class)
            )

    async def _restore(self, volume: Volume, operation: VolumeOperation, progress: Progress) -> None:
        store = self._store
        source = operation.restore_from
        assert source is not None
        if source.kind is RestoreSourceKind.BACKUP:
            await self.restore_backup(operation, operation.next_ref(volume.ref), progress)
            await store.finish_incoming(volume.id, operation.id)
        elif source.node == operation.target:
            snapshot = source.names[volume.name]
            origin = source.origins.get(volume.name)
            if snapshot.startswith(CLONE_SNAPSHOT_PREFIX):
                await self._snapshot_origins(list(source.origins.values()), snapshot, progress)
            await store.copy_to_incoming(volume.ref, operation.id, snapshot=snapshot, origin=origin, progress=progress)
        else:
            archive = self._calls.fetch_snapshot(source.node, volume.ref, source.names[volume.name])
            async with aclosing(archive) as chunks:
                await store.import_tar(volume.id, operation.id, count_bytes(chunks, progress))


async def count_bytes(chunks: AsyncIterable[bytes], progress: Progress) -> AsyncIterator[bytes]:
    """Pass on the chunks of a stream of unknown size, and report the progress."""
    copied_bytes = 0
    async for chunk in chunks:
        copied_bytes += len(chunk)
        progress(copied_bytes, 0)
        yield chunk
        await asyncio.sleep(0)  # a source that always has data would otherwise starve the event loop


def _ids_of(volumes: Sequence[Volume]) -> list[VolumeId]:
    return [volume.id for volume in volumes]


def _is_replica(copy: Copy | None) -> bool:
    return copy is not None and copy.role is CopyRole.REPLICA


def _is_bulk(action: Action, volume: Volume, operation: VolumeOperation | None) -> bool:
    if action.kind is ActionKind.FILL and operation and operation.restore_from:
        is_instant = volume.volume_class is VolumeClass.BTRFS and operation.restore_from.node == operation.target
        return not is_instant and operation.restore_from.kind in (RestoreSourceKind.SNAPSHOT, RestoreSourceKind.BACKUP)
    if action.kind is ActionKind.SNAPSHOT:
        return volume.volume_class is not VolumeClass.BTRFS
    return action.kind is ActionKind.COPY and not action.is_final


async def _repeat(run_pass: Callable[[], Awaitable[None]], action: Action) -> None:
    for _ in range(1 if action.is_final else PASSES_MAX):
        began = time.monotonic()
        await run_pass()
        if time.monotonic() - began < QUICK_PASS_S:
            return
