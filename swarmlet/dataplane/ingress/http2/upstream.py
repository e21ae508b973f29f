"""A cleartext HTTP/2 (h2c) connection to a task, as gRPC servers expect (RFC 9113, 3.3).

Like nginx, it carries one stream at a time. The load balancer can then count requests as for HTTP/1, and a client that
makes a task close the connection affects no other client.
"""

from swarmlet._util.connection_budget import DescriptorReservation
from swarmlet._util.memory_budget import MemoryAccount
from swarmlet.dataplane.ingress import limits
from swarmlet.dataplane.ingress.connection import ConnectionPool, TaskConnection
from swarmlet.dataplane.ingress.exchange import HttpExchange
from swarmlet.dataplane.ingress.heads import Fields, RequestHead, has_body
from swarmlet.dataplane.ingress.http2 import events
from swarmlet.dataplane.ingress.http2.floods import CREDIT_MAX, FloodGuard
from swarmlet.dataplane.ingress.http2.messages import build_request_block, parse_response_block
from swarmlet.dataplane.ingress.http2.session import Http2Session
from swarmlet.dataplane.ingress.http2.streams import Http2Connection, Http2Stream
from swarmlet.dataplane.proxy.balancer import EndpointLoad
from swarmlet.dataplane.proxy.pipe import WRITE_OVERHEAD_BYTES

REPLAYED_BYTES_MAX = 64 << 10
"""Bodies up to this size are kept for a retry if the task refuses the stream (RFC 9113, 8.7)."""
STREAM_ID_MAX = 1 << 30
"""A connection is no longer reused from this stream ID on, well before the IDs run out at 2**31."""


class Http2Upstream(TaskConnection, Http2Connection["TaskStream"]):
    """The client side of an h2c connection to a task."""

    def __init__(
        self, pool: ConnectionPool, load: EndpointLoad, reservation: DescriptorReservation, proxy_header: bytes
    ) -> None:
        super().__init__(pool, load, reservation, proxy_header)
        self.session = Http2Session(is_client=True)
        self.flood_guard = FloodGuard(is_client=True)
        self._has_received_frame = False

    def upstream(self) -> "TaskStream":
        """Open a stream for the next request."""
        stream = TaskStream(self, self.session.next_stream_id)
        self.streams[stream.id] = stream
        return stream

    def data_received(self, data: bytes) -> None:
        """Handle received frames.

        The flood protection credit is refilled for each read, because a task may legitimately ping a stream for weeks.
        """
        self.flood_guard.add_credit(CREDIT_MAX)
        # The memory accounts are collected first, because handling the data may finish and remove the stream.
        accounts = [stream.account for stream in self.streams.values()]
        super().data_received(data)
        # Only a task that provokes control replies, but does not read them, can fill the write buffer this far.
        if self.transport is not None and self.transport.get_write_buffer_size() > limits.UNSENT_BYTES_MAX:
            self.reset()
        # The data may now be queued for a client, so tell the memory budget that its connection may have grown.
        for account in accounts:
            account.charge(len(data) + WRITE_OVERHEAD_BYTES)

    def _on_event(self, event: events.Event) -> None:
        self._has_received_frame = True  # the first frame is SETTINGS

    def stream_closed(self, *, is_answered: bool) -> None:
        """Return the connection to the pool after its stream ends, or close it if it is not reusable."""
        if is_answered and not self.session.is_finished and self.session.last_stream_id < STREAM_ID_MAX:
            self._pool.release_connection(self)
        elif is_answered:
            self.close()  # the response is complete, but the connection can carry no further stream
        else:
            self.reset()  # the task has not finished its response

    def _fail_streams(self, error: Exception | None) -> None:
        """Fail the open stream, and penalize the task if it never sent a frame."""
        if self.streams and not self._has_received_frame:
            self._pool.report_failure(self)
        super()._fail_streams(error)


class TaskStream(Http2Stream):
    """An HTTP/2 stream that carries one request to a task."""

    _exchange: HttpExchange

    def __init__(self, connection: Http2Upstream, stream_id: int) -> None:
        super().__init__(connection, stream_id)
        self._connection = connection
        self.load = connection.load
        self._replay_buffer: bytearray | None = bytearray()
        """A copy of the body for a retry, or None once the body is too large."""

    @property
    def account(self) -> MemoryAccount:
        """The account of the request's client."""
        return self._exchange.account

    def send_request(self, exchange: HttpExchange, head: RequestHead) -> None:
        """Queue a request's method, target and headers for sending to the task over HTTP/2."""
        self._exchange = exchange
        self.load.active += 1
        self.queue.append(build_request_block(head))

    def measure_memory(self) -> int:
        """Return an estimate of the bytes that the stream and its connection hold."""
        return self._connection.measure_memory() + self.measure_queue() + len(self._replay_buffer or b"")

    def write(self, data: bytes) -> None:
        """Queue body data, and keep a copy of small bodies for a retry."""
        super().write(data)
        if self._replay_buffer is not None and len(self._replay_buffer) + len(data) <= REPLAYED_BYTES_MAX:
            self._replay_buffer += data
        else:
            self._replay_buffer = None

    def _on_head(self, block: Fields) -> None:
        """Pass a response head to the exchange. Interim responses are dropped while the client is not reading."""
        head = parse_response_block(block)
        if self._is_paused and not head.is_final:
            return  # flow control does not cover heads, so they would pile up for a slow client
        self._has_final_head = head.is_final
        self._declared_body_bytes = head.body_bytes if has_body(self._exchange.request.method, head.status) else 0
        self._exchange.on_response_head(head)

    def _on_body(self, data: bytes) -> None:
        self._exchange.on_response_body(data)

    def _on_end(self) -> None:
        self.close()
        self._exchange.end_response(self._trailers)

    def forward_received(self) -> None:
        """Flush the received response data to the client."""
        self._exchange.flush_response()

    def _set_backpressure(self, is_full: bool) -> None:
        self._exchange.set_request_backpressure(is_full)

    def _on_all_sent(self) -> None:
        """Do nothing, because the stream stays open for the response."""

    def _on_failure(self, error: Exception | None) -> None:
        """Report the failure. If the task has refused the stream unprocessed, pass the body along for a retry."""
        unprocessed_body = self._replay_buffer if isinstance(error, ConnectionRefusedError) else None
        self._exchange.upstream_lost(error, None if unprocessed_body is None else bytes(unprocessed_body))

    def _on_closed(self) -> None:
        self.load.active -= 1
        self._connection.stream_closed(is_answered=self._has_peer_ended)
