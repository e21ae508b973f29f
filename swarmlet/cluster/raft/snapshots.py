"""Incremental creation and installation of state machine snapshots.

Encoding or decoding 100,000 objects takes half a second, which would block ticks, probes and requests. So each step
handles one chunk, about a millisecond of work, and then yields. A snapshot's content is fixed when it starts
(`Store.view`).

A snapshot is due after enough entries or enough bytes, since a few large entries can fill the memory.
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

SNAPSHOT_AFTER_BYTES = 64 * 1024 * 1024
STAGE_BYTES = 512 * 1024
"""The amount of snapshot data written at once between two log writes."""
FAILED_PAUSE_S = 5.0
PACKING_SHARE = 0.25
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
        await asyncio.sleep(took_s / share - took_s)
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
    view: StoreView, index: int, stage: StageChunks, steps: EventLoopPacer
) -> SnapshotData:
    """Encode a snapshot incrementally, staging it on disk unless it is small. Raises the errors of `stage`."""
    parts: list[bytes] = []
    staged = waiting_bytes = 0
    for piece in view.snapshot_chunks():
        parts.append(piece)
        waiting_bytes += len(piece)
        if waiting_bytes >= STAGE_BYTES:
            steps.end()
            await stage(index, staged, parts[staged:])
            steps.begin()
            staged = len(parts)
            waiting_bytes = 0
        else:
            await steps.yield_to_loop(PACKING_SHARE)
    if 0 < staged < len(parts):
        steps.end()
        await stage(index, staged, parts[staged:])
        steps.begin()
    return combine_chunks(parts)


async def restore_snapshot_incrementally(data: SnapshotData, steps: EventLoopPacer) -> Store:
    """Decode a snapshot into a store incrementally. Raises `UnreadableSnapshot`."""
    restoring = SnapshotLoader()
    for piece in iter_chunks(data, RESTORE_STEP_BYTES):
        restoring.feed(piece)
        await steps.yield_to_loop()
    return restoring.finish()


class SnapshotManager:
    """The background task that takes snapshots of the state machine and installs received ones."""

    def __init__(
        self, machine: StateMachine, every: int, stage: StageChunks, compact: Callable[[CompactLog], None]
    ) -> None:
        """Create the manager. A snapshot is due after `every` entries; `compact` hands it to Raft."""
        self._machine = machine
        self._every = every
        self._stage = stage
        self._compact = compact
        self.taken = self.installed = 0
        self.longest_step_s = 0.0
        """The longest time that one step has blocked the event loop."""

    async def run(self) -> None:
        """Take and install snapshots until cancelled. Raises `UnreadableSnapshot`, which must not be ignored."""
        with subscribe_to_signals(self._machine.applied) as woken:
            while True:
                woken.clear()
                if self._machine.received is not None:
                    await self._install()
                elif self._is_due():
                    try:
                        await self._take()
                    except SwarmletError as error:
                        # A disk error, which the log writer reports in detail. The staged chunks are simply unused.
                        log.error("snapshot_not_taken", error=str(error), retry_s=FAILED_PAUSE_S)
                        await asyncio.sleep(FAILED_PAUSE_S)
                else:
                    await woken.wait()

    def _is_due(self) -> bool:
        machine = self._machine
        entries = machine.applied_index - machine.snapshot_index
        if machine.is_diverged or entries == 0:
            return False
        return entries >= self._every or machine.bytes_since_snapshot >= SNAPSHOT_AFTER_BYTES or machine.is_snapshot_due

    async def _take(self) -> None:
        machine = self._machine
        steps = EventLoopPacer()
        index = machine.applied_index
        view = machine.store.view()
        epoch = machine.epoch
        data = await encode_snapshot_incrementally(view, index, self._stage, steps)
        if machine.epoch != epoch:
            return  # the state was replaced meanwhile, so this snapshot is obsolete
        machine.snapshot_taken(index)
        self.taken += 1
        self._compact(CompactLog(index, data))
        self._log_completion(steps, "snapshot_taken", index, view.revision, len(data))

    async def _install(self) -> None:
        snapshot = self._machine.received
        assert snapshot is not None
        steps = EventLoopPacer()
        store = await restore_snapshot_incrementally(snapshot.data, steps)
        if self._machine.received is snapshot:
            self._machine.install_snapshot(snapshot, store)
            self.installed += 1
            self._log_completion(steps, "snapshot_installed", snapshot.last_index, store.revision, len(snapshot.data))

    def _log_completion(self, steps: EventLoopPacer, event: str, index: int, revision: int, size_bytes: int) -> None:
        steps.end()
        self.longest_step_s = max(self.longest_step_s, steps.longest_s)
        longest_ms = round(steps.longest_s * 1_000, 1)
        log.info(event, index=index, revision=revision, size_bytes=size_bytes, longest_step_ms=longest_ms)
