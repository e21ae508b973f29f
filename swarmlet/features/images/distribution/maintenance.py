"""Keeps files and records in agreement. Without images, this only watches for changes.

Every node gives up the copies that it has lost, checks its files for corruption, and deletes those that it does not
need. The leader restores lost copies (`repair`).
"""

import asyncio
import time
from collections import deque
from collections.abc import Iterator
from contextlib import suppress

import structlog

from swarmlet._util.waiting import subscribe_to_signals, wait_for_event
from swarmlet.errors import SwarmletError
from swarmlet.features.images.blob_errors import BlobMissing, DiskFull, StorageFailed
from swarmlet.features.images.distribution import placement
from swarmlet.features.images.distribution.calls import RELEASE, STALL_S
from swarmlet.features.images.distribution.distributor import Distributor
from swarmlet.model.images import IMAGE_BLOBS

PAUSE_S = 0.5
INTERVAL_S = 30.0
UNRECORDED_GRACE_S = 24 * 3600.0
"""How long a file without a record is kept, unless this node saw the record deleted. The state may be restored."""
CACHE_S = 3600.0
CACHE_UNDER_PRESSURE_S = 60.0
PRESSURE_FREE_FRACTION = 0.1
SCRUB_BYTES_PER_S = 256 << 10

log = structlog.get_logger()


class BlobMaintenance:
    """The background work on this node's blobs."""

    def __init__(self, distributor: Distributor) -> None:
        self._distributor = distributor
        self._store = distributor.store
        self._calls = distributor.calls
        self.problems: list[str] = []
        self._recorded: set[str] = set()
        """The files whose records this process has seen."""
        self._unrecorded_since: dict[str, float] = {}
        self._unscrubbed: deque[str] = deque()
        self._scrub_at = time.monotonic() + INTERVAL_S

    async def run_sweeps(self) -> None:
        """Sweep after each change of the files, blobs or nodes, and when it is due, until cancelled."""
        consensus = self._calls.consensus
        swept_versions = None
        due_at = 0.0
        with (
            subscribe_to_signals(self._store.changed) as files_changed,
            subscribe_to_signals(consensus.replica.changed, self._store.changed) as woken,
        ):
            while True:
                woken.clear()
                blobs = self._calls.state.image_blobs
                versions = self._read_table_versions()
                is_due = 0 < due_at <= time.monotonic()
                if files_changed.is_set() or versions != swept_versions or is_due:
                    files_changed.clear()
                    try:
                        delay_s = await self.sweep()
                    except (SwarmletError, TimeoutError) as error:
                        log.info("blob_maintenance_interrupted", error=str(error))
                        delay_s = STALL_S
                    swept_versions = versions
                    due_at = 0.0 if delay_s is None else time.monotonic() + delay_s

                if due_at or blobs:
                    await asyncio.sleep(PAUSE_S)
                if due_at:
                    await wait_for_event(woken, due_at - time.monotonic())
                else:
                    await woken.wait()

    def _read_table_versions(self) -> list[tuple[int, int]]:
        """Return the size and the latest revision of each table that a sweep depends on. Any write changes one."""
        state = self._calls.state
        if not state.image_blobs:
            return []
        versions = []
        for table in (state.image_blobs, state.nodes, state.identities):
            latest_revision = max((row.revision for row in table.values()), default=0)
            versions.append((len(table), latest_revision))
        return versions

    async def sweep(self, unrecorded_grace_s: float = UNRECORDED_GRACE_S) -> float | None:
        """Check this node's files once, and return the seconds until the next check is due, if ever."""
        calls = self._calls
        store = self._store
        held_digests = {
            digest for digest, blob in calls.state.image_blobs.items() if calls.node_id in blob.value.holders
        }
        files = {}
        has_leftovers = False
        cache_s = CACHE_S
        self.problems = []
        try:
            listed_files = await store.list_blobs()
            has_leftovers = await store.delete_leftovers()
            files = listed_files  # only now: if either call fails, every copy on this disk counts as lost
            if (files or has_leftovers) and (free_fraction := await store.free_fraction()) < PRESSURE_FREE_FRACTION:
                cache_s = CACHE_UNDER_PRESSURE_S
                if not free_fraction:
                    self.problems.append(str(DiskFull(store.directory)))
        except StorageFailed as error:
            self.problems.append(str(error))

        # Catch up with the leader first, since a stale replica must not decide that a file is unneeded.
        lost_digests = held_digests - files.keys()
        if lost_digests or any(self._find_unneeded(files, cache_s, unrecorded_grace_s)):
            await calls.consensus.read_barrier()
            for digest in self._find_unneeded(files, cache_s, unrecorded_grace_s):
                # Host clock: it is compared with a file's modification time.
                await store.delete(digest, unused_since=time.time())

        for digest in lost_digests:
            log.warning("blob_copy_lost", digest=digest)
            leader = calls.consensus.leader_id or calls.node_id
            await calls.network.call(leader, RELEASE, calls.build_request(digest))
        await self._scrub(held_digests - lost_digests)
        return INTERVAL_S if files or has_leftovers or self.problems else None

    def _find_unneeded(self, files: dict[str, float], cache_s: float, grace_s: float) -> Iterator[str]:
        """Yield the files to delete, each decided from the state at that moment."""
        state = self._calls.state
        now = time.monotonic()
        claims = self._distributor.server.claims
        self._recorded = {digest for digest in files if digest in self._recorded or digest in state.image_blobs}
        unrecorded = files.keys() - state.image_blobs.keys()
        self._unrecorded_since = {digest: self._unrecorded_since.get(digest, now) for digest in unrecorded}

        # A claim ends once its blob's record has been written, or when it expires.
        for digest, claim in list(claims.items()):
            if state.revision_of(IMAGE_BLOBS + digest) > claim.revision or now > claim.expires_at:
                del claims[digest]

        # An unreadable record may be that of any file.
        if any(key.startswith(IMAGE_BLOBS) for key in state.unreadable):
            return
        stable = placement.find_stable_nodes(state, self._calls.clocks.now()) if files else set()
        for digest, used_at in files.items():
            if digest in claims:
                continue
            if stored := self._calls.state.image_blobs.get(digest):
                holders = stored.value.holders
                has_enough_copies = len(stable.intersection(holders)) >= stored.value.copies
                is_spare = self._calls.node_id not in holders and has_enough_copies
                # Host clock: it is compared with a file's modification time.
                if is_spare and time.time() - used_at > cache_s:
                    yield digest
            elif digest in self._recorded or now - self._unrecorded_since.get(digest, now) >= grace_s:
                yield digest

    async def _scrub(self, held: set[str]) -> None:
        """Read the held blobs in turn, so that corruption is found while the other copy is still intact."""
        if held and time.monotonic() >= self._scrub_at:
            self._unscrubbed = self._unscrubbed or deque(held)
            size_bytes = 0
            with suppress(BlobMissing):
                async for chunk in self._store.read(self._unscrubbed.popleft()):
                    size_bytes += len(chunk)
            self._scrub_at = time.monotonic() + max(INTERVAL_S / 2, size_bytes / SCRUB_BYTES_PER_S)
