"""A connection for calls, as both of its ends have it: what is to leave goes out once a turn.

Rules:
- All that one turn of the event loop has to say leaves in one write. While the transport is full it stays in the
  multiplexer, where what is urgent overtakes the rest; so the transport gets `TRANSPORT_BUFFER_BYTES` at a time.
- What may be dropped is dropped above `BACKLOG_BYTES_MAX`. Whoever sends much waits for its own stream (`writable`).
"""

import asyncio

from swarmlet.cluster.transport.mux import Messages, MessageTooLarge, Received, Stream
from swarmlet.cluster.transport.protocol import MuxProtocol
from swarmlet.cluster.transport.rpc.requests import REQUEST_BYTES_MAX

BACKLOG_BYTES_MAX = 32 << 20
"""Four messages of the largest size: a snapshot's chunk never pushes heartbeats out."""
TRANSPORT_BUFFER_BYTES = 256 << 10
STREAM_BACKLOG_BYTES = 64 << 10
"""Above this a stream's sender waits."""
ARRIVING_BYTES_MAX = 64 << 20
"""Messages that are not whole yet, of all streams whose messages are taken at once."""


class Session(MuxProtocol):
    """What is sent after the connection was lost goes nowhere."""

    def __init__(self, *, has_dialled: bool) -> None:
        super().__init__(has_dialled=has_dialled)
        self._is_scheduled = False
        self._is_full = False
        self._waiting: dict[Stream, asyncio.Event] = {}
        self._arriving: dict[Stream, Messages] = {}

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        assert self.wire is not None
        self.wire.set_write_buffer_limits(high=TRANSPORT_BUFFER_BYTES)
        self.write_out()

    def connection_lost(self, exc: Exception | None) -> None:
        """Nobody waits for it any longer."""
        super().connection_lost(exc)
        for has_room in self._waiting.values():
            has_room.set()

    @property
    def has_room(self) -> bool:
        """For what may as well be dropped."""
        return self.mux.queued_bytes < BACKLOG_BYTES_MAX

    def whole(self, received: Received) -> bytes | None:
        """The message that this completes, for those who take each at once. Raises `MessageTooLarge`."""
        stream = received.stream
        messages = self._arriving.get(stream)
        if messages is None:
            if received.ends_message:
                self.mux.consumed(stream, received.cost_bytes)
                return bytes(received.data)
            self._arriving = {known: parts for known, parts in self._arriving.items() if not known.is_over}
            messages = self._arriving[stream] = Messages(REQUEST_BYTES_MAX)
        cost_bytes, message = messages.add(received), None
        if messages:
            message, rest_bytes = messages.take()
            cost_bytes += rest_bytes
            del self._arriving[stream]
        elif sum(each.arriving_bytes for each in self._arriving.values()) > ARRIVING_BYTES_MAX:
            raise MessageTooLarge(ARRIVING_BYTES_MAX)
        self.mux.consumed(stream, cost_bytes)
        return message

    def write_out(self) -> None:
        """To be called after whatever makes the multiplexer say something: it leaves at the end of this turn."""
        if not self._is_scheduled and not self._is_full:
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._flush)

    def _flush(self) -> None:
        self._is_scheduled = False
        while self.wire is not None and not self._is_full and not self.wire.is_closing():
            leaving = self.mux.take(TRANSPORT_BUFFER_BYTES)
            if not leaving:
                break
            self.wire.write(b"".join(leaving))
        for stream, has_room in self._waiting.items():
            if stream.queued_bytes <= STREAM_BACKLOG_BYTES or stream.is_over:
                has_room.set()

    async def writable(self, stream: Stream) -> None:
        """Returns once the stream's backlog is small, or the stream or the connection is gone."""
        if stream.queued_bytes <= STREAM_BACKLOG_BYTES or self.wire is None:
            return
        has_room = self._waiting[stream] = asyncio.Event()
        try:
            await has_room.wait()
        finally:
            del self._waiting[stream]

    def pause_writing(self) -> None:
        self._is_full = True

    def resume_writing(self) -> None:
        self._is_full = False
        self._flush()
