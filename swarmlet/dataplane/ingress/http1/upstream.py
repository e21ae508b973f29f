"""An HTTP/1.1 connection to a task, reused for further requests as long as message framing is unambiguous."""

import asyncio
import re

from httptools import HttpParserError, HttpParserUpgrade, HttpResponseParser

from swarmlet._util.connection_budget import DescriptorReservation
from swarmlet.dataplane.ingress.connection import ConnectionPool, TaskConnection
from swarmlet.dataplane.ingress.exchange import HttpExchange, InvalidUpstreamResponse
from swarmlet.dataplane.ingress.heads import (
    RESPONSE_CONTROL_HEADERS,
    UNKNOWN_LENGTH,
    ControlHeaders,
    Fields,
    RequestHead,
    ResponseHead,
    strip_connection_headers,
)
from swarmlet.dataplane.ingress.http1.connection import Http1Connection, reply_for_parser_error
from swarmlet.dataplane.proxy.balancer import EndpointLoad
from swarmlet.dataplane.proxy.pipe import WRITE_OVERHEAD_BYTES

HEAD_BYTES_MAX = 256 << 10
"""Maximum size of a response head, the same as in browsers."""
HEAD_END = re.compile(rb"\n\r?\n")
METHODS_WITH_BODY = frozenset({b"POST", b"PUT", b"PATCH"})
"""Methods for which servers expect Content-Length even with an empty body (RFC 9110, 8.6)."""
REFUSAL_STATUS_MIN = 300
"""Redirects count too, since a login page is a common answer to an upload."""
LINGER_S = 2.0
"""How long a half-closed connection to a remote task waits for the task to close its side."""


class Http1Upstream(TaskConnection, Http1Connection):
    """The client side of an HTTP/1.1 connection to a task."""

    def __init__(
        self, pool: ConnectionPool, load: EndpointLoad, reservation: DescriptorReservation, proxy_header: bytes
    ) -> None:
        super().__init__(pool, load, reservation, proxy_header)
        self._exchange: HttpExchange | None = None
        self._parser = HttpResponseParser(self)
        self._fields: Fields = []
        self._trailers: Fields = []
        self._control_headers: ControlHeaders = {}
        self._is_request_sent = False
        self._has_final_head = False
        """True once the head of the final response, as opposed to an interim (1xx) one, has been parsed."""
        self._is_response_complete = False
        self._is_reusable = False
        self._is_last_request = False
        """True if the task was asked to close the connection after its response."""
        self._is_write_buffer_full = False
        self._is_ended_by_close = False
        """True if the response has no declared length, so that its body ends when the task closes the connection."""
        self._bytes_since_progress = 0
        """Bytes received since the parser last completed a head or a body chunk."""
        self._unparsed_head = b""
        """The bytes from the start of the current head, to be repaired if the strict parser rejects them."""
        self._is_lenient = False
        """True once the parser has rejected a head. Heads are then repaired first, and the connection is not reused."""

    def upstream(self) -> "Http1Upstream":
        """Return this connection, since HTTP/1 has no streams."""
        return self

    def measure_memory(self) -> int:
        """Return an estimate of the bytes that the connection holds."""
        return super().measure_memory() + len(self._unparsed_head)

    # Calls from the exchange

    def send_request(self, exchange: HttpExchange, head: RequestHead) -> None:
        """Write the request line and headers to the task."""
        self._exchange = exchange
        self.load.active += 1
        self._is_request_sent = False
        self._has_final_head = False
        self._is_response_complete = False
        self._is_chunked = head.body_bytes == UNKNOWN_LENGTH
        lines = [b"%b %b%b HTTP/1.1\r\nHost: %b\r\n" % (head.method, head.path, head.query, head.authority)]
        lines += [b"%b: %b\r\n" % field for field in head.fields]
        if self._is_chunked:
            lines.append(b"Transfer-Encoding: chunked\r\n")
        elif head.body_bytes or head.method in METHODS_WITH_BODY or b"content-length" in head.control_headers:
            lines.append(b"Content-Length: %d\r\n" % head.body_bytes)
        if head.expects_continue:
            lines.append(b"Expect: 100-continue\r\n")
        if head.upgrade:
            # A server that uses llhttp may decline the upgrade and then parse the body as a request, which no rule of
            # the ingress has seen. `close` makes it stop after this one.
            self._is_last_request = head.body_bytes != 0
            options = b"Upgrade, close" if self._is_last_request else b"Upgrade"
            lines.append(b"Connection: %b\r\nUpgrade: %b\r\n" % (options, head.upgrade))
        elif head.accepts_trailers:
            lines.append(b"Connection: TE\r\nTE: trailers\r\n")
        lines.append(b"\r\n")
        self._write_buffer.append(b"".join(lines))

    def end(self, trailers: Fields) -> None:
        """Finish the request, with optional trailers. A second call ends the upgraded stream that follows it."""
        self._end_body(trailers)
        if self._is_upgraded and self._is_request_sent:
            self._half_close()
        self._is_request_sent = True

    def reset(self) -> None:
        """Abort the connection to the task, detaching it from the current request."""
        self._detach_exchange()
        super().reset()

    def close(self) -> None:
        """Close the connection to the task, detaching it from the current request."""
        self._detach_exchange()
        is_idle = self._is_request_sent and self._is_response_complete
        is_remote_task = self.load.endpoint.local_address is None
        if is_idle and is_remote_task and not self._has_sent_eof:
            # A remote task is reached through a relay, whose connection between the nodes is reused only if both sides
            # end cleanly. Closing at once would cost one mTLS handshake per request to a task without keep-alive.
            self._half_close()
            asyncio.get_running_loop().call_later(LINGER_S, self.close)
        else:
            super().close()

    def _detach_exchange(self) -> HttpExchange | None:
        """Remove and return the current exchange (a request with its response), and stop counting it as load."""
        exchange, self._exchange = self._exchange, None
        if exchange is not None:
            self.load.active -= 1
        return exchange

    # Events from the task

    def data_received(self, data: bytes) -> None:
        """Parse received bytes, or relay them after an upgrade."""
        exchange = self._exchange
        if exchange is None:
            super().reset()  # the task has sent data although no request is in flight
            return
        if self._is_upgraded:
            exchange.on_response_body(data)
        else:
            # The parser calls this object's `on_...` methods. They pass the response on to the exchange, and set
            # `_has_final_head` and `_is_response_complete`.
            self._parse(exchange, data)
        if self._is_response_complete:
            self._end_response()
        elif self._exchange is exchange:  # a failure while parsing detaches the exchange
            exchange.flush_response()
        # The data may now be queued for the client, so it counts against the client's memory budget.
        exchange.account.charge(len(data) + WRITE_OVERHEAD_BYTES)

    def _parse(self, exchange: HttpExchange, data: bytes) -> None:
        """Parse response bytes. If the parser rejects a head (status line and headers), repair it and try once more."""
        self._bytes_since_progress += len(data)
        if not self._has_final_head:
            self._unparsed_head += data  # kept for a repair until the final (not 1xx) head has been parsed
        try:
            if self._is_lenient and not self._has_final_head:
                self._feed_repaired_heads(exchange)
            else:
                self._feed(exchange, data)
        except HttpParserError as error:
            problem = reply_for_parser_error(error).reason  # also logs unexpected exceptions
            if isinstance(error.__context__, InvalidUpstreamResponse):  # raised by a parser callback
                problem = str(error.__context__)
        else:
            # The callbacks reset this count after each head and body chunk, so only unfinished headers add up.
            if self._bytes_since_progress > HEAD_BYTES_MAX:
                self._fail(exchange, f"its headers exceed {HEAD_BYTES_MAX} bytes")
            return

        # Within `except`, the first error would replace the context by which a second one names its cause.
        is_first_head_error = not self._has_final_head and not self._is_lenient
        is_repairable = is_first_head_error and self._unparsed_head.startswith(b"HTTP/1.")
        if self._is_response_complete:
            self._is_reusable = False  # only extra data after a valid response was rejected
        elif is_repairable:
            # The strict parser has rejected a head. Start again, and repair the faults that other proxies tolerate.
            self._is_lenient = True
            self._parser = HttpResponseParser(self)
            self._fields = []
            self._control_headers = {}
            # The bytes are still in `_unparsed_head`. Setting `_is_lenient` limits this recursion to one level.
            self._parse(exchange, b"")
        else:
            self._fail(exchange, problem)

    def _feed(self, exchange: HttpExchange, data: bytes) -> None:
        """Feed bytes to the parser. Bytes after a 101 response are passed to the exchange unparsed."""
        try:
            self._parser.feed_data(data)
        except HttpParserUpgrade as upgrade:
            rest = data[upgrade.args[0] :]  # the argument is the offset at which the parser stopped
            if rest:
                exchange.on_response_body(rest)

    def _feed_repaired_heads(self, exchange: HttpExchange) -> None:
        """Repair and parse each complete buffered head up to the final one, and then the bytes that follow it."""
        while not self._has_final_head:
            parts = HEAD_END.split(self._unparsed_head, 1)
            if len(parts) != 2:
                return  # the head is incomplete
            head, rest = parts
            self._feed(exchange, repair_response_head(head))  # `on_headers_complete` removes it from `_unparsed_head`
            if self._is_upgraded and rest:
                exchange.on_response_body(rest)
            elif self._has_final_head and rest:
                self._feed(exchange, rest)

    def _fail(self, exchange: HttpExchange, problem: str) -> None:
        """Reset the connection after an invalid response, and report that to the pool and the exchange."""
        if self._exchange is exchange:  # otherwise the request has already been detached from this connection
            self._pool.report_invalid_response(self, problem)
            self.reset()
            exchange.upstream_lost(InvalidUpstreamResponse(problem))

    def on_message_begin(self) -> None:
        """Reject a second response to the same request."""
        if self._is_response_complete:
            raise InvalidUpstreamResponse("unexpected extra response")

    def on_header(self, name: bytes, value: bytes) -> None:
        """Collect a response header."""
        lowered = name.lower()
        if lowered in RESPONSE_CONTROL_HEADERS:
            previous = self._control_headers.get(lowered)
            self._control_headers[lowered] = value if previous is None else previous + b", " + value
        else:
            self._fields.append((name, value))

    def on_headers_complete(self) -> None:
        """Validate the response header section and pass it to the exchange."""
        exchange = self._exchange
        if exchange is None:
            raise InvalidUpstreamResponse("the request was cancelled")
        control_headers, self._control_headers = self._control_headers, {}
        fields, self._fields = self._fields, []
        self._bytes_since_progress = 0
        head = build_response_head(self._parser.get_status_code(), fields, control_headers)
        if head.status == 101 and not exchange.request.upgrade:
            raise InvalidUpstreamResponse("unrequested protocol upgrade")

        # A connection whose response head needed repair (`_is_lenient`) is never reused.
        self._is_reusable = self._parser.should_keep_alive() and not self._is_lenient and not self._is_last_request
        # After an interim head, keep only the bytes that follow it, which begin the next head.
        self._unparsed_head = b"" if head.is_final else HEAD_END.split(self._unparsed_head, 1)[-1]
        self._has_final_head = head.is_final
        self._is_upgraded = head.status == 101
        self._is_ended_by_close = head.body_bytes == UNKNOWN_LENGTH and b"transfer-encoding" not in control_headers
        exchange.on_response_head(head)
        if self._is_upgraded and self._is_write_buffer_full:
            exchange.set_request_backpressure(is_full=True)  # the upgrade has resumed reading from the client
        if self._has_final_head and exchange.request.method == b"HEAD":
            # llhttp does not know that the method was HEAD, and would wait for a body.
            self._is_response_complete = True
            self._parser = HttpResponseParser(self)

    def on_body(self, data: bytes) -> None:
        """Pass a chunk of the response body to the exchange."""
        self._bytes_since_progress = 0
        if self._exchange is None or self._is_response_complete:
            raise InvalidUpstreamResponse("unexpected response body")
        self._exchange.on_response_body(data)

    def on_message_complete(self) -> None:
        """Record the end of a response and its trailers."""
        # The parser also calls this after an interim (1xx) response and after an upgrade, when more is still to come.
        self._is_response_complete = self._has_final_head and not self._is_upgraded
        self._trailers = self._fields
        self._fields = []
        self._control_headers = {}

    def _end_response(self) -> None:
        """Return the connection to the pool or close it, and then finish the exchange's response."""
        exchange = self._detach_exchange()
        self.resume_reading()  # the last chunk may have triggered backpressure
        if self._is_reusable and self._is_request_sent:
            self._pool.release_connection(self)
        else:
            self.close()
        if exchange is not None:
            exchange.end_response(self._trailers)

    def eof_received(self) -> bool:
        """Forward a half-close on an upgraded connection, and close the connection otherwise."""
        self._has_received_eof = True
        if not self._is_upgraded or self._exchange is None:
            return False
        self._exchange.end_response([])
        return not self._has_sent_eof  # True keeps the connection open, for as long as the client may still send

    def pause_writing(self) -> None:
        """Apply backpressure to the request body."""
        self._is_write_buffer_full = True
        if self._exchange is not None:
            self._exchange.set_request_backpressure(is_full=True)

    def resume_writing(self) -> None:
        """Release backpressure on the request body."""
        self._is_write_buffer_full = False
        if self._exchange is not None:
            self._exchange.set_request_backpressure(is_full=False)

    def connection_lost(self, exc: Exception | None) -> None:
        """Finish a response that is delimited by close, or report the failure to the exchange."""
        super().connection_lost(exc)
        self._parser = HttpResponseParser(None)  # the old parser's callbacks would keep this object in a cycle
        is_closed_by_task = (self._has_received_eof or exc is not None) and not self._has_sent_eof
        was_ever_pooled = self.idle_since != 0
        if is_closed_by_task and was_ever_pooled and self._is_reusable:
            self._pool.report_unannounced_close(self)
        exchange = self._detach_exchange()
        if exchange is None:
            return
        # A task that refuses a body without reading it cannot close without a reset. Otherwise, a reset means that a
        # response without a length is cut off.
        has_refused_body = exchange.status >= REFUSAL_STATUS_MIN and exchange.request.body_bytes != 0
        if (exc is None or has_refused_body) and self._has_final_head and self._is_ended_by_close:
            exchange.end_response([])
            return
        # Only a new connection counts against the task. A task may close a pooled connection at any time.
        has_response = exchange.status != 0
        if not has_response and not was_ever_pooled:
            self._pool.report_failure(self)
        exchange.upstream_lost(exc)


def repair_response_head(head: bytes) -> bytes:
    """Mend the faults that other proxies tolerate in a response head, which is given without its empty line.

    These are bare line feeds, folded lines, spaces before a colon, and redundant lengths (RFC 9112, 2.2, 5 and 6.3).
    A repeated `Transfer-Encoding: chunked` is a gateway's copy of the header, as no body is chunked twice (6.1).
    The strict parser still checks the result.
    """
    unfolded_head = re.sub(rb"\r?\n[ \t]+", b" ", head)
    status, *lines = unfolded_head.split(b"\n")
    repaired_lines = [status.rstrip(b"\r")]
    lengths: set[bytes] = set()
    is_chunked = False
    for line in lines:
        padded_name, colon, padded_value = line.partition(b":")
        name = padded_name.rstrip(b" \t")
        value = padded_value.strip(b" \t\r")
        if name.lower() == b"transfer-encoding":
            if is_chunked and value.lower() == b"chunked":
                continue
            is_chunked = value.lower() == b"chunked"
        if name.lower() == b"content-length":
            lengths.add(value)
        else:
            repaired_lines.append(name + colon + value)

    # Equal lengths become one. Different lengths remain, so that the strict parser rejects them.
    if not is_chunked:
        repaired_lines += [b"Content-Length: " + length for length in lengths]
    return b"\r\n".join([*repaired_lines, b"", b""])


def build_response_head(status: int, fields: Fields, control_headers: ControlHeaders) -> ResponseHead:
    """Validate a parsed response and build its head. Raises `InvalidUpstreamResponse`."""
    if status < 100:
        raise InvalidUpstreamResponse("invalid HTTP status code")
    if control_headers.get(b"transfer-encoding", b"chunked").lower() != b"chunked":
        raise InvalidUpstreamResponse("unsupported transfer encoding")
    if connection := control_headers.get(b"connection"):
        fields = strip_connection_headers(fields, connection)
    length = control_headers.get(b"content-length")
    upgrade = control_headers.get(b"upgrade", b"") if status == 101 else b""
    return ResponseHead(
        status, fields, UNKNOWN_LENGTH if length is None else int(length), upgrade, control_headers.get(b"date", b"")
    )
