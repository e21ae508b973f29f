"""What both sides of the ingress have in common where they speak HTTP/1.1: how bodies are framed (RFC 9112, 7), and raw
bytes once another protocol has taken over."""

import structlog
from httptools import HttpParserError, HttpParserInvalidMethodError

from swarmlet.errors import SwarmletError
from swarmlet.network.ingress.connection import HttpConnection
from swarmlet.network.ingress.heads import Fields
from swarmlet.network.ingress.replies import OwnReply

JOINED_BYTES_MAX = 16 << 10
"""Smaller pieces leave as one; copying larger ones costs more than it saves."""

log = structlog.get_logger()


class Http1Connection(HttpConnection):
    def __init__(self) -> None:
        super().__init__()
        self._leaving: list[bytes] = []
        self._is_chunked = self._is_paused = False
        self._is_raw = self._has_ended_here = self._has_ended_there = False
        """Another protocol has taken over; who of both says no more."""

    def write(self, data: bytes) -> None:
        if self._is_chunked:
            self._leaving += (b"%x\r\n" % len(data), data, b"\r\n")
        else:
            self._leaving.append(data)

    def flush(self) -> None:
        leaving, self._leaving = self._leaving, []
        if not leaving or self.transport is None or self.transport.is_closing():
            return
        if len(leaving) == 1:
            self.transport.write(leaving[0])
        elif sum(map(len, leaving)) <= JOINED_BYTES_MAX:
            self.transport.write(b"".join(leaving))
        else:
            self.transport.writelines(leaving)

    def _end_body(self, trailers: Fields) -> None:
        if self._is_chunked:
            self._leaving += (b"0\r\n", *(b"%b: %b\r\n" % field for field in trailers), b"\r\n")
        self.flush()
        if self._is_raw:
            self._end_raw()

    def _end_raw(self) -> None:
        self._has_ended_here = True
        if self.transport is None or self.transport.is_closing():
            return
        if self._has_ended_there or not self.transport.can_write_eof():
            self.transport.close()
        else:
            self.transport.write_eof()

    def close(self) -> None:
        self.flush()
        super().close()

    def pause_reading(self) -> None:
        if not self._is_paused and self.transport is not None and not self.transport.is_closing():
            self._is_paused = True
            self.transport.pause_reading()

    def resume_reading(self) -> None:
        if self._is_paused and self.transport is not None and not self.transport.is_closing():
            self._is_paused = False
            self.transport.resume_reading()


def reply_to(error: HttpParserError) -> OwnReply:
    """Callbacks may say it themselves; else it is the parser who has found something wrong."""
    cause = error.__context__
    if isinstance(cause, OwnReply):
        return cause
    if cause is None or isinstance(cause, SwarmletError):
        return OwnReply(501 if isinstance(error, HttpParserInvalidMethodError) else 400, str(error))
    log.error("ingress_failed", exc_info=cause)
    return OwnReply(500, "the log of this node has the details")
