"""Keep this node's blob files in agreement with the blob records in the cluster state.

Every node reports the copies that it has lost, checks its files for corruption, and deletes the files that it does not
need. The leader restores lost copies (`repair`). In a cluster without images, this only watches for changes.
"""

import asyncio
import time
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from math import inf

import structlog

from swarmlet._util.waiting import subscribe_to_signals, wait_for_event
from swarmlet.errors import SwarmletError
from swarmlet.features.images.blob_errors import BlobMissing, DiskFull, StorageFailed
from swarmlet.features.images.distribution import placement
from swarmlet.features.images.distribution.calls import RELEASE, REPORT_PRESSURE, STALL_S
from swarmlet.features.images.distribution.distributor import Distributor
from swarmlet.model.ids import NodeId
from swarmlet.model.image_cache import DISK_USED_MAX
from swarmlet.model.images import IMAGE_BLOBS

PAUSE_S = 0.5
"""The shortest time between two sweeps."""
INTERVAL_S = 30.0
UNRECORDED_GRACE_S = 24 * 3600.0
"""How long a file without a record is kept, in case the cluster state is restored from a backup.

The file is deleted at once if this node has seen its record being deleted.
"""
CACHE_S = 3600.0
"""How long an unused file is kept if other nodes are responsible for it."""
CACHE_UNDER_PRESSURE_S = 60.0
PRESSURE_FREE_FRACTION = 1 - DISK_USED_MAX
"""The disk is under pressure when less than this fraction of it is free."""
PRESSURE_REPORT_S = 3 * INTERVAL_S
"""How long a node's report of disk pressure counts. Each of its sweeps repeats the report."""
SCRUB_BYTES_PER_S = 256 << 10
"""The average rate at which files are read to detect corruption."""

log = structlog.get_logger()


class BlobMaintenance:
    """The background work on this node's blobs."""

    def __init__(self, distributor: Distributor) -> None:
        self._distributor = distributor
        self._store = distributor.store
        self._calls = distributor.calls
        self.problems: list[str] = []
        self._once_recorded: set[str] = set()
        """The digests of the files for which this process has seen a record."""
        self._unrecorded_since: dict[str, float] = {}
        """When each file was first seen without a record, on the monotonic clock."""
        self._unscrubbed: deque[str] = deque()
        """The digests that the current round of corruption checks has yet to read."""
        self._next_scrub_at = time.monotonic() + INTERVAL_S
        self._pressure_reported_at = -inf
        self._calls.network.serve(REPORT_PRESSURE, self._on_pressure_report)

    def has_reported_pressure(self) -> bool:
        """Return whether a node has recently told this one, as the leader, that its disk is nearly full."""
        return time.monotonic() - self._pressure_reported_at < PRESSURE_REPORT_S

    async def _on_pressure_report(self, _caller: NodeId, _request: None) -> None:
        self._pressure_reported_at = time.monotonic()

    async def run_sweeps(self) -> None:
        """Sweep after each change of the files, blobs or nodes, and when it is due, until cancelled."""
        consensus = self._calls.consensus
        swept_versions = None
        due_at = 0.0  # 0 while no periodic sweep is scheduled
        with (
            subscribe_to_signals(self._store.changed) as files_changed,
            subscribe_to_signals(consensus.replica.changed, self._store.changed) as woken,
        ):
            while True:
                woken.clear()
                # Any write to the cluster state wakes this loop, so check that something relevant has changed.
                blobs = self._calls.state.image_blobs
                versions = self._read_table_versions()
                is_due = due_at > 0 and due_at <= time.monotonic()
                if files_changed.is_set() or versions != swept_versions or is_due:
                    files_changed.clear()
                    try:
                        delay_s = await self.sweep()  # None if no periodic sweep is needed
                    except (SwarmletError, TimeoutError) as error:
                        log.info("blob_maintenance_interrupted", error=str(error))
                        delay_s = STALL_S
                    swept_versions = versions
                    due_at = 0.0 if delay_s is None else time.monotonic() + delay_s

                is_sweep_scheduled = due_at > 0
                # Pause to combine a burst of changes into one sweep. An idle node in a cluster without blobs need not.
                if is_sweep_scheduled or blobs:
                    await asyncio.sleep(PAUSE_S)
                if is_sweep_scheduled:
                    await wait_for_event(woken, due_at - time.monotonic())
                else:
                    await woken.wait()

    def _read_table_versions(self) -> list[tuple[int, int]]:
        """Return the size and the latest revision of each table that a sweep reads, to detect writes and deletions."""
        state = self._calls.state
        if not state.image_blobs:
            return []  # without blobs, changes of the nodes do not matter
        versions = []
        for table in (state.image_blobs, state.nodes, state.identities):
            latest_revision = max((row.revision for row in table.values()), default=0)
            versions.append((len(table), latest_revision))
        return versions

    async def sweep(self, unrecorded_grace_s: float = UNRECORDED_GRACE_S) -> float | None:
        """Check this node's files once, and return the seconds until the next check is due, if ever."""
        calls = self._calls
        store = self._store
        # The cluster state names this node as a holder of these blobs, so it must have their files.
        assigned_digests = {
            digest for digest, blob in calls.state.image_blobs.items() if calls.node_id in blob.value.holders
        }
        last_use_by_digest = {}
        has_leftovers = False
        cache_retention_s = CACHE_S
        self.problems = []
        try:
            listed_files = await store.list_blobs()
            has_leftovers = await store.delete_leftovers()
            # If either call above fails, `last_use_by_digest` stays empty, so every copy on this disk counts as lost.
            last_use_by_digest = listed_files
            uses_disk = last_use_by_digest or has_leftovers
            if uses_disk and (free_fraction := await store.free_fraction()) < PRESSURE_FREE_FRACTION:
                cache_retention_s = CACHE_UNDER_PRESSURE_S
                if free_fraction == 0:
                    self.problems.append(str(DiskFull(store.directory)))
        except StorageFailed as error:
            self.problems.append(str(error))

        # Catch up with the leader first, since a stale replica must not decide that a file is unneeded.
        lost_digests = assigned_digests - last_use_by_digest.keys()
        if lost_digests or any(self._find_unneeded(last_use_by_digest, cache_retention_s, unrecorded_grace_s)):
            await calls.consensus.read_barrier()
            for digest in self._find_unneeded(last_use_by_digest, cache_retention_s, unrecorded_grace_s):
                # Host clock: it is compared with a file's modification time.
                await store.delete(digest, unused_since=time.time())

        # Ask the leader to remove this node from the holders of each lost blob, so that the blob is repaired.
        for digest in lost_digests:
            log.warning("blob_copy_lost", digest=digest)
            leader = calls.consensus.leader_id or calls.node_id
            await calls.network.call(leader, RELEASE, calls.build_request(digest))
        # Only the leader can delete the records that keep the remaining files.
        if cache_retention_s == CACHE_UNDER_PRESSURE_S and calls.consensus.leader_id:
            await calls.network.call(calls.consensus.leader_id, REPORT_PRESSURE, None)
        await self._scrub(assigned_digests - lost_digests)
        needs_periodic_sweep = last_use_by_digest or has_leftovers or self.problems
        return INTERVAL_S if needs_periodic_sweep else None

    def _find_unneeded(
        self, last_use_by_digest: dict[str, float], cache_retention_s: float, grace_s: float
    ) -> Iterator[str]:
        """Yield the digests of the files to delete. Each decision uses the cluster state at that moment."""
        state = self._calls.state
        now = time.monotonic()
        claims = self._distributor.server.claims
        # Remember which files have ever had a record, and since when each file without one has lacked it.
        self._once_recorded = {
            digest for digest in last_use_by_digest if digest in self._once_recorded or digest in state.image_blobs
        }
        unrecorded = last_use_by_digest.keys() - state.image_blobs.keys()
        self._unrecorded_since = {digest: self._unrecorded_since.get(digest, now) for digest in unrecorded}

        # A claim protects a copy that a peer has just sent here, until the blob's record has been written or the claim
        # expires.
        for digest, claim in list(claims.items()):
            if state.revision_of(IMAGE_BLOBS + digest) > claim.revision or now > claim.expires_at:
                del claims[digest]

        # Delete nothing while a blob record is unreadable, because that record could belong to any file.
        if any(key.startswith(IMAGE_BLOBS) for key in state.unreadable):
            return
        stable_nodes = placement.find_stable_nodes(state, self._calls.clocks.now()) if last_use_by_digest else set()
        for digest, used_at in last_use_by_digest.items():
            if digest in claims:
                continue
            if stored := self._calls.state.image_blobs.get(digest):
                # A cached copy can go once it is unused and the recorded holders have enough copies.
                holders = stored.value.holders
                has_enough_copies = len(stable_nodes.intersection(holders)) >= stored.value.copies
                is_spare = self._calls.node_id not in holders and has_enough_copies
                # Host clock: it is compared with a file's modification time.
                if is_spare and time.time() - used_at > cache_retention_s:
                    yield digest
            elif digest in self._once_recorded or now - self._unrecorded_since.get(digest, now) >= grace_s:
                # The file's record was deleted, or the file has had none for the whole grace period.
                yield digest

    async def _scrub(self, digests: set[str]) -> None:
        """Read the next blob in turn, so that the store detects corruption while another copy is still intact."""
        if digests and time.monotonic() >= self._next_scrub_at:
            self._unscrubbed = self._unscrubbed or deque(digests)
            size_bytes = 0
            with suppress(BlobMissing):
                async for chunk in self._store.read(self._unscrubbed.popleft()):
                    size_bytes += len(chunk)
            # Pause longer after a large blob, to keep the average rate within `SCRUB_BYTES_PER_S`.
            self._next_scrub_at = time.monotonic() + max(INTERVAL_S / 2, size_bytes / SCRUB_BYTES_PER_S)
