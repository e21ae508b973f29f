"""Session framing. A frame is a type byte followed by a payload.

On client connections each frame has a four-byte big-endian length prefix; between peers each frame is one message. Only
`EXIT` ends a session successfully, so a dropped connection is never mistaken for success.
"""

import struct
from enum import IntEnum
from typing import NamedTuple

from swarmlet.errors import SwarmletError

UPGRADE = "swarmlet-session"
"""The protocol's name in HTTP's `Upgrade` header."""
PAYLOAD_BYTES_MAX = 256 << 10
LENGTH = struct.Struct("!I")
TERMINAL_SIZE = struct.Struct("!HH")
PING_INTERVAL_S = 2.0


class SessionFailed(SwarmletError):
    """A session could not start or ended abnormally."""


class FrameType(IntEnum):
    """The type byte of a session frame."""

    INPUT = 0
    OUTPUT = 1
    ERROR_OUTPUT = 2
    EOF = 3
    """The sender has no more data. The other direction stays open."""
    RESIZE = 4
    """The terminal was resized. The payload is its rows and columns."""
    OPENED = 5
    """The session has begun. The payload is the id of the task."""
    EXIT = 6
    """One byte: the exit code."""
    FAILED = 7
    """The error message, in UTF-8."""
    PING = 8
    """Keepalive without a reply. Writing it detects a dead client even while its input is not being read."""

    def frame(self, payload: bytes | memoryview = b"") -> bytes:
        """Encode a frame of this type."""
        return bytes((self,)) + payload


class SessionFrame(NamedTuple):
    """A decoded session frame."""

    type: FrameType
    payload: bytes

    @classmethod
    def parse(cls, frame: bytes) -> "SessionFrame":
        """Decode a frame without its length prefix. Raises `SessionFailed`."""
        has_known_type = len(frame) > 0 and frame[0] <= FrameType.PING  # `PING` is the highest type
        required_bytes = _FIXED_FRAME_BYTES.get(frame[0]) if has_known_type else None
        has_wrong_size = required_bytes is not None and len(frame) != required_bytes
        if not has_known_type or has_wrong_size:
            raise SessionFailed("the other end of the session sent a malformed frame")
        return cls(FrameType(frame[0]), frame[1:])


_FIXED_FRAME_BYTES: dict[int, int] = {FrameType.RESIZE: 1 + TERMINAL_SIZE.size, FrameType.EXIT: 2}
"""The exact size, including the type byte, of the frames that have a fixed size."""


def add_length_prefix(frame: bytes) -> bytes:
    """Prepend the length prefix to a frame."""
    return LENGTH.pack(len(frame)) + frame


def parse_frame_length(prefix: bytes) -> int:
    """Decode a frame's length prefix. Raises `SessionFailed` if the frame is too large."""
    size_bytes: int = LENGTH.unpack(prefix)[0]
    if size_bytes > 1 + PAYLOAD_BYTES_MAX:
        raise SessionFailed(f"a frame has {size_bytes} bytes; its payload may have {PAYLOAD_BYTES_MAX} at most")
    return size_bytes
