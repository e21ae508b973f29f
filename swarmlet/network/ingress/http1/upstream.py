"""An HTTP/1.1 connection to a task, reused for further requests as long as message framing is unambiguous."""

from typing import TYPE_CHECKING

from httptools import HttpParserError, HttpParserUpgrade, HttpResponseParser

from swarmlet._util.connection_budget import Grant
from swarmlet.network.ingress.connection import NotUnderstood, TaskConnection
from swarmlet.network.ingress.heads import (
    RESPONSE_APART,
    UNKNOWN,
    Apart,
    Fields,
    RequestHead,
    ResponseHead,
    without_named,
)
from swarmlet.network.ingress.http1.connection import Http1Connection, reply_to
from swarmlet.network.proxy.balancer import EndpointLoad

if TYPE_CHECKING:
    from swarmlet.network.ingress.exchange import HttpExchange
    from swarmlet.network.ingress.pools import TaskPool

HEAD_BYTES_MAX = 256 << 10
"""Maximum size of a response head, the same as in browsers."""
WITH_LENGTH = frozenset({b"POST", b"PUT", b"PATCH"})
"""Methods for which servers expect Content-Length even with an empty body (RFC 9110, 8.6)."""


class Http1Upstream(TaskConnection, Http1Connection):
    """The client side of an HTTP/1.1 connection to a task."""

    def __init__(self, pool: "TaskPool", load: EndpointLoad, grant: Grant, greeting: bytes) -> None:
        super().__init__(pool, load, grant, greeting)
        self._exchange: HttpExchange | None = None
        self._parser = HttpResponseParser(self)
        self._fields: Fields = []
        self._trailers: Fields = []
        self._apart: Apart = {}
        self._is_asked = self._is_final = self._is_over = False
        """The request is fully sent; the final response has started; the response is complete."""
        self._is_reusable = self._is_ended_by_close = False
        self._quiet_bytes = 0
        """Bytes received since the parser last completed an element."""

    def upstream(self) -> "Http1Upstream":
        """Return this connection, since HTTP/1 has no streams."""
        return self

    # Calls from the exchange

    def ask(self, exchange: "HttpExchange", head: RequestHead) -> None:
        """Write a request head."""
        self._exchange = exchange
        self.load.active += 1
        self._is_asked = self._is_final = self._is_over = False
        self._is_chunked = head.body_bytes == UNKNOWN
        lines = [b"%b %b%b HTTP/1.1\r\nHost: %b\r\n" % (head.method, head.path, head.query, head.authority)]
        lines += [b"%b: %b\r\n" % field for field in head.fields]
        if self._is_chunked:
            lines.append(b"Transfer-Encoding: chunked\r\n")
        elif head.body_bytes or head.method in WITH_LENGTH:
            lines.append(b"Content-Length: %d\r\n" % head.body_bytes)
        if head.expects_continue:
            lines.append(b"Expect: 100-continue\r\n")
        if head.upgrade:
            lines.append(b"Connection: Upgrade\r\nUpgrade: %b\r\n" % head.upgrade)
        elif head.takes_trailers:
            lines.append(b"Connection: TE\r\nTE: trailers\r\n")
        lines.append(b"\r\n")
        self._leaving.append(b"".join(lines))

    def end(self, trailers: Fields) -> None:
        """Finish the request, with optional trailers."""
        self._is_asked = True
        self._end_body(trailers)

    def reset(self) -> None:
        """Detach the exchange and abort the connection."""
        self._leave()
        super().reset()

    def close(self) -> None:
        """Detach the exchange and close the connection."""
        self._leave()
        super().close()

    def _leave(self) -> "HttpExchange | None":
        exchange, self._exchange = self._exchange, None
        if exchange is not None:
            self.load.active -= 1
        return exchange

    # Events from the task

    def data_received(self, data: bytes) -> None:
        """Parse received bytes, or relay them after an upgrade."""
        exchange = self._exchange
        if exchange is None:
            super().reset()  # unsolicited data
            return
        if self._is_raw:
            exchange.take_response_body(data)
        else:
            self._parse(exchange, data)
        if self._is_over:
            self._end_response()
        elif self._exchange is exchange:
            exchange.flush_response()

    def _parse(self, exchange: "HttpExchange", data: bytes) -> None:
        self._quiet_bytes += len(data)
        try:
            self._parser.feed_data(data)
        except HttpParserUpgrade as upgrade:
            if len(rest := data[upgrade.args[0] :]):
                exchange.take_response_body(rest)
        except HttpParserError as error:
            reply_to(error)  # called only to log unexpected exceptions
            if self._is_over:
                self._is_reusable = False  # extra data after the response
            else:
                self._fail(exchange)
        else:
            if self._quiet_bytes > HEAD_BYTES_MAX:
                self._fail(exchange)

    def _fail(self, exchange: "HttpExchange") -> None:
        if self._exchange is exchange:
            self.reset()
            exchange.upstream_lost(NotUnderstood("its response is no HTTP/1.1"))

    def on_message_begin(self) -> None:
        """Reject a second response to the same request."""
        if self._is_over:
            raise NotUnderstood("a response too many")

    def on_header(self, name: bytes, value: bytes) -> None:
        """Collect a response header."""
        lowered = name.lower()
        if lowered in RESPONSE_APART:
            previous = self._apart.get(lowered)
            self._apart[lowered] = value if previous is None else previous + b", " + value
        else:
            self._fields.append((name, value))

    def on_headers_complete(self) -> None:
        """Validate the response head and pass it to the exchange."""
        exchange = self._exchange
        if exchange is None:
            raise NotUnderstood("nobody wants it any more")
        apart, self._apart = self._apart, {}
        fields, self._fields = self._fields, []
        self._quiet_bytes = 0
        head = response_head(self._parser.get_status_code(), fields, apart)
        if head.status == 101 and not exchange.request.upgrade:
            raise NotUnderstood("nobody has asked for another protocol")
        self._is_reusable = self._parser.should_keep_alive()
        self._is_final, self._is_raw = head.is_final, head.status == 101
        self._is_ended_by_close = head.body_bytes == UNKNOWN and b"transfer-encoding" not in apart
        exchange.take_response(head)
        if self._is_final and exchange.request.method == b"HEAD":
            # llhttp does not know that the method was HEAD, and would wait for a body.
            self._is_over, self._parser = True, HttpResponseParser(self)

    def on_body(self, data: bytes) -> None:
        """Pass a chunk of the response body to the exchange."""
        self._quiet_bytes = 0
        if self._exchange is None or self._is_over:
            raise NotUnderstood("a body too many")
        self._exchange.take_response_body(data)

    def on_message_complete(self) -> None:
        """Record the end of a response and its trailers."""
        self._is_over = self._is_final and not self._is_raw
        self._trailers, self._fields, self._apart = self._fields, [], {}

    def _end_response(self) -> None:
        exchange = self._leave()
        self.resume_reading()  # the last chunk may have triggered backpressure
        if self._is_reusable and self._is_asked:
            self._pool.keep(self)
        else:
            super().close()
        if exchange is not None:
            exchange.end_response(self._trailers)

    def eof_received(self) -> bool:
        """Forward a half-close on an upgraded connection, and close the connection otherwise."""
        self._has_ended_there = True
        if not self._is_raw or self._exchange is None:
            return False
        self._exchange.end_response([])
        return not self._has_ended_here

    def pause_writing(self) -> None:
        """Apply backpressure to the request body."""
        if self._exchange is not None:
            self._exchange.hold_request(is_full=True)

    def resume_writing(self) -> None:
        """Release backpressure on the request body."""
        if self._exchange is not None:
            self._exchange.hold_request(is_full=False)

    def connection_lost(self, exc: Exception | None) -> None:
        """Finish a response that is delimited by close, or report the failure to the exchange."""
        super().connection_lost(exc)
        exchange = self._leave()
        if exchange is None:
            return
        if exc is None and self._is_final and self._is_ended_by_close:
            exchange.end_response([])
            return
        if not exchange.status and not self.kept_at:
            self._pool.failed(self)
        exchange.upstream_lost(exc)


def response_head(status: int, fields: Fields, apart: Apart) -> ResponseHead:
    """Validate a parsed response and build its head. Raises `NotUnderstood`."""
    if status < 100:
        raise NotUnderstood("a status that HTTP has not")
    if apart.get(b"transfer-encoding", b"chunked").lower() != b"chunked":
        raise NotUnderstood("an encoding that was not asked for")
    if connection := apart.get(b"connection"):
        fields = without_named(fields, connection)
    length = apart.get(b"content-length")
    upgrade = apart.get(b"upgrade", b"") if status == 101 else b""
    return ResponseHead(status, fields, UNKNOWN if length is None else int(length), upgrade, apart.get(b"date", b""))
