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
"""Maximum number of queued control frames. Only a peer that has stopped reading causes this many."""

WINDOW_ROUND_TRIPS_MIN = 3
"""If a reader consumes a whole window in fewer round trips than this, the window may limit the throughput."""

PING_AFTER_S = 10.0
PINGS_MAX = 2
"""Unanswered pings before giving up. A pure timeout would blame the peer for a local stall."""

URGENCIES = (StreamPriority.URGENT, StreamPriority.NORMAL, StreamPriority.BULK, StreamPriority.BULK)
"""Priority by the value of the two priority bits."""
URGENCY_MASK = 0b11
CONNECTION_STREAM_NUMBER = 0
"""The stream number of frames that concern the whole connection."""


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
        # The side that has dialled numbers its streams 1, 3, 5 and so on, and the other side 2, 4, 6.
        self._sender = SendScheduler(1 if has_dialled else 2, self._streams, connection_window_bytes)
        self._read_window = ReadWindow(connection_window_bytes)
        self._control_frames: list[Buffer] = [frames.encode_hello(features)]
        self._streams_max = STREAMS_MAX if is_shared else 1
        self._remote_stream_count = 0
        """The number of `_streams` that the peer opened."""
        self._last_remote_number = 0 if has_dialled else -1
        """The number of the last stream that the peer has opened.

        It starts one step of 2 before the peer's first number (2 or 1), so that it is already even or odd like them.
        """
        self._has_received_hello = False
        self._has_received_since_tick = False
        """Whether any bytes have arrived since the last keep-alive check."""
        self._owes_pong = False
        self._silent_since: float | None = None
        """Since when this side has waited for the peer without receiving anything. None before the first `tick`."""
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
        return bool(self._control_frames or self._sender.queued_bytes or self._owes_pong)

    # Sending

    def open(self, urgency: StreamPriority = StreamPriority.NORMAL) -> Stream:
        """Create a stream. The peer learns of it with its first frame."""
        return self._new_stream(urgency, is_local=True)

    def send(self, stream: Stream, data: Buffer, *, ends_message: bool = False, ends: bool = False) -> None:
        """Queue data on a stream, or discard it if the stream was reset. `data` must not be modified afterwards."""
        assert not stream.has_ended_locally, "sent after the end"
        if stream.is_closed:
            return
        stream.has_ended_locally = ends
        self._sender.put(
            stream, data, (frames.ENDS_MESSAGE if ends_message else 0) | (frames.ENDS_STREAM if ends else 0)
        )

    def end(self, stream: Stream) -> None:
        """Half-close a stream. The peer may continue to send."""
        if not stream.has_ended_locally:
            self.send(stream, b"", ends=True)

    def fail(self, stream: Stream, error_description: bytes) -> None:
        """Half-close a stream with an error, which arrives after all data sent before."""
        if not stream.has_ended_locally and not stream.is_closed:
            stream.has_ended_locally = True
            self._sender.put(
                stream, error_description[: frames.REASON_BYTES_MAX], frames.ENDS_STREAM | frames.FAILS_STREAM
            )

    def reset(self, stream: Stream, reason: ResetReason = ResetReason.CANCELLED) -> None:
        """Abort both directions of a stream and discard its unsent data."""
        if stream.is_closed:
            return
        if stream.number:
            # A stream has a number only after its first frame was sent. Before that, the peer doesn't know it.
            self._control_frames.append(encode(FrameKind.RESET, stream.number, bytes((reason,))))
        self._close(stream)

    def mark_consumed(self, stream: Stream, cost_bytes: int) -> None:
        """Let the peer send more, because the data of a `DataReceived` event is no longer buffered here."""
        if stream.is_closed:
            return  # credit was returned when it closed
        credit_bytes = stream.read_window.record_consumed(cost_bytes)
        if credit_bytes and not stream.has_ended_remotely:
            self._give_credit(stream.number, credit_bytes)
        self._release_connection_window(cost_bytes)
        if stream.has_ended_remotely:
            self._close_if_done(stream)

    def tune_window(self, stream: Stream, took_s: float, round_trip_s: float) -> None:
        """Double a stream's window if it is small for the bandwidth-delay product, as QUIC implementations do.

        `took_s` is the time in which the reader has consumed one window. A slow reader's window never grows.
        """
        if took_s >= WINDOW_ROUND_TRIPS_MIN * round_trip_s or stream.is_closed or stream.has_ended_remotely:
            return
        # Stay within the limits for one stream's window and for the growth of all windows together.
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
        output, self._control_frames = self._control_frames, []
        if self._owes_pong:
            self._owes_pong = False
            output.append(encode(FrameKind.PONG, CONNECTION_STREAM_NUMBER))
        if self._sender.queued_bytes:
            for stream in self._sender.take_frames(size_bytes, output):
                self._close_if_done(stream)
        return output

    def tick(self, now: float) -> bool:
        """Run the keep-alive, every few seconds. Return False if an awaited peer has been silent for too long."""
        has_received, self._has_received_since_tick = self._has_received_since_tick, False
        # Silence counts only while this side expects something from the peer.
        is_waiting = self.has_output or any(not stream.has_ended_remotely for stream in self._streams.values())
        if has_received or not is_waiting or self._silent_since is None:
            self._silent_since = now
            self._pings_sent = 0

        if now - self._silent_since < PING_AFTER_S:
            return True
        if self._pings_sent >= PINGS_MAX:
            return False
        self._pings_sent += 1
        self._control_frames.append(encode(FrameKind.PING, CONNECTION_STREAM_NUMBER))
        return True

    # Receiving

    def receive(self, data: bytes) -> list[Event]:
        """Process bytes from the peer and return the resulting events. Raises `ProtocolViolation`."""
        self._has_received_since_tick = True
        events: list[Event] = []
        for frame in self._reader.feed(data):
            kind = frame[0]
            if kind == frames.DATA and self._has_received_hello:
                self._on_data(frame, events)
            else:
                self._on_control(frame, events)  # this also rejects data that precedes the hello
        return events

    def _on_data(self, frame: Frame, events: list[Event]) -> None:
        """Check a DATA frame against the flow-control windows, and append its events to `events`."""
        _, flags, number, payload, is_first_part = frame
        # A large frame may be delivered in parts. The fixed per-frame cost is charged only for the first.
        cost_bytes = len(payload) + frames.FRAME_COST_BYTES if is_first_part else len(payload)
        if not self._read_window.record_received(cost_bytes):
            raise ProtocolViolation("data exceeds the connection's flow control window")

        stream = self._on_opened(number, flags) if flags & frames.OPENS_STREAM else self._find_stream(number)
        if stream is None:
            # The stream was reset or refused here. Drop the data, but return its share of the connection's window.
            self._release_connection_window(cost_bytes)
            return
        if stream.has_ended_remotely:
            raise ProtocolViolation(f"data after the end of stream {number}")
        if not stream.read_window.record_received(cost_bytes):
            raise ProtocolViolation(f"data exceeds the flow control window of stream {number}")

        # A failure's payload and an empty frame are not delivered as data, so they count as consumed at once.
        stream.has_ended_remotely = bool(flags & (frames.ENDS_STREAM | frames.FAILS_STREAM))
        is_empty_frame = not payload and not flags & frames.ENDS_MESSAGE  # an empty message must still be delivered
        if flags & frames.FAILS_STREAM or is_empty_frame:
            self.mark_consumed(stream, cost_bytes)
        else:
            events.append(DataReceived(stream, payload, bool(flags & frames.ENDS_MESSAGE), cost_bytes))
        if stream.has_ended_remotely:
            events.append(StreamEnded(stream, bytes(payload) if flags & frames.FAILS_STREAM else None))

    def _on_opened(self, number: int, flags: int) -> Stream | None:
        """Register a stream opened by the peer, or refuse it and return None."""
        # The peer's stream numbers must increase, and must be all odd or all even.
        has_peer_parity = number % 2 == self._last_remote_number % 2
        if number <= self._last_remote_number or not has_peer_parity:
            raise ProtocolViolation(f"stream {number} can't be opened after {self._last_remote_number}")
        self._last_remote_number = number
        if self._remote_stream_count >= self._streams_max:
            self._queue_control(encode(FrameKind.RESET, number, bytes((ResetReason.REFUSED,))))
            return None

        urgency = URGENCIES[(flags >> frames.URGENCY_SHIFT) & URGENCY_MASK]
        stream = self._new_stream(urgency, is_local=False)
        self._streams[number] = stream
        stream.number = number
        self._remote_stream_count += 1
        return stream

    def _on_control(self, frame: Frame, events: list[Event]) -> None:
        """Handle a frame other than DATA, and append any event to `events`. Unknown kinds are ignored."""
        kind, _, number, payload, _ = frame
        # The first frame must be a hello, and no later frame may be one.
        is_hello = kind == FrameKind.HELLO
        if is_hello and self._has_received_hello:
            raise ProtocolViolation("a second hello")
        if not is_hello and not self._has_received_hello:
            raise ProtocolViolation("the first frame is not a hello")
        match kind:
            case FrameKind.HELLO:
                self._has_received_hello = True
                events.append(HelloReceived(*frames.decode_hello(payload)))
            case FrameKind.WINDOW:
                self._on_credit(number, payload)
            case FrameKind.RESET:
                stream = self._find_stream(number)
                if stream is not None:
                    self._close(stream)
                    events.append(StreamReset(stream, _decode_reset_reason(payload)))
            case FrameKind.PING:
                # One pong answers all outstanding pings.
                self._owes_pong = True

    def _on_credit(self, number: int, payload: Buffer) -> None:
        """Apply a WINDOW frame, which allows this side to send more on one stream or on the whole connection."""
        if len(payload) != frames.CREDIT.size:
            raise ProtocolViolation("a credit frame is not four bytes long")
        credit_bytes = frames.CREDIT.unpack(payload)[0]
        if number == CONNECTION_STREAM_NUMBER:
            self._sender.add_connection_credit(credit_bytes)
        elif (stream := self._find_stream(number)) is not None:
            self._sender.add_stream_credit(stream, credit_bytes)

    # Helpers

    def _new_stream(self, urgency: StreamPriority, *, is_local: bool) -> Stream:
        return Stream(urgency, self._stream_window_bytes, ReadWindow(self._stream_window_bytes), is_local)

    def _find_stream(self, number: int) -> Stream | None:
        """Return an open stream, or None if it is closed. Raises `ProtocolViolation` if it never existed."""
        stream = self._streams.get(number)
        if stream is None:
            # One side numbers its streams with odd numbers, and the other with even ones.
            is_remote = number % 2 == self._last_remote_number % 2
            if is_remote:
                was_opened = number <= self._last_remote_number
            else:
                was_opened = self._sender.is_stream_known_to_peer(number)
            if number == CONNECTION_STREAM_NUMBER or not was_opened:
                raise ProtocolViolation(f"stream {number} was never opened")
        return stream

    def _queue_control(self, frame: bytes) -> None:
        """Queue a control frame that the peer has provoked. Raises `ProtocolViolation` if too many are unsent."""
        if len(self._control_frames) >= CONTROL_FRAMES_MAX:
            raise ProtocolViolation("the peer is not reading responses")
        self._control_frames.append(frame)

    def _release_connection_window(self, cost_bytes: int) -> None:
        """Return consumed bytes to the connection's window, and tell the peer once enough have accumulated."""
        if credit_bytes := self._read_window.record_consumed(cost_bytes):
            self._give_credit(CONNECTION_STREAM_NUMBER, credit_bytes)

    def _give_credit(self, number: int, credit_bytes: int) -> None:
        """Queue a WINDOW frame that allows the peer to send more bytes."""
        self._control_frames.append(encode(FrameKind.WINDOW, number, frames.CREDIT.pack(credit_bytes)))

    def _close_if_done(self, stream: Stream) -> None:
        """Close a stream once both sides have ended it, and all of its data has been sent and consumed."""
        is_done = stream.has_ended_locally and stream.has_ended_remotely
        if is_done and not stream.queue and not stream.read_window.unread_bytes and not stream.is_closed:
            self._close(stream)

    def _close(self, stream: Stream) -> None:
        """Forget a stream, discard its unsent data, and return its unread bytes to the connection's window."""
        stream.is_closed = True
        self._sender.drop(stream)
        if stream.read_window.unread_bytes:
            self._release_connection_window(stream.read_window.unread_bytes)
        if self._streams.pop(stream.number, None) is not None and not stream.is_local:
            self._remote_stream_count -= 1


def _decode_reset_reason(payload: Buffer) -> ResetReason:
    """Decode the reason of a RESET frame. A missing or unknown reason counts as `CANCELLED`."""
    try:
        return ResetReason(payload[0])
    except (IndexError, ValueError):
        return ResetReason.CANCELLED
