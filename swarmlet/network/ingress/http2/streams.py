"""Streams of HTTP/2 and their flow control (RFC 9113, 5), towards clients and towards tasks alike.

Rules:
- A stream queues what its window or the socket can't take, and holds up its exchange while anything is queued.
- A stream that is paused opens its window no further. The connection is still read, so other streams go on.
- The last frame of a message ends its stream: gRPC tells an error by a head that does so.
- A body has the length that its head announced. `h2` does not check that where a header block ends the stream, and a
  task that speaks HTTP/1 would take the next client's request for the rest.
"""

from abc import ABC, abstractmethod
from collections import deque
from contextlib import suppress
from typing import Generic, TypeVar

from h2 import events
from h2.errors import ErrorCodes
from h2.exceptions import NoSuchStreamError, ProtocolError

from swarmlet.network.ingress.connection import HttpConnection
from swarmlet.network.ingress.heads import UNKNOWN, Fields
from swarmlet.network.ingress.http2.framing import FRAME_EARNS, Framing
from swarmlet.network.ingress.http2.messages import MalformedMessage, read_trailers

SMALL_BYTES = 1_024
"""Smaller pieces are joined in the queue: each costs 400 bytes there."""

S = TypeVar("S", bound="Http2Stream")


class Http2Connection(HttpConnection, Generic[S]):
    framing: Framing

    def __init__(self) -> None:
        super().__init__()
        self.streams: dict[int, S] = {}
        self.is_full = False
        """The socket takes no more."""

    def data_received(self, data: bytes) -> None:
        try:
            received = self.framing.receive(data)
        except ProtocolError as error:
            self.send()
            self.close()
            self._lose_streams(error)
            return
        heard: dict[S, None] = {}
        may_send_more = False
        for event in received:
            self._hear(event)
            if isinstance(event, events.WindowUpdated | events.RemoteSettingsChanged):
                may_send_more = True
            elif (stream := self.streams.get(getattr(event, "stream_id", 0))) is not None:
                stream.receive(event)
                heard[stream] = None
            elif isinstance(event, events.DataReceived):
                self.framing.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
        for stream in heard:
            if not stream.is_closed:
                stream.pass_on()
        if may_send_more:
            self._flush_streams()
        self.send()

    def _hear(self, event: events.Event) -> None:
        """Sees each event before its stream does."""

    def send(self) -> None:
        data = self.framing.data_to_send()
        if data and self.transport is not None and not self.transport.is_closing():
            self.transport.write(data)

    def pause_writing(self) -> None:
        self.is_full = True

    def resume_writing(self) -> None:
        self.is_full = False
        self._flush_streams()

    def connection_lost(self, exc: Exception | None) -> None:
        self.transport = None
        self._lose_streams(exc)

    def _flush_streams(self) -> None:
        """The stream that has sent least goes first: a download does not hold up a page."""
        for stream in sorted((each for each in self.streams.values() if each.queue), key=lambda each: each.frames):
            stream.flush()

    def _lose_streams(self, error: Exception | None) -> None:
        for stream in list(self.streams.values()):
            stream.fail(error)


class Http2Stream(ABC):
    """One side of an exchange (`exchange.Side`)."""

    def __init__(self, connection: "Http2Connection[S]", stream_id: int) -> None:
        self._wire, self._framing, self.id = connection, connection.framing, stream_id
        self.queue: deque[Fields | memoryview] = deque()
        """Header blocks and pieces of the body, to be sent."""
        self.frames = 0
        """That were sent."""
        self.is_closed = self._is_paused = self._is_holding = False
        self._has_ended_here = self._has_ended_there = False
        self._announced_bytes, self._body_bytes, self._unacknowledged_bytes = UNKNOWN, 0, 0
        self._trailers: Fields = []

    # What the exchange says

    def write(self, data: bytes) -> None:
        if self.queue and isinstance(last := self.queue[-1], memoryview) and len(last) < SMALL_BYTES:
            self.queue[-1] = memoryview(bytes(last) + data)
        else:
            self.queue.append(memoryview(data))

    def end(self, trailers: Fields) -> None:
        self._has_ended_here = True
        if trailers or not self.queue:
            self.queue.append(trailers or memoryview(b""))
        self.flush()

    def flush(self) -> None:
        if self.is_closed:
            return
        try:
            while self.queue and not self._wire.is_full and self._send_frame():
                self.frames += 1
                self._framing.earn(FRAME_EARNS)
        except NoSuchStreamError:
            return  # the peer has reset it, and that event is about to be handled
        if self._has_ended_here and not self.queue:
            self._sent_all()
        elif self._is_holding != bool(self.queue):
            self._is_holding = bool(self.queue)
            self._hold(self._is_holding)
        self._wire.send()

    def _send_frame(self) -> bool:
        """False: the window is shut."""
        first, is_last = self.queue[0], self._has_ended_here and len(self.queue) == 1
        if isinstance(first, list):
            self._send_block(first, is_last)
        elif not first and is_last:
            self._framing.end_stream(self.id)
        else:
            room = min(self._framing.local_flow_control_window(self.id), self._framing.max_outbound_frame_size)
            if room <= 0:
                return False
            self._framing.send_data(self.id, first[:room], end_stream=is_last and len(first) <= room)
            if len(first) > room:
                self.queue[0] = first[room:]
                return True
        self.queue.popleft()
        return True

    def _send_block(self, block: Fields, is_last: bool) -> None:
        if self.frames or not self._framing.config.client_side:
            self._framing.local_flow_control_window(self.id)  # raises where `send_headers` would open it anew
        self._framing.send_headers(self.id, block, end_stream=is_last)

    def pause_reading(self) -> None:
        self._is_paused = True

    def resume_reading(self) -> None:
        self._is_paused = False
        self._acknowledge()
        self._wire.send()

    def close(self) -> None:
        self.reset(ErrorCodes.NO_ERROR)

    def reset(self, code: ErrorCodes = ErrorCodes.CANCEL) -> None:
        if self.is_closed:
            return
        self.is_closed = True
        self.queue.clear()
        del self._wire.streams[self.id]
        with suppress(ProtocolError):  # the stream or the connection has ended already
            self._framing.reset_stream(self.id, code)
        self.resume_reading()
        self._closed()

    # What the peer says

    def receive(self, event: events.Event) -> None:
        try:
            match event:
                case events.DataReceived():
                    self._receive_data(event)
                case events.TrailersReceived():
                    self._trailers = read_trailers(event.headers)
                case events.StreamEnded():
                    if self._announced_bytes not in (UNKNOWN, self._body_bytes):
                        raise MalformedMessage("a body is shorter than announced")
                    self._has_ended_there = True
                    self._take_end()
                case events.StreamReset():
                    self.fail(ConnectionResetError("the peer has reset the stream"))
                case _:
                    self._take_head(event)
        except MalformedMessage as error:
            self.fail(error)

    def _receive_data(self, event: events.DataReceived) -> None:
        self._body_bytes += len(event.data)
        self._unacknowledged_bytes += event.flow_controlled_length
        if UNKNOWN != self._announced_bytes < self._body_bytes:
            raise MalformedMessage("a body is longer than announced")
        if event.data:  # an empty chunk would end a body of HTTP/1
            self._take_body(event.data)
        if not self._is_paused:
            self._acknowledge()

    def _acknowledge(self) -> None:
        size_bytes, self._unacknowledged_bytes = self._unacknowledged_bytes, 0
        if size_bytes:
            self._framing.acknowledge_received_data(size_bytes, self.id)

    def fail(self, error: Exception | None) -> None:
        if not self.is_closed:
            self.reset(ErrorCodes.PROTOCOL_ERROR)
            self._lost(error)

    # What differs between a client's stream and a task's

    @abstractmethod
    def _take_head(self, event: events.Event) -> None:
        """Passes over events that bring no head. Raises `MalformedMessage`."""

    @abstractmethod
    def _take_body(self, data: bytes) -> None: ...

    @abstractmethod
    def _take_end(self) -> None: ...

    @abstractmethod
    def pass_on(self) -> None:
        """All frames that have arrived were handled."""

    @abstractmethod
    def _hold(self, is_full: bool) -> None: ...

    @abstractmethod
    def _sent_all(self) -> None: ...

    @abstractmethod
    def _lost(self, error: Exception | None) -> None: ...

    @abstractmethod
    def _closed(self) -> None:
        """Called once, however the stream ends."""
