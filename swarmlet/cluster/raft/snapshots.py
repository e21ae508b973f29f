"""Incremental creation and installation of state machine snapshots.

Encoding or decoding 100,000 objects takes half a second, which would block ticks, probes and requests. So each step
handles one chunk, about a millisecond of work, and then yields. A snapshot's content is fixed when it starts
(`Store.view`).

A snapshot is due after enough entries or enough bytes, since the log is in memory and is replayed at each start.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence

import structlog

from swarmlet._util.waiting import subscribe_to_signals
from swarmlet.cluster.raft.core.events import CompactLog
from swarmlet.cluster.raft.state_machine import StateMachine
from swarmlet.cluster.store import SnapshotLoader, Store, StoreView
from swarmlet.errors import SwarmletError
from swarmlet.model.chunked_bytes import SnapshotData, combine_chunks, iter_chunks

LOG_BYTES_MIN = 1024 * 1024
LOG_BYTES_MAX = 64 * 1024 * 1024
EXPANSION_FACTOR = 4
"""Within those bounds, the log may grow to this many times the store's size (Ongaro's thesis, §5.1.2)."""
STAGE_BYTES = 512 * 1024
"""The amount of snapshot data written at once between two log writes."""
FAILED_PAUSE_S = 5.0
ENCODING_TIME_SHARE = 0.25
"""Share of event loop time used for encoding. All nodes snapshot at the same index, so all must stay responsive."""
RESTORE_STEP_BYTES = 128 * 1024
"""Bytes decoded per step. Decoding costs about twice as much as encoding."""

log = structlog.get_logger()


class EventLoopPacer:
    """A pacer for long work on the event loop, which also records the longest step."""

    def __init__(self) -> None:
        self.longest_s = 0.0
        self._began_at = time.perf_counter()

    async def yield_to_loop(self, share: float = 1.0) -> None:
        """Yield to the event loop for long enough that this work uses only `share` of the time."""
        took_s = self.end()
        work_and_pause_s = took_s / share
        await asyncio.sleep(work_and_pause_s - took_s)
        self.begin()

    def begin(self) -> None:
        """Start timing a slice of work that blocks the event loop."""
        self._began_at = time.perf_counter()

    def end(self) -> float:
        """Finish timing a slice of work that blocked the event loop, and return its duration in seconds."""
        took_s = time.perf_counter() - self._began_at
        self.longest_s = max(self.longest_s, took_s)
        return took_s


StageChunks = Callable[[int, int, Sequence[bytes]], Awaitable[None]]
"""Writes chunks of a future snapshot to disk, given its last index, the first chunk's number and the chunks."""


async def encode_snapshot_incrementally(
    view: StoreView, index: int, stage: StageChunks, pacer: EventLoopPacer
) -> SnapshotData:
    """Encode a snapshot chunk by chunk, yielding to the event loop in between. Raises the errors of `stage`.

    Chunks are staged, that is, written to disk in advance, so that committing the snapshot later is quick. A snapshot
    below `STAGE_BYTES` is not staged. Time spent waiting for the disk is not counted by `pacer`.
    """
    chunks: list[bytes] = []
    staged_count = 0
    unstaged_bytes = 0
    for chunk in view.snapshot_chunks():
        chunks.append(chunk)
        unstaged_bytes += len(chunk)
        if unstaged_bytes >= STAGE_BYTES:
            pacer.end()
            await stage(index, staged_count, chunks[staged_count:])
            pacer.begin()
            staged_count = len(chunks)
            unstaged_bytes = 0
        else:
            await pacer.yield_to_loop(ENCODING_TIME_SHARE)

    # If part of the snapshot was staged, stage the rest too.
    if 0 < staged_count < len(chunks):
        pacer.end()
        await stage(index, staged_count, chunks[staged_count:])
        pacer.begin()
    return combine_chunks(chunks)


async def restore_snapshot_incrementally(data: SnapshotData, pacer: EventLoopPacer) -> Store:
    """Decode a snapshot into a store incrementally. Raises `UnreadableSnapshot`."""
    loader = SnapshotLoader()
    for chunk in iter_chunks(data, RESTORE_STEP_BYTES):
        loader.feed(chunk)
        await pacer.yield_to_loop()
    return loader.finish()


def limit_log_bytes(store_bytes: int) -> int:
    """Return the size of the log at which the next snapshot is due."""
    return min(max(LOG_BYTES_MIN, EXPANSION_FACTOR * store_bytes), LOG_BYTES_MAX)


class SnapshotManager:
    """The background task that takes snapshots of the state machine and installs received ones."""

    def __init__(
        self, machine: StateMachine, every: int, stage: StageChunks, compact: Callable[[CompactLog], None]
    ) -> None:
        """Create the manager. A snapshot is due after `every` entries; `compact` hands it to Raft."""
        self._machine = machine
        self._entries_per_snapshot = every
        self._stage = stage
        self._compact = compact
        self.taken = 0
        self.installed = 0
        self.longest_step_s = 0.0
        """The longest time that one step has blocked the event loop."""

    async def run(self) -> None:
        """Take and install snapshots until cancelled. Raises `UnreadableSnapshot`, which must not be ignored."""
        with subscribe_to_signals(self._machine.applied) as woken:
            while True:
                woken.clear()
                if self._machine.received is not None:
                    await self._install_snapshot()
                elif self._is_due():
                    try:
                        await self._take_snapshot()
                    except SwarmletError as error:
                        # A disk error, which the log writer reports in detail. The staged chunks are simply unused.
                        log.error("snapshot_not_taken", error=str(error), retry_s=FAILED_PAUSE_S)
                        await asyncio.sleep(FAILED_PAUSE_S)
                else:
                    await woken.wait()

    def _is_due(self) -> bool:
        """Return whether to take a snapshot now. A state that has diverged from the majority's is never saved."""
        machine = self._machine
        entries = machine.applied_index - machine.snapshot_index
        if machine.is_diverged or entries == 0:
            return False
        return (
            entries >= self._entries_per_snapshot
            or machine.bytes_since_snapshot >= limit_log_bytes(machine.store.size_bytes)
            or machine.is_snapshot_due  # after a repair, since the snapshot on disk may hold the diverged state
        )

    async def _take_snapshot(self) -> None:
        """Encode the current state as a snapshot, and hand it to Raft to compact the log."""
        machine = self._machine
        pacer = EventLoopPacer()
        index = machine.applied_index
        view = machine.store.view()
        epoch = machine.epoch  # increases whenever the whole state is replaced
        data = await encode_snapshot_incrementally(view, index, self._stage, pacer)
        if machine.epoch != epoch:
            return  # the state was replaced meanwhile, so this snapshot is obsolete
        machine.snapshot_taken(index)
        self.taken += 1
        self._compact(CompactLog(index, data))
        self._log_completion(pacer, "snapshot_taken", index, view.revision, len(data))

    async def _install_snapshot(self) -> None:
        """Decode the snapshot that the leader has sent, and replace the state machine's store with it."""
        snapshot = self._machine.received
        assert snapshot is not None
        pacer = EventLoopPacer()
        store = await restore_snapshot_incrementally(snapshot.data, pacer)
        if self._machine.received is snapshot:  # otherwise a newer snapshot arrived during decoding
            self._machine.install_snapshot(snapshot, store)
            self.installed += 1
            self._log_completion(pacer, "snapshot_installed", snapshot.last_index, store.revision, len(snapshot.data))

    def _log_completion(self, pacer: EventLoopPacer, event: str, index: int, revision: int, size_bytes: int) -> None:
        pacer.end()
        self.longest_step_s = max(self.longest_step_s, pacer.longest_s)
        longest_ms = round(pacer.longest_s * 1_000, 1)
        log.info(event, index=index, revision=revision, size_bytes=size_bytes, longest_step_ms=longest_ms)
