"""A client's connection by HTTP/1.1 or 1.0: one request after the other (RFC 9112).

Rules:
- Framing is llhttp's, which is strict: two lengths, a length beside chunks, folded lines, bare line feeds and the
  like are refused, and end the connection. Nothing of a head is passed on as it came: both sides write their own.
- Requests that come before the one before them is answered wait for their turn, and the client is not read meanwhile.
- A response that comes before the end of its request ends the connection: what follows might be its body, or a request.
- A client has so much time for a head, and between two requests. One that sends nothing of its body, or takes nothing
  of its response, is given up after a while.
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
"""Requests that a client sends before it has an answer."""
HTTP2_BEGINS = b"PRI "
"""A client that knows that we speak it begins so (RFC 9113, 3.4)."""
STATUS_LINES = {each.value: f"HTTP/1.1 {each.value} {each.phrase}\r\n".encode() for each in HTTPStatus}


class _Turn:
    """A request, and how its response is to be written."""

    __slots__ = ("exchange", "is_last", "is_old", "refusal")

    def __init__(self, exchange: HttpExchange, *, is_last: bool, is_old: bool, refusal: OwnReply | None = None) -> None:
        self.exchange, self.is_last, self.is_old, self.refusal = exchange, is_last, is_old, refusal


class Http1Downstream(Http1Connection):
    def __init__(self, port: "IngressPort", buffer_bytes: int) -> None:
        """`buffer_bytes`: what may wait here to be written."""
        super().__init__()
        self._port, self._buffer_bytes = port, buffer_bytes
        self._peer = Asker("", is_secure=False, port=0)
        self._parser = HttpRequestParser(self)
        self._target = b""
        self._fields: Fields = []
        self._apart: Apart = {}
        self._quiet_bytes = 0
        """That came since something was complete."""
        self._turn: _Turn | None = None
        """Whose request is answered."""
        self._waiting: deque[_Turn] = deque()
        self._incoming: _Turn | None = None
        """Whose request is not complete yet."""
        self._lacks_body, self._is_new = False, True
        self._is_switching, self._rest = False, b""
        """Another protocol is asked for; what has come after that."""
        self._is_deaf = self._is_held = self._is_full = False
        """What comes is dropped; the client is not read, since its requests wait; it takes no more of a response."""
        self._until = time.monotonic() + limits.HEAD_WITHIN_S
        """While nothing is answered."""
        self._has_moved, self._still_since, self._unsent_bytes = False, self._until, 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        assert self.transport is not None
        self.transport.set_write_buffer_limits(high=self._buffer_bytes)
        if (peer := self._port.peer_of(self)) is not None:
            self._peer = peer
        else:
            self.reset()  # it has gone again

    # What the client says

    def data_received(self, data: bytes) -> None:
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
        """llhttp takes all that follows for another protocol's, even a body that was announced (RFC 9110, 7.8)."""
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
        self._target += url

    def on_header(self, name: bytes, value: bytes) -> None:
        lowered = name.lower()
        if lowered in REQUEST_APART:
            known = self._apart.get(lowered)
            self._apart[lowered] = value.strip() if known is None else known + b", " + value.strip()
        else:
            self._fields.append((name, value))

    def on_headers_complete(self) -> None:
        parser, target, fields, apart = self._parser, self._target, self._fields, self._apart
        self._target, self._fields, self._apart = b"", [], {}
        if self._lacks_body:
            self._lacks_body = False  # this is no request, but the head that llhttp wants to see before a body
            return
        if self._is_deaf:
            raise OwnReply(400, "the connection ends with the response before")
        # Many bytes may also have come because the body is large.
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
        self._quiet_bytes = 0
        if self._incoming is not None:
            self._incoming.exchange.take_body(data)

    def on_message_complete(self) -> None:
        if self._lacks_body or self._incoming is None:
            return
        incoming, self._incoming = self._incoming, None
        trailers, self._fields, self._apart = self._fields, [], {}
        self._quiet_bytes, self._is_deaf = 0, incoming.is_last
        incoming.exchange.end_request(trailers)

    def _refuse(self, reply: OwnReply) -> None:
        """Whatever follows can't be understood."""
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
        """Who says no more has gone, as far as HTTP/1 can tell: nobody would wait for the end of an event stream."""
        self._has_ended_there = True
        if not self._is_raw or self._turn is None:
            return False
        self._turn.exchange.end_request([])
        # TLS has no half-closed connections, and says so in the log each time.
        return not self._has_ended_here and self.transport is not None and self.transport.can_write_eof()

    def pause_writing(self) -> None:
        self._is_full = True
        if self._turn is not None:
            self._turn.exchange.hold_response(is_full=True)

    def resume_writing(self) -> None:
        self._is_full = False
        if self._turn is not None:
            self._turn.exchange.hold_response(is_full=False)
        else:
            self._next()

    def connection_lost(self, exc: Exception | None) -> None:
        self.transport = None
        self._port.lost(self)
        for turn in (self._turn, *self._waiting):
            if turn is not None:
                turn.exchange.client_lost(exc)

    # What the exchange says

    def respond(self, head: ResponseHead) -> None:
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
        self.resume_reading()  # before anything is written: it may be too much
        if rest:
            exchange.take_body(rest)
            exchange.flush_request()

    def end(self, trailers: Fields) -> None:
        self._end_body(trailers)
        if self._is_raw:
            return
        turn, self._turn = self._turn, None
        self._until = time.monotonic() + limits.IDLE_MAX_S
        if turn is None or turn.is_last:
            self._leave(has_all=turn is None or (turn is not self._incoming and turn.refusal is None))
            return
        if not self._is_held:
            self.resume_reading()  # what came of the body before anybody took it
        self._next()
        if self._is_switching:  # the service did not want to
            # In a turn of its own: the rest may be many requests like this one.
            asyncio.get_running_loop().call_soon(self._go_on)

    def _go_on(self) -> None:
        self._is_switching, rest, self._rest = False, self._rest, b""
        self.resume_reading()
        if rest and self.transport is not None:
            self.data_received(rest)

    def _next(self) -> None:
        if self._waiting and not self._is_full:  # else nobody would hold up the next response
            turn = self._turn = self._waiting.popleft()
            if turn.refusal is None:
                turn.exchange.start()
            else:
                turn.exchange.reply(turn.refusal)
        self._hold(bool(self._waiting))

    def _hold(self, is_held: bool) -> None:
        """While requests wait."""
        if is_held != self._is_held:
            self._is_held = is_held
            if is_held:
                self.pause_reading()
            else:
                self.resume_reading()

    def _leave(self, *, has_all: bool) -> None:
        """`has_all`: nothing more is to come from the client. It asks elsewhere for what it has no answer to."""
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

    # Now and then

    def close_if_idle(self) -> None:
        """A new connection gets a moment for its first request: browsers retry only where a kept one ends."""
        if self._is_new:
            self._until = min(self._until, time.monotonic() + limits.LINGER_S)
        elif self._turn is None and not self._quiet_bytes and self.transport is not None:
            self.close()

    def tick(self, now: float) -> None:
        """To be called every second or so."""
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
                self.reset()  # it does not take the rest of its response
            else:
                self.close()

    def _look_at(self, turn: _Turn, now: float) -> None:
        """Whether it is the client who keeps all waiting."""
        assert self.transport is not None
        unsent_bytes = self.transport.get_write_buffer_size()
        is_clients_turn = unsent_bytes > 0 or (turn is self._incoming and not self._is_paused)
        if self._has_moved or not is_clients_turn or unsent_bytes < self._unsent_bytes:
            self._still_since = now
        elif now > self._still_since + limits.STILL_MAX_S:
            if turn is self._incoming:
                self._refuse(OwnReply(408, f"nothing came for {limits.STILL_MAX_S:g} s"))
            else:
                self.reset()
        self._has_moved, self._unsent_bytes = False, unsent_bytes


def _size(fields: Fields) -> int:
    return sum(len(name) + len(value) for name, value in fields)
