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
"""How much a stream may send in one turn, before the next stream of the same priority."""
SEND_WINDOW_BYTES_MIN = frames.PART_BYTES_MIN + frames.FRAME_COST_BYTES
"""A stream waits for more flow-control credit rather than split its data into frames smaller than this."""


class SendScheduler:
    """The priority round-robin scheduler for outgoing stream data."""

    __slots__ = ("_next_number", "_open_streams", "_ready", "_window_bytes", "queued_bytes")

    def __init__(self, first_number: int, open_streams: dict[int, Stream], window_bytes: int) -> None:
        """Create a scheduler. It adds each stream to `open_streams` when sending the stream's first frame."""
        self._open_streams = open_streams
        self._next_number = first_number
        self._ready: dict[StreamPriority, deque[Stream]] = {urgency: deque() for urgency in StreamPriority}
        """The streams that have data to send, as one round-robin queue per priority, the highest first."""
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

    def take_frames(self, size_bytes: int, output: list[Buffer]) -> list[Stream]:
        """Append about `size_bytes` of frames to the list, and return the streams that have finished sending."""
        finished_streams: list[Stream] = []
        for urgency, ready in self._ready.items():
            # Each priority leaves a part of the connection's flow-control window to the higher priorities.
            reserved_bytes = frames.RESERVED_BYTES[urgency]
            while ready and size_bytes > 0 and self._window_bytes - reserved_bytes >= SEND_WINDOW_BYTES_MIN:
                stream = ready.popleft()
                stream.is_scheduled = False
                size_bytes -= self._send_quantum(stream, self._window_bytes - reserved_bytes, output)
                if stream.queue:
                    # Give the stream another turn if its window allows. Otherwise new credit schedules it again.
                    next_data, _ = stream.queue[0]
                    needed_bytes = min(len(next_data) + frames.FRAME_COST_BYTES, SEND_WINDOW_BYTES_MIN)
                    if stream.send_window_bytes >= needed_bytes:
                        self._schedule(stream)
                elif stream.has_ended_locally:
                    finished_streams.append(stream)
        return finished_streams

    def _schedule(self, stream: Stream) -> None:
        stream.is_scheduled = True
        self._ready[stream.urgency].append(stream)

    def _send_quantum(self, stream: Stream, window_bytes: int, output: list[Buffer]) -> int:
        """Append one turn's frames of a stream to `output`, and return how many bytes of the window they use."""
        queue = stream.queue
        # `used_bytes` counts against the peer's window, with an overhead for each frame. `dequeued_bytes` counts
        # against the queue, with one overhead for each chunk. They differ if a chunk is split into several frames.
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
                # Send the part that fits. The end-of-message and end-of-stream flags stay with the remainder.
                view = memoryview(data)
                queue[0] = view[fitting_bytes:], flags
                data = view[:fitting_bytes]
                flags = 0
                size_bytes = fitting_bytes

            if not stream.number:  # this is the stream's first frame
                flags |= self._assign_number(stream)
            output.append(frames.HEADER.pack(frames.DATA, flags, size_bytes, stream.number))
            output.append(data)
            used_bytes += size_bytes + frames.FRAME_COST_BYTES
            dequeued_bytes += size_bytes

        stream.queued_bytes -= dequeued_bytes
        self.queued_bytes -= dequeued_bytes
        stream.send_window_bytes -= used_bytes
        self._window_bytes -= used_bytes
        return used_bytes

    def _assign_number(self, stream: Stream) -> int:
        """Assign a stream its number and return the flags for its first frame."""
        stream.number = self._next_number
        self._next_number += 2  # one side of the connection uses the odd numbers, and the other the even numbers
        self._open_streams[stream.number] = stream
        return frames.OPENS_STREAM | (stream.urgency << frames.URGENCY_SHIFT)
