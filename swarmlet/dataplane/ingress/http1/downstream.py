"""A client connection over HTTP/1.1 or 1.0, which handles one request at a time (RFC 9112).

- llhttp parses strictly. Duplicate lengths, a length with chunked encoding, folded lines, bare line feeds and the like
  are rejected and close the connection. Heads are always re-serialized, never forwarded verbatim.
- llhttp knows a fixed list of methods. A request with another one is parsed again under a stand-in.
- An upgrade begins after its request's body. Bytes after that are held until the task has accepted or declined it.
- Pipelined requests are queued, and reading from the client pauses in the meantime.
- A response that precedes the end of its request closes the connection, since the next bytes could be body or request.
- Timeouts apply to the head, between requests, and to clients that stall while sending or receiving a body.
"""

import asyncio
import time
from collections import deque
from http import HTTPStatus
from typing import Protocol

from httptools import HttpParserError, HttpParserUpgrade, HttpRequestParser

from swarmlet._util.memory_budget import MemoryAccount
from swarmlet.cluster.transport.sized_reads import size_reads
from swarmlet.dataplane.ingress import limits
from swarmlet.dataplane.ingress.exchange import EXCHANGE_BYTES, SWITCHING_PROTOCOLS, ExchangeContext, HttpExchange
from swarmlet.dataplane.ingress.forwarding import ClientInfo
from swarmlet.dataplane.ingress.heads import (
    FIELD_BYTES,
    REQUEST_CONTROL_HEADERS,
    UNKNOWN_LENGTH,
    ControlHeaders,
    Fields,
    RequestHead,
    ResponseHead,
    has_body,
)
from swarmlet.dataplane.ingress.http1.connection import Http1Connection, reply_for_parser_error
from swarmlet.dataplane.ingress.http1.splitting import RequestSplitter
from swarmlet.dataplane.ingress.replies import IngressGeneratedResponse
from swarmlet.dataplane.ingress.requests import HTTP_1_0, METHOD, build_request_head, closes_connection
from swarmlet.dataplane.ingress.targets import encode_non_ascii
from swarmlet.dataplane.protocol.callers import unmap_ipv4
from swarmlet.dataplane.proxy.pipe import WRITE_OVERHEAD_BYTES

PIPELINED_REQUESTS_MAX = 64
"""Maximum number of queued pipelined requests."""
HTTP2_PREFACE_START = b"PRI "
"""Start of the preface that an HTTP/2 client with prior knowledge sends (RFC 9113, 3.4)."""
STAND_IN_METHOD = b"POST"
REQUEST_LINE_BYTES_MAX = limits.TARGET_BYTES_MAX + 64
STATUS_LINES = {status.value: f"HTTP/1.1 {status.value} {status.phrase}\r\n".encode() for status in HTTPStatus}


class Http1Port(Protocol):
    """The listening port, as its HTTP/1 connections use it."""

    is_draining: bool

    def switch_to_http2(self, client: "Http1Downstream", peer: ClientInfo) -> asyncio.Protocol:
        """Hand a connection over to HTTP/2, and return its new protocol."""

    def remove_client(self, client: "Http1Downstream") -> None:
        """Forget a disconnected client."""


class _PendingRequest:
    """A request on this connection, and how its response must be written."""

    __slots__ = ("exchange", "is_http10", "is_last", "refusal")

    def __init__(
        self, exchange: HttpExchange, *, is_last: bool, is_http10: bool, refusal: IngressGeneratedResponse | None = None
    ) -> None:
        self.exchange = exchange
        self.is_last = is_last
        """True if the connection closes after this request's response."""
        self.is_http10 = is_http10
        self.refusal = refusal
        """The error response to send instead of forwarding the request, if it is invalid."""


class Http1Downstream(Http1Connection):
    """The server side of an HTTP/1 client connection."""

    def __init__(self, port: Http1Port, context: ExchangeContext, account: MemoryAccount) -> None:
        """Create the protocol, which takes over `account` once it is connected."""
        super().__init__()
        self._port = port
        self._context = context
        self.account = account
        self._peer = ClientInfo("", is_secure=False, port=0)
        self._parser = HttpRequestParser(self)
        self._splitter = RequestSplitter()
        self._is_between_requests = True
        self._request_start = b""
        """The bytes of the current request up to the read that ends its first line, in case they need a repair."""
        self._replaced_method = b""
        """The client's method, if the parser was given `STAND_IN_METHOD`."""
        self._target = b""
        self._fields: Fields = []
        self._control_headers: ControlHeaders = {}
        self._bytes_since_progress = 0
        """Bytes received since the parser last completed a head, a body chunk or a message."""
        self._non_body_bytes = 0
        """The bytes of the current part of a read that were not body data."""
        self._carried_bytes = 0
        """An upper bound on the bytes of an unfinished header that the parser may hold from an earlier read."""
        self._current: _PendingRequest | None = None
        """The request being answered."""
        self._queued_requests: deque[_PendingRequest] = deque()
        self._incoming: _PendingRequest | None = None
        """The request still being received."""
        self._needs_synthetic_head = False
        """True if an upgrade request has a body, which the parser reads only after it is fed a made-up head."""
        self._is_unused = True
        """True until the client's first bytes arrive."""
        self._is_upgrade_pending = False
        """True after the end of a request with `Upgrade`, unless the service has declined the upgrade."""
        self._bytes_after_upgrade = b""
        """The bytes after an upgrade request, kept until the service's response shows how to interpret them."""
        self._discards_input = False
        """True once no further request will be read, such as after an invalid one."""
        self._is_paused_for_pipeline = False
        """True while reading is paused because pipelined requests are queued."""
        self._is_write_buffer_full = False
        """True between the transport's calls of `pause_writing` and `resume_writing`."""
        self._idle_deadline = time.monotonic() + limits.HEAD_TIMEOUT_S
        """The deadline that applies while no request is being answered."""
        self._linger_deadline = 0.0
        """Until when the rest of an answered request is discarded, as long as the client keeps sending."""
        self._has_progressed = False
        """True if the client has sent data since the last check for a stall."""
        self._stalled_since = self._idle_deadline
        """When the client last made progress or was not being waited for. `_check_stall` sets the first real value."""
        self._previous_unsent_bytes = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Take over the account and identify the client."""
        super().connection_made(transport)
        assert self.transport is not None
        self.account.hand_over(self)
        peer = self.transport.get_extra_info("peername")
        local_address = self.transport.get_extra_info("sockname")
        if peer and local_address:
            is_secure = self.transport.get_extra_info("ssl_object") is not None
            host_without_zone = peer[0].partition("%")[0]  # as in `fe80::1%eth0`
            self._peer = ClientInfo(unmap_ipv4(host_without_zone), is_secure, local_address[1])
        else:
            self.reset()  # the client has already disconnected

    # Events from the client

    def data_received(self, data: bytes) -> None:
        """Parse or relay received bytes, switching to HTTP/2 if the client starts with it."""
        self._has_progressed = True
        is_first_read = self._is_unused
        self._is_unused = False
        if is_first_read and self._is_http2_client(data) and not self._context.http2_problem:
            self._drop_requests(None)  # there are no requests yet, but this frees the HTTP/1 parser
            self._port.switch_to_http2(self, self._peer).data_received(data)
            return

        # `_current` is the request being answered, and `_incoming` is the request whose body is still arriving.
        if self._is_upgraded and self._current is not None and self._incoming is None:
            self._current.exchange.on_request_body(data)
            self._current.exchange.flush_request()
        elif self._is_upgrade_pending:
            self._bytes_after_upgrade += data
            self.pause_reading()
        elif not self._discards_input:
            self._parse(data)  # the parser's callbacks append new requests to `_queued_requests`
            if self._current is None:
                self._start_next_request()
            else:
                if self._incoming is self._current:
                    self._current.exchange.flush_request()
                self._pause_for_pipeline(bool(self._queued_requests))

        # An upload that waits for its task is read in smaller pieces while memory is short.
        if self._is_paused and self.account.is_tight and self.transport is not None:
            size_reads(self.transport, self.account)
        self.account.charge(len(data) + WRITE_OVERHEAD_BYTES + FIELD_BYTES * len(self._fields))

    def _is_http2_client(self, first_bytes: bytes) -> bool:
        """Return whether the client uses HTTP/2, according to ALPN or, without TLS, to its first bytes."""
        tls = self.transport.get_extra_info("ssl_object") if self.transport is not None else None
        return first_bytes.startswith(HTTP2_PREFACE_START) if tls is None else tls.selected_alpn_protocol() == "h2"

    def _parse(self, data: bytes) -> None:
        """Parse received bytes, one head or body at a time, up to the end of the last request or of an upgrade."""
        start = 0
        while start < len(data) and not self._discards_input and not self._is_upgrade_pending:
            end = self._splitter.advance(data, start)
            self._parse_part(data[start:end])
            start = end
        if self._is_upgrade_pending:
            self._bytes_after_upgrade = data[start:]
            if self._is_upgraded and self._current is not None:  # the task did not wait for the body
                self._relay_bytes_after_upgrade(self._current.exchange)

    def _parse_part(self, data: bytes) -> None:
        """Feed bytes to the parser, which calls the `on_...` methods, and reject an invalid request."""
        self._bytes_since_progress += len(data)
        self._non_body_bytes = len(data)
        if self._is_between_requests:
            data = self._request_start + data  # the beginning of an unknown method may have been kept back
            self._request_start = data
        elif self._request_start:
            self._request_start += data
        refusal = None
        try:
            self._parser.feed_data(data)
        except HttpParserUpgrade as upgrade:
            assert upgrade.args[0] == len(data), "the parser stops after the head, which also ends the part"
            self._resume_after_upgrade_head()
        except HttpParserError as error:
            refusal = reply_for_parser_error(error)
        # Within `except`, this error would replace the context by which the next one names its cause.
        if refusal is not None and not self._repair_request_line():
            self._refuse(refusal)
        if self._request_start:
            line_start = self._request_start.lstrip(b"\r\n")
            is_repairable = b"\n" not in line_start and len(line_start) <= REQUEST_LINE_BYTES_MAX
            self._request_start = line_start if is_repairable else b""

        has_parser_progressed = self._bytes_since_progress == 0  # its callbacks reset the count
        if has_parser_progressed:
            # The count is 0, but this read may have ended with the start of another header, which uses memory.
            self._carried_bytes = self._non_body_bytes
        elif self._bytes_since_progress > limits.HEAD_BYTES_MAX:
            self._refuse(IngressGeneratedResponse(431, f"the request headers exceed {limits.HEAD_BYTES_MAX} bytes"))

    def _repair_request_line(self) -> bool:
        """Parse a rejected request again, with a method that the parser knows and a percent-encoded target.

        Returns False if that cannot help.
        """
        request_start = self._request_start.lstrip(b"\r\n")
        self._request_start = b""
        line, newline, rest = request_start.partition(b"\n")
        method, space, target_and_version = line.partition(b" ")
        if not METHOD.fullmatch(method) or len(line) > REQUEST_LINE_BYTES_MAX:
            return False
        if not space and not newline:
            self._restart_parser()
            self._request_start = method  # the next read continues it
            return True

        repaired_line = STAND_IN_METHOD + space + encode_non_ascii(target_and_version)
        if repaired_line == line:  # this also ends the recursion
            return False
        self._restart_parser()
        self._replaced_method = self._replaced_method or method
        self._bytes_since_progress = 0
        self._parse_part(repaired_line + newline + rest)
        return True

    def _restart_parser(self) -> None:
        self._parser = HttpRequestParser(self)
        self._is_between_requests = True
        self._target = b""
        self._fields = []
        self._control_headers = {}

    def _resume_after_upgrade_head(self) -> None:
        """Make the parser read the body of an upgrade request (RFC 9110, 7.8), if it has one.

        The parser (llhttp) treats all bytes after that head as the new protocol. So a new one is fed a synthetic head
        with the same framing.
        """
        if self._needs_synthetic_head:
            assert self._incoming is not None
            length = self._incoming.exchange.request.body_bytes
            framing = "Transfer-Encoding: chunked" if length == UNKNOWN_LENGTH else f"Content-Length: {length}"
            self._restart_parser()
            self._parser.feed_data(f"POST / HTTP/1.1\r\n{framing}\r\n\r\n".encode())

    def on_message_begin(self) -> None:
        """Note that the next bytes continue a request."""
        self._is_between_requests = False

    def on_url(self, url: bytes) -> None:
        """Collect a part of the request target."""
        self._target += url

    def on_header(self, name: bytes, value: bytes) -> None:
        """Collect a request header."""
        lowered = name.lower()
        if lowered in REQUEST_CONTROL_HEADERS:
            previous = self._control_headers.get(lowered)
            self._control_headers[lowered] = value.strip() if previous is None else previous + b", " + value.strip()
        else:
            self._fields.append((name, value))

    def on_headers_complete(self) -> None:
        """Validate the request header section and queue an exchange for it."""
        parser = self._parser
        method = self._replaced_method or parser.get_method()
        self._replaced_method = b""
        self._request_start = b""
        target = self._target
        fields = self._fields
        control_headers = self._control_headers
        self._target = b""
        self._fields = []
        self._control_headers = {}
        if self._needs_synthetic_head:
            # This head is not the client's. `_resume_after_upgrade_head` made it up, to have the parser read a body.
            self._needs_synthetic_head = False
            return
        if self._discards_input:
            raise IngressGeneratedResponse(400, "the connection closes after the previous response")
        # The byte count may include body data, so measure the headers too.
        if self._bytes_since_progress > limits.HEAD_BYTES_MAX and _count_header_bytes(fields) > limits.HEAD_BYTES_MAX:
            raise IngressGeneratedResponse(431, f"the request headers exceed {limits.HEAD_BYTES_MAX} bytes")
        if len(self._queued_requests) >= PIPELINED_REQUESTS_MAX:
            raise IngressGeneratedResponse(429, f"at most {PIPELINED_REQUESTS_MAX} requests may be pipelined")
        self._bytes_since_progress = 0

        version = parser.get_http_version()
        head = build_request_head(method, version, target, fields, control_headers)
        exchange = HttpExchange(self._context, self, self._peer, head, self.account)
        self.account.charge_later(EXCHANGE_BYTES + FIELD_BYTES * len(fields))
        self._incoming = _PendingRequest(
            exchange, is_last=closes_connection(version, control_headers), is_http10=version == HTTP_1_0
        )
        self._queued_requests.append(self._incoming)
        if head.body_bytes:
            self._splitter.expect_body(head.body_bytes)
            # The parser stops after the head of an upgrade request, even if its upgrade was filtered out.
            self._needs_synthetic_head = parser.should_upgrade()

    def on_body(self, data: bytes) -> None:
        """Pass a chunk of the request body to its exchange."""
        self._bytes_since_progress = 0
        self._non_body_bytes -= len(data)
        if self._incoming is not None:
            self._incoming.exchange.on_request_body(data)

    def on_message_complete(self) -> None:
        """Pass the end of the request and its trailers to its exchange."""
        self._is_between_requests = True
        # The parser also reports an end after the head of an upgrade request, although its body is still to come.
        if self._needs_synthetic_head or self._incoming is None:
            return
        incoming, self._incoming = self._incoming, None
        trailers = self._fields
        self._fields = []
        self._control_headers = {}
        self._bytes_since_progress = 0
        self._discards_input = incoming.is_last
        self._is_upgrade_pending = incoming.exchange.request.upgrade != b""
        if trailers:
            self.account.charge_later(FIELD_BYTES * len(trailers))
        incoming.exchange.end_request(trailers)

    def _refuse(self, reply: IngressGeneratedResponse) -> None:
        """Reject the current request and discard further input, which can no longer be parsed."""
        if self._discards_input:
            return
        self._discards_input = True
        reply.with_traceback(None)  # the traceback would keep the rejected headers in memory
        reply.__context__ = None
        incoming, self._incoming = self._incoming, None
        if incoming is None:
            # The head itself was invalid, so a placeholder request carries the error response.
            exchange = HttpExchange(self._context, self, self._peer, RequestHead.placeholder(), self.account)
            self._queued_requests.append(_PendingRequest(exchange, is_last=True, is_http10=False, refusal=reply))
            return
        incoming.is_last = True
        incoming.refusal = reply
        if incoming is self._current:
            incoming.exchange.send_local_reply(reply)

    def eof_received(self) -> bool:
        """Treat EOF from the client as a disconnect, except on upgraded connections.

        HTTP/1 has no other disconnect signal, and an event stream might never end otherwise.
        """
        self._has_received_eof = True
        if not self._is_upgraded or self._current is None or self._incoming is not None:
            return False
        self._current.exchange.end_request([])
        # True keeps the connection open for sending. asyncio's TLS does not support that, and would log a warning.
        return not self._has_sent_eof and self.transport is not None and self.transport.can_write_eof()

    def pause_writing(self) -> None:
        """Apply backpressure to the response."""
        self._is_write_buffer_full = True
        if self._current is not None:
            self._current.exchange.set_response_backpressure(is_full=True)

    def resume_writing(self) -> None:
        """Resume the response, or start the next queued request."""
        self._is_write_buffer_full = False
        if self._current is not None:
            self._current.exchange.set_response_backpressure(is_full=False)
        else:
            self._start_next_request()

    def connection_lost(self, exc: Exception | None) -> None:
        """Notify the port and all pending exchanges of the disconnect."""
        self.transport = None
        self._port.remove_client(self)
        self._drop_requests(exc)

    def _drop_requests(self, error: Exception | None) -> None:
        """End all exchanges, and free their buffered data and the parser."""
        pending_requests = self._list_pending_requests()
        self._current = None
        self._incoming = None
        self._queued_requests.clear()
        self._discards_input = True
        self._is_upgrade_pending = False
        self._parser = HttpRequestParser(None)  # the old parser's callbacks would keep this object in a cycle
        self._request_start = b""
        self._target = b""
        self._bytes_after_upgrade = b""
        self._fields = []
        self._control_headers = {}
        for pending in pending_requests:
            pending.exchange.client_lost(error)

    def _list_pending_requests(self) -> list[_PendingRequest]:
        return list(self._queued_requests) if self._current is None else [self._current, *self._queued_requests]

    # Calls from the memory budget

    def measure_memory(self) -> int:
        """Return an estimate of the bytes that the connection and its requests hold."""
        size_bytes = super().measure_memory() + len(self._bytes_after_upgrade) + self._bytes_since_progress
        size_bytes += len(self._request_start)
        # The parser may hold an unfinished header during a head, during a body (as a trailer), or after a refusal.
        if self._target or self._incoming is not None or self._discards_input:
            size_bytes += self._carried_bytes + FIELD_BYTES * len(self._fields)
        for pending in self._list_pending_requests():
            size_bytes += pending.exchange.measure_memory()
        return size_bytes

    def measure_stall_s(self) -> float:
        """Return how long the client has been silent, or 0 if it only waits for more of a streamed response."""
        is_streaming = self._current is not None and self._current.exchange.is_streaming
        is_blocked = self.has_unsent_data or self._is_paused
        return 0.0 if is_streaming and not is_blocked else self.measure_silence_s()

    def shed(self) -> None:
        """Reset the connection and end its requests."""
        self.reset()
        self._drop_requests(ConnectionAbortedError("the client holds too much memory"))

    # Calls from the exchange

    def respond(self, head: ResponseHead) -> None:
        """Write a response's status line and headers to the client."""
        pending = self._current
        assert pending is not None
        lines = [STATUS_LINES.get(head.status) or b"HTTP/1.1 %d \r\n" % head.status]
        lines += [b"%b: %b\r\n" % field for field in head.fields]
        if not head.is_final:
            if not pending.is_http10:  # HTTP/1.0 has no interim (1xx) responses
                self._write_buffer += (*lines, b"\r\n")
                self.flush()
            return

        lines.append(b"Date: %b\r\n" % head.date)
        self._is_chunked = False
        if head.status == SWITCHING_PROTOCOLS:
            lines.append(b"Connection: Upgrade\r\nUpgrade: %b\r\n" % head.upgrade)
        else:
            lines += self._build_framing_headers(pending, head)
        lines.append(b"\r\n")
        self._write_buffer.append(b"".join(lines))
        if head.status == SWITCHING_PROTOCOLS:
            self._complete_upgrade(pending.exchange)

    def _build_framing_headers(self, pending: _PendingRequest, head: ResponseHead) -> list[bytes]:
        """Return the headers that delimit a response's body and say whether the connection stays open."""
        lines = []
        if head.body_bytes != UNKNOWN_LENGTH and head.status != HTTPStatus.NO_CONTENT:
            lines.append(b"Content-Length: %d\r\n" % head.body_bytes)
        elif has_body(pending.exchange.request.method, head.status):
            self._is_chunked = not pending.is_http10
            if self._is_chunked:
                lines.append(b"Transfer-Encoding: chunked\r\n")
            else:
                pending.is_last = True  # HTTP/1.0 can end a body of unknown length only by closing

        # A client that gets an early response may stop sending its body. The rest of that body could then not be told
        # from a new request, so the connection must close.
        is_request_incomplete = pending is self._incoming
        if is_request_incomplete or self._port.is_draining:
            pending.is_last = True
        if pending.is_last:
            lines.append(b"Connection: close\r\n")
        elif pending.is_http10:
            lines.append(b"Connection: keep-alive\r\n")
        return lines

    def _complete_upgrade(self, exchange: HttpExchange) -> None:
        """Switch to relaying raw bytes. The rest of the request's body, if any, is still parsed first."""
        self._is_upgraded = True
        self.flush()
        self.resume_reading()  # before writing, which may pause reading again
        self._relay_bytes_after_upgrade(exchange)

    def _relay_bytes_after_upgrade(self, exchange: HttpExchange) -> None:
        """Pass on the bytes of the new protocol that arrived together with the upgrade request, or before the 101."""
        rest = self._bytes_after_upgrade
        self._bytes_after_upgrade = b""
        if rest:
            exchange.on_request_body(rest)
            exchange.flush_request()

    def end(self, trailers: Fields) -> None:
        """Finish the response, then start the next request or close the connection."""
        self._end_body(trailers)
        if self._is_upgraded:
            self._half_close()
            return
        pending, self._current = self._current, None
        self._idle_deadline = time.monotonic() + limits.IDLE_TIMEOUT_S
        if pending is None or pending.is_last:
            # The client may still be sending if its request is incomplete or was refused.
            has_whole_request = pending is None or (pending is not self._incoming and pending.refusal is None)
            self._close_or_linger(has_whole_request=has_whole_request)
            return
        if not self._is_paused_for_pipeline:
            self.resume_reading()  # reading may have been paused for a buffered body
        self._start_next_request()
        if pending.exchange.request.upgrade:  # the service declined the upgrade
            # Defer to avoid deep recursion: the remaining bytes may hold many such requests.
            asyncio.get_running_loop().call_soon(self._resume_after_declined_upgrade)

    def _resume_after_declined_upgrade(self) -> None:
        """Parse the bytes that followed a declined upgrade request as ordinary HTTP."""
        self._is_upgrade_pending = False
        rest = self._bytes_after_upgrade
        self._bytes_after_upgrade = b""
        self.resume_reading()
        if rest and self.transport is not None:
            self.data_received(rest)

    def _start_next_request(self) -> None:
        """Start the next queued request, unless the write buffer is full."""
        # The transport calls `pause_writing` only when the buffer becomes full. A response that started after that
        # call would never be paused.
        if self._queued_requests and not self._is_write_buffer_full:
            pending = self._queued_requests.popleft()
            self._current = pending
            if pending.refusal is None:
                pending.exchange.start()
            else:
                pending.exchange.send_local_reply(pending.refusal)
        self._pause_for_pipeline(bool(self._queued_requests))

    def _pause_for_pipeline(self, should_pause: bool) -> None:
        """Pause reading while pipelined requests are queued."""
        if should_pause != self._is_paused_for_pipeline:
            self._is_paused_for_pipeline = should_pause
            if should_pause:
                self.pause_reading()
            else:
                self.resume_reading()

    def _close_or_linger(self, *, has_whole_request: bool) -> None:
        """Close the connection, at once if the client has sent its whole request.

        Otherwise, half-close it and discard input for a while, because a reset would make the client lose the response.
        The client retries unanswered pipelined requests on another connection.
        """
        self._queued_requests.clear()
        if self.transport is None:
            return
        if has_whole_request:
            self.close()
            return
        self._discards_input = True
        self._idle_deadline = time.monotonic() + limits.LINGER_S
        if self._incoming is not None:  # the request is valid, and its body is still arriving
            self._linger_deadline = time.monotonic() + limits.LINGER_S_MAX
        self.resume_reading()
        if self.transport.can_write_eof() and not self.transport.is_closing():
            self.transport.write_eof()

    # Periodic work

    def close_if_idle(self) -> None:
        """Close the connection if no request is in progress.

        A new connection gets a grace period for its first request, because browsers retry only on reused connections.
        """
        if self._is_unused:
            self._idle_deadline = min(self._idle_deadline, time.monotonic() + limits.LINGER_S)
        elif self._current is None and not self._has_partial_head() and self.transport is not None:
            self.close()

    def tick(self, now: float) -> None:
        """Enforce the connection's timeouts. Call about once a second."""
        if self.transport is None:
            return
        pending = self._current
        if pending is not None:
            pending.exchange.tick(now)
            self._check_stall(pending, now)
        elif self._has_progressed and now < self._linger_deadline and not self._port.is_draining:
            self._has_progressed = False
            self._idle_deadline = now + limits.LINGER_S
        elif now > self._idle_deadline:
            if self._has_partial_head() and not self._discards_input:
                self._refuse(IngressGeneratedResponse(408, "timed out reading the request headers"))
                self._start_next_request()  # sends the refusal, which was only queued
            elif self.transport.is_closing():
                self.reset()  # the client is not reading the rest of its response
            else:
                self.close()

    def _has_partial_head(self) -> bool:
        """Return whether a request has begun. The empty line that some clients send after a body begins none."""
        return self._bytes_since_progress > 0 and (not self._is_between_requests or bool(self._request_start))

    def _check_stall(self, pending: _PendingRequest, now: float) -> None:
        """Time out a client that has stalled while sending the request or reading the response."""
        assert self.transport is not None
        unsent_bytes = self.transport.get_write_buffer_size()
        is_request_incomplete = pending is self._incoming
        is_waiting_for_client = unsent_bytes > 0 or (is_request_incomplete and not self._is_paused)
        has_client_read = unsent_bytes < self._previous_unsent_bytes
        # Sending, reading, or a delay that is not the client's fault restarts the stall timer.
        if self._has_progressed or has_client_read or not is_waiting_for_client:
            self._stalled_since = now
        elif now > self._stalled_since + limits.STALL_TIMEOUT_S:
            if is_request_incomplete:
                self._refuse(IngressGeneratedResponse(408, f"no data received for {limits.STALL_TIMEOUT_S:g} s"))
            else:
                self.reset()
        self._has_progressed = False
        self._previous_unsent_bytes = unsent_bytes


def _count_header_bytes(fields: Fields) -> int:
    return sum(len(name) + len(value) for name, value in fields)
