"""Carry out actions on this node's copies of volumes, such as replicating, moving, restoring and sealing them."""

import asyncio
import secrets
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextlib import aclosing, asynccontextmanager, nullcontext
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

from swarmlet._util.channel import run_all, run_with_background
from swarmlet.errors import SwarmletError
from swarmlet.features.volumes.calls import FETCH_DATA, FETCH_DEPLOY_SNAPSHOT, FETCH_REPLICA, FETCH_ROUND, VolumeCalls
from swarmlet.features.volumes.copying import PASSES_MAX, QUICK_PASS_S, Progress, count_bytes
from swarmlet.features.volumes.core.assignments import Assignment
from swarmlet.features.volumes.core.copy_planner import Action, ActionKind, find_replicated_group
from swarmlet.features.volumes.core.operations import class_after
from swarmlet.features.volumes.errors import PermanentError, StorageError
from swarmlet.features.volumes.restorers import Restorers
from swarmlet.features.volumes.snapshot_sets import SnapshotSets
from swarmlet.features.volumes.storage.copies import Copy
from swarmlet.features.volumes.storage.replication import SyncOffer
from swarmlet.features.volumes.storage.snapshots import SnapshotRequest
from swarmlet.features.volumes.storage.store import VolumeStore
from swarmlet.features.volumes.writers import Writers
from swarmlet.model.clone_purposes import identify_original
from swarmlet.model.ids import StackName, VolumeId
from swarmlet.model.snapshot_names import SnapshotKind, find_snapshot_kind
from swarmlet.model.volumes import (
    CopyRole,
    RestoreSourceKind,
    Volume,
    VolumeClass,
    VolumeOperation,
    VolumeRef,
)

BULK_TRANSFERS_MAX = 3
"""The most full copies that a node makes at once. Final passes, replication and deploy snapshots are exempt."""
STACK_BULK_TRANSFERS_MAX = 2
"""The limit for one stack. It is lower, so that one stack's slow restore hooks cannot block all other stacks."""


class ActionRunner:
    """Runs actions on this node's copies. Every action can be cancelled and repeated."""

    def __init__(
        self,
        store: VolumeStore,
        calls: VolumeCalls,
        writers: Writers,
        sets: SnapshotSets,
        restorers: Restorers,
        guard_transfer: Callable[[Volume, Coroutine[Any, Any, None]], Awaitable[None]],
    ) -> None:
        self._store = store
        self._calls = calls
        self._sets = sets
        self._bulk_transfers = asyncio.Semaphore(BULK_TRANSFERS_MAX)
        """Limits the concurrent full copies of the whole node."""
        self._stack_transfers: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()
        """Limits the concurrent full copies of each stack."""
        self._origin_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        """By snapshot name: held while the volumes that a clone copies are snapshotted."""
        self._restorers = restorers
        self._guard_transfer = guard_transfer
        self.writers = writers

    async def run(self, action: Action, assignment: Assignment, progress: Progress) -> float:
        """Run an action on a known volume, and return how long its primary postponed it. Raises `SwarmletError`."""
        store = self._store
        volume = assignment.volume
        operation = assignment.operation
        origin = assignment.origin  # the finished operation that began the volume's current epoch
        assert volume is not None
        match action.kind:
            case ActionKind.ACTIVATE:
                await store.activate(volume.ref, action.name)
            case ActionKind.ADOPT if origin:
                epoch_of_adopted_data = origin.adopted[volume.name]
                await store.adopt(volume.ref, epoch_of_adopted_data)
            case ActionKind.SEAL:
                await store.seal(volume.ref)
            case ActionKind.UNSEAL:
                await store.unseal(volume.ref)
            case ActionKind.DISCARD_INCOMING:
                await store.discard_incoming(volume.id, action.name)
            case ActionKind.DISCARD_SNAPSHOT:
                await store.delete_snapshot(volume.id, action.name)
            case ActionKind.DISCARD_MOVED_DATA:
                await store.discard_stale_data(volume.ref)
            case ActionKind.KEEP_DIVERGED_DATA:
                await store.keep_stale_data(volume.ref, origin.id if origin else "")
            case ActionKind.DISCARD_SYNC_SNAPSHOTS:
                await store.discard_sync_snapshots(volume.id)
            case ActionKind.REPLICATE if assignment.is_gated:
                return await self._fetch_round(assignment, progress)
            case _:
                is_full_copy = _is_full_copy(action, volume, operation)
                async with self._claim_transfer_slot(volume.stack) if is_full_copy else nullcontext():
                    await self._guard_transfer(volume, self._transfer(action, assignment, progress))
        return 0.0

    async def fetch_deploy_snapshot(self, volume: Volume, name: str) -> None:
        """Fetch one of the primary's snapshots into this node's replica. Raises `SwarmletError`."""
        receive = partial(self._store.receive_snapshot_as_replica, volume.ref, name=name)
        await self._calls.connect(volume.node, FETCH_DEPLOY_SNAPSHOT, volume.ref, receive, name=name)

    @asynccontextmanager
    async def _claim_transfer_slot(self, stack: StackName) -> AsyncIterator[None]:
        """Wait until the stack and the node are below their limits of full copies.

        A stack shares its limit with its test copies.
        """
        stack_transfers = self._stack_transfers.setdefault(
            identify_original(stack), asyncio.Semaphore(STACK_BULK_TRANSFERS_MAX)
        )
        async with stack_transfers, self._bulk_transfers:
            yield

    async def _transfer(self, action: Action, assignment: Assignment, progress: Progress) -> None:
        """Run an action that copies data."""
        volume = assignment.volume
        operation = assignment.operation
        assert volume is not None
        match action.kind:
            case ActionKind.REPLICATE:
                await self._replicate(assignment, progress)
            case ActionKind.STAGE_REPLICA if operation:
                await self._stage_replica(volume, operation, _ids_of(assignment.group))
            case ActionKind.FILL if operation and operation.converts_database:
                await self._convert_database(volume, operation, progress)
            case ActionKind.FILL if operation:
                await self._fill_for_restore(volume, operation, progress)
            case ActionKind.COPY if operation:
                copy = partial(self._run_move_pass, volume, operation, assignment.group, is_final=action.is_final)
                await _repeat_until_quick(copy, action, progress)
            case ActionKind.SNAPSHOT if operation and action.is_final:
                await self._sets.capture_operation(operation, progress)
            case ActionKind.SNAPSHOT if operation:
                request = SnapshotRequest(operation.snapshot, operation.set_id, is_preparation=True)
                await self._store.take_snapshots(operation.volumes, request, progress=progress)
            case _:
                raise AssertionError(f"{action} does not fit its assignment")

    async def _snapshot_origins(self, refs: Sequence[VolumeRef], name: str, progress: Progress) -> None:
        """Snapshot the volumes that a clone copies, unless the worker of another volume of the clone has done so."""
        async with self._origin_locks.setdefault(name, asyncio.Lock()):
            copy = await self._store.find_copy(refs[0].id)
            is_taken = copy is not None and any(info.name == name for info in copy.snapshots)
            if not is_taken:
                warning = await self.writers.flush([ref.id for ref in refs])
                await self._sets.take_part(refs, SnapshotRequest(name, name, warning), progress)

    async def _replicate(self, assignment: Assignment, progress: Progress) -> None:
        """Fetch the snapshots that the primary takes of a whole group at one instant."""
        group = find_replicated_group(assignment)
        ids = _ids_of(assignment.group)
        copies = {member.id: await self._store.find_copy(member.id) for member in group}
        # Update the existing replicas first, so that they have a common snapshot while a new replica is being filled.
        replicated_first = sorted(group, key=lambda member: not _is_replica(copies[member.id]))
        first, *others = replicated_first
        # The first request makes the primary snapshot the whole group. The other requests name that snapshot.
        other_refs = tuple(member.ref for member in others)
        name = await self._fetch_replica(first, ids, progress, group=other_refs)
        for member in others:
            await self._fetch_replica(member, ids, progress, name=name)

    async def _fetch_round(self, assignment: Assignment, progress: Progress) -> float:
        """Fetch a gated group's next round, and return how long the primary waited before it took the snapshots."""
        group = find_replicated_group(assignment)
        ids = _ids_of(assignment.group)
        fields = {"name": secrets.token_hex(8), "group": tuple(member.ref for member in group)}

        async def fetch(volume: Volume) -> SyncOffer:
            receive = partial(self._store.receive_round, volume.ref, group=ids, progress=progress)
            return await self._calls.connect(volume.node, FETCH_ROUND, volume.ref, receive, **fields)

        began_at = time.monotonic()
        offers: list[SyncOffer] = await run_all(*map(fetch, group))
        return min(offers[0].waited_s, time.monotonic() - began_at)

    async def _begin_incoming(self, volume: Volume, operation: VolumeOperation) -> None:
        """Create the empty copy that an operation will fill, for the volume's next epoch."""
        await self._store.begin_incoming(operation.next_ref(volume.ref), class_after(operation, volume), operation.id)

    async def _fetch_replica(self, volume: Volume, ids: Sequence[VolumeId], progress: Progress, **request: Any) -> str:
        """Fetch a btrfs snapshot from the primary and return its name. `request` has fields of `VolumeRequest`."""
        receive = partial(self._store.receive_replica, volume.ref, group=ids, progress=progress)
        return await self._calls.connect(volume.node, FETCH_REPLICA, volume.ref, receive, **request)

    async def _stage_replica(self, volume: Volume, operation: VolumeOperation, group: Sequence[VolumeId]) -> None:
        """Make a writable copy of the replica, which becomes the primary when the operation commits."""
        # An adopted volume uses the data that this node already has, so it needs no staging. If staging was planned
        # nevertheless, that data has vanished.
        if volume.name in operation.adopted:
            raise StorageError(f"the copy of volume {volume.name} that was to be promoted is gone")
        await self._begin_incoming(volume, operation)
        await self._store.stage_replica(volume.id, operation.id, group)

    async def _run_move_pass(
        self, volume: Volume, operation: VolumeOperation, group: Sequence[Volume], progress: Progress, *, is_final: bool
    ) -> None:
        """Copy a volume to the target of its move once: as a btrfs snapshot, or else with rsync."""
        if volume.volume_class is VolumeClass.BTRFS:
            await self._fetch_replica(volume, _ids_of(group), progress, is_final=is_final)
            # No task writes any more, so each volume's newest snapshot will do: no snapshot of the group is needed.
            if is_final:
                await self._stage_replica(volume, operation, group=())
            return
        await self._begin_incoming(volume, operation)
        copy: Coroutine[Any, Any, object]
        if operation.source == operation.target:  # a move within one node converts the volume to btrfs
            copy = self._store.copy_to_incoming(volume.ref, operation.id, is_final=is_final, progress=progress)
        else:
            receive = partial(self._store.receive, volume.id, operation.id, progress=progress)
            copy = self._calls.connect(volume.node, FETCH_DATA, volume.ref, receive, is_final=is_final)
        await run_with_background(copy, self._store.watch_space(class_after(operation, volume)))

    async def _convert_database(self, volume: Volume, operation: VolumeOperation, progress: Progress) -> None:
        """Fill the incoming copy of a conversion. There is one attempt, because the database is down meanwhile."""
        copy = await self._store.find_copy(volume.id)
        if copy and copy.incoming and copy.incoming.operation == operation.id:
            raise PermanentError("it was interrupted by a restart of the host or its agent")
        try:
            await self._fill_for_restore(volume, operation, progress)
        except SwarmletError as error:
            raise PermanentError(str(error)) from error

    async def _fill_for_restore(self, volume: Volume, operation: VolumeOperation, progress: Progress) -> None:
        """Create a restore's incoming copy and fill it. An upload arrives separately, so its copy is left empty."""
        store = self._store
        source = operation.restore_from
        assert source is not None
        await self._begin_incoming(volume, operation)

        if source.kind is RestoreSourceKind.EMPTY:
            await store.finish_incoming(volume.id, operation.id)
        elif source.kind is not RestoreSourceKind.UPLOAD:
            await run_with_background(
                self._restore(volume, operation, progress), store.watch_space(volume.volume_class)
            )

    async def _restore(self, volume: Volume, operation: VolumeOperation, progress: Progress) -> None:
        """Fill the incoming copy through a restorer, or from a snapshot on this node or on another."""
        store = self._store
        source = operation.restore_from
        assert source is not None
        if source.kind in (RestoreSourceKind.BACKUP, RestoreSourceKind.CONVERSION):
            restore = self._restorers.get(source.kind)
            await restore(operation, operation.next_ref(volume.ref), progress)
            await store.finish_incoming(volume.id, operation.id)
        elif source.node == operation.target:
            snapshot = source.names[volume.name]
            origin = source.origins.get(volume.name)
            # A clone is filled from snapshots of the original volumes, which are taken only now.
            if find_snapshot_kind(snapshot) is SnapshotKind.CLONE:
                await self._snapshot_origins(list(source.origins.values()), snapshot, progress)
            await store.copy_to_incoming(volume.ref, operation.id, snapshot=snapshot, origin=origin, progress=progress)
        else:
            archive = self._calls.fetch_snapshot(
                source.node, source.origins.get(volume.name, volume.ref), source.names[volume.name]
            )
            async with aclosing(archive) as chunks:
                await store.import_tar(volume.id, operation.id, count_bytes(chunks, progress))


def _ids_of(volumes: Sequence[Volume]) -> list[VolumeId]:
    return [volume.id for volume in volumes]


def _is_replica(copy: Copy | None) -> bool:
    return copy is not None and copy.role is CopyRole.REPLICA


def _is_full_copy(action: Action, volume: Volume, operation: VolumeOperation | None) -> bool:
    """Return whether an action may copy a whole volume, and so counts towards `BULK_TRANSFERS_MAX`."""
    if action.kind is ActionKind.FILL and operation and operation.restore_from:
        # Within one node, btrfs restores a snapshot without copying any data.
        is_instant = volume.volume_class is VolumeClass.BTRFS and operation.restore_from.node == operation.target
        return not is_instant and operation.restore_from.kind in (RestoreSourceKind.SNAPSHOT, RestoreSourceKind.BACKUP)
    if action.kind is ActionKind.SNAPSHOT and operation:
        # Other nodes await a capture, and a deployment awaits its joint snapshot. Neither may queue behind a restore or
        # a move that takes hours. Only btrfs takes a snapshot without copying.
        is_awaited = action.is_final or operation.is_joint
        return volume.volume_class is not VolumeClass.BTRFS and not is_awaited
    # The final pass of a move copies only what has changed since the earlier passes.
    return action.kind is ActionKind.COPY and not action.is_final


async def _repeat_until_quick(
    run_pass: Callable[[Progress], Awaitable[None]], action: Action, progress: Progress
) -> None:
    """Repeat a copy pass until one is quick, which means that little is left to copy. A final pass runs once."""

    def report_changes(copied_bytes: int, total_bytes: int) -> None:
        """Report a later pass, which copies only changes and would seem to stay at the start of the whole size."""
        progress(copied_bytes, total_bytes if copied_bytes == total_bytes else 0)

    for number in range(1 if action.is_final else PASSES_MAX):
        began = time.monotonic()
        await run_pass(report_changes if number else progress)
        if time.monotonic() - began < QUICK_PASS_S:
            return
