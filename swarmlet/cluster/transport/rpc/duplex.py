"""A stream of messages in both directions (`_util.channel`), as either end has it; a stream of items uses one half.

Rules:
- It begins as a request for items that leaves its stream open. The first item is empty and says that the handler
  accepts. The asker sends nothing before that.
- A message keeps its room in the window until it is taken: a slow reader holds up its own stream, and fills no memory.
"""

import asyncio

from swarmlet._util.channel import Channel, alongside
from swarmlet.cluster.transport.errors import RemoteError
from swarmlet.cluster.transport.mux import Messages, MessageTooLarge, Received, Stream
from swarmlet.cluster.transport.rpc.session import Session

DUPLEX_MESSAGE_BYTES_MAX = 1 << 20


class DuplexStream:
    def __init__(self, session: Session, stream: Stream, message_bytes_max: int = DUPLEX_MESSAGE_BYTES_MAX) -> None:
        self._session, self._stream = session, stream
        self._messages = Messages(message_bytes_max)
        self._arrived = asyncio.Event()
        self._error: Exception | None = None

    async def accept(self) -> None:
        await self.send(b"")

    async def send(self, message: bytes) -> None:
        self._session.mux.send(self._stream, message, ends_message=True)
        self._session.write_out()
        await self._session.writable(self._stream)

    async def receive(self) -> bytes:
        """After the last message it raises what `end` was given."""
        while not self._messages:
            if self._error is not None:
                raise self._error
            self._arrived.clear()
            await self._arrived.wait()
        message, cost_bytes = self._messages.take()
        self._consumed(cost_bytes)
        return message

    async def join(self, near: Channel) -> None:
        """The asker's side: passes messages between its channel and the peer's handler until that returns."""
        try:
            await self.receive()
            await near.accept()
            await alongside(_pass_on(self, near), _pass_on(near, self))
        except StopAsyncIteration:
            return

    def add(self, received: Received) -> None:
        try:
            self._consumed(self._messages.add(received))
        except MessageTooLarge as error:
            self.end(RemoteError(type(error).__name__, str(error)))
        self._arrived.set()

    def end(self, error: Exception) -> None:
        """`StopAsyncIteration` for the regular end."""
        self._error = self._error or error
        self._arrived.set()

    def _consumed(self, cost_bytes: int) -> None:
        self._session.mux.consumed(self._stream, cost_bytes)
        if self._session.mux.has_output:
            self._session.write_out()


async def _pass_on(source: Channel, sink: Channel) -> None:
    while True:
        await sink.send(await source.receive())
