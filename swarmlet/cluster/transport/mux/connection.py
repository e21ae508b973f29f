"""The protocol state machine for one end of a multiplexed connection, without I/O.

In addition to the rules in `mux`:

- The receiver must report data as `mark_consumed` or reset the stream, or else the peer's window stays closed.
- Data for a locally reset stream is dropped but counts toward flow control (RFC 9113, sections 5.1 and 6.9).
- A peer that provokes responses (pings, refused streams) without reading them is disconnected at `CONTROL_FRAMES_MAX`
  (CVE-2019-9512, CVE-2019-9514).
- A silent peer is pinged while a response is awaited, and given up after `PINGS_MAX` pings. TCP keepalive detects
  failed hosts but not stalled processes.
"""

from swarmlet.cluster.transport.mux import frames
from swarmlet.cluster.transport.mux.frames import (
    Buffer,
    Frame,
    FrameKind,
    FrameReader,
    ProtocolViolation,
    ResetReason,
    StreamPriority,
    encode,
)
from swarmlet.cluster.transport.mux.sending import SendScheduler
from swarmlet.cluster.transport.mux.stream import (
    DataReceived,
    Event,
    HelloReceived,
    ReadWindow,
    Stream,
    StreamEnded,
    StreamReset,
)

STREAMS_MAX = 1024
"""Maximum number of streams that the peer may have open."""
CONTROL_FRAMES_MAX = 8192
"""Maximum number of queued control frames; more than a peer that reads ever causes."""

WINDOW_ROUND_TRIPS_MIN = 3
"""A window that is consumed in fewer round trips than this may be what limits its stream."""

PING_AFTER_S = 10.0
PINGS_MAX = 2
"""Unanswered pings before giving up. A pure timeout would blame the peer for a local stall."""

URGENCIES = (StreamPriority.URGENT, StreamPriority.NORMAL, StreamPriority.BULK, StreamPriority.BULK)
"""Priority by the value of the two priority bits."""


class Connection:
    """One end of a multiplexed connection. Only `receive` raises, and the connection is unusable afterwards."""

    def __init__(self, *, has_dialled: bool, is_shared: bool = True, features: frozenset[str] = frozenset()) -> None:
        """Create an endpoint and queue its hello.

        With `is_shared`, streams run concurrently; otherwise there is one at a time, without flow control. Both sides
        must agree on this beforehand. `features` are the optional capabilities to announce.
        """
        self._reader = FrameReader()
        self._streams: dict[int, Stream] = {}
        """The streams known to both sides, by number."""
        self._stream_window_bytes = frames.STREAM_WINDOW_BYTES if is_shared else frames.UNLIMITED_BYTES
        connection_window_bytes = frames.CONNECTION_WINDOW_BYTES if is_shared else frames.UNLIMITED_BYTES
        self._sender = SendScheduler(1 if has_dialled else 2, self._streams, connection_window_bytes)
        self._read_window = ReadWindow(connection_window_bytes)
        self._controls: list[Buffer] = [frames.encode_hello(features)]
        self._streams_max = STREAMS_MAX if is_shared else 1
        self._remote_stream_count = 0
        """The number of `_streams` that the peer opened."""
        self._last_remote_number = 0 if has_dialled else -1
        self._has_hello = False
        self._heard = False
        self._owes_pong = False
        self._silent_since: float | None = None
        self._pings_sent = 0
        """Pings sent since the peer fell silent."""

    # State

    @property
    def queued_bytes(self) -> int:
        """The number of bytes waiting to be sent on all streams."""
        return self._sender.queued_bytes

    @property
    def has_output(self) -> bool:
        """Whether anything is waiting to be sent, even if flow control blocks it."""
        return bool(self._controls or self._sender.queued_bytes or self._owes_pong)

    # Sending

    def open(self, urgency: StreamPriority = StreamPriority.NORMAL) -> Stream:
        """Create a stream. The peer learns of it with its first frame."""
        return self._new_stream(urgency, is_ours=True)

    def send(self, stream: Stream, data: Buffer, *, ends_message: bool = False, ends: bool = False) -> None:
        """Queue data on a stream, or discard it if the stream was reset. `data` must not be modified afterwards."""
        assert not stream.has_ended_locally, "sent after the end"
        if stream.is_closed:
            return
        stream.has_ended_locally = ends
        self._sender.put(stream, data, (frames.ENDS_MESSAGE if ends_message else 0) | (frames.ENDS if ends else 0))

    def end(self, stream: Stream) -> None:
        """Half-close a stream. The peer may continue to send."""
        if not stream.has_ended_locally:
            self.send(stream, b"", ends=True)

    def fail(self, stream: Stream, why: bytes) -> None:
        """Half-close a stream with an error, which arrives after all data sent before."""
        if not stream.has_ended_locally and not stream.is_closed:
            stream.has_ended_locally = True
            self._sender.put(stream, why[: frames.REASON_BYTES_MAX], frames.ENDS | frames.FAILS)

    def reset(self, stream: Stream, reason: ResetReason = ResetReason.CANCELLED) -> None:
        """Abort both directions of a stream and discard its unsent data."""
        if stream.is_closed:
            return
        if stream.number:
            self._controls.append(encode(FrameKind.RESET, stream.number, bytes((reason,))))
        self._close(stream)

    def mark_consumed(self, stream: Stream, cost_bytes: int) -> None:
        """Return flow-control credit for a `DataReceived` event whose data is no longer buffered."""
        if stream.is_closed:
            return  # credit was returned when it closed
        credit_bytes = stream.read_window.record_consumed(cost_bytes)
        if credit_bytes and not stream.has_ended_remotely:
            self._give_credit(stream.number, credit_bytes)
        self._release_window(cost_bytes)
        if stream.has_ended_remotely:
            self._close_if_done(stream)

    def tune_window(self, stream: Stream, took_s: float, round_trip_s: float) -> None:
        """Double a stream's window if it is small for the bandwidth-delay product, as QUIC implementations do.

        `took_s` is the time in which the reader has consumed one window. A slow reader thus never gets more.
        """
        if took_s >= WINDOW_ROUND_TRIPS_MIN * round_trip_s or stream.is_closed or stream.has_ended_remotely:
            return
        size_bytes = stream.read_window.size_bytes
        grown_bytes = sum(other.read_window.size_bytes - self._stream_window_bytes for other in self._streams.values())
        extra_bytes = min(
            size_bytes, frames.STREAM_WINDOW_BYTES_MAX - size_bytes, frames.WINDOW_GROWTH_BYTES_MAX - grown_bytes
        )
        if extra_bytes > 0:
            stream.read_window.grow(extra_bytes)
            self._give_credit(stream.number, extra_bytes)

    def take_outgoing_frames(self, size_bytes: int) -> list[Buffer]:
        """Return roughly `size_bytes` of frames to write to the socket, in order."""
        output, self._controls = self._controls, []
        if self._owes_pong:
            self._owes_pong = False
            output.append(encode(FrameKind.PONG, 0))
        if self._sender.queued_bytes:
            for stream in self._sender.take_frames(size_bytes, output):
                self._close_if_done(stream)
        return output

    def tick(self, now: float) -> bool:
        """Run the keep-alive, every few seconds. Return False if an awaited peer has been silent for too long."""
        heard, self._heard = self._heard, False
        is_waiting = self.has_output or any(not stream.has_ended_remotely for stream in self._streams.values())
        if heard or not is_waiting or self._silent_since is None:
            self._silent_since = now
            self._pings_sent = 0

        if now - self._silent_since < PING_AFTER_S:
            return True
        if self._pings_sent >= PINGS_MAX:
            return False
        self._pings_sent += 1
        self._controls.append(encode(FrameKind.PING, 0))
        return True

    # Receiving

    def receive(self, data: bytes) -> list[Event]:
        """Process bytes from the peer and return the resulting events. Raises `ProtocolViolation`."""
        self._heard = True
        events: list[Event] = []
        for frame in self._reader.feed(data):
            if frame[0] == frames.DATA and self._has_hello:
                self._on_data(frame, events)
            else:
                self._on_control(frame, events)
        return events

    def _on_data(self, frame: Frame, events: list[Event]) -> None:
        _, flags, number, payload, is_first_part = frame
        cost_bytes = len(payload) + frames.FRAME_COST_BYTES if is_first_part else len(payload)
        if not self._read_window.record_received(cost_bytes):
            raise ProtocolViolation("data exceeds the connection's flow control window")

        stream = self._on_opened(number, flags) if flags & frames.OPENS else self._find_stream(number)
        if stream is None:
            self._release_window(cost_bytes)
            return
        if stream.has_ended_remotely:
            raise ProtocolViolation(f"data after the end of stream {number}")
        if not stream.read_window.record_received(cost_bytes):
            raise ProtocolViolation(f"data exceeds the flow control window of stream {number}")

        # A failure's payload and an empty frame are not delivered as data, so they count as consumed at once.
        stream.has_ended_remotely = bool(flags & (frames.ENDS | frames.FAILS))
        if flags & frames.FAILS or not (payload or flags & frames.ENDS_MESSAGE):
            self.mark_consumed(stream, cost_bytes)
        else:
            events.append(DataReceived(stream, payload, bool(flags & frames.ENDS_MESSAGE), cost_bytes))
        if stream.has_ended_remotely:
            events.append(StreamEnded(stream, bytes(payload) if flags & frames.FAILS else None))

    def _on_opened(self, number: int, flags: int) -> Stream | None:
        """Register a stream opened by the peer, or refuse it and return None."""
        if number <= self._last_remote_number or (number - self._last_remote_number) % 2:
            raise ProtocolViolation(f"stream {number} can't be opened after {self._last_remote_number}")
        self._last_remote_number = number
        if self._remote_stream_count >= self._streams_max:
            self._queue_control(encode(FrameKind.RESET, number, bytes((ResetReason.REFUSED,))))
            return None

        urgency = URGENCIES[flags >> frames.URGENCY_SHIFT & 3]
        stream = self._new_stream(urgency, is_ours=False)
        self._streams[number] = stream
        stream.number = number
        self._remote_stream_count += 1
        return stream

    def _on_control(self, frame: Frame, events: list[Event]) -> None:
        kind, _, number, payload, _ = frame
        if self._has_hello == (kind == FrameKind.HELLO):
            raise ProtocolViolation("a second hello" if self._has_hello else "the first frame is not a hello")
        match kind:
            case FrameKind.HELLO:
                self._has_hello = True
                events.append(HelloReceived(*frames.decode_hello(payload)))
            case FrameKind.WINDOW:
                self._on_credit(number, payload)
            case FrameKind.RESET:
                stream = self._find_stream(number)
                if stream is not None:
                    self._close(stream)
                    events.append(StreamReset(stream, _reason(payload)))
            case FrameKind.PING:
                # One pong answers all outstanding pings.
                self._owes_pong = True

    def _on_credit(self, number: int, payload: Buffer) -> None:
        if len(payload) != frames.CREDIT.size:
            raise ProtocolViolation("a credit frame is not four bytes long")
        credit_bytes = frames.CREDIT.unpack(payload)[0]
        if not number:
            self._sender.add_connection_credit(credit_bytes)
        elif (stream := self._find_stream(number)) is not None:
            self._sender.add_stream_credit(stream, credit_bytes)

    # Helpers

    def _new_stream(self, urgency: StreamPriority, *, is_ours: bool) -> Stream:
        return Stream(urgency, self._stream_window_bytes, ReadWindow(self._stream_window_bytes), is_ours)

    def _find_stream(self, number: int) -> Stream | None:
        """Return an open stream, or None if it is closed. Raises `ProtocolViolation` if it never existed."""
        stream = self._streams.get(number)
        if stream is None:
            # One side numbers its streams with odd numbers, and the other with even ones.
            is_theirs = not (number - self._last_remote_number) % 2
            if is_theirs:
                was_opened = number <= self._last_remote_number
            else:
                was_opened = self._sender.is_stream_known_to_peer(number)
            if not number or not was_opened:
                raise ProtocolViolation(f"stream {number} was never opened")
        return stream

    def _queue_control(self, frame: bytes) -> None:
        if len(self._controls) >= CONTROL_FRAMES_MAX:
            raise ProtocolViolation("the peer is not reading responses")
        self._controls.append(frame)

    def _release_window(self, cost_bytes: int) -> None:
        if credit_bytes := self._read_window.record_consumed(cost_bytes):
            self._give_credit(0, credit_bytes)

    def _give_credit(self, number: int, credit_bytes: int) -> None:
        self._controls.append(encode(FrameKind.WINDOW, number, frames.CREDIT.pack(credit_bytes)))

    def _close_if_done(self, stream: Stream) -> None:
        is_done = stream.has_ended_locally and stream.has_ended_remotely
        if is_done and not stream.queue and not stream.read_window.unread_bytes and not stream.is_closed:
            self._close(stream)

    def _close(self, stream: Stream) -> None:
        stream.is_closed = True
        self._sender.drop(stream)
        if stream.read_window.unread_bytes:
            self._release_window(stream.read_window.unread_bytes)
        if self._streams.pop(stream.number, None) is not None and not stream.is_local:
            self._remote_stream_count -= 1


def _reason(payload: Buffer) -> ResetReason:
    try:
        return ResetReason(payload[0])
    except (IndexError, ValueError):
        return ResetReason.CANCELLED
