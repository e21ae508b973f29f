"""The durable Raft log: takes writes without waiting, syncs all that are queued as one, and says when they are safe.

Rules:
- One thread writes; what queues up while it syncs goes into the next transaction (group commit), in order.
- `on_done` is called in that thread, once for each write, in order, and must not block.
- After a failed write every later one fails with the same error, until the storage is opened and loaded anew:
  a log must not have a hole, and after a failed fsync only what is read back is known to be on the disk.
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
from swarmlet.cluster.raft.storage.log_database import SIZE_BYTES_MAX, LogDatabase, typed, typed_errors
from swarmlet.cluster.raft.storage.progress import SYNC_INTERVAL_S, Lineage
from swarmlet.errors import SwarmletError

OnDone = Callable[[int, BaseException | None], None]
OnStaged = Callable[[BaseException | None], object]

QUEUE_MAX = 16_384
"""Writes that wait for the disk. Raft keeps few under way; more than this means that the disk has stopped."""
GROUP_MAX = 1_024
"""Writes in one transaction: bounds how long the first of them waits for the last."""

ROOM_BYTES = 256 * 1024
"""After a failure the storage is not used again before there is this much room: many writes of ordinary size."""

log = structlog.get_logger()


class RaftStorage:
    """Made by `open`. `load` and `initialize` block; `write` never does."""

    def __init__(self, path: Path, database: LogDatabase, size_bytes_max: int = SIZE_BYTES_MAX) -> None:
        self.path = path
        self._database = database
        self._database_lock = threading.Lock()
        self._size_bytes_max = size_bytes_max
        self._queue: deque[tuple[Persist, OnDone]] = deque()
        self._staging: deque[tuple[Callable[[LogDatabase], None], OnStaged]] = deque()
        self._queued = threading.Condition()
        self._closing = False
        self._failure: BaseException | None = None
        self._thread = threading.Thread(target=self._run, name="raft-storage", daemon=True)
        self._thread.start()

    @classmethod
    def open(cls, path: Path, size_bytes_max: int = SIZE_BYTES_MAX) -> "RaftStorage":
        """Raises `LogUnusable`, `DamagedLog` and `StorageFailed`."""
        return cls(path, LogDatabase.open(path, size_bytes_max), size_bytes_max=size_bytes_max)

    def load(self) -> RestoredState:
        """What is on the disk; empty for a new log. Raises `DamagedLog` and `StorageFailed`."""
        with self._database_lock:
            return self._database.load()

    def reopen(self) -> RestoredState:
        """After a failure, and when all writes were reported: begin anew with what is really on the disk.

        Raises what `open` and `load` raise, `StorageFailed` also while there is less room than `ROOM_BYTES`; the
        storage is then as it was, and may be opened anew later. Blocks.
        """
        with self._database_lock:
            self._check_room()
            self._database.close()
            self._database = LogDatabase.open(self.path, self._size_bytes_max)
            restored = self._database.load()
            self._database.check_room(ROOM_BYTES)
        self._failure = None
        return restored

    def _check_room(self) -> None:
        """What was refused once will be again while the disk has hardly any room: find out without using the log."""
        probe = self.path.with_name(self.path.name + ".probe")
        with typed_errors(self.path):
            try:
                with probe.open("wb") as file:
                    file.write(bytes(ROOM_BYTES))
                    file.flush()
                    os.fsync(file.fileno())
            finally:
                probe.unlink(missing_ok=True)

    def initialize(self, restored: RestoredState, lineage: Lineage) -> None:
        """Write the first state of a node that has none, and wait until it is synced. Raises `StorageFailed`."""
        with self._database_lock:
            self._database.initialize(restored, lineage)

    @property
    def lineage(self) -> Lineage:
        """Which log it is, once it was loaded."""
        return self._database.lineage

    def adopt(self, lineage: Lineage) -> None:
        """For an empty log: it becomes a copy of that one. On disk with the next write, which is the first."""
        self._database.lineage = lineage

    def forget_lost_tail(self) -> None:
        """The server has caught up. On disk with the next write."""
        self._database.lost_tail = None

    def write(self, persist: Persist, on_done: OnDone) -> None:
        """Queue a write; `on_done(sequence, error)` follows when it is synced, or when it failed."""
        with self._queued:
            assert not self._closing, "the storage is closed"
            if len(self._queue) >= QUEUE_MAX and self._failure is None:
                self._fail(StorageFailed(self.path, f"{QUEUE_MAX} writes are waiting for the disk"))
            self._queue.append((persist, on_done))
            self._queued.notify()

    def stage(self, last_index: int, position: int, pieces: Sequence[bytes], on_done: OnStaged) -> None:
        """Queue pieces of a snapshot that is being made, to be written between the log's writes.

        `position` is the first one's number among the snapshot's pieces. A snapshot of that index whose pieces were
        all staged is then written at once. `on_done(error)` follows in the storage's thread, as for `write`.
        """
        with self._queued:
            assert not self._closing, "the storage is closed"
            self._staging.append((lambda database: database.stage(last_index, position, pieces), on_done))
            self._queued.notify()

    def close(self) -> None:
        """Sync what is queued, then close. Blocks until it is done."""
        with self._queued:
            self._closing = True
            self._queued.notify()
        self._thread.join()
        with self._database_lock:
            self._database.close()

    # In the storage's own thread

    def _run(self) -> None:
        while (group := self._next_group()) is not None:
            if group:
                self._write(group)
            if self._has_work_between:
                self._do_some_between()
            elif not group:
                self._attempt(lambda database: database.mark.sync())

    def _write(self, group: list[tuple[Persist, OnDone]]) -> None:
        error = self._failure or self._attempt(lambda database: database.write(persist for persist, _ in group))
        for persist, on_done in group:
            self._report(partial(on_done, persist.sequence), error)

    def _next_group(self) -> list[tuple[Persist, OnDone]] | None:
        """Waits for work; empty when it is no write of the log, None when the storage closes and all are done."""
        with self._queued:
            timeout_s = None if self._failure or self._database.mark.is_synced else SYNC_INTERVAL_S
            self._queued.wait_for(lambda: self._queue or self._closing or self._has_work_between, timeout_s)
            if self._closing and not (self._queue or self._staging):
                return None
            group = list(islice(self._queue, GROUP_MAX))
            for _ in group:
                self._queue.popleft()
            return group

    def _attempt(self, work: Callable[[LogDatabase], None]) -> BaseException | None:
        try:
            with self._database_lock:
                work(self._database)
        except Exception as error:  # noqa: BLE001 - what was not written must be reported, whatever the reason
            return self._fail(typed(self.path, error))
        return None

    @property
    def _has_work_between(self) -> bool:
        return bool(self._staging) or (self._database.has_unused and self._failure is None)

    def _do_some_between(self) -> None:
        """Little at once, so that the log's writes never wait long for it."""
        if self._staging:
            stage, on_done = self._staging.popleft()
            self._report(on_done, self._failure or self._attempt(stage))
        elif self._has_work_between and not self._closing:
            self._attempt(LogDatabase.drop_unused)

    def _fail(self, failure: SwarmletError) -> SwarmletError:
        self._failure = failure
        log.error("log_write_failed", file=str(self.path), error=str(failure))
        return failure

    def _report(self, on_done: OnStaged, error: BaseException | None) -> None:
        try:
            on_done(error)
        except Exception:  # whatever the listener does, the writes after it have to be reported
            log.exception("log_listener_failed")
