"""A client connection over HTTP/2, with one exchange per concurrent stream.

- A stream is charged to the descriptor budget like an HTTP/1 client, because it needs a connection to a task.
- HPACK turns one byte into a header of 4 kB, so the memory budget is charged for headers after decompression.
- A request starts after all frames received with it are handled, so streams that are reset at once never reach a task.
- Connections end with GOAWAY. Open streams finish, and the client knows which requests to retry.
- gRPC calls may be idle indefinitely. Other requests must keep sending their bodies.
"""

import time
from typing import Protocol

from swarmlet._util.connection_budget import DescriptorReservation
from swarmlet._util.memory_budget import MemoryAccount
from swarmlet.dataplane.ingress import limits
from swarmlet.dataplane.ingress.exchange import EXCHANGE_BYTES, NEVER, ExchangeContext, HttpExchange
from swarmlet.dataplane.ingress.forwarding import ClientInfo
from swarmlet.dataplane.ingress.heads import GRPC, Fields, RequestHead, ResponseHead
from swarmlet.dataplane.ingress.http2 import events
from swarmlet.dataplane.ingress.http2.events import ErrorCode
from swarmlet.dataplane.ingress.http2.floods import CREDIT_PER_SECOND, FloodGuard
from swarmlet.dataplane.ingress.http2.messages import MalformedMessage, build_response_block, parse_request_block
from swarmlet.dataplane.ingress.http2.session import Http2Session
from swarmlet.dataplane.ingress.http2.streams import Http2Connection, Http2Stream
from swarmlet.dataplane.ingress.replies import IngressGeneratedResponse
from swarmlet.dataplane.proxy.pipe import WRITE_OVERHEAD_BYTES

# One read can contain 25,000 frames, so it is handled in slices with other clients served in between.
SLICE_BYTES = 4_096
TIME_SLICE_S = 0.005


class Http2Port(Protocol):
    """The listening port, as its HTTP/2 connections use it."""

    def reserve_stream(self, *, is_first: bool) -> DescriptorReservation | None:
        """Reserve budget for a stream, or return None if there is none left."""

    def remove_client(self, client: "Http2Downstream") -> None:
        """Forget a disconnected client."""


class Http2Downstream(Http2Connection["ClientStream"]):
    """The server side of an HTTP/2 client connection."""

    def __init__(self, port: Http2Port, context: ExchangeContext, peer: ClientInfo, account: MemoryAccount) -> None:
        super().__init__()
        self.account = account
        account.hand_over(self)
        self.heads_bytes = 0
        """The size of the open streams' request headers."""
        self.session = Http2Session(is_client=False)
        self.flood_guard = FloodGuard(is_client=False)
        self._last_stream_id = 0
        self._is_start_scheduled = False
        self._port = port
        self.context = context
        self.peer = peer
        self._is_draining = False
        self._unprocessed_input = b""
        self._idle_deadline = time.monotonic() + limits.HEAD_TIMEOUT_S
        """The deadline that applies while there is no stream."""

    def data_received(self, data: bytes) -> None:
        """Buffer received bytes and handle them in time-limited slices."""
        # Leftover input means that `_process_slices` has already scheduled its own continuation.
        is_processing_scheduled = bool(self._unprocessed_input)
        self._unprocessed_input = self._unprocessed_input + data
        if not is_processing_scheduled:
            self._process_slices()
        self.account.charge(len(data))

    def _process_slices(self) -> None:
        """Handle buffered input in slices. After `TIME_SLICE_S`, pause reading and continue in a later iteration."""
        deadline = time.monotonic() + TIME_SLICE_S
        processed_bytes = 0
        while self.transport is not None and not self.transport.is_closing():
            if processed_bytes >= len(self._unprocessed_input):
                self._unprocessed_input = b""
                self.transport.resume_reading()
                return
            if processed_bytes and time.monotonic() > deadline:
                self._unprocessed_input = self._unprocessed_input[processed_bytes:]
                self.transport.pause_reading()
                self._loop.call_soon(self._process_slices)
                return
            super().data_received(self._unprocessed_input[processed_bytes : processed_bytes + SLICE_BYTES])
            processed_bytes += SLICE_BYTES
            # Charge the memory of the slice's headers, and of one write that may answer it.
            self.account.charge(self.session.take_header_bytes() + WRITE_OVERHEAD_BYTES)
        self._unprocessed_input = b""

    def _on_event(self, event: events.Event) -> "ClientStream | None":
        """Open and return a stream for a new request's headers, or refuse the stream."""
        # A draining connection sends a ping after its last stream, and closes when the client acknowledges it.
        if isinstance(event, events.PingAcknowledged) and self._is_draining and not self.streams:
            self.close()

        # A block with an old ID is the trailers of a stream that was just refused or reset.
        if not isinstance(event, events.HeadersReceived) or event.stream_id <= self._last_stream_id:
            return None
        self._last_stream_id = event.stream_id
        refusal = None
        # Malformed requests and those over the connection's limit are reset. Other invalid requests get a stream, on
        # which the error response is sent.
        if self.heads_bytes + event.size_bytes > limits.HEADS_BYTES_MAX:
            self.reset_stream(event.stream_id, ErrorCode.REFUSED_STREAM)
            return None
        try:
            if event.size_bytes > limits.HEAD_BYTES_MAX:
                raise IngressGeneratedResponse(431, f"the request headers exceed {limits.HEAD_BYTES_MAX} bytes")
            head = parse_request_block(event.block, has_ended=event.has_ended)
        except MalformedMessage:
            self.reset_stream(event.stream_id, ErrorCode.PROTOCOL_ERROR)
            return None
        except IngressGeneratedResponse as reply:
            head = RequestHead.placeholder()
            refusal = reply.with_traceback(None)  # the traceback would keep the headers in memory

        # Each stream reserves a file descriptor for its connection to a task.
        reservation = None if self._is_draining else self._port.reserve_stream(is_first=not self.streams)
        if reservation is None:
            self.reset_stream(event.stream_id, ErrorCode.REFUSED_STREAM)
            return None
        stream = ClientStream(self, event.stream_id, reservation, head, refusal, event.size_bytes)
        self.streams[event.stream_id] = stream
        self.heads_bytes += event.size_bytes
        self.account.charge_later(EXCHANGE_BYTES)
        return stream

    def start_streams_soon(self) -> None:
        """Start the new streams in the next iteration of the event loop.

        This is used while memory is short, when the connection may be shed in the current iteration. A stream that has
        not started is freed at once then, whereas a started one has an asyncio task, which outlives the iteration.
        """
        if not self._is_start_scheduled:
            self._is_start_scheduled = True
            self._loop.call_soon(self._start_streams)

    def _start_streams(self) -> None:
        self._is_start_scheduled = False
        for stream in list(self.streams.values()):
            stream.start()

    def measure_memory(self) -> int:
        """Return an estimate of the bytes that the connection and its streams hold."""
        size_bytes = super().measure_memory() + len(self._unprocessed_input)
        for stream in self.streams.values():
            size_bytes += stream.measure_memory()
        return size_bytes

    def measure_stall_s(self) -> float:
        """Return how long the client has been silent, or 0 if it only waits for more of streamed responses."""
        is_streaming = bool(self.streams) and all(stream.is_streaming_freely for stream in self.streams.values())
        return 0.0 if is_streaming and not self.has_unsent_data else self.measure_silence_s()

    def shed(self) -> None:
        """Reset the connection and end its requests."""
        self.reset()
        self._unprocessed_input = b""
        self.session.close()
        self._fail_streams(ConnectionAbortedError("the client holds too much memory"))

    def connection_lost(self, exc: Exception | None) -> None:
        """Fail all streams and notify the port."""
        super().connection_lost(exc)
        self._port.remove_client(self)

    def restart_idle_timer(self) -> None:
        """Restart the idle timeout, and send the final ping once a draining connection is empty."""
        self._idle_deadline = time.monotonic() + limits.IDLE_TIMEOUT_S
        if self._is_draining and not self.streams:
            # Close only after the client has answered a ping. A client that is still reading sends WINDOW_UPDATE, to
            # which a closed socket would respond with a reset.
            self.session.send_ping()
            self.send()

    def close_if_idle(self) -> None:
        """Send GOAWAY, and close the connection once its streams have finished."""
        if not self._is_draining:
            self._is_draining = True
            self.session.send_goaway()
            self.restart_idle_timer()
            self.send()

    def tick(self, now: float) -> None:
        """Enforce timeouts and replenish the flood protection credit. Call about once a second."""
        if self.transport is None:
            return
        self.flood_guard.add_credit(CREDIT_PER_SECOND)
        for stream in list(self.streams.values()):
            stream.tick(now)
        # An idle connection is first asked to close. It is reset if it is still there when the next deadline passes.
        is_expired = not self.streams and now > self._idle_deadline
        is_closing = self._is_draining or self.transport.is_closing()
        if (is_expired and is_closing) or self.transport.get_write_buffer_size() > limits.UNSENT_BYTES_MAX:
            self.reset()
        elif is_expired:
            self.close_if_idle()


class ClientStream(Http2Stream):
    """An HTTP/2 stream that carries one client request."""

    def __init__(
        self,
        connection: Http2Downstream,
        stream_id: int,
        reservation: DescriptorReservation,
        head: RequestHead,
        refusal: IngressGeneratedResponse | None,
        head_bytes: int,
    ) -> None:
        super().__init__(connection, stream_id)
        self._connection = connection
        self._reservation = reservation
        self._refusal = refusal
        """The error response to send instead of forwarding the request, if it is invalid."""
        self._exchange = HttpExchange(connection.context, self, connection.peer, head, connection.account)
        self._head_bytes = head_bytes
        self._declared_body_bytes = head.body_bytes
        self._has_final_head = True  # the stream is created from its head, so any further header block is trailers
        self._has_started = False
        self._linger_deadline = NEVER
        """When to close the stream if the response is complete but the client is still sending its request."""
        self._progress = (0, 0)
        """The frames sent and body bytes received at the last check for a stall."""
        self._stalled_since = self._exchange.started_at

    @property
    def is_streaming_freely(self) -> bool:
        """True if the response has begun, and neither direction is blocked."""
        return self._exchange.is_streaming and not self.queue and not self._is_paused

    def measure_memory(self) -> int:
        """Return an estimate of the bytes that the stream and its exchange hold."""
        size_bytes = self._exchange.measure_memory()
        if self.queue:
            size_bytes += self.measure_queue()
        return size_bytes

    def respond(self, head: ResponseHead) -> None:
        """Queue a response's status and headers for sending to the client."""
        self.queue.append(build_response_block(head))

    def reset(self, code: ErrorCode = ErrorCode.INTERNAL_ERROR) -> None:
        """Reset the stream, by default with INTERNAL_ERROR."""
        super().reset(code)

    def tick(self, now: float) -> None:
        """Enforce the stream's response, stall and linger timeouts."""
        exchange = self._exchange
        exchange.tick(now)
        # A gRPC client may keep its request open without sending, so its silence is no stall.
        is_body_expected = not (self._has_peer_ended or self._is_paused or self._is_grpc())
        # While response data is queued, only sending counts as progress. Otherwise, receiving the body counts too.
        received_bytes = 0 if self.queue else self._body_bytes
        progress = (self.frames, received_bytes)
        is_waiting_for_client = self.queue or is_body_expected
        if now > self._linger_deadline:
            self.close()
        elif progress != self._progress or not is_waiting_for_client:
            self._progress = progress
            self._stalled_since = now
        elif now > self._stalled_since + limits.STALL_TIMEOUT_S:
            if self.queue:
                self.fail(TimeoutError("the client is not reading"))
            else:
                exchange.send_local_reply(
                    IngressGeneratedResponse(408, f"no data received for {limits.STALL_TIMEOUT_S:g} s")
                )

    def _is_grpc(self) -> bool:
        return self._exchange.wants_http2 and self._exchange.request.get(b"content-type").startswith(GRPC)

    def _on_head(self, block: Fields) -> None:
        """Do nothing, because the stream was created from its head."""

    def _on_body(self, data: bytes) -> None:
        self._exchange.on_request_body(data)

    def _on_end(self) -> None:
        self._exchange.end_request(self._trailers)
        is_response_complete = self._linger_deadline != NEVER
        if is_response_complete:
            self.close()

    def forward_received(self) -> None:
        """Start proxying the request on the first call, and flush its body data on later calls."""
        if self._has_started:
            self._exchange.flush_request()
        elif self._connection.account.is_tight:
            # Memory is short, so the connection may be shed now. That frees a stream at once only if it is unstarted.
            self._connection.start_streams_soon()
        else:
            self.start()

    def start(self) -> None:
        """Start proxying the request, unless it has started or ended."""
        if self._has_started or self.is_closed:
            return
        self._has_started = True
        if self._refusal is not None:
            self._exchange.send_local_reply(self._refusal)
        else:
            self._exchange.start()

    def _set_backpressure(self, is_full: bool) -> None:
        self._exchange.set_response_backpressure(is_full)

    def _on_all_sent(self) -> None:
        """Close the stream after the complete response, or first give the client some time to end its request."""
        if self._has_peer_ended:
            self.close()
        else:
            # RFC 9113, 8.1 allows an immediate reset, but curl then discards the response.
            self._linger_deadline = time.monotonic() + limits.LINGER_S
            self.resume_reading()

    def _on_failure(self, error: Exception | None) -> None:
        self._exchange.client_lost(error)

    def _on_closed(self) -> None:
        self._reservation.release()
        self._exchange.detach_client()
        self._connection.heads_bytes -= self._head_bytes
        self._connection.restart_idle_timer()
