"""Where the records of a DNS message end, and how long they hold (RFC 1035, section 4.1). Pure.

It reads other servers' answers. dnslib follows every pointer of every name, and a hostile answer keeps it busy for
seconds. This follows none, so it looks at each byte once at most.
"""

import struct
from typing import NamedTuple

COUNTS = struct.Struct("!4x3H2x")
"""The header: questions, answers, records of authority."""
RECORD = struct.Struct("!4xIH")
"""What follows a record's name: the TTL, and the size of its data."""
TYPE_AND_CLASS_BYTES = 4
POINTER, POINTER_BYTES = 0xC0, 2


class MessageOutline(NamedTuple):
    ends: list[int]
    """Offsets: the end of the questions, then that of each answer."""
    ttls_s: list[int]
    """Of the answers and the records of authority."""


def outline_of(message: bytes) -> MessageOutline | None:
    """None where the message is shorter than it says."""
    try:
        questions, answers, authorities = COUNTS.unpack_from(message)
        at = COUNTS.size
        for _ in range(questions):
            at = _after_name(message, at) + TYPE_AND_CLASS_BYTES
        ends, ttls_s = [at], []
        for _ in range(answers + authorities):
            at = _after_name(message, at)
            ttl_s, size_bytes = RECORD.unpack_from(message, at)
            at += RECORD.size + size_bytes
            ends.append(at)
            ttls_s.append(ttl_s)
    except (IndexError, struct.error):
        return None
    return MessageOutline(ends[: 1 + answers], ttls_s) if at <= len(message) else None


def _after_name(message: bytes, at: int) -> int:
    while 0 < message[at] < POINTER:
        at += 1 + message[at]
    return at + (POINTER_BYTES if message[at] else 1)
