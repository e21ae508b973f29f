"""HTTP/1.1 code shared by client and task connections: body framing (RFC 9112, 7) and raw bytes after an upgrade."""

import structlog
from httptools import HttpParserError, HttpParserInvalidMethodError

from swarmlet.dataplane.ingress.connection import HttpConnection
from swarmlet.dataplane.ingress.heads import Fields
from swarmlet.dataplane.ingress.replies import IngressGeneratedResponse
from swarmlet.errors import SwarmletError

log = structlog.get_logger()


class Http1Connection(HttpConnection):
    """Base class for HTTP/1.1 connections, with buffered and optionally chunked writes."""

    def __init__(self) -> None:
        super().__init__()
        self._write_buffer: list[bytes] = []
        self._is_chunked = False
        self._is_paused = False
        self._is_upgraded = False
        """True after a 101 response. Raw bytes are relayed from then on."""
        self._has_sent_eof = False
        self._has_received_eof = False

    def write(self, data: bytes) -> None:
        """Buffer body data, as a chunk if chunked encoding is in use."""
        if self._is_chunked:
            self._write_buffer += (b"%x\r\n" % len(data), data, b"\r\n")
        else:
            self._write_buffer.append(data)

    def flush(self) -> None:
        """Send the buffered data."""
        chunks, self._write_buffer = self._write_buffer, []
        if chunks:
            # The pieces are joined, because the transport needs about a hundred bytes for each write, and a client can
            # send chunks of one byte.
            self.write_to_transport(chunks[0] if len(chunks) == 1 else b"".join(chunks))

    def _end_body(self, trailers: Fields) -> None:
        """Send the end of a message, which for a chunked one is the last chunk with the trailers."""
        if self._is_chunked:
            self._write_buffer += (b"0\r\n", *(b"%b: %b\r\n" % field for field in trailers), b"\r\n")
            self._is_chunked = False
        self.flush()

    def _half_close(self) -> None:
        """End the sending direction. Close the connection if the peer has ended too, or half-close is unsupported."""
        self._has_sent_eof = True
        if self.transport is None or self.transport.is_closing():
            return
        if self._has_received_eof or not self.transport.can_write_eof():
            self.transport.close()
        else:
            self.transport.write_eof()

    def close(self) -> None:
        """Flush and close the connection."""
        self.flush()
        super().close()

    def pause_reading(self) -> None:
        """Stop reading from the socket."""
        if not self._is_paused and self.transport is not None and not self.transport.is_closing():
            self._is_paused = True
            self.transport.pause_reading()

    def resume_reading(self) -> None:
        """Resume reading from the socket."""
        if self._is_paused and self.transport is not None and not self.transport.is_closing():
            self._is_paused = False
            self.transport.resume_reading()


def reply_for_parser_error(error: HttpParserError) -> IngressGeneratedResponse:
    """Convert a parser error, or the exception that a parser callback raised, to an error response."""
    cause = error.__context__  # what a callback raised, or None if the parser itself rejected the message
    if isinstance(cause, IngressGeneratedResponse):
        return cause
    if cause is None or isinstance(cause, SwarmletError):
        return IngressGeneratedResponse(501 if isinstance(error, HttpParserInvalidMethodError) else 400, str(error))
    # Any other exception is a bug in the ingress, not a fault of the message.
    log.error("ingress_failed", exc_info=cause)
    return IngressGeneratedResponse(500, "see this node's log for details")
