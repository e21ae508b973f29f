"""One trail of the audit log on disk: JSON lines in segments, of which the oldest is deleted. Everything here blocks.

Rules:
- A segment's name has the sequence number of the last record before it. So a reader finds its place without opening
  a file, and knows when it has missed records.
- A write that fails is taken back. A line that a crash has cut off is dropped at the next start.
- One thread writes; any thread reads.
"""

import os
from collections.abc import Iterator, Sequence
from pathlib import Path

import msgspec
import structlog

from swarmlet._util.atomic_file import sync_directory
from swarmlet.cluster.audit.records import AuditRecord, Trail

SEGMENT_BYTES_MAX = 512 * 1024
"""A reader has one of each trail in memory."""
SEGMENTS_MIN = 8
ENCODER, DECODER = msgspec.json.Encoder(), msgspec.json.Decoder(AuditRecord)
log = structlog.get_logger()


class TrailFiles:
    def __init__(self, directory: Path, trail: Trail, size_bytes_max: int) -> None:
        """Reads only: an agent starts on a full disk, too."""
        self._directory, self._trail, self._size_bytes_max = directory, trail, size_bytes_max
        self._segment_bytes = min(SEGMENT_BYTES_MAX, size_bytes_max // SEGMENTS_MIN)
        found = sorted(directory.glob(f"{trail}-{'[0-9]' * 20}.jsonl"))
        self._sizes = {int(path.stem.rpartition("-")[2]): path.stat().st_size for path in found}
        """Of the whole lines in each segment, the oldest first."""
        self.last = 0
        """The sequence number of the last record that is on disk."""
        if found:
            newest = max(self._sizes)
            self._sizes[newest] = found[-1].read_bytes().rfind(b"\n") + 1
            self.last = max((each.sequence for each in self._read(newest)), default=newest)

    @property
    def dropped_through(self) -> int:
        """The sequence number of the last record that was pushed out."""
        return min(self._sizes.copy(), default=0)

    def append(self, records: Sequence[AuditRecord]) -> None:
        """Durably. Raises `OSError`, and then the same records may be given again."""
        lines = ENCODER.encode_lines(records)
        segment = max(self._sizes, default=0)
        if self._sizes.get(segment, 0) >= self._segment_bytes:
            segment = self.last
        size_bytes = self._sizes.setdefault(segment, 0)
        while len(self._sizes) > 1 and sum(self._sizes.values()) + len(lines) > self._size_bytes_max:
            oldest = min(self._sizes)
            self._path(oldest).unlink(missing_ok=True)
            del self._sizes[oldest]
        self._directory.mkdir(mode=0o700, exist_ok=True)
        with os.fdopen(os.open(self._path(segment), os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600), "ab") as file:
            size_bytes = min(size_bytes, os.fstat(file.fileno()).st_size)  # somebody may have deleted it
            file.truncate(size_bytes)
            file.write(lines)
            file.flush()
            os.fdatasync(file.fileno())
        if not size_bytes:
            sync_directory(self._directory)
            sync_directory(self._directory.parent)
        self._sizes[segment], self.last = size_bytes + len(lines), records[-1].sequence

    def forward(self, after: int) -> Iterator[AuditRecord]:
        """From the start of the segment that has the first record after this one."""
        segments = list(self._sizes)
        for segment, last in zip(segments, [*segments[1:], self.last], strict=False):
            if last > after:
                yield from self._read(segment)

    def backward(self) -> Iterator[AuditRecord]:
        for segment in reversed(list(self._sizes)):
            yield from reversed(self._read(segment))

    def _path(self, segment: int) -> Path:
        return self._directory / f"{self._trail}-{segment:020}.jsonl"

    def _read(self, segment: int) -> list[AuditRecord]:
        path, size_bytes = self._path(segment), self._sizes.get(segment, 0)
        try:
            lines = path.read_bytes()[:size_bytes].splitlines()
        except FileNotFoundError:
            return []  # pushed out meanwhile
        records = [record for line in lines if (record := _decoded(line)) is not None]
        if len(records) < len(lines):
            log.warning("audit_lines_damaged", file=str(path), lines=len(lines) - len(records))
        return records


def _decoded(line: bytes) -> AuditRecord | None:
    try:
        return DECODER.decode(line)
    except (msgspec.DecodeError, UnicodeError):
        return None
