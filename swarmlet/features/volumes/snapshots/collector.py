"""The collector, which deletes a node's expired and abandoned snapshots by `lifetimes.py`, and renews size limits.

None of it is recorded in the cluster state, so it goes on without a leader, and adds nothing to the Raft log.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from math import inf

import structlog

from swarmlet._util.waiting import wait_until
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.errors import SwarmletError
from swarmlet.features.volumes.copy_worker import CopyWorker
from swarmlet.features.volumes.local_copies import LocalCopies
from swarmlet.features.volumes.snapshots.lifetimes import (
    CollectionFacts,
    select_expired,
)
from swarmlet.features.volumes.snapshots.points import PointTaker
from swarmlet.features.volumes.storage.copies import Copy
from swarmlet.model.ids import VolumeId
from swarmlet.model.volumes import (
    CopyRole,
    Volume,
    VolumeClass,
    VolumeOperation,
    VolumeRef,
)

ROUND_S = 2.0
RETRY_S = 15.0
LIMIT_RENEWAL_S = 3600.0

log = structlog.get_logger()


class SnapshotCollector:
    """Deletes the snapshots whose lifetime has ended. Copies have workers only once the node's state is current."""

    def __init__(self, consensus: Consensus, copies: LocalCopies, points: PointTaker) -> None:
        self._consensus = consensus
        self._copies = copies
        self._points = points
        self._store = copies.context.store
        self._errors: dict[tuple[VolumeId, str], tuple[float, str]] = {}
        """The monotonic time and the message of each failure, by volume and purpose."""
        self._idle_since: dict[VolumeId, dict[str, float]] = {}
        """By volume and name: the monotonic time at which a snapshot was first seen without its operation."""
        self._limits: dict[VolumeId, tuple[VolumeRef, int, bool, float]] = {}
        """Each volume's last quota: its epoch, the size in bytes, whether it was a clone's, and the monotonic time."""

    async def run(self) -> None:
        """Maintain all copies in rounds, until cancelled.

        A failure affects one volume, and is reported as a problem.
        """
        while True:
            await wait_until(lambda: self._copies.workers, self._copies.context.changed)
            for id_, worker in list(self._copies.workers.items()):
                if volume := worker.assignment.volume:
                    await self._maintain_volume(worker, volume)
                elif id_ in self._limits:
                    del self._limits[id_]
            for id_ in self._idle_since.keys() - self._copies.workers.keys():
                del self._idle_since[id_]
            await asyncio.sleep(ROUND_S)

    def problems(self) -> list[str]:
        """Return the reasons for which volumes keep expired snapshots or lack their size limit."""
        workers = self._copies.workers
        problems = []
        for (id_, _purpose), (_failed_at, message) in self._errors.items():
            if id_ in workers and message:  # the message stays empty until the step fails twice in a row
                problems.append(message)
        return problems

    async def _maintain_volume(self, worker: CopyWorker, volume: Volume) -> None:
        """Run each upkeep step that applies to a volume, except for steps that failed within the last `RETRY_S`."""
        steps: dict[str, Callable[[Volume], Awaitable[None]]] = {"expire its snapshots": partial(self._expire, worker)}
        is_primary = worker.report is not None and worker.report.role is CopyRole.PRIMARY
        if is_primary and volume.volume_class is VolumeClass.BTRFS and not volume.operation:
            steps["limit its size"] = self._limit_size
        for purpose, step in steps.items():
            failed_at, _message = self._errors.get((volume.id, purpose), (-inf, ""))
            if time.monotonic() - failed_at >= RETRY_S:
                await self._attempt(volume, purpose, step(volume))

    async def _attempt(self, volume: Volume, purpose: str, work: Awaitable[None]) -> None:
        """Run one upkeep step, and record its failure.

        The first failure in a row is not shown as a problem, because it may pass by itself.
        """
        key = volume.id, purpose
        try:
            await work
        except SwarmletError as error:
            log.info("volume_upkeep_failed", volume=volume.name, purpose=purpose, error=str(error))
            has_failed_before = key in self._errors
            message = f"volume {volume.name}: the node cannot {purpose}: {error}" if has_failed_before else ""
            self._errors[key] = time.monotonic(), message
        else:
            self._errors.pop(key, None)

    async def _expire(self, worker: CopyWorker, volume: Volume) -> None:
        """Delete a copy's snapshots that are too old or left over."""
        copy = worker.copy
        if copy is None or copy.role is CopyRole.MISSING:
            return

        idle_s = self._measure_idle_times(copy, worker.assignment.operation)
        for name in self._select_expired(copy, volume, idle_s):
            # During the previous deletion, a restore may have begun to read it, or a point to use its name.
            if name in self._select_expired(copy, volume, idle_s):
                await self._store.delete_snapshot(volume.id, name)
                worker.refresh()

    def _select_expired(self, copy: Copy, volume: Volume, idle_s: Mapping[str, float]) -> list[str]:
        facts = CollectionFacts(
            state=self._consensus.replica.state,
            volume=volume,
            snapshots=copy.snapshots,
            now=time.time(),  # Host clock: this node's disk records the times of its snapshots.
            schedule=self._points.find_retention(volume),
            idle_s=idle_s,
            partial_snapshots=copy.partial_snapshots,
            is_taking_point=bool(self._points.stacks_in_progress),
        )
        return select_expired(facts)

    def _measure_idle_times(self, copy: Copy, operation: VolumeOperation | None) -> dict[str, float]:
        """Return by name for how many seconds this collector has seen each snapshot since its operation ended."""
        now = time.monotonic()
        known_since = self._idle_since.get(copy.id, {})
        names = [info.name for info in copy.snapshots if operation is None or info.name != operation.snapshot]
        idle_since = {name: known_since.get(name, now) for name in names}
        self._idle_since[copy.id] = idle_since
        return {name: now - since for name, since in idle_since.items()}

    async def _limit_size(self, volume: Volume) -> None:
        """Set a volume's btrfs quota if its size or epoch has changed, and renew a quota periodically."""
        ref, size_bytes, was_confined, set_at = self._limits.get(volume.id, (None, 0, False, -inf))
        is_confined = self._consensus.replica.state.is_copy(volume.stack)
        needs_renewal = size_bytes and time.monotonic() - set_at > LIMIT_RENEWAL_S
        # A new epoch needs its limit set again, because a restored or cloned subvolume has that of its origin.
        if (ref, size_bytes, was_confined) != (volume.ref, volume.options.size_bytes, is_confined) or needs_renewal:
            await self._store.limit_size(volume.ref, volume.options.size_bytes, is_confined=is_confined)
            self._limits[volume.id] = volume.ref, volume.options.size_bytes, is_confined, time.monotonic()
