"""Scheduling of the multiplexer's outgoing data.

- Higher-priority streams go first. Streams of equal priority alternate in quanta of `QUANTUM_BYTES`.
- A stream with an exhausted window waits for credit. So does one that could send only a tiny frame (silly window
  syndrome: RFC 9293, section 3.8.6.2).
- A stream is numbered when its first frame is sent, so that the peer sees increasing numbers.
"""

from collections import deque

from swarmlet.cluster.transport.mux import frames
from swarmlet.cluster.transport.mux.frames import Buffer, StreamPriority
from swarmlet.cluster.transport.mux.stream import Stream

QUANTUM_BYTES = 64 << 10
SEND_WINDOW_BYTES_MIN = frames.PART_BYTES_MIN + frames.FRAME_COST_BYTES


class SendScheduler:
    """The priority round-robin scheduler for outgoing stream data."""

    __slots__ = ("_known", "_next_number", "_ready", "_window_bytes", "queued_bytes")

    def __init__(self, first_number: int, known: dict[int, Stream], window_bytes: int) -> None:
        """Create a scheduler. It adds each stream to `known` when sending the stream's first frame."""
        self._known = known
        self._next_number = first_number
        self._ready: dict[StreamPriority, deque[Stream]] = {urgency: deque() for urgency in StreamPriority}
        self._window_bytes = window_bytes
        self.queued_bytes = 0

    def is_stream_known_to_peer(self, number: int) -> bool:
        """Return whether this local stream number has been sent to the peer."""
        return number < self._next_number

    def put(self, stream: Stream, data: Buffer, flags: int) -> None:
        """Queue data on a stream."""
        cost_bytes = len(data) + frames.FRAME_COST_BYTES
        stream.queue.append((data, flags))
        stream.queued_bytes += cost_bytes
        self.queued_bytes += cost_bytes
        if not stream.is_scheduled:
            self._schedule(stream)

    def drop(self, stream: Stream) -> None:
        """Discard a stream's unsent data."""
        self.queued_bytes -= stream.queued_bytes
        stream.queued_bytes = 0
        stream.queue.clear()

    def add_connection_credit(self, credit_bytes: int) -> None:
        """Add credit to the connection's send window."""
        self._window_bytes += credit_bytes

    def add_stream_credit(self, stream: Stream, credit_bytes: int) -> None:
        """Add credit to a stream's send window."""
        stream.send_window_bytes += credit_bytes
        if stream.queue and not stream.is_scheduled:
            self._schedule(stream)

    def take_frames(self, size_bytes: int, leaving: list[Buffer]) -> list[Stream]:
        """Append about `size_bytes` of frames to the list, and return the streams that have finished sending."""
        ended: list[Stream] = []
        for urgency, ready in self._ready.items():
            reserved_bytes = frames.RESERVED_BYTES[urgency]
            while ready and size_bytes > 0 and self._window_bytes - reserved_bytes >= SEND_WINDOW_BYTES_MIN:
                stream = ready.popleft()
                stream.is_scheduled = False
                size_bytes -= self._send_quantum(stream, self._window_bytes - reserved_bytes, leaving)
                if stream.queue:
                    next_data, _ = stream.queue[0]
                    needed_bytes = min(len(next_data) + frames.FRAME_COST_BYTES, SEND_WINDOW_BYTES_MIN)
                    if stream.send_window_bytes >= needed_bytes:
                        self._schedule(stream)
                elif stream.has_ended_locally:
                    ended.append(stream)
        return ended

    def _schedule(self, stream: Stream) -> None:
        stream.is_scheduled = True
        self._ready[stream.urgency].append(stream)

    def _send_quantum(self, stream: Stream, window_bytes: int, output: list[Buffer]) -> int:
        """Emit one quantum of a stream's data and return the window bytes used."""
        queue = stream.queue
        used_bytes = 0
        dequeued_bytes = 0
        window_bytes = min(window_bytes, stream.send_window_bytes)

        while queue and used_bytes < QUANTUM_BYTES:
            data, flags = queue[0]
            size_bytes = len(data)
            fitting_bytes = min(window_bytes - used_bytes - frames.FRAME_COST_BYTES, frames.PAYLOAD_BYTES_MAX)
            if size_bytes <= fitting_bytes:
                queue.popleft()
                dequeued_bytes += frames.FRAME_COST_BYTES
            elif fitting_bytes < frames.PART_BYTES_MIN:
                break
            else:
                # Send the part that fits. The flags stay with the rest.
                view = memoryview(data)
                queue[0] = view[fitting_bytes:], flags
                data = view[:fitting_bytes]
                flags = 0
                size_bytes = fitting_bytes

            if not stream.number:
                flags |= self._number(stream)
            output.append(frames.HEADER.pack(frames.DATA, flags, size_bytes, stream.number))
            output.append(data)
            used_bytes += size_bytes + frames.FRAME_COST_BYTES
            dequeued_bytes += size_bytes

        stream.queued_bytes -= dequeued_bytes
        self.queued_bytes -= dequeued_bytes
        stream.send_window_bytes -= used_bytes
        self._window_bytes -= used_bytes
        return used_bytes

    def _number(self, stream: Stream) -> int:
        """Assign a stream its number and return the flags for its first frame."""
        stream.number, self._next_number = self._next_number, self._next_number + 2
        self._known[stream.number] = stream
        return frames.OPENS | stream.urgency << frames.URGENCY_SHIFT
