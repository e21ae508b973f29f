"""How frames look: fourteen bytes of header, then as many bytes as it says.

| bytes | |
|---|---|
| 1 | kind (`FrameKind`) |
| 1 | flags of `DATA` (`OPENS`, …); 0 for all others |
| 4 | length of what follows the header |
| 8 | number of the stream; 0 for the connection |

Rules:
- A frame has 64 KiB at most beside its header, of whatever kind it is. All integers are big endian.
- Each side begins with its `HELLO`, and waits for no answer. Both speak the highest version that both understand.
- Streams of the side that dialled have odd numbers, the others even ones, each higher than the last (RFC 9113, section
  5.1.1). Eight bytes of them never run out, so none is used twice.
- A part of a `DATA` frame is passed on before the rest is here, as if it had been a smaller frame. What is held back is
  less than `PART_BYTES_MIN` of data, or one frame of another kind.
"""

import struct
from enum import IntEnum

from swarmlet.errors import SwarmletError
from swarmlet.model.releases.versions import PEER_STREAM_VERSIONS as VERSIONS

HEADER = struct.Struct("!BBIQ")
CREDIT = struct.Struct("!I")
PAYLOAD_BYTES_MAX = 64 << 10
FEATURES_MAX = 64
REASON_BYTES_MAX = 4000
PART_BYTES_MIN = 4 << 10
"""Smaller parts would let a peer that sends byte by byte make objects that are larger than what they hold."""

Buffer = bytes | memoryview

# Flags of DATA.
OPENS = 1
ENDS_MESSAGE = 2
ENDS = 4
"""This direction of the stream."""
FAILS = 8
"""With `ENDS`: what is here is no data but says why no more comes, in `REASON_BYTES_MAX` bytes at most."""
URGENCY_SHIFT = 4
"""With `OPENS`: the two bits from here on are the stream's urgency."""


class ProtocolViolation(SwarmletError):
    """A peer sent what this version of the protocol does not allow. Its connection is closed."""


class FrameKind(IntEnum):
    HELLO = 0
    """lowest version, highest version (a byte each), names of features separated by spaces"""
    DATA = 1
    RESET = 2
    """Ends both directions at once; the payload is a `Reason`, one byte."""
    WINDOW = 3
    """`CREDIT`: so many more bytes may be sent on the stream, or on the connection."""
    PING = 4
    PONG = 5
    # 6 has meant that the sender takes no new streams: it is not to be given again.


class Urgency(IntEnum):
    """What leaves first."""

    URGENT = 0
    """Small and never late: heartbeats."""
    NORMAL = 1
    BULK = 2


class Reason(IntEnum):
    """Why a stream was reset. Others than these may come from later releases and mean `CANCELLED`."""

    CANCELLED = 0
    """Nobody is interested in it any longer."""
    REFUSED = 1
    """Nothing was done: it may be tried again (RFC 9113, section 8.7)."""


STREAM_WINDOW_BYTES = 1 << 20
CONNECTION_WINDOW_BYTES = 64 << 20
UNLIMITED_BYTES = 1 << 62
"""Of a connection that carries one stream at a time: TCP holds its sender back."""
FRAME_COST_BYTES = 64
"""About what the objects take that a small frame becomes."""
RESERVED_BYTES = {
    Urgency.URGENT: 0,
    Urgency.NORMAL: CONNECTION_WINDOW_BYTES // 8,
    Urgency.BULK: CONNECTION_WINDOW_BYTES // 4,
}
"""What a stream leaves of the connection's window for more urgent ones."""

DATA = FrameKind.DATA.value
"""A plain number: it is compared and packed for each frame."""
Frame = tuple[int, int, int, Buffer, bool]
"""Kind, flags, number of the stream, payload, whether this is its first part. A plain tuple: there are so many."""


def encode(kind: FrameKind, number: int, payload: bytes = b"") -> bytes:
    return HEADER.pack(kind, 0, len(payload), number) + payload


def encode_hello(features: frozenset[str]) -> bytes:
    assert len(features) <= FEATURES_MAX
    return encode(FrameKind.HELLO, 0, bytes(VERSIONS) + " ".join(sorted(features)).encode())


def decode_hello(payload: Buffer) -> tuple[int, frozenset[str]]:
    """The version that both sides understand, and the peer's features. Raises `ProtocolViolation` if there is none."""
    if len(payload) < len(VERSIONS):
        raise ProtocolViolation("a hello without versions")
    lowest, highest = payload[0], payload[1]
    version = min(highest, VERSIONS[1])
    if version < max(lowest, VERSIONS[0]):
        raise ProtocolViolation(f"the peer speaks versions {lowest} to {highest}, not {VERSIONS[0]} to {VERSIONS[1]}")
    names = bytes(payload[len(VERSIONS) :]).decode("ascii", "replace").split(" ", FEATURES_MAX)[:FEATURES_MAX]
    return version, frozenset(filter(None, names))


class FrameReader:
    """Cuts what arrives into frames. Slices of large data are views, not copies."""

    __slots__ = ("_flags", "_kept", "_left", "_number")

    def __init__(self) -> None:
        self._kept = b""
        self._left = 0
        """Bytes still to come of the DATA frame whose first part was passed on."""
        self._flags = 0
        self._number = 0

    def feed(self, data: bytes) -> list[Frame]:
        """Raises `ProtocolViolation`."""
        if self._kept:
            data, self._kept = self._kept + data, b""
        frames: list[Frame] = []
        position, size = 0, len(data)
        if self._left:
            position = self._continue(data, frames)
            if self._left:
                return frames
        while size - position >= HEADER.size:
            kind, flags, length, number = HEADER.unpack_from(data, position)
            if length > PAYLOAD_BYTES_MAX:
                raise ProtocolViolation(f"a frame of {length} bytes")
            start = position + HEADER.size
            end = start + length
            if end > size:
                if kind == DATA and size - start >= PART_BYTES_MIN:
                    ends = flags & (ENDS_MESSAGE | ENDS | FAILS)
                    frames.append((kind, flags - ends, number, memoryview(data)[start:], True))
                    self._left, self._flags, self._number = end - size, ends, number
                    return frames
                break
            frames.append((kind, flags, number, _cut(data, start, end), True))
            position = end
        self._kept = data[position:]
        return frames

    def _continue(self, data: bytes, frames: list[Frame]) -> int:
        """More of the frame that is under way. Returns where the next one begins."""
        size = len(data)
        if size < min(self._left, PART_BYTES_MIN):
            self._kept = data
            return size
        end = min(self._left, size)
        self._left -= end
        frames.append((DATA, 0 if self._left else self._flags, self._number, _cut(data, 0, end), False))
        return end


def _cut(data: bytes, start: int, end: int) -> Buffer:
    return data[start:end] if end - start < PART_BYTES_MIN else memoryview(data)[start:end]
