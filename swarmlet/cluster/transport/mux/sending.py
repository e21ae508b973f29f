"""What waits to leave, and in which order it does.

Rules:
- More urgent streams go first; those that are alike take turns of `TURN_BYTES`.
- Whoever has used up its window has no turn until its reader gives credit. One that could send only a sliver waits too
  (silly windows: RFC 9293, section 3.8.6.2).
- A stream gets its number with its first frame, so that numbers rise in the order in which they are seen.
"""

from collections import deque

from swarmlet.cluster.transport.mux import frames
from swarmlet.cluster.transport.mux.frames import Buffer, Urgency
from swarmlet.cluster.transport.mux.stream import Stream

TURN_BYTES = 64 << 10
SLIVER_BYTES = frames.PART_BYTES_MIN + frames.FRAME_COST_BYTES


class Sender:
    __slots__ = ("_known", "_next_number", "_turns", "_window_bytes", "queued_bytes")

    def __init__(self, first_number: int, known: dict[int, Stream], window_bytes: int) -> None:
        """`known`: the streams that the peer has seen; those whose first frame leaves are added."""
        self._known = known
        self._next_number = first_number
        self._turns: dict[Urgency, deque[Stream]] = {urgency: deque() for urgency in Urgency}
        self._window_bytes = window_bytes
        self.queued_bytes = 0

    def has_seen(self, number: int) -> bool:
        """Whether the peer may speak of this one of our streams."""
        return number < self._next_number

    def put(self, stream: Stream, data: Buffer, flags: int) -> None:
        cost_bytes = len(data) + frames.FRAME_COST_BYTES
        stream.queue.append((data, flags))
        stream.queued_bytes += cost_bytes
        self.queued_bytes += cost_bytes
        if not stream.has_turn:
            self._give_turn(stream)

    def drop(self, stream: Stream) -> None:
        """Forget what has not left."""
        self.queued_bytes -= stream.queued_bytes
        stream.queued_bytes = 0
        stream.queue.clear()

    def grow(self, credit_bytes: int) -> None:
        """The peer has room for so much more on the connection."""
        self._window_bytes += credit_bytes

    def grow_stream(self, stream: Stream, credit_bytes: int) -> None:
        stream.send_window_bytes += credit_bytes
        if stream.queue and not stream.has_turn:
            self._give_turn(stream)

    def take(self, size_bytes: int, leaving: list[Buffer]) -> list[Stream]:
        """Add about `size_bytes` of frames to `leaving`. Returns the streams that have nothing more to send, ever."""
        ended: list[Stream] = []
        for urgency, turns in self._turns.items():
            reserved_bytes = frames.RESERVED_BYTES[urgency]
            while turns and size_bytes > 0 and self._window_bytes - reserved_bytes >= SLIVER_BYTES:
                stream = turns.popleft()
                stream.has_turn = False
                size_bytes -= self._take_turn(stream, self._window_bytes - reserved_bytes, leaving)
                if stream.queue:
                    if stream.send_window_bytes >= min(len(stream.queue[0][0]) + frames.FRAME_COST_BYTES, SLIVER_BYTES):
                        self._give_turn(stream)
                elif stream.has_ended_here:
                    ended.append(stream)
        return ended

    def _give_turn(self, stream: Stream) -> None:
        stream.has_turn = True
        self._turns[stream.urgency].append(stream)

    def _take_turn(self, stream: Stream, room_bytes: int, leaving: list[Buffer]) -> int:
        """How much of the windows it used."""
        queue, used_bytes, done_bytes = stream.queue, 0, 0
        room_bytes = min(room_bytes, stream.send_window_bytes)
        while queue and used_bytes < TURN_BYTES:
            data, flags = queue[0]
            size_bytes = len(data)
            fitting_bytes = min(room_bytes - used_bytes - frames.FRAME_COST_BYTES, frames.PAYLOAD_BYTES_MAX)
            if size_bytes <= fitting_bytes:
                queue.popleft()
                done_bytes += frames.FRAME_COST_BYTES
            elif fitting_bytes < frames.PART_BYTES_MIN:
                break
            else:
                view = memoryview(data)
                queue[0] = view[fitting_bytes:], flags
                data, flags, size_bytes = view[:fitting_bytes], 0, fitting_bytes
            if not stream.number:
                flags |= self._number(stream)
            leaving.append(frames.HEADER.pack(frames.DATA, flags, size_bytes, stream.number))
            leaving.append(data)
            used_bytes += size_bytes + frames.FRAME_COST_BYTES
            done_bytes += size_bytes
        stream.queued_bytes -= done_bytes
        self.queued_bytes -= done_bytes
        stream.send_window_bytes -= used_bytes
        self._window_bytes -= used_bytes
        return used_bytes

    def _number(self, stream: Stream) -> int:
        """The flags of its first frame."""
        stream.number, self._next_number = self._next_number, self._next_number + 2
        self._known[stream.number] = stream
        return frames.OPENS | stream.urgency << frames.URGENCY_SHIFT
