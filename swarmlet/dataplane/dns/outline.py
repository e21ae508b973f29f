"""A minimal DNS parser that finds record boundaries and TTLs (RFC 1035, section 4.1). No I/O.

It reads responses from external servers. dnslib follows every compression pointer, so a malicious response can keep it
busy for seconds. This parser follows none, and reads each byte at most once.
"""

import struct
from typing import NamedTuple

COUNTS = struct.Struct("!4x3H2x")
"""The header's counts of questions, answers and authority records."""
RECORD = struct.Struct("!4xIH")
"""The TTL and data length that follow a record's name."""
TYPE_AND_CLASS_BYTES = 4
POINTER = 0xC0
POINTER_BYTES = 2


class DnsRecordLayout(NamedTuple):
    """The record offsets and TTLs of a DNS message."""

    ends: list[int]
    """Offsets: the end of the questions, then that of each answer."""
    ttls_s: list[int]
    """TTLs of the answer and authority records."""


def scan_dns_records(message: bytes) -> DnsRecordLayout | None:
    """Scan a DNS message for record offsets and TTLs. Returns None if it is cut short."""
    try:
        questions, answers, authorities = COUNTS.unpack_from(message)
        offset = COUNTS.size
        for _ in range(questions):
            offset = _skip_name(message, offset) + TYPE_AND_CLASS_BYTES
        ends = [offset]
        ttls_s = []
        for _ in range(answers + authorities):
            offset = _skip_name(message, offset)
            ttl_s, size_bytes = RECORD.unpack_from(message, offset)
            offset += RECORD.size + size_bytes
            ends.append(offset)
            ttls_s.append(ttl_s)
    except (IndexError, struct.error):
        return None
    question_and_answer_ends = ends[: 1 + answers]
    return DnsRecordLayout(question_and_answer_ends, ttls_s) if offset <= len(message) else None


def _skip_name(message: bytes, offset: int) -> int:
    """Return the offset after a name: length-prefixed labels that end in a zero byte or a compression pointer."""
    while 0 < message[offset] < POINTER:
        offset += 1 + message[offset]
    return offset + (POINTER_BYTES if message[offset] else 1)
