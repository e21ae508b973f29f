"""Chunked byte strings for Raft snapshots of hundreds of megabytes.

A single call that copies or encodes that much data holds the GIL and stalls the event loop. Snapshots are therefore
built, sent, written and read in chunks, and never joined.
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from itertools import accumulate
from typing import Protocol

CHUNK_SIZE_BYTES = 256 * 1024
"""Copying or packing one chunk takes a fraction of a millisecond."""


class SnapshotData(Protocol):
    """The interface shared by `bytes` and `ChunkedBytes`, which is all that Raft and storage need from a snapshot."""

    def __len__(self) -> int: ...

    def __getitem__(self, part: slice, /) -> bytes: ...


class ChunkedBytes:
    """An immutable byte string stored as chunks. Slicing costs time proportional to the slice length."""

    __slots__ = ("_ends", "_pieces")

    def __init__(self, pieces: Iterable[bytes]) -> None:
        self._pieces = tuple(piece for piece in pieces if piece)
        self._ends = tuple(accumulate(map(len, self._pieces)))
        """The offset in the whole string at which each piece ends."""

    def __len__(self) -> int:
        return self._ends[-1] if self._ends else 0

    def __getitem__(self, part: slice, /) -> bytes:
        start, stop, step = part.indices(len(self))
        assert step == 1, "slices with a step are not supported"
        return b"".join(self._iter_range(start, stop))

    def _iter_range(self, start: int, stop: int) -> Iterator[bytes]:
        """Yield the bytes from offset `start` to `stop`, piece by piece. Whole pieces are not copied."""
        index = bisect_right(self._ends, start)
        while start < stop:
            piece = self._pieces[index]
            piece_start = self._ends[index] - len(piece)
            is_whole_piece = start == piece_start and stop >= self._ends[index]
            yield piece if is_whole_piece else piece[start - piece_start : stop - piece_start]
            start = self._ends[index]
            index += 1

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._pieces)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, ChunkedBytes | bytes):
            return NotImplemented
        return len(self) == len(other) and all(
            mine == theirs for mine, theirs in zip(iter_chunks(self), iter_chunks(other), strict=True)
        )

    def __hash__(self) -> int:
        # Hashing all the data would be slow, and the length with the first bytes is enough.
        return hash((len(self), self[:64]))

    def __repr__(self) -> str:
        return f"Pieces({len(self)} bytes in {len(self._pieces)})"


def combine_chunks(parts: Iterable[bytes]) -> SnapshotData:
    """Combine chunks into snapshot data, using plain bytes if the total is small."""
    pieces = ChunkedBytes(parts)
    return pieces[:] if len(pieces) <= CHUNK_SIZE_BYTES else pieces


def iter_chunks(data: SnapshotData, size_bytes: int = CHUNK_SIZE_BYTES) -> Iterator[bytes]:
    """Yield data in chunks of `size_bytes`; the last may be shorter."""
    for start in range(0, len(data), size_bytes):
        yield data[start : start + size_bytes]
