"""This node's audit log, buffered in memory and written to disk in batches.

- `record` never blocks or fails. A record is on disk after `BATCH_S`, or when `flush` returns.
- A failing disk blocks no changes, since a change may be needed to free space. Records then stay in memory and remain
  searchable. Those beyond `BUFFERED_RECORDS_MAX` are dropped and counted in an `audit.lost` record.
- Sequence numbers start at the current time in microseconds, so none is reused after a crash that loses records.
"""

import asyncio
import heapq
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from itertools import chain, islice
from operator import attrgetter
from pathlib import Path

import structlog

from swarmlet._util.waiting import AwaitableCounter, wait_for_event
from swarmlet.cluster.audit.files import AuditTrailFiles
from swarmlet.cluster.audit.records import (
    TEXT_LENGTH_MAX,
    TRAILS,
    AuditOutcome,
    AuditPage,
    AuditQuery,
    AuditRecord,
    AuditTrail,
)
from swarmlet.errors import escape_unprintable

SIZE_BYTES_MAX = 160 * 1024 * 1024
BATCH_S = 0.2
RETRY_S = 1.0
FLUSH_WITHIN_S = 1.0
BUFFERED_RECORDS_MAX = 20_000
"""Maximum buffered records per trail: about one second at the peak write rate."""
log = structlog.get_logger()


class AuditLog:
    """The local audit log of one node."""

    def __init__(self, data_dir: Path, node: str, size_bytes_max: int = SIZE_BYTES_MAX) -> None:
        self.directory = data_dir / "audit"
        self.node = node
        self._files = {trail: AuditTrailFiles(self.directory, trail, size_bytes_max // len(TRAILS)) for trail in TRAILS}
        self._sequence = max(time.time_ns() // 1_000, *(files.last for files in self._files.values()))
        self._buffered: dict[AuditTrail, list[AuditRecord]] = {trail: [] for trail in TRAILS}
        self._lost = Counter[AuditTrail]()
        self._attempted = AwaitableCounter(self._sequence)
        self._has_pending = asyncio.Event()
        self._is_urgent = asyncio.Event()
        self._read_lock = asyncio.Lock()
        self._failure = ""

    def record(
        self,
        who: str,
        action: str,
        target: str,
        outcome: AuditOutcome,
        source: str = "",
        revision: int = 0,
        reason: str = "",
    ) -> None:
        """Buffer an audit record. `who` is empty for an unauthenticated client. No field may contain a secret."""
        texts = f"{who}{action}{target}{source}{reason}"
        if len(texts) > TEXT_LENGTH_MAX or not texts.isprintable():
            who, action, target, source, reason = map(_sanitize, (who, action, target, source, reason))

        self._sequence += 1
        entry = AuditRecord(
            self._sequence, time.time(), self.node, who, action, target, outcome, source, revision, reason
        )

        waiting = self._buffered[entry.trail]
        if len(waiting) < BUFFERED_RECORDS_MAX:
            waiting.append(entry)
        else:
            self._lost[entry.trail] += 1
        self._has_pending.set()

    async def flush(self) -> None:
        """Wait until all records are on disk, unless the disk fails or stalls."""
        if not self._failure:
            self._is_urgent.set()
            await self._attempted.wait_until_reached(self._sequence, FLUSH_WITHIN_S)

    async def find(self, query: AuditQuery) -> AuditPage:
        """Return a page of the records that match a query, from disk and memory."""
        await self._read_lock.acquire()
        waiting = {trail: list(records) for trail, records in self._buffered.items()}
        reading = asyncio.get_running_loop().run_in_executor(None, self._find, query, waiting, self._sequence)
        # A thread cannot be cancelled, so the next reader waits for it even if this caller is gone.
        reading.add_done_callback(lambda _: self._read_lock.release())
        return await asyncio.shield(reading)

    def problems(self) -> list[str]:
        """Return a status message if the log cannot be written."""
        if not self._failure:
            return []
        waiting = sum(map(len, self._buffered.values()))
        lost = self._lost.total()
        return [
            (
                f"the audit log can't be written to {self.directory} ({self._failure}): "
                f"{waiting} records are buffered in memory, {lost} are lost; free up space on that disk"
            )
        ]

    async def run(self) -> None:
        """Write batches until cancelled, then write the remaining records."""
        writing: asyncio.Task[None] | None = None
        try:
            while True:
                await self._has_pending.wait()
                await wait_for_event(self._is_urgent, RETRY_S if self._failure else BATCH_S)
                writing = asyncio.create_task(self._write())
                await asyncio.shield(writing)
        finally:
            if writing is not None:
                await writing
            await self._write()

    async def _write(self) -> None:
        self._has_pending.clear()
        self._is_urgent.clear()
        last_sequence = self._sequence
        failure = ""

        for trail, waiting in self._buffered.items():
            if batch := list(waiting):
                try:
                    await asyncio.to_thread(self._files[trail].append, batch)
                    del waiting[: len(batch)]
                except OSError as error:
                    failure = error.strerror or str(error)
                    self._has_pending.set()

        if failure and not self._failure:
            log.warning("audit_log_not_written", error=failure)
        self._failure = failure

        # The disk works, so the log can now tell how many records it had to drop.
        if not failure:
            lost, self._lost = self._lost, Counter()
            for trail, count in lost.items():
                self.record(f"node:{self.node}", "audit.lost", trail, "unknown", reason=f"{count} records")
        self._attempted.advance(last_sequence)

    def _find(self, query: AuditQuery, waiting: Mapping[AuditTrail, list[AuditRecord]], last: int) -> AuditPage:
        """Search the records up to sequence number `last`, ignoring concurrent writes."""

        def read_trail(trail: AuditTrail) -> Iterator[AuditRecord]:
            files = self._files[trail]
            in_memory = waiting[trail]
            # A buffered record may have reached the disk meanwhile, and must not appear twice.
            end = in_memory[0].sequence if in_memory else last + 1
            if query.after is None:
                on_disk = (record for record in files.read_backward() if record.sequence < end)
                return chain(reversed(in_memory), on_disk)
            on_disk = (record for record in files.read_forward(query.after) if record.sequence < end)
            return chain(on_disk, in_memory)

        merged = heapq.merge(*map(read_trail, TRAILS), key=attrgetter("sequence"), reverse=query.after is None)
        matches = list(islice(filter(query.matches, merged), query.limit))
        if query.after is None:
            return AuditPage(matches[::-1], last)

        last_deleted = max(files.last_deleted_sequence for files in self._files.values())
        has_gap = 0 < query.after < last_deleted
        is_page_full = matches and len(matches) == query.limit
        cursor = matches[-1].sequence if is_page_full else last
        return AuditPage(matches, cursor, has_gap)


def _sanitize(text: str) -> str:
    return escape_unprintable(text[:TEXT_LENGTH_MAX])[:TEXT_LENGTH_MAX]
