"""A client connection over HTTP/1.1 or 1.0, which handles one request at a time (RFC 9112).

- llhttp parses strictly. Duplicate lengths, a length with chunked encoding, folded lines, bare line feeds and the like
  are rejected and close the connection. Heads are always re-serialized, never forwarded verbatim.
- Pipelined requests are queued, and reading from the client pauses in the meantime.
- A response that precedes the end of its request closes the connection, since the next bytes could be body or request.
- Timeouts apply to the head, between requests, and to clients that stall while sending or receiving a body.
"""

import asyncio
import time
from collections import deque
from http import HTTPStatus
from typing import TYPE_CHECKING

from httptools import HttpParserError, HttpParserUpgrade, HttpRequestParser

from swarmlet.network.ingress import limits
from swarmlet.network.ingress.exchange import SWITCHED, HttpExchange
from swarmlet.network.ingress.forwarding import Asker
from swarmlet.network.ingress.heads import REQUEST_APART, UNKNOWN, Apart, Fields, RequestHead, ResponseHead, has_body
from swarmlet.network.ingress.http1.connection import Http1Connection, reply_to
from swarmlet.network.ingress.replies import OwnReply
from swarmlet.network.ingress.requests import OLD, is_last, read_head

if TYPE_CHECKING:
    from swarmlet.network.ingress.port import IngressPort

WAITING_MAX = 64
"""Maximum number of queued pipelined requests."""
HTTP2_BEGINS = b"PRI "
"""Start of the preface that an HTTP/2 client with prior knowledge sends (RFC 9113, 3.4)."""
STATUS_LINES = {each.value: f"HTTP/1.1 {each.value} {each.phrase}\r\n".encode() for each in HTTPStatus}


class _Turn:
    """A request on this connection, and how its response must be written."""

    __slots__ = ("exchange", "is_last", "is_old", "refusal")

    def __init__(self, exchange: HttpExchange, *, is_last: bool, is_old: bool, refusal: OwnReply | None = None) -> None:
        self.exchange, self.is_last, self.is_old, self.refusal = exchange, is_last, is_old, refusal


class Http1Downstream(Http1Connection):
    """The server side of an HTTP/1 client connection."""

    def __init__(self, port: "IngressPort", buffer_bytes: int) -> None:
        """Create the protocol. `buffer_bytes` is the high-water mark of the write buffer."""
        super().__init__()
        self._port, self._buffer_bytes = port, buffer_bytes
        self._peer = Asker("", is_secure=False, port=0)
        self._parser = HttpRequestParser(self)
        self._target = b""
        self._fields: Fields = []
        self._apart: Apart = {}
        self._quiet_bytes = 0
        """Bytes received since the parser last completed an element."""
        self._turn: _Turn | None = None
        """The request being answered."""
        self._waiting: deque[_Turn] = deque()
        self._incoming: _Turn | None = None
        """The request still being received."""
        self._lacks_body, self._is_new = False, True
        self._is_switching, self._rest = False, b""
        """Whether an upgrade was requested, and the bytes received after that request."""
        self._is_deaf = self._is_held = self._is_full = False
        """Input is discarded; reading is paused for queued requests; the write buffer is full."""
        self._until = time.monotonic() + limits.HEAD_WITHIN_S
        """The deadline that applies while no request is being answered."""
        self._has_moved, self._still_since, self._unsent_bytes = False, self._until, 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Set the write buffer limit and identify the client."""
        super().connection_made(transport)
        assert self.transport is not None
        self.transport.set_write_buffer_limits(high=self._buffer_bytes)
        if (peer := self._port.peer_of(self)) is not None:
            self._peer = peer
        else:
            self.reset()  # the client has already disconnected

    # Events from the client

    def data_received(self, data: bytes) -> None:
        """Parse or relay received bytes, switching to HTTP/2 if the client starts with it."""
        self._has_moved = True
        is_first, self._is_new = self._is_new, False
        if is_first and self._speaks_http2(data):
            self._port.switch_to_http2(self, self._peer).data_received(data)
        elif self._is_raw and self._turn is not None:
            self._turn.exchange.take_body(data)
            self._turn.exchange.flush_request()
        elif self._is_switching:
            self._rest += data
            self.pause_reading()
        elif not self._is_deaf:
            self._parse(data)
            if self._turn is None:
                self._next()
            else:
                if self._incoming is self._turn:
                    self._turn.exchange.flush_request()
                self._hold(bool(self._waiting))

    def _speaks_http2(self, first: bytes) -> bool:
        tls = self.transport.get_extra_info("ssl_object") if self.transport is not None else None
        return first.startswith(HTTP2_BEGINS) if tls is None else tls.selected_alpn_protocol() == "h2"

    def _parse(self, data: bytes) -> None:
        self._quiet_bytes += len(data)
        rest = None
        try:
            self._parser.feed_data(data)
        except HttpParserUpgrade as upgrade:
            rest = data[upgrade.args[0] :]
        except HttpParserError as error:
            self._refuse(reply_to(error))
        if rest is not None:
            self._after_upgrade(rest)
        elif self._quiet_bytes > limits.HEAD_BYTES_MAX:
            self._refuse(OwnReply(431, f"at most {limits.HEAD_BYTES_MAX} bytes are read of a head"))

    def _after_upgrade(self, rest: bytes) -> None:
        """Handle the bytes after an upgrade request (RFC 9110, 7.8).

        llhttp treats all of them as the new protocol, even a declared body.
        """
        if self._lacks_body:
            assert self._incoming is not None
            length = self._incoming.exchange.request.body_bytes
            framing = "Transfer-Encoding: chunked" if length == UNKNOWN else f"Content-Length: {length}"
            self._parser.feed_data(f"POST / HTTP/1.1\r\n{framing}\r\n\r\n".encode())
        if self._is_switching:
            self._rest = rest
        elif rest and not self._is_deaf:
            self._parse(rest)

    def on_url(self, url: bytes) -> None:
        """Collect a part of the request target."""
        self._target += url

    def on_header(self, name: bytes, value: bytes) -> None:
        """Collect a request header."""
        lowered = name.lower()
        if lowered in REQUEST_APART:
            previous = self._apart.get(lowered)
            self._apart[lowered] = value.strip() if previous is None else previous + b", " + value.strip()
        else:
            self._fields.append((name, value))

    def on_headers_complete(self) -> None:
        """Validate the request head and queue an exchange for it."""
        parser, target, fields, apart = self._parser, self._target, self._fields, self._apart
        self._target, self._fields, self._apart = b"", [], {}
        if self._lacks_body:
            self._lacks_body = False  # this is the synthetic head that llhttp needs before a body
            return
        if self._is_deaf:
            raise OwnReply(400, "the connection ends with the response before")
        # The byte count may include body data, so measure the headers too.
        if self._quiet_bytes > limits.HEAD_BYTES_MAX and _size(fields) > limits.HEAD_BYTES_MAX:
            raise OwnReply(431, f"at most {limits.HEAD_BYTES_MAX} bytes are read of a head")
        if len(self._waiting) >= WAITING_MAX:
            raise OwnReply(429, f"at most {WAITING_MAX} requests may wait")
        self._quiet_bytes = 0
        version = parser.get_http_version()
        head = read_head(parser.get_method(), version, target, fields, apart)
        exchange = HttpExchange(self._port.ingress, self, self._peer, head)
        self._incoming = _Turn(exchange, is_last=is_last(version, apart), is_old=version == OLD)
        self._waiting.append(self._incoming)
        if parser.should_upgrade():
            self._lacks_body, self._is_switching = head.body_bytes != 0, head.upgrade != b""

    def on_body(self, data: bytes) -> None:
        """Pass a chunk of the request body to its exchange."""
        self._quiet_bytes = 0
        if self._incoming is not None:
            self._incoming.exchange.take_body(data)

    def on_message_complete(self) -> None:
        """Pass the end of the request and its trailers to its exchange."""
        if self._lacks_body or self._incoming is None:
            return
        incoming, self._incoming = self._incoming, None
        trailers, self._fields, self._apart = self._fields, [], {}
        self._quiet_bytes, self._is_deaf = 0, incoming.is_last
        incoming.exchange.end_request(trailers)

    def _refuse(self, reply: OwnReply) -> None:
        """Reject the current request and discard further input, which can no longer be parsed."""
        if self._is_deaf:
            return
        self._is_deaf = True
        incoming, self._incoming = self._incoming, None
        if incoming is None:
            exchange = HttpExchange(self._port.ingress, self, self._peer, RequestHead.unread())
            self._waiting.append(_Turn(exchange, is_last=True, is_old=False, refusal=reply))
            return
        incoming.is_last, incoming.refusal = True, reply
        if incoming is self._turn:
            incoming.exchange.reply(reply)

    def eof_received(self) -> bool:
        """Treat EOF from the client as a disconnect, except on upgraded connections.

        HTTP/1 has no other disconnect signal, and an event stream might never end otherwise.
        """
        self._has_ended_there = True
        if not self._is_raw or self._turn is None:
            return False
        self._turn.exchange.end_request([])
        # asyncio's TLS does not support half-close, and logs a warning on each attempt.
        return not self._has_ended_here and self.transport is not None and self.transport.can_write_eof()

    def pause_writing(self) -> None:
        """Apply backpressure to the response."""
        self._is_full = True
        if self._turn is not None:
            self._turn.exchange.hold_response(is_full=True)

    def resume_writing(self) -> None:
        """Resume the response, or start the next queued request."""
        self._is_full = False
        if self._turn is not None:
            self._turn.exchange.hold_response(is_full=False)
        else:
            self._next()

    def connection_lost(self, exc: Exception | None) -> None:
        """Notify the port and all pending exchanges of the disconnect."""
        self.transport = None
        self._port.lost(self)
        for turn in (self._turn, *self._waiting):
            if turn is not None:
                turn.exchange.client_lost(exc)

    # Calls from the exchange

    def respond(self, head: ResponseHead) -> None:
        """Write a response head."""
        turn = self._turn
        assert turn is not None
        lines = [STATUS_LINES.get(head.status) or b"HTTP/1.1 %d \r\n" % head.status]
        lines += [b"%b: %b\r\n" % field for field in head.fields]
        if not head.is_final:
            if not turn.is_old:
                self._leaving += (*lines, b"\r\n")
                self.flush()
            return
        lines.append(b"Date: %b\r\n" % head.date)
        self._is_chunked = False
        if head.status == SWITCHED:
            lines.append(b"Connection: Upgrade\r\nUpgrade: %b\r\n" % head.upgrade)
        else:
            lines += self._framing(turn, head)
        lines.append(b"\r\n")
        self._leaving.append(b"".join(lines))
        if head.status == SWITCHED:
            self._switch(turn.exchange)

    def _framing(self, turn: _Turn, head: ResponseHead) -> list[bytes]:
        lines = []
        if head.body_bytes != UNKNOWN and head.status != HTTPStatus.NO_CONTENT:
            lines.append(b"Content-Length: %d\r\n" % head.body_bytes)
        elif has_body(turn.exchange.request.method, head.status):
            self._is_chunked = not turn.is_old
            if self._is_chunked:
                lines.append(b"Transfer-Encoding: chunked\r\n")
            else:
                turn.is_last = True
        if turn is self._incoming or self._port.is_leaving:
            turn.is_last = True
        if turn.is_last:
            lines.append(b"Connection: close\r\n")
        elif turn.is_old:
            lines.append(b"Connection: keep-alive\r\n")
        return lines

    def _switch(self, exchange: HttpExchange) -> None:
        self._is_raw, rest, self._rest = True, self._rest, b""
        self.flush()
        self.resume_reading()  # before writing, which may pause reading again
        if rest:
            exchange.take_body(rest)
            exchange.flush_request()

    def end(self, trailers: Fields) -> None:
        """Finish the response, then start the next request or close the connection."""
        self._end_body(trailers)
        if self._is_raw:
            return
        turn, self._turn = self._turn, None
        self._until = time.monotonic() + limits.IDLE_MAX_S
        if turn is None or turn.is_last:
            self._leave(has_all=turn is None or (turn is not self._incoming and turn.refusal is None))
            return
        if not self._is_held:
            self.resume_reading()  # reading may have been paused for a buffered body
        self._next()
        if self._is_switching:  # the service declined the upgrade
            # Defer to avoid deep recursion: the remaining bytes may hold many such requests.
            asyncio.get_running_loop().call_soon(self._go_on)

    def _go_on(self) -> None:
        self._is_switching, rest, self._rest = False, self._rest, b""
        self.resume_reading()
        if rest and self.transport is not None:
            self.data_received(rest)

    def _next(self) -> None:
        if self._waiting and not self._is_full:  # otherwise the next response would get no backpressure
            turn = self._turn = self._waiting.popleft()
            if turn.refusal is None:
                turn.exchange.start()
            else:
                turn.exchange.reply(turn.refusal)
        self._hold(bool(self._waiting))

    def _hold(self, is_held: bool) -> None:
        """Pause reading while pipelined requests are queued."""
        if is_held != self._is_held:
            self._is_held = is_held
            if is_held:
                self.pause_reading()
            else:
                self.resume_reading()

    def _leave(self, *, has_all: bool) -> None:
        """Close the connection, lingering unless `has_all` says that the client has nothing more to send.

        The client retries unanswered requests on another connection.
        """
        self._waiting.clear()
        if self.transport is None:
            return
        if has_all:
            self.close()
            return
        self._is_deaf, self._until = True, time.monotonic() + limits.LINGER_S
        self.resume_reading()
        if self.transport.can_write_eof() and not self.transport.is_closing():
            self.transport.write_eof()

    # Periodic work

    def close_if_idle(self) -> None:
        """Close the connection if no request is in progress.

        A new connection gets a grace period for its first request, because browsers retry only on reused connections.
        """
        if self._is_new:
            self._until = min(self._until, time.monotonic() + limits.LINGER_S)
        elif self._turn is None and not self._quiet_bytes and self.transport is not None:
            self.close()

    def tick(self, now: float) -> None:
        """Enforce the connection's timeouts. Call about once a second."""
        if self.transport is None:
            return
        turn = self._turn
        if turn is not None:
            turn.exchange.tick(now)
            self._look_at(turn, now)
        elif now > self._until:
            if self._quiet_bytes and not self._is_deaf:
                self._refuse(OwnReply(408, "the head of the request did not end in time"))
                self._next()
            elif self.transport.is_closing():
                self.reset()  # the client is not reading the rest of its response
            else:
                self.close()

    def _look_at(self, turn: _Turn, now: float) -> None:
        """Time out a client that has stalled while sending the request or reading the response."""
        assert self.transport is not None
        unsent_bytes = self.transport.get_write_buffer_size()
        is_waiting_for_client = unsent_bytes > 0 or (turn is self._incoming and not self._is_paused)
        if self._has_moved or not is_waiting_for_client or unsent_bytes < self._unsent_bytes:
            self._still_since = now
        elif now > self._still_since + limits.STILL_MAX_S:
            if turn is self._incoming:
                self._refuse(OwnReply(408, f"nothing came for {limits.STILL_MAX_S:g} s"))
            else:
                self.reset()
        self._has_moved, self._unsent_bytes = False, unsent_bytes


def _size(fields: Fields) -> int:
    return sum(len(name) + len(value) for name, value in fields)
