"""On-disk storage for one audit trail, as rotating segments of JSON lines. All calls block.

- A segment is named after the sequence number of the last record before it. Readers can thus seek without opening
  files, and detect missed records.
- A failed write is rolled back. A line truncated by a crash is dropped at the next start.
- One thread writes; any thread may read.
"""

import os
from collections.abc import Iterator, Sequence
from pathlib import Path

import msgspec
import structlog

from swarmlet._util.atomic_file import sync_directory
from swarmlet.cluster.audit.records import AuditRecord, AuditTrail

SEGMENT_BYTES_MAX = 512 * 1024
"""A reader holds one segment per trail in memory."""
SEGMENTS_MIN = 8
ENCODER = msgspec.json.Encoder()
DECODER = msgspec.json.Decoder(AuditRecord)
log = structlog.get_logger()


class AuditTrailFiles:
    """The segment files of one audit trail, limited in total size."""

    def __init__(self, directory: Path, trail: AuditTrail, size_bytes_max: int) -> None:
        """Scan the existing segments. Nothing is written, so that the agent can start on a full disk."""
        self._directory = directory
        self._trail = trail
        self._size_bytes_max = size_bytes_max
        self._segment_bytes = min(SEGMENT_BYTES_MAX, size_bytes_max // SEGMENTS_MIN)
        # File names contain a sequence number padded to 20 digits, so sorting them puts the oldest first.
        paths = sorted(directory.glob(f"{trail}-{'[0-9]' * 20}.jsonl"))
        self._segment_sizes = {int(path.stem.rpartition("-")[2]): path.stat().st_size for path in paths}
        """The size of each segment's complete lines, oldest first.

        A segment is one file. Its key is the sequence number of the last record before it, which is also in its name.
        """
        self.last = 0
        """The sequence number of the last record that is on disk."""
        if paths:
            newest = max(self._segment_sizes)
            # Count only up to the last newline, since a crash may have left a partial line at the end.
            self._segment_sizes[newest] = paths[-1].read_bytes().rfind(b"\n") + 1
            self.last = max((record.sequence for record in self._read_segment(newest)), default=newest)

    @property
    def last_deleted_sequence(self) -> int:
        """The sequence number of the last record that was deleted by rotation."""
        # Copy first, because the writer thread may change the dictionary during the iteration.
        return min(self._segment_sizes.copy(), default=0)

    def append(self, records: Sequence[AuditRecord]) -> None:
        """Write records durably. After an `OSError`, the same records may be passed again."""
        lines = ENCODER.encode_lines(records)

        # Choose the newest segment, or begin another if it is full.
        segment = max(self._segment_sizes, default=0)
        if self._segment_sizes.get(segment, 0) >= self._segment_bytes:
            segment = self.last  # a segment is named after the last record before it
        size_bytes = self._segment_sizes.setdefault(segment, 0)

        # Make room by deleting the oldest segments.
        bytes_to_keep_max = self._size_bytes_max - len(lines)
        while len(self._segment_sizes) > 1 and sum(self._segment_sizes.values()) > bytes_to_keep_max:
            oldest = min(self._segment_sizes)
            self._path(oldest).unlink(missing_ok=True)
            del self._segment_sizes[oldest]

        self._directory.mkdir(mode=0o700, exist_ok=True)
        with os.fdopen(os.open(self._path(segment), os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600), "ab") as file:
            size_bytes = min(size_bytes, os.fstat(file.fileno()).st_size)  # the file may have been deleted externally
            file.truncate(size_bytes)  # drops what a failed attempt has left
            file.write(lines)
            file.flush()
            os.fdatasync(file.fileno())
        if not size_bytes:
            # The file is new, and possibly its directory too, so their directory entries must be synced as well.
            sync_directory(self._directory)
            sync_directory(self._directory.parent)

        self._segment_sizes[segment] = size_bytes + len(lines)
        self.last = records[-1].sequence

    def read_forward(self, after: int) -> Iterator[AuditRecord]:
        """Yield records in order, starting with the segment that holds the first record after `after`."""
        segments = list(self._segment_sizes)
        # Each segment is named after the last record before it, so its successor's name tells where it ends.
        last_sequences = [*segments[1:], self.last]
        for segment, last_sequence in zip(segments, last_sequences, strict=False):
            if last_sequence > after:
                yield from self._read_segment(segment)

    def read_backward(self) -> Iterator[AuditRecord]:
        """Yield all records, newest first."""
        for segment in reversed(list(self._segment_sizes)):
            yield from reversed(self._read_segment(segment))

    def _path(self, segment: int) -> Path:
        return self._directory / f"{self._trail}-{segment:020}.jsonl"

    def _read_segment(self, segment: int) -> list[AuditRecord]:
        """Return the records of one segment, skipping damaged lines."""
        path = self._path(segment)
        size_bytes = self._segment_sizes.get(segment, 0)
        try:
            lines = path.read_bytes()[:size_bytes].splitlines()
        except FileNotFoundError:
            return []  # deleted by rotation in the meantime
        records = [record for record in map(_decode_line, lines) if record is not None]
        if len(records) < len(lines):
            log.warning("audit_lines_damaged", file=str(path), lines=len(lines) - len(records))
        return records


def _decode_line(line: bytes) -> AuditRecord | None:
    try:
        return DECODER.decode(line)
    except (msgspec.DecodeError, UnicodeError):
        return None
