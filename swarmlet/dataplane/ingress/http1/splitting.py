"""Cut the bytes from a client into parts, so that each request and each head ends where a part ends. No I/O.

The parser (llhttp) does not tell where in its input a request begins or ends, which an unknown method and an upgrade
both need. It alone validates and frames requests. A cut has no meaning for it, so a needless one does no harm.
Body data is skipped by its length, because searching it would take longer than forwarding it.
"""

import re

from swarmlet.dataplane.ingress.heads import UNKNOWN_LENGTH

SECTION_END = b"\r\n\r\n"
"""The end of a head, and of a chunked body with or without trailers."""
OVERLAP_BYTES = len(SECTION_END) - 1
CHUNK_SIZE = re.compile(rb"[0-9A-Fa-f]*")
CHUNK_SIZE_DIGITS_MAX = 16
"""The parser rejects a size with more significant digits."""
CHUNK_END_BYTES = len(b"\r\n")


class RequestSplitter:
    """The position in the requests of one connection."""

    __slots__ = ("_is_in_chunks", "_size_line_start", "_unread_bytes")

    def __init__(self) -> None:
        self._unread_bytes = 0
        """The rest of the current body or chunk."""
        self._is_in_chunks = False
        self._size_line_start = b""
        """The part of a chunk's first line that earlier reads had."""

    def expect_body(self, size_bytes: int) -> None:
        """Note that the last part has ended with the head of a request whose body has this size or `UNKNOWN_LENGTH`."""
        self._is_in_chunks = size_bytes == UNKNOWN_LENGTH
        self._unread_bytes = 0 if self._is_in_chunks else size_bytes

    def advance(self, data: bytes, start: int) -> int:
        """Pass over the part of a read that begins at `start`, and return where it ends."""
        if self._is_in_chunks:
            return self._skip_chunks(data, start)
        if self._unread_bytes:
            end = min(start + self._unread_bytes, len(data))
            self._unread_bytes -= end - start
            return end
        if start < OVERLAP_BYTES:
            # A line feed this early may complete a `SECTION_END` that began in the previous read.
            line_feed = data.find(b"\n", start, OVERLAP_BYTES)
            if line_feed >= 0:
                return line_feed + 1
            section_end = data.find(SECTION_END)
        else:
            section_end = data.find(SECTION_END, start - OVERLAP_BYTES)
        return len(data) if section_end < 0 else section_end + len(SECTION_END)

    def _skip_chunks(self, data: bytes, start: int) -> int:
        """Pass over chunks up to the trailers or the end of the read, and return that position."""
        position = start + self._unread_bytes
        self._unread_bytes = 0
        while (line_feed := data.find(b"\n", position)) >= 0:
            digits = CHUNK_SIZE.match(self._size_line_start + data[position:line_feed])
            assert digits is not None, "the pattern matches an empty text"
            self._size_line_start = b""
            size_bytes = int(digits[0] or b"0", 16)
            if size_bytes == 0:
                self._is_in_chunks = False
                return line_feed + 1
            position = line_feed + 1 + size_bytes + CHUNK_END_BYTES

        self._unread_bytes = max(position - len(data), 0)
        line_start = self._size_line_start + data[position:]
        self._size_line_start = line_start.lstrip(b"0")[: CHUNK_SIZE_DIGITS_MAX + 1]
        return len(data)
