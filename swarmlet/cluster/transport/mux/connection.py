"""The protocol state machine for one end of a multiplexed connection, without I/O.

In addition to the rules in `mux`:

- The receiver must report data as `consumed` or reset the stream, or else the peer's window stays closed.
- Data for a locally reset stream is dropped but counts toward flow control (RFC 9113, sections 5.1 and 6.9).
- A peer that provokes responses (pings, refused streams) without reading them is disconnected at `ANSWERS_MAX`
  (CVE-2019-9512, CVE-2019-9514).
- A silent peer is pinged while a response is awaited, and given up after `ASKS_MAX` pings. TCP keepalive detects failed
  hosts but not stalled processes.
"""

from swarmlet.cluster.transport.mux import frames
from swarmlet.cluster.transport.mux.frames import (
    Buffer,
    Frame,
    FrameKind,
    FrameReader,
    ProtocolViolation,
    Reason,
    Urgency,
    encode,
)
from swarmlet.cluster.transport.mux.sending import Sender
from swarmlet.cluster.transport.mux.stream import Agreed, Ended, Event, ReadWindow, Received, Reset, Stream

STREAMS_MAX = 1024
"""Maximum number of streams that the peer may have open."""
ANSWERS_MAX = 8192
"""Maximum number of queued control frames; more than a peer that reads ever causes."""

ASK_AFTER_S = 10.0
ASKS_MAX = 2
"""Unanswered pings before giving up. A pure timeout would blame the peer for a local stall."""

URGENCIES = (Urgency.URGENT, Urgency.NORMAL, Urgency.BULK, Urgency.BULK)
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
        self._sender = Sender(1 if has_dialled else 2, self._streams, connection_window_bytes)
        self._arrived = ReadWindow(connection_window_bytes)
        self._controls: list[Buffer] = [frames.encode_hello(features)]
        self._streams_max = STREAMS_MAX if is_shared else 1
        self._theirs = 0
        """The number of `_streams` that the peer opened."""
        self._their_last = 0 if has_dialled else -1
        self._has_agreed = False
        self._heard = False
        self._owes_pong = False
        self._silent_since: float | None = None
        self._asked = 0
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

    def open(self, urgency: Urgency = Urgency.NORMAL) -> Stream:
        """Create a stream. The peer learns of it with its first frame."""
        return self._new_stream(urgency, is_ours=True)

    def send(self, stream: Stream, data: Buffer, *, ends_message: bool = False, ends: bool = False) -> None:
        """Queue data on a stream, or discard it if the stream was reset. `data` must not be modified afterwards."""
        assert not stream.has_ended_here, "sent after the end"
        if stream.is_over:
            return
        stream.has_ended_here = ends
        self._sender.put(stream, data, (frames.ENDS_MESSAGE if ends_message else 0) | (frames.ENDS if ends else 0))

    def end(self, stream: Stream) -> None:
        """Half-close a stream. The peer may continue to send."""
        if not stream.has_ended_here:
            self.send(stream, b"", ends=True)

    def fail(self, stream: Stream, why: bytes) -> None:
        """Half-close a stream with an error, which arrives after all data sent before."""
        if not stream.has_ended_here and not stream.is_over:
            stream.has_ended_here = True
            self._sender.put(stream, why[: frames.REASON_BYTES_MAX], frames.ENDS | frames.FAILS)

    def reset(self, stream: Stream, reason: Reason = Reason.CANCELLED) -> None:
        """Abort both directions of a stream and discard its unsent data."""
        if stream.is_over:
            return
        if stream.number:
            self._controls.append(encode(FrameKind.RESET, stream.number, bytes((reason,))))
        self._close(stream)

    def consumed(self, stream: Stream, cost_bytes: int) -> None:
        """Return flow-control credit for a `Received` event whose data is no longer buffered."""
        if stream.is_over:
            return  # credit was returned when it closed
        credit_bytes = stream.arrived.consumed(cost_bytes)
        if credit_bytes and not stream.has_ended_there:
            self._give_credit(stream.number, credit_bytes)
        self._give_back(cost_bytes)
        if stream.has_ended_there:
            self._close_if_done(stream)

    def take(self, size_bytes: int) -> list[Buffer]:
        """Return roughly `size_bytes` of frames to write to the socket, in order."""
        output, self._controls = self._controls, []
        if self._owes_pong:
            self._owes_pong = False
            output.append(encode(FrameKind.PONG, 0))
        if self._sender.queued_bytes:
            for stream in self._sender.take(size_bytes, output):
                self._close_if_done(stream)
        return output

    def tick(self, now: float) -> bool:
        """Run the keep-alive, every few seconds. Return False if an awaited peer has been silent for too long."""
        heard, self._heard = self._heard, False
        is_waiting = self.has_output or any(not stream.has_ended_there for stream in self._streams.values())
        if heard or not is_waiting or self._silent_since is None:
            self._silent_since, self._asked = now, 0
        if now - self._silent_since < ASK_AFTER_S:
            return True
        if self._asked >= ASKS_MAX:
            return False
        self._asked += 1
        self._controls.append(encode(FrameKind.PING, 0))
        return True

    # Receiving

    def receive(self, data: bytes) -> list[Event]:
        """Process bytes from the peer and return the resulting events. Raises `ProtocolViolation`."""
        self._heard = True
        events: list[Event] = []
        for frame in self._reader.feed(data):
            if frame[0] == frames.DATA and self._has_agreed:
                self._on_data(frame, events)
            else:
                self._on_control(frame, events)
        return events

    def _on_data(self, frame: Frame, events: list[Event]) -> None:
        _, flags, number, payload, is_first_part = frame
        cost_bytes = len(payload) + frames.FRAME_COST_BYTES if is_first_part else len(payload)
        if not self._arrived.arrived(cost_bytes):
            raise ProtocolViolation("more data than the connection has room for")
        stream = self._on_opened(number, flags) if flags & frames.OPENS else self._known(number)
        if stream is None:
            self._give_back(cost_bytes)
            return
        if stream.has_ended_there:
            raise ProtocolViolation(f"data after the end of stream {number}")
        if not stream.arrived.arrived(cost_bytes):
            raise ProtocolViolation(f"more data than stream {number} has room for")
        stream.has_ended_there = bool(flags & (frames.ENDS | frames.FAILS))
        if flags & frames.FAILS or not (payload or flags & frames.ENDS_MESSAGE):
            self.consumed(stream, cost_bytes)
        else:
            events.append(Received(stream, payload, bool(flags & frames.ENDS_MESSAGE), cost_bytes))
        if stream.has_ended_there:
            events.append(Ended(stream, bytes(payload) if flags & frames.FAILS else None))

    def _on_opened(self, number: int, flags: int) -> Stream | None:
        """Register a stream opened by the peer, or refuse it and return None."""
        if number <= self._their_last or (number - self._their_last) % 2:
            raise ProtocolViolation(f"stream {number} can't be opened after {self._their_last}")
        self._their_last = number
        if self._theirs >= self._streams_max:
            self._answer(encode(FrameKind.RESET, number, bytes((Reason.REFUSED,))))
            return None
        stream = self._streams[number] = self._new_stream(URGENCIES[flags >> frames.URGENCY_SHIFT & 3], is_ours=False)
        stream.number = number
        self._theirs += 1
        return stream

    def _on_control(self, frame: Frame, events: list[Event]) -> None:
        kind, _, number, payload, _ = frame
        if self._has_agreed == (kind == FrameKind.HELLO):
            raise ProtocolViolation("a second hello" if self._has_agreed else "the first frame is no hello")
        match kind:
            case FrameKind.HELLO:
                self._has_agreed = True
                events.append(Agreed(*frames.decode_hello(payload)))
            case FrameKind.WINDOW:
                self._on_credit(number, payload)
            case FrameKind.RESET:
                stream = self._known(number)
                if stream is not None:
                    self._close(stream)
                    events.append(Reset(stream, _reason(payload)))
            case FrameKind.PING:
                # One pong answers all outstanding pings.
                self._owes_pong = True

    def _on_credit(self, number: int, payload: Buffer) -> None:
        if len(payload) != frames.CREDIT.size:
            raise ProtocolViolation("credit of another size than four bytes")
        credit_bytes = frames.CREDIT.unpack(payload)[0]
        if not number:
            self._sender.grow(credit_bytes)
        elif (stream := self._known(number)) is not None:
            self._sender.grow_stream(stream, credit_bytes)

    # Helpers

    def _new_stream(self, urgency: Urgency, *, is_ours: bool) -> Stream:
        return Stream(urgency, self._stream_window_bytes, ReadWindow(self._stream_window_bytes), is_ours)

    def _known(self, number: int) -> Stream | None:
        """Return an open stream, or None if it is closed. Raises `ProtocolViolation` if it never existed."""
        stream = self._streams.get(number)
        if stream is None:
            is_theirs = not (number - self._their_last) % 2
            if not number or (number > self._their_last if is_theirs else not self._sender.has_seen(number)):
                raise ProtocolViolation(f"stream {number} was never opened")
        return stream

    def _answer(self, frame: bytes) -> None:
        if len(self._controls) >= ANSWERS_MAX:
            raise ProtocolViolation("the peer reads no answers")
        self._controls.append(frame)

    def _give_back(self, cost_bytes: int) -> None:
        if credit_bytes := self._arrived.consumed(cost_bytes):
            self._give_credit(0, credit_bytes)

    def _give_credit(self, number: int, credit_bytes: int) -> None:
        self._controls.append(encode(FrameKind.WINDOW, number, frames.CREDIT.pack(credit_bytes)))

    def _close_if_done(self, stream: Stream) -> None:
        is_done = stream.has_ended_here and stream.has_ended_there
        if is_done and not stream.queue and not stream.arrived.unread_bytes and not stream.is_over:
            self._close(stream)

    def _close(self, stream: Stream) -> None:
        stream.is_over = True
        self._sender.drop(stream)
        if stream.arrived.unread_bytes:
            self._give_back(stream.arrived.unread_bytes)
        if self._streams.pop(stream.number, None) is not None and not stream.is_ours:
            self._theirs -= 1


def _reason(payload: Buffer) -> Reason:
    try:
        return Reason(payload[0])
    except (IndexError, ValueError):
        return Reason.CANCELLED
