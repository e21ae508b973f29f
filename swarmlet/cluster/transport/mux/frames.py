"""The multiplexer's frame format: a 14-byte header followed by the payload.

| bytes | field |
|---|---|
| 1 | kind (`FrameKind`) |
| 1 | flags of `DATA` (`OPENS_STREAM`, …); 0 for other kinds |
| 4 | payload length |
| 8 | stream number; 0 for the connection |

- A payload is at most 64 KiB. Integers are big-endian.
- Each side sends `HELLO` first, without waiting for the other's. The highest common version is used.
- The dialling side's streams have odd numbers, the other side's even ones, always increasing (RFC 9113, section 5.1.1).
  Numbers are never reused.
- A partly received `DATA` frame is delivered as if it were a smaller frame. The reader buffers less than
  `PART_BYTES_MIN` of data, or one frame of another kind.
"""

import struct
from enum import IntEnum

from swarmlet.errors import SwarmletError
from swarmlet.model.releases.versions import PEER_STREAM_VERSIONS as VERSIONS

HEADER = struct.Struct("!BBIQ")
"""Frame kind, flags, payload length and stream number."""
CREDIT = struct.Struct("!I")
"""The payload of a WINDOW frame: the number of additional bytes that the receiver of the frame may send."""
PAYLOAD_BYTES_MAX = 64 << 10
FEATURES_MAX = 64
REASON_BYTES_MAX = 4000
PART_BYTES_MIN = 4 << 10
"""Minimum size of a partial frame, so that a peer sending byte by byte can't inflate object overhead."""

Buffer = bytes | memoryview

# Flags of DATA.
OPENS_STREAM = 1
"""Marks the first frame of a new stream."""
ENDS_MESSAGE = 2
"""Marks the last frame of a message."""
ENDS_STREAM = 4
"""Ends this direction of the stream."""
FAILS_STREAM = 8
"""With `ENDS_STREAM`: the payload is an error description of at most `REASON_BYTES_MAX` bytes instead of data."""
URGENCY_SHIFT = 4
"""With `OPENS_STREAM`: position of the two bits that hold the stream's priority."""


class ProtocolViolation(SwarmletError):
    """A peer violated the multiplexer protocol. Its connection is closed."""


class FrameKind(IntEnum):
    """The type of a multiplexer frame."""

    HELLO = 0
    """Payload: lowest and highest version (one byte each), then space-separated feature names."""
    DATA = 1
    RESET = 2
    """Ends both directions at once; the payload is a `ResetReason`, one byte."""
    WINDOW = 3
    """Grants flow-control credit (`CREDIT`) for the stream or the connection."""
    PING = 4
    PONG = 5
    # 6 is retired and must not be reused. It meant that the sender accepts no new streams.


class StreamPriority(IntEnum):
    """The send priority of a stream."""

    URGENT = 0
    """For small, latency-critical messages such as heartbeats."""
    NORMAL = 1
    BULK = 2


class ResetReason(IntEnum):
    """The reason for a stream reset. Unknown values from later releases mean `CANCELLED`."""

    CANCELLED = 0
    """The stream is no longer needed."""
    REFUSED = 1
    """The request was not processed and may be retried (RFC 9113, section 8.7)."""


# Flow control: a window is the number of bytes that a sender may have outstanding before the receiver consumes them.
STREAM_WINDOW_BYTES = 1 << 20
STREAM_WINDOW_BYTES_MAX = 8 << 20
"""Twice the largest send buffer that Linux gives a TCP connection by default."""
WINDOW_GROWTH_BYTES_MAX = 16 << 20
"""Limit on the total growth of all stream windows, so that stalled readers can't use up the connection's window."""
CONNECTION_WINDOW_BYTES = 64 << 20
UNLIMITED_BYTES = 1 << 62
"""Window of a connection with one stream at a time, where TCP provides the backpressure."""
FRAME_COST_BYTES = 64
"""Flow-control charge per frame: about the memory overhead of its Python objects."""
RESERVED_BYTES = {
    StreamPriority.URGENT: 0,
    StreamPriority.NORMAL: CONNECTION_WINDOW_BYTES // 8,
    StreamPriority.BULK: CONNECTION_WINDOW_BYTES // 4,
}
"""The part of the connection window that each priority leaves to higher priorities."""

DATA = FrameKind.DATA.value
"""`FrameKind.DATA` as a plain int, for speed."""
Frame = tuple[int, int, int, Buffer, bool]
"""(kind, flags, stream number, payload, is first part). A plain tuple, for speed."""
_FIRST_PART = True
_LATER_PART = False


def encode(kind: FrameKind, number: int, payload: bytes = b"") -> bytes:
    """Encode a control frame."""
    return HEADER.pack(kind, 0, len(payload), number) + payload


def encode_hello(features: frozenset[str]) -> bytes:
    """Encode the HELLO frame with the supported versions and features."""
    assert len(features) <= FEATURES_MAX
    return encode(FrameKind.HELLO, 0, bytes(VERSIONS) + " ".join(sorted(features)).encode())


def decode_hello(payload: Buffer) -> tuple[int, frozenset[str]]:
    """Return the highest common version and the peer's features. Raises `ProtocolViolation` if there is none."""
    if len(payload) < len(VERSIONS):
        raise ProtocolViolation("a hello without versions")
    lowest = payload[0]
    highest = payload[1]
    own_lowest, own_highest = VERSIONS
    version = min(highest, own_highest)
    if version < max(lowest, own_lowest):
        raise ProtocolViolation(f"the peer speaks versions {lowest} to {highest}, not {own_lowest} to {own_highest}")

    # The rest of the payload is the space-separated feature names.
    features = bytes(payload[len(VERSIONS) :]).decode("ascii", "replace")
    names = features.split(" ", FEATURES_MAX)[:FEATURES_MAX]
    return version, frozenset(filter(None, names))


class FrameReader:
    """An incremental frame parser. Large payloads are returned as views, not copies."""

    __slots__ = ("_buffered", "_flags", "_number", "_remaining_bytes")

    def __init__(self) -> None:
        self._buffered = b""
        self._remaining_bytes = 0
        """Bytes still expected of a partly delivered DATA frame."""
        # The stream number of that frame, and the flags to deliver with its last part.
        self._flags = 0
        self._number = 0

    def feed(self, data: bytes) -> list[Frame]:
        """Parse received bytes into frames. Raises `ProtocolViolation`."""
        if self._buffered:
            data = self._buffered + data
            self._buffered = b""

        frames: list[Frame] = []
        position = 0
        size = len(data)
        if self._remaining_bytes:
            # The previous call has delivered only the beginning of a DATA frame.
            position = self._continue_partial_frame(data, frames)
            if self._remaining_bytes:
                return frames

        while size - position >= HEADER.size:
            kind, flags, length, number = HEADER.unpack_from(data, position)
            if length > PAYLOAD_BYTES_MAX:
                raise ProtocolViolation(f"a frame of {length} bytes")
            start = position + HEADER.size
            end = start + length
            if end > size:
                # The frame is incomplete. Deliver the received part of a DATA frame if it is large enough, but keep the
                # flags that end a message or a stream for the frame's last part.
                if kind == DATA and size - start >= PART_BYTES_MIN:
                    ending_flags = flags & (ENDS_MESSAGE | ENDS_STREAM | FAILS_STREAM)
                    frames.append((kind, flags - ending_flags, number, memoryview(data)[start:], _FIRST_PART))
                    self._remaining_bytes = end - size
                    self._flags = ending_flags
                    self._number = number
                    return frames
                break
            frames.append((kind, flags, number, _slice_payload(data, start, end), _FIRST_PART))
            position = end

        self._buffered = data[position:]
        return frames

    def _continue_partial_frame(self, data: bytes, frames: list[Frame]) -> int:
        """Append the next part of a partly delivered DATA frame to `frames`, and return the number of bytes used."""
        size = len(data)
        # Hold back a small piece that does not finish the frame, until more has arrived.
        if size < min(self._remaining_bytes, PART_BYTES_MIN):
            self._buffered = data
            return size
        end = min(self._remaining_bytes, size)
        self._remaining_bytes -= end
        flags = 0 if self._remaining_bytes else self._flags
        frames.append((DATA, flags, self._number, _slice_payload(data, 0, end), _LATER_PART))
        return end


def _slice_payload(data: bytes, start: int, end: int) -> Buffer:
    """Return a slice of the data: a copy if it is small, otherwise a view that avoids copying."""
    return data[start:end] if end - start < PART_BYTES_MIN else memoryview(data)[start:end]
