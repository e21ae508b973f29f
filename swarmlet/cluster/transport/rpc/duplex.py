"""Bidirectional message streams (`_util.channel`) over RPC. Server streaming uses one direction of them.

- The stream starts as a streaming request that the client leaves open. An empty first item signals that the handler
  accepts, and the client sends nothing before it.
- A message holds its flow-control credit until it is read, so a slow reader blocks only its own stream and memory stays
  bounded.
"""

import asyncio
import time

from swarmlet._util.channel import Channel, copy_messages, run_with_background
from swarmlet.cluster.transport.errors import RemoteError
from swarmlet.cluster.transport.mux import DataReceived, MessageAssembler, MessageTooLarge, Stream
from swarmlet.cluster.transport.rpc.session import RpcSession

DUPLEX_MESSAGE_BYTES_MAX = 1 << 20


class DuplexStream:
    """One end of a bidirectional message stream on an RPC connection."""

    def __init__(self, session: RpcSession, stream: Stream, message_bytes_max: int = DUPLEX_MESSAGE_BYTES_MAX) -> None:
        self._session = session
        self._stream = stream
        self._messages = MessageAssembler(message_bytes_max)
        self._arrived = asyncio.Event()
        self._error: Exception | None = None
        self._consumed_bytes = 0
        """How much has been read since the window was last tuned."""
        self._tuned_at = time.monotonic()

    async def accept(self) -> None:
        """Tell the client that the handler accepts the stream."""
        await self.send(b"")

    async def send(self, message: bytes) -> None:
        """Send a message, waiting while the stream's backlog is large."""
        self._session.mux.send(self._stream, message, ends_message=True)
        self._session.flush_output()
        await self._session.wait_writable(self._stream)

    async def receive(self) -> bytes:
        """Return the next message. After the last one, raise the error that was passed to `end`."""
        while not self._messages:
            if self._error is not None:
                raise self._error
            self._arrived.clear()
            await self._arrived.wait()
        message, cost_bytes = self._messages.pop_message()
        self._mark_consumed(cost_bytes)
        return message

    async def bridge(self, local_channel: Channel) -> None:
        """Forward messages between the client's channel and the peer's handler until the handler returns."""
        try:
            await self.receive()  # the empty first message says that the peer's handler accepts the stream
            await local_channel.accept()
            await run_with_background(copy_messages(self, local_channel), copy_messages(local_channel, self))
        except StopAsyncIteration:
            return

    def add(self, received: DataReceived) -> None:
        """Buffer data received from the multiplexer."""
        try:
            # The parts of the next message count as read on arrival, so that the peer can send the rest of it.
            credit_bytes = self._messages.add(received)
            self._mark_consumed(credit_bytes)
        except MessageTooLarge as error:
            self.end(RemoteError(type(error).__name__, str(error)))
        self._arrived.set()

    def end(self, error: Exception) -> None:
        """End the incoming direction with an error, or with `StopAsyncIteration` for a normal end."""
        self._error = self._error or error
        self._arrived.set()

    def _mark_consumed(self, cost_bytes: int) -> None:
        """Let the peer send more after data was read, and enlarge the flow-control window if the reader is fast."""
        self._session.mux.mark_consumed(self._stream, cost_bytes)
        self._consumed_bytes += cost_bytes
        if self._consumed_bytes >= self._stream.read_window.size_bytes and self._session.is_open:
            now = time.monotonic()
            self._session.mux.tune_window(self._stream, now - self._tuned_at, self._session.round_trip_s)
            self._consumed_bytes = 0
            self._tuned_at = now
        if self._session.mux.has_output:
            self._session.flush_output()
