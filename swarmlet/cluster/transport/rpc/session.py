"""Write coalescing, backpressure and message reassembly for both ends of an RPC connection.

- All output of one loop iteration is sent in one write. The transport gets `TRANSPORT_BUFFER_BYTES` at a time; the rest
  stays in the multiplexer, where urgent data can overtake it.
- Droppable messages are dropped above `BACKLOG_BYTES_MAX`. Bulk senders wait for their own stream (`wait_writable`).
"""

import asyncio

from swarmlet.cluster.transport.mux import DataReceived, MessageAssembler, MessageTooLarge, Stream
from swarmlet.cluster.transport.protocol import MuxProtocol
from swarmlet.cluster.transport.rpc.requests import REQUEST_BYTES_MAX
from swarmlet.cluster.transport.sockets import limit_unsent_bytes, smoothed_round_trip_s

BACKLOG_BYTES_MAX = 32 << 20
"""Four maximum-size messages, so that a snapshot chunk never displaces heartbeats."""
TRANSPORT_BUFFER_BYTES = 256 << 10

# A distant or congested link drains slowly, so its buffers are smaller. On a fast link that would only cost CPU.
SLOW_ROUND_TRIP_S = 0.005
SLOW_BUFFER_BYTES = 64 << 10

STREAM_BACKLOG_BYTES = 64 << 10
"""Backlog above which a stream's sender waits."""
ARRIVING_BYTES_MAX = 64 << 20
"""Limit on the total size of all partly received requests and responses on one connection."""


class RpcSession(MuxProtocol):
    """Base protocol of the RPC client and server. Data sent after the connection is lost is discarded."""

    def __init__(self, *, has_dialled: bool) -> None:
        super().__init__(has_dialled=has_dialled)
        self._is_flush_scheduled = False
        self._is_full = False
        """Whether the transport's write buffer is full, so that output stays in the multiplexer."""
        self._buffer_bytes = TRANSPORT_BUFFER_BYTES
        self._blocked_senders: dict[Stream, asyncio.Event] = {}
        """The event that wakes each sender which waits for its stream's backlog to shrink."""
        self._partial_messages: dict[Stream, MessageAssembler] = {}
        """The partly received message of each stream."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Set the write buffer limit and send the queued output."""
        super().connection_made(transport)
        assert self.wire is not None
        self.wire.set_write_buffer_limits(high=self._buffer_bytes)
        self._shrink_buffers_if_slow()
        self.flush_output()

    def connection_lost(self, exc: Exception | None) -> None:
        """Wake all senders that are blocked by backpressure."""
        super().connection_lost(exc)
        for has_room in self._blocked_senders.values():
            has_room.set()

    @property
    def has_capacity(self) -> bool:
        """Whether the send backlog is small enough to accept droppable messages."""
        return self.mux.queued_bytes < BACKLOG_BYTES_MAX

    @property
    def round_trip_s(self) -> float:
        """The current round-trip time of the open connection."""
        assert self.wire is not None
        return smoothed_round_trip_s(self.wire.get_extra_info("socket"))

    def assemble_message(self, received: DataReceived) -> bytes | None:
        """Add received data and return the message that it completes, if any. Raises `MessageTooLarge`."""
        stream = received.stream
        assembler = self._partial_messages.get(stream)
        if assembler is None:
            if received.ends_message:  # the whole message arrived in one piece
                self.mux.mark_consumed(stream, received.cost_bytes)
                return bytes(received.data)

            # This is the first part of a longer message. Also drop the partial messages of closed streams.
            self._partial_messages = {
                other: parts for other, parts in self._partial_messages.items() if not other.is_closed
            }
            assembler = MessageAssembler(REQUEST_BYTES_MAX)
            self._partial_messages[stream] = assembler

        # The assembler releases flow-control credit in two steps: as parts arrive, and when the message is taken.
        cost_bytes = assembler.add(received)
        message = None
        has_complete_message = len(assembler) > 0
        if has_complete_message:
            message, rest_bytes = assembler.pop_message()
            cost_bytes += rest_bytes
            del self._partial_messages[stream]
        elif sum(parts.arriving_bytes for parts in self._partial_messages.values()) > ARRIVING_BYTES_MAX:
            raise MessageTooLarge(ARRIVING_BYTES_MAX)
        self.mux.mark_consumed(stream, cost_bytes)
        return message

    def flush_output(self) -> None:
        """Schedule a write of the multiplexer's output at the end of this loop iteration."""
        if not self._is_flush_scheduled and not self._is_full:
            self._is_flush_scheduled = True
            asyncio.get_running_loop().call_soon(self._flush)

    def _flush(self) -> None:
        """Write frames until the transport's buffer is full, and wake the senders whose backlog is now small."""
        self._is_flush_scheduled = False
        while self.wire is not None and not self._is_full and not self.wire.is_closing():
            output = self.mux.take_outgoing_frames(self._buffer_bytes)
            if not output:
                break
            # If this fills the transport's buffer, it calls `pause_writing`, which sets `_is_full`.
            self.wire.write(b"".join(output))
        for stream, has_room in self._blocked_senders.items():
            if stream.queued_bytes <= STREAM_BACKLOG_BYTES or stream.is_closed:
                has_room.set()

    async def wait_writable(self, stream: Stream) -> None:
        """Wait until the stream's backlog is small, or the stream or connection is closed."""
        if stream.queued_bytes <= STREAM_BACKLOG_BYTES or self.wire is None:
            return
        has_room = asyncio.Event()
        self._blocked_senders[stream] = has_room
        try:
            await has_room.wait()
        finally:
            del self._blocked_senders[stream]

    def pause_writing(self) -> None:
        """Stop writing while the transport's buffer is full."""
        self._is_full = True
        self._shrink_buffers_if_slow()

    def _shrink_buffers_if_slow(self) -> None:
        """On a slow link, shrink the transport's and the kernel's send buffers.

        An urgent message can overtake data that is still in the multiplexer, but not data in those buffers.
        """
        if self.wire is None or self.wire.is_closing():
            return
        if self._buffer_bytes != SLOW_BUFFER_BYTES and self.round_trip_s >= SLOW_ROUND_TRIP_S:
            self._buffer_bytes = SLOW_BUFFER_BYTES
            self.wire.set_write_buffer_limits(high=SLOW_BUFFER_BYTES)
        if self._buffer_bytes == SLOW_BUFFER_BYTES:
            limit_unsent_bytes(self.wire.get_extra_info("socket"), SLOW_BUFFER_BYTES)

    def resume_writing(self) -> None:
        """Resume writing once the transport's buffer has drained."""
        self._is_full = False
        self._flush()
