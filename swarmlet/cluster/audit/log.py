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
        # Start at the time in microseconds, so that the numbers of records lost in a crash are not used again.
        last_on_disk = max(files.last for files in self._files.values())
        self._sequence = max(time.time_ns() // 1_000, last_on_disk)
        self._buffered: dict[AuditTrail, list[AuditRecord]] = {trail: [] for trail in TRAILS}
        self._dropped_counts = Counter[AuditTrail]()
        """The number of records per trail (category of records) that were dropped because the buffer was full."""
        self._attempted_sequence = AwaitableCounter(self._sequence)
        """The highest sequence number for which a disk write has been attempted, successfully or not."""
        self._has_pending = asyncio.Event()
        self._flush_requested = asyncio.Event()
        self._read_lock = asyncio.Lock()
        self._failure = ""
        """The error of the last attempt to write to disk, or empty if that attempt succeeded."""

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
        # Check all fields at once, so that the usual short and printable record needs no sanitizing.
        all_fields = f"{who}{action}{target}{source}{reason}"
        if len(all_fields) > TEXT_LENGTH_MAX or not all_fields.isprintable():
            who, action, target, source, reason = map(_sanitize, (who, action, target, source, reason))

        self._sequence += 1
        entry = AuditRecord(
            self._sequence, time.time(), self.node, who, action, target, outcome, source, revision, reason
        )

        buffer = self._buffered[entry.trail]
        if len(buffer) < BUFFERED_RECORDS_MAX:
            buffer.append(entry)
        else:
            self._dropped_counts[entry.trail] += 1
        self._has_pending.set()

    async def flush(self) -> None:
        """Wait until all records are on disk, unless the disk fails or stalls."""
        if not self._failure:
            self._flush_requested.set()
            await self._attempted_sequence.wait_until_reached(self._sequence, FLUSH_WITHIN_S)

    async def find(self, query: AuditQuery) -> AuditPage:
        """Return a page of the records that match a query, from disk and memory."""
        await self._read_lock.acquire()
        buffered = {trail: list(records) for trail, records in self._buffered.items()}
        search = asyncio.get_running_loop().run_in_executor(None, self._find, query, buffered, self._sequence)
        # A thread cannot be cancelled, so the lock is released when the search ends, even if the caller has been
        # cancelled before.
        search.add_done_callback(lambda _: self._read_lock.release())
        return await asyncio.shield(search)

    def problems(self) -> list[str]:
        """Return a status message if the log cannot be written."""
        if not self._failure:
            return []
        buffered_count = sum(map(len, self._buffered.values()))
        lost_count = self._dropped_counts.total()
        return [
            (
                f"the audit log can't be written to {self.directory} ({self._failure}): "
                f"{buffered_count} records are buffered in memory, {lost_count} are lost; free up space on that disk"
            )
        ]

    async def run(self) -> None:
        """Write batches until cancelled, then write the remaining records."""
        writing: asyncio.Task[None] | None = None
        try:
            while True:
                await self._has_pending.wait()
                await wait_for_event(self._flush_requested, RETRY_S if self._failure else BATCH_S)
                writing = asyncio.create_task(self._write_buffered())
                # Shielded, so that a shutdown lets the write finish instead of writing the same batch twice.
                await asyncio.shield(writing)
        finally:
            if writing is not None:
                await writing
            await self._write_buffered()

    async def _write_buffered(self) -> None:
        """Write each trail's buffered records to disk. Records that could not be written stay in the buffer."""
        self._has_pending.clear()
        self._flush_requested.clear()
        last_sequence = self._sequence
        failure = ""

        for trail, buffer in self._buffered.items():
            if batch := list(buffer):
                try:
                    await asyncio.to_thread(self._files[trail].append, batch)
                    del buffer[: len(batch)]
                except OSError as error:
                    failure = error.strerror or str(error)
                    self._has_pending.set()

        if failure and not self._failure:
            log.warning("audit_log_not_written", error=failure)
        self._failure = failure

        # The disk accepts writes, so add a record of how many records were dropped while the buffer was full.
        if not failure:
            lost, self._dropped_counts = self._dropped_counts, Counter()
            for trail, count in lost.items():
                self.record(f"node:{self.node}", "audit.lost", trail, "unknown", reason=f"{count} records")
        self._attempted_sequence.advance(last_sequence)

    def _find(
        self, query: AuditQuery, buffered: Mapping[AuditTrail, list[AuditRecord]], last_sequence: int
    ) -> AuditPage:
        """Search the records up to sequence number `last_sequence`, ignoring concurrent writes.

        Each category of records (trail) has its own files and buffer, so the trails are merged by sequence number.
        """

        def read_trail(trail: AuditTrail) -> Iterator[AuditRecord]:
            """Iterate over one trail: newest first without a cursor (`query.after`), otherwise oldest first."""
            files = self._files[trail]
            in_memory = buffered[trail]
            # A buffered record may have reached the disk meanwhile, and must not appear twice.
            disk_end_sequence = in_memory[0].sequence if in_memory else last_sequence + 1
            if query.after is None:
                on_disk = (record for record in files.read_backward() if record.sequence < disk_end_sequence)
                return chain(reversed(in_memory), on_disk)
            on_disk = (record for record in files.read_forward(query.after) if record.sequence < disk_end_sequence)
            return chain(on_disk, in_memory)

        is_newest_first = query.after is None
        merged = heapq.merge(*map(read_trail, TRAILS), key=attrgetter("sequence"), reverse=is_newest_first)
        matches = list(islice(filter(query.matches, merged), query.limit))
        if query.after is None:
            return AuditPage(matches[::-1], last_sequence)  # a page lists the oldest record first

        # Tell the caller if rotation has deleted records after its cursor, and where the next page begins.
        last_deleted = max(files.last_deleted_sequence for files in self._files.values())
        has_gap = 0 < query.after < last_deleted  # cursor 0 asks for the oldest records that still exist
        is_page_full = matches and len(matches) == query.limit
        cursor = matches[-1].sequence if is_page_full else last_sequence
        return AuditPage(matches, cursor, has_gap)


def _sanitize(text: str) -> str:
    # The first cut limits the work. The second is needed because escaping makes the text longer.
    return escape_unprintable(text[:TEXT_LENGTH_MAX])[:TEXT_LENGTH_MAX]
