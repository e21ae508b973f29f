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
        at = COUNTS.size
        for _ in range(questions):
            at = _skip_name(message, at) + TYPE_AND_CLASS_BYTES
        ends = [at]
        ttls_s = []
        for _ in range(answers + authorities):
            at = _skip_name(message, at)
            ttl_s, size_bytes = RECORD.unpack_from(message, at)
            at += RECORD.size + size_bytes
            ends.append(at)
            ttls_s.append(ttl_s)
    except (IndexError, struct.error):
        return None
    return DnsRecordLayout(ends[: 1 + answers], ttls_s) if at <= len(message) else None


def _skip_name(message: bytes, at: int) -> int:
    while 0 < message[at] < POINTER:
        at += 1 + message[at]
    return at + (POINTER_BYTES if message[at] else 1)
