"""Asynchronous writes to the durable Raft log, with group commit.

- One thread writes. Writes queued during a sync go into the next transaction, in order.
- `on_done` is called in that thread, once per write and in order, and must not block.
- After a failed write all later writes fail with the same error until the storage is reopened: the log must have no
  gaps, and after a failed fsync only data that is read back is known to be on disk.
"""

import os
import threading
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice
from pathlib import Path

import structlog

from swarmlet.cluster.raft.core.durable import RestoredState
from swarmlet.cluster.raft.core.events import Persist
from swarmlet.cluster.raft.storage.errors import StorageFailed
from swarmlet.cluster.raft.storage.log_database import (
    SIZE_BYTES_MAX,
    LogDatabase,
    to_storage_error,
    translate_storage_errors,
)
from swarmlet.cluster.raft.storage.progress import SYNC_INTERVAL_S, LogLineage
from swarmlet.errors import SwarmletError

OnDone = Callable[[int, BaseException | None], None]
OnStaged = Callable[[BaseException | None], object]

QUEUE_MAX = 16_384
"""Maximum number of queued writes. Raft keeps few in flight, so more means that the disk has stalled."""
GROUP_MAX = 1_024
"""Maximum number of writes per transaction, which bounds the first one's latency."""

FREE_BYTES_MIN = 256 * 1024
"""Free space required to reopen after a failure; enough for many ordinary writes."""

log = structlog.get_logger()


class RaftStorage:
    """The durable Raft log with a background writer thread. `load` and `initialize` block; `write` does not."""

    def __init__(self, path: Path, database: LogDatabase, size_bytes_max: int = SIZE_BYTES_MAX) -> None:
        self.path = path
        self._database = database
        self._database_lock = threading.Lock()
        self._size_bytes_max = size_bytes_max
        self._queue: deque[tuple[Persist, OnDone]] = deque()
        self._snapshot_chunk_queue: deque[tuple[Callable[[LogDatabase], None], OnStaged]] = deque()
        """Pending writes of snapshot chunks, which the writer thread does one at a time between log writes."""
        self._work_available = threading.Condition()
        self._closing = False
        self._failure: BaseException | None = None
        self._thread = threading.Thread(target=self._run, name="raft-storage", daemon=True)
        self._thread.start()

    @classmethod
    def open(cls, path: Path, size_bytes_max: int = SIZE_BYTES_MAX) -> "RaftStorage":
        """Open or create the log. Raises `LogUnusable`, `DamagedLog` or `StorageFailed`."""
        return cls(path, LogDatabase.open(path, size_bytes_max), size_bytes_max=size_bytes_max)

    def load(self) -> RestoredState:
        """Return the stored Raft state, empty for a new log. Raises `DamagedLog` or `StorageFailed`."""
        with self._database_lock:
            return self._database.load()

    def reopen(self) -> RestoredState:
        """Reopen and reload the log after a failure, once all writes have been reported. Blocks.

        Raises the errors of `open` and `load`, and `StorageFailed` if less than `FREE_BYTES_MIN` is free. It can then
        be retried later.
        """
        with self._database_lock:
            self._probe_disk_space()  # first, so that the log is not touched while the disk is still full
            self._database.close()
            self._database = LogDatabase.open(self.path, self._size_bytes_max)
            restored = self._database.load()
            self._database.check_free_space(FREE_BYTES_MIN)
        self._failure = None
        return restored

    def _probe_disk_space(self) -> None:
        """Test for free disk space with a scratch file, without touching the log."""
        probe = self.path.with_name(self.path.name + ".probe")
        with translate_storage_errors(self.path):
            try:
                with probe.open("wb") as file:
                    file.write(bytes(FREE_BYTES_MIN))
                    file.flush()
                    os.fsync(file.fileno())
            finally:
                probe.unlink(missing_ok=True)

    def initialize(self, restored: RestoredState, lineage: LogLineage) -> None:
        """Write and sync the initial state of an empty log. Raises `StorageFailed`."""
        with self._database_lock:
            self._database.initialize(restored, lineage)

    @property
    def lineage(self) -> LogLineage:
        """The log's identity, valid after `load`."""
        return self._database.lineage

    def adopt_lineage(self, lineage: LogLineage) -> None:
        """Give an empty Raft log the identity of the log that it replicates. Persisted with the first write."""
        self._database.lineage = lineage

    def forget_lost_tail(self) -> None:
        """Clear the record of lost entries after catching up. Persisted with the next write."""
        self._database.lost_tail = None

    def write(self, persist: Persist, on_done: OnDone) -> None:
        """Queue a write. `on_done(sequence, error)` is called once it is synced or has failed."""
        with self._work_available:
            assert not self._closing, "the storage is closed"
            if len(self._queue) >= QUEUE_MAX and self._failure is None:
                self._fail(StorageFailed(self.path, f"{QUEUE_MAX} writes are waiting for the disk"))
            self._queue.append((persist, on_done))
            self._work_available.notify()

    def stage_snapshot_chunks(self, last_index: int, position: int, pieces: Sequence[bytes], on_done: OnStaged) -> None:
        """Queue chunks of a future snapshot, to be written between log writes.

        `position` is the number of the first chunk. A snapshot whose chunks are all staged is committed quickly.
        `on_done(error)` is called in the writer thread.
        """
        with self._work_available:
            assert not self._closing, "the storage is closed"
            self._snapshot_chunk_queue.append(
                (lambda database: database.stage_snapshot_chunks(last_index, position, pieces), on_done)
            )
            self._work_available.notify()

    def close(self) -> None:
        """Sync all queued writes and close the log. Blocks."""
        with self._work_available:
            self._closing = True
            self._work_available.notify()
        self._thread.join()
        with self._database_lock:
            self._database.close()

    # Writer thread

    def _run(self) -> None:
        """Write queued batches until the storage is closed, with one step of background work after each."""
        while (group := self._next_group()) is not None:
            if group:
                self._write(group)
            if self._has_background_work:
                self._do_background_step()
            elif not group:
                # The progress file records the last acknowledged write, to detect data loss. Syncing it with every
                # write would double the latency, so it is synced now that the thread is idle.
                self._try_database_operation(lambda database: database.progress_file.sync())

    def _write(self, group: list[tuple[Persist, OnDone]]) -> None:
        """Write a batch in one transaction, and report the outcome to each write's callback."""
        # After a failure nothing more is written, since the log must have no gaps.
        error = self._failure or self._try_database_operation(
            lambda database: database.write(persist for persist, _ in group)
        )
        for persist, on_done in group:
            self._call_listener(partial(on_done, persist.sequence), error)

    def _next_group(self) -> list[tuple[Persist, OnDone]] | None:
        """Wait for work and return the next batch of writes, or None once the storage is closing and drained.

        The batch is empty if the thread woke up only for background work or to sync the progress file.
        """
        with self._work_available:
            # If the progress file has unsynced writes, wake up to sync it even if no work arrives.
            needs_sync = self._failure is None and not self._database.progress_file.is_synced
            timeout_s = SYNC_INTERVAL_S if needs_sync else None
            self._work_available.wait_for(lambda: self._queue or self._closing or self._has_background_work, timeout_s)
            if self._closing and not (self._queue or self._snapshot_chunk_queue):
                return None
            group = list(islice(self._queue, GROUP_MAX))
            for _ in group:
                self._queue.popleft()
            return group

    def _try_database_operation(self, work: Callable[[LogDatabase], None]) -> BaseException | None:
        """Run an operation on the database, and return its error or None. An error also fails all later writes."""
        try:
            with self._database_lock:
                work(self._database)
        except Exception as error:  # noqa: BLE001 - what was not written must be reported, whatever the reason
            return self._fail(to_storage_error(self.path, error))
        return None

    @property
    def _has_background_work(self) -> bool:
        """Whether snapshot chunks wait to be written, or compacted data waits to be deleted."""
        return bool(self._snapshot_chunk_queue) or (self._database.has_garbage and self._failure is None)

    def _do_background_step(self) -> None:
        """Do one small step of background work, so that log writes never wait long."""
        if self._snapshot_chunk_queue:
            stage, on_done = self._snapshot_chunk_queue.popleft()
            self._call_listener(on_done, self._failure or self._try_database_operation(stage))
        elif self._has_background_work and not self._closing:
            # No chunks are queued, so the remaining work is to delete compacted data.
            self._try_database_operation(LogDatabase.collect_garbage)

    def _fail(self, failure: SwarmletError) -> SwarmletError:
        self._failure = failure
        log.error("log_write_failed", file=str(self.path), error=str(failure))
        return failure

    def _call_listener(self, on_done: OnStaged, error: BaseException | None) -> None:
        """Call a write's completion callback. An exception from the callback is only logged."""
        try:
            on_done(error)
        except Exception:  # later writes must still be reported
            log.exception("log_listener_failed")
