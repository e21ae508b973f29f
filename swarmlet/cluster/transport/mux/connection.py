"""One end of a connection: all its rules, and none of its I/O.

Rules beside those of `mux`:
- Whoever consumes what arrived says so (`consumed`), or resets the stream: the peer's window waits for it.
- What still comes for a stream that was reset here is dropped, and counted (RFC 9113, sections 5.1 and 6.9).
- A peer that makes this side answer and doesn't read the answers is cut off at `ANSWERS_MAX`: pings, refused streams
  (CVE-2019-9512, CVE-2019-9514).
- While something is awaited and nothing arrives, the peer is asked whether it is there; one that answers none of
  `ASKS_MAX` questions is given up. The kernel finds lost hosts, not processes that stand still.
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
"""That the peer may have open at once."""
ANSWERS_MAX = 8192
"""Frames that wait to leave besides data; more than anybody causes who reads."""

ASK_AFTER_S = 10.0
ASKS_MAX = 2
"""Counted, since time alone would accuse others of what this process slept through itself."""

URGENCIES = (Urgency.URGENT, Urgency.NORMAL, Urgency.BULK, Urgency.BULK)
"""By the two bits that say it."""


class Connection:
    """`receive` raises `ProtocolViolation`; the connection is useless then. All else raises nothing."""

    def __init__(self, *, has_dialled: bool, is_shared: bool = True, features: frozenset[str] = frozenset()) -> None:
        """`is_shared`: streams run side by side. If not, there is one at a time, and it has no window.

        Both sides have to know that beforehand. `features`: what this side has that others may not.
        """
        self._reader = FrameReader()
        self._streams: dict[int, Stream] = {}
        """Those that both sides know, by number."""
        self._stream_window_bytes = frames.STREAM_WINDOW_BYTES if is_shared else frames.UNLIMITED_BYTES
        connection_window_bytes = frames.CONNECTION_WINDOW_BYTES if is_shared else frames.UNLIMITED_BYTES
        self._sender = Sender(1 if has_dialled else 2, self._streams, connection_window_bytes)
        self._arrived = ReadWindow(connection_window_bytes)
        self._controls: list[Buffer] = [frames.encode_hello(features)]
        self._streams_max = STREAMS_MAX if is_shared else 1
        self._theirs = 0
        """How many of `_streams` the peer opened."""
        self._their_last = 0 if has_dialled else -1
        self._has_agreed = False
        self._heard = False
        self._owes_pong = False
        self._silent_since: float | None = None
        self._asked = 0
        """How often, since then, whether the peer is there."""

    # What the connection is like.

    @property
    def queued_bytes(self) -> int:
        """What waits to leave, all streams together."""
        return self._sender.queued_bytes

    @property
    def has_output(self) -> bool:
        """Something waits to leave, though perhaps for room at the peer."""
        return bool(self._controls or self._sender.queued_bytes or self._owes_pong)

    # What this side does.

    def open(self, urgency: Urgency = Urgency.NORMAL) -> Stream:
        """The peer learns of it with the first that is sent."""
        return self._new_stream(urgency, is_ours=True)

    def send(self, stream: Stream, data: Buffer, *, ends_message: bool = False, ends: bool = False) -> None:
        """`data` must not change any more. On a stream that was reset it goes nowhere."""
        assert not stream.has_ended_here, "sent after the end"
        if stream.is_over:
            return
        stream.has_ended_here = ends
        self._sender.put(stream, data, (frames.ENDS_MESSAGE if ends_message else 0) | (frames.ENDS if ends else 0))

    def end(self, stream: Stream) -> None:
        """This side sends no more; the peer may go on."""
        if not stream.has_ended_here:
            self.send(stream, b"", ends=True)

    def fail(self, stream: Stream, why: bytes) -> None:
        """As `end`, and the peer learns that something is missing. What was sent before arrives before."""
        if not stream.has_ended_here and not stream.is_over:
            stream.has_ended_here = True
            self._sender.put(stream, why[: frames.REASON_BYTES_MAX], frames.ENDS | frames.FAILS)

    def reset(self, stream: Stream, reason: Reason = Reason.CANCELLED) -> None:
        """Both directions end now; what has not left is forgotten."""
        if stream.is_over:
            return
        if stream.number:
            self._controls.append(encode(FrameKind.RESET, stream.number, bytes((reason,))))
        self._close(stream)

    def consumed(self, stream: Stream, cost_bytes: int) -> None:
        """What `Received` told with this cost is no longer held here."""
        if stream.is_over:
            return  # given back when it ended
        credit_bytes = stream.arrived.consumed(cost_bytes)
        if credit_bytes and not stream.has_ended_there:
            self._give_credit(stream.number, credit_bytes)
        self._give_back(cost_bytes)
        if stream.has_ended_there:
            self._close_if_done(stream)

    def take(self, size_bytes: int) -> list[Buffer]:
        """About so much of what is to be written now, in this order."""
        leaving, self._controls = self._controls, []
        if self._owes_pong:
            self._owes_pong = False
            leaving.append(encode(FrameKind.PONG, 0))
        if self._sender.queued_bytes:
            for stream in self._sender.take(size_bytes, leaving):
                self._close_if_done(stream)
        return leaving

    def tick(self, now: float) -> bool:
        """Called every few seconds. False: somebody waits for the peer, and it has been silent for too long."""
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

    # What the peer does.

    def receive(self, data: bytes) -> list[Event]:
        """Raises `ProtocolViolation`."""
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
        """None: it is refused."""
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
                # One answer is enough for all that were not answered yet.
                self._owes_pong = True

    def _on_credit(self, number: int, payload: Buffer) -> None:
        if len(payload) != frames.CREDIT.size:
            raise ProtocolViolation("credit of another size than four bytes")
        credit_bytes = frames.CREDIT.unpack(payload)[0]
        if not number:
            self._sender.grow(credit_bytes)
        elif (stream := self._known(number)) is not None:
            self._sender.grow_stream(stream, credit_bytes)

    # Inside.

    def _new_stream(self, urgency: Urgency, *, is_ours: bool) -> Stream:
        return Stream(urgency, self._stream_window_bytes, ReadWindow(self._stream_window_bytes), is_ours)

    def _known(self, number: int) -> Stream | None:
        """None: it is over. Raises `ProtocolViolation` for one that never was."""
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
