"""The frames of a session. A frame is one byte for its kind, and its payload. Decision record 0196.

On a client's connection four bytes with its length (big-endian) precede each frame; between peers each is a message.
A session has ended well only with `EXIT`: a connection that just closes never passes for success.
"""

import struct
from enum import IntEnum
from typing import NamedTuple

from swarmlet.errors import SwarmletError

UPGRADE = "swarmlet-session"
"""The protocol's name in HTTP's `Upgrade` header."""
PAYLOAD_BYTES_MAX = 256 << 10
LENGTH, TERMINAL_SIZE = struct.Struct("!I"), struct.Struct("!HH")
PING_EVERY_S = 2.0


class SessionFailed(SwarmletError):
    """A session could not begin, or did not reach its regular end."""


class FrameType(IntEnum):
    INPUT = 0
    OUTPUT = 1
    ERROR_OUTPUT = 2
    EOF = 3
    """Its sender has no more input, or no more output. The other direction goes on."""
    RESIZE = 4
    """Rows and columns."""
    OPENED = 5
    """The id of the task."""
    EXIT = 6
    """One byte: the exit code."""
    FAILED = 7
    """Why, in UTF-8."""
    PING = 8
    """Nobody answers it. A write finds a dead client also while its input is not being read."""

    def frame(self, payload: bytes | memoryview = b"") -> bytes:
        return bytes((self,)) + payload


class SessionFrame(NamedTuple):
    type: FrameType
    payload: bytes

    @classmethod
    def parse(cls, frame: bytes) -> "SessionFrame":
        """Raises `SessionFailed`."""
        if not frame or frame[0] > FrameType.PING or len(frame) != _SIZES.get(frame[0], len(frame)):
            raise SessionFailed("the other end of the session sent a malformed frame")
        return cls(FrameType(frame[0]), frame[1:])


_SIZES: dict[int, int] = {FrameType.RESIZE: 1 + TERMINAL_SIZE.size, FrameType.EXIT: 2}


def with_length(frame: bytes) -> bytes:
    return LENGTH.pack(len(frame)) + frame


def length_of(prefix: bytes) -> int:
    """Raises `SessionFailed`."""
    size_bytes: int = LENGTH.unpack(prefix)[0]
    if size_bytes > 1 + PAYLOAD_BYTES_MAX:
        raise SessionFailed(f"a frame has {size_bytes} bytes; its payload may have {PAYLOAD_BYTES_MAX} at most")
    return size_bytes
