"""HTTP/2 streams and flow control (RFC 9113, 5), shared by client and task connections.

- A stream queues data that its window or the socket cannot accept, and applies backpressure while data is queued.
- A paused stream stops extending its window. The connection is still read, so other streams continue.
- The last frame of a message carries END_STREAM, because gRPC signals errors with a head that ends the stream.
- A body must have its declared length, or an HTTP/1 task would read the next client's request as the rest of it.
- The small frames of one event loop iteration are written together, which saves system calls and TLS records.
"""

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from typing import Generic, TypeVar

from swarmlet.dataplane.ingress.connection import HttpConnection
from swarmlet.dataplane.ingress.heads import UNKNOWN_LENGTH, Fields, measure_fields
from swarmlet.dataplane.ingress.http2 import events
from swarmlet.dataplane.ingress.http2.events import ErrorCode
from swarmlet.dataplane.ingress.http2.floods import (
    CREDIT_PER_SENT_FRAME,
    FRAME_BYTES_MAX,
    STREAM_RESET_COST,
    FloodGuard,
)
from swarmlet.dataplane.ingress.http2.messages import MalformedMessage, parse_trailers
from swarmlet.dataplane.ingress.http2.session import Http2Session

QUEUE_ENTRY_BYTES = 400
"""The estimated memory of an entry in a stream's send queue, in addition to its data."""
COALESCE_BYTES_MAX = 1_024
"""Smaller chunks are coalesced, because of the overhead of a queue entry."""

S = TypeVar("S", bound="Http2Stream")


class Http2Connection(HttpConnection, ABC, Generic[S]):
    """Base class for HTTP/2 connections, which dispatches frames to streams."""

    session: Http2Session
    flood_guard: FloodGuard

    def __init__(self) -> None:
        super().__init__()
        self.streams: dict[int, S] = {}
        self.is_full = False
        """True while the socket's write buffer is full."""
        self._loop = asyncio.get_running_loop()
        self._is_write_scheduled = False

    def data_received(self, data: bytes) -> None:
        """Parse received frames and dispatch their events to the streams."""
        received = self.session.receive(data)
        if not self.flood_guard.admit(data, received):
            self.session.fail(ErrorCode.ENHANCE_YOUR_CALM)
            received = []

        updated_streams: dict[S, None] = {}  # an ordered set
        may_send_more = False
        for event in received:
            if isinstance(event, events.WindowChanged):
                may_send_more = True
            if (stream := self.streams.get(event.stream_id)) is not None:
                stream.receive(event)
                updated_streams[stream] = None
            elif isinstance(event, events.DataReceived):
                # The stream is gone, but its data still counts against the connection's window.
                self.session.acknowledge_data(event.stream_id, len(event.data))
            elif (stream := self._on_event(event)) is not None:
                updated_streams[stream] = None
        if self.session.is_finished:
            self.close()
            self._fail_streams(ConnectionAbortedError("the peer has violated HTTP/2"))
            return

        # Forwarding only now keeps a stream that was reset within the same read from reaching a task.
        for stream in updated_streams:
            if not stream.is_closed:
                stream.forward_received()
        if may_send_more:
            self._flush_streams()
        self.send()

    @abstractmethod
    def _on_event(self, event: events.Event) -> S | None:
        """Handle an event that belongs to no open stream, and return the stream that it opens, if any."""

    def reset_stream(self, stream_id: int, code: ErrorCode) -> None:
        """Reset a stream. If the peer has provoked the reset, it counts toward the peer's flood limit."""
        if code in (ErrorCode.PROTOCOL_ERROR, ErrorCode.REFUSED_STREAM):
            self.flood_guard.add_credit(-STREAM_RESET_COST)
        self.session.reset_stream(stream_id, code)

    def send(self) -> None:
        """Write the pending frames to the socket: at once if they are large, and otherwise soon."""
        if len(self.session.output) >= FRAME_BYTES_MAX:
            self._write()
        elif self.session.output and not self._is_write_scheduled:
            self._is_write_scheduled = True
            self._loop.call_soon(self._write)

    def _write(self) -> None:
        data = self.session.output
        self.session.output = bytearray()
        self._is_write_scheduled = False
        if data:
            self.write_to_transport(data)

    def measure_memory(self) -> int:
        """Return an estimate of the bytes that the connection holds, without its streams."""
        return super().measure_memory() + self.session.measure_memory()

    def close(self) -> None:
        """Write the pending frames and close the connection."""
        self._write()
        super().close()

    def pause_writing(self) -> None:
        """Stop streams from sending."""
        self.is_full = True

    def resume_writing(self) -> None:
        """Send the data that streams have queued."""
        self.is_full = False
        self._flush_streams()

    def connection_lost(self, exc: Exception | None) -> None:
        """Free the session and fail all open streams."""
        self.transport = None
        self.session.close()
        self._fail_streams(exc)

    def _flush_streams(self) -> None:
        """Flush the streams that have sent least first, so that a download does not delay a page."""
        waiting = [stream for stream in self.streams.values() if stream.queue]
        for stream in sorted(waiting, key=lambda stream: stream.frames):
            stream.flush()

    def _fail_streams(self, error: Exception | None) -> None:
        for stream in list(self.streams.values()):
            stream.fail(error)


class Http2Stream(ABC):
    """Base class for an HTTP/2 stream as one side of an exchange (`exchange.ExchangeSide`)."""

    def __init__(self, connection: "Http2Connection[S]", stream_id: int) -> None:
        self._base_connection = connection
        self._session = connection.session
        self.id = stream_id
        self.queue: deque[Fields | memoryview] = deque()
        """Header blocks and body chunks waiting to be sent."""
        self.frames = 0
        """Number of frames sent."""
        self.is_closed = False
        self._is_paused = False
        self._is_applying_backpressure = False
        self._has_ended_locally = False
        self._has_peer_ended = False
        self._has_final_head = False
        """True once the peer's request head or final response head has arrived. Later header blocks are trailers."""
        self._declared_body_bytes = UNKNOWN_LENGTH
        self._body_bytes = 0
        self._unacknowledged_bytes = 0
        """Received body bytes by which the peer's flow control window has not been extended yet."""
        self._trailers: Fields = []

    def measure_queue(self) -> int:
        """Return an estimate of the memory that the queue holds.

        A partly sent chunk counts in full, because the view of its rest keeps the whole buffer (`obj`) alive.
        """
        size_bytes = QUEUE_ENTRY_BYTES * len(self.queue)
        for item in self.queue:
            size_bytes += measure_fields(item) if isinstance(item, list) else memoryview(item.obj).nbytes
        return size_bytes

    # Calls from the exchange

    def write(self, data: bytes) -> None:
        """Queue body data."""
        last = self.queue[-1] if self.queue else None
        if isinstance(last, memoryview) and len(last) < COALESCE_BYTES_MAX:
            self.queue[-1] = memoryview(bytes(last) + data)
        elif data:
            self.queue.append(memoryview(data))

    def end(self, trailers: Fields) -> None:
        """Queue the end of the message, with optional trailers, and flush."""
        self._has_ended_locally = True
        if trailers or not self.queue:
            # The last queued item carries END_STREAM, so an empty chunk is queued if there is nothing else.
            self.queue.append(trailers or memoryview(b""))
        self.flush()

    def flush(self) -> None:
        """Send as much queued data as flow control allows, and update backpressure."""
        if self.is_closed:
            return
        while self.queue and not self._base_connection.is_full and (frames := self._send_next()):
            self.frames += frames
            # The peer may respond to these frames with frames of its own, which must not count as a flood.
            self._base_connection.flood_guard.add_credit(frames * CREDIT_PER_SENT_FRAME)
        if self._has_ended_locally and not self.queue:
            self._on_all_sent()
        elif self._is_applying_backpressure != bool(self.queue):
            # The source of the data is paused while anything is queued, and resumed once the queue is empty.
            self._is_applying_backpressure = bool(self.queue)
            self._set_backpressure(self._is_applying_backpressure)
        self._base_connection.send()

    def _send_next(self) -> int:
        """Send the first queued item, and return the number of frames, which is 0 if a window is closed."""
        first = self.queue[0]
        is_last = self._has_ended_locally and len(self.queue) == 1
        if isinstance(first, list):  # a header block
            self._session.send_headers(self.id, first, is_last=is_last)
            self.queue.popleft()
            return 1  # counted as one frame
        sent_bytes = self._session.send_data(self.id, first, is_last=is_last)
        if sent_bytes is None:
            return 0  # no frame, because a flow control window is closed
        if sent_bytes < len(first):
            self.queue[0] = first[sent_bytes:]
        else:
            self.queue.popleft()
        return 1 + sent_bytes // FRAME_BYTES_MAX

    def pause_reading(self) -> None:
        """Stop extending the stream's receive window."""
        self._is_paused = True

    def resume_reading(self) -> None:
        """Acknowledge received data, so that the peer can send more."""
        self._is_paused = False
        self._acknowledge()
        self._base_connection.send()

    def close(self) -> None:
        """Close the stream without an error."""
        self.reset(ErrorCode.NO_ERROR)

    def reset(self, code: ErrorCode = ErrorCode.CANCEL) -> None:
        """Reset the stream and discard its queued data."""
        if self.is_closed:
            return
        self.is_closed = True
        self.queue.clear()
        del self._base_connection.streams[self.id]
        self._base_connection.reset_stream(self.id, code)
        self.resume_reading()  # returns this stream's unacknowledged bytes to the connection's window
        self._on_closed()

    # Events from the peer

    def receive(self, event: events.Event) -> None:
        """Handle an event of this stream."""
        try:
            match event:
                case events.DataReceived():
                    self._receive_data(event.data)
                case events.HeadersReceived() if not self._has_final_head:
                    self._on_head(event.block)
                case events.HeadersReceived():
                    if not event.has_ended:
                        raise MalformedMessage("trailers do not end the message")
                    self._trailers = parse_trailers(event.block)
                case events.StreamEnded():
                    is_body_complete = self._declared_body_bytes in (UNKNOWN_LENGTH, self._body_bytes)
                    if not self._has_final_head or not is_body_complete:
                        raise MalformedMessage("the message is incomplete")
                    self._has_peer_ended = True
                    self._on_end()
                case events.StreamClosed(code=ErrorCode.REFUSED_STREAM):
                    self.fail(ConnectionRefusedError("the peer did not process the request"))
                case events.StreamClosed():
                    self.fail(ConnectionResetError("the peer has reset the stream"))
        except MalformedMessage as error:
            self.fail(error)

    def _receive_data(self, data: bytes) -> None:
        """Validate and pass on body data, and extend the window unless reading is paused. Raises `MalformedMessage`."""
        self._body_bytes += len(data)
        self._unacknowledged_bytes += len(data)
        if not self._has_final_head:
            raise MalformedMessage("the body precedes its head")
        if self._declared_body_bytes != UNKNOWN_LENGTH and self._body_bytes > self._declared_body_bytes:
            raise MalformedMessage("the body is longer than its Content-Length")
        self._on_body(data)
        if not self._is_paused:
            self._acknowledge()

    def _acknowledge(self) -> None:
        size_bytes, self._unacknowledged_bytes = self._unacknowledged_bytes, 0
        if size_bytes:
            self._session.acknowledge_data(self.id, size_bytes)

    def fail(self, error: Exception | None) -> None:
        """Reset the stream and report the error to its exchange."""
        if not self.is_closed:
            self.reset(ErrorCode.PROTOCOL_ERROR if isinstance(error, MalformedMessage) else ErrorCode.CANCEL)
            self._on_failure(error)

    # Hooks for client and task streams

    @abstractmethod
    def _on_head(self, block: Fields) -> None:
        """Handle a header block before the body, and set `_has_final_head`. Raises `MalformedMessage`."""

    @abstractmethod
    def _on_body(self, data: bytes) -> None:
        """Handle a chunk of the peer's body."""

    @abstractmethod
    def _on_end(self) -> None:
        """Handle the end of the peer's message."""

    @abstractmethod
    def forward_received(self) -> None:
        """Forward the received data after a batch of frames has been handled."""

    @abstractmethod
    def _set_backpressure(self, is_full: bool) -> None:
        """Pause or resume the source of outgoing data, depending on whether data is queued."""

    @abstractmethod
    def _on_all_sent(self) -> None:
        """Handle that the outgoing message has been sent completely."""

    @abstractmethod
    def _on_failure(self, error: Exception | None) -> None:
        """Report to the exchange that the stream has failed."""

    @abstractmethod
    def _on_closed(self) -> None:
        """Clean up. Called exactly once, however the stream ends."""
