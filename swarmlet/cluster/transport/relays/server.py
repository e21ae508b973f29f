"""An accepted connection that carries relays, one after the other.

Rules: while the handler decides about one, nothing is read; the handler has a deadline of its own. Between two relays a
connection may idle for `IDLE_S`, longer than the asking side keeps it.
"""

import asyncio
from collections.abc import Callable

from swarmlet._util.task_scope import TaskScope
from swarmlet.cluster.transport.errors import RemoteError
from swarmlet.cluster.transport.mux import ProtocolViolation, Received, Stream
from swarmlet.cluster.transport.relays.stream import RelayCarrier
from swarmlet.cluster.transport.rpc.handlers import Handlers, as_remote_error
from swarmlet.cluster.transport.rpc.requests import Form, decode_request, encode_refusal
from swarmlet.model.ids import NodeId

IDLE_S = 45.0


class RelayAnswerer(RelayCarrier):
    """Takes over an accepted connection."""

    def __init__(
        self,
        peer: NodeId,
        handlers: Handlers,
        scope: TaskScope,
        on_hello: Callable[[], None],
        on_lost: Callable[[Exception | None], None],
    ) -> None:
        super().__init__(has_dialled=False)
        self.peer, self._handlers, self._scope = peer, handlers, scope
        self._on_hello, self._on_lost = on_hello, on_lost
        self._deciding: asyncio.Task[None] | None = None

    @property
    def is_idle(self) -> bool:
        """Between two relays."""
        return self.timer is not None

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        if self._deciding is not None:
            self._deciding.cancel()
        self._on_lost(exc)

    def finished(self) -> None:
        super().finished()
        self.end_within(IDLE_S)

    # What the peer says.

    def on_hello(self) -> None:
        self._on_hello()

    def on_violation(self, error: ProtocolViolation) -> None:
        self._handlers.broke_protocol(self.peer, error)

    def on_message(self, received: Received) -> None:
        if self._deciding is not None or not received.ends_message:
            raise ProtocolViolation("bytes before a relay was accepted")
        form, _, header = decode_request(bytes(received.data))
        if form is not Form.RELAY:
            raise ProtocolViolation("something else than a relay, on a connection for relays")
        self.end_within(None)
        if self.wire is not None:
            self.wire.pause_reading()
        self._deciding = self._scope.spawn(self._decide(received.stream, header))

    def on_end(self, stream: Stream, failure: bytes | None) -> None:
        if self._deciding is not None:
            raise ProtocolViolation("the end of a relay that was not accepted yet")

    async def _decide(self, stream: Stream, header: bytes) -> None:
        try:
            if self._handlers.relay is None:
                raise RemoteError("NoRelays", "this peer relays nothing")
            protocol = await self._handlers.relay(self.peer, header)
        except Exception as error:  # noqa: BLE001 - whoever asked is told
            self._deciding = None
            if self.is_open:
                self.mux.fail(stream, encode_refusal(as_remote_error(error, "relay", self.peer)))
                self.write_out()
                self.finished()
                self._resume_reading()
            return
        self._deciding = None
        if self.wire is None:
            # In the very turn in which the handler was done: it must learn that nobody comes.
            protocol.connection_lost(ConnectionResetError("the relay was given up"))
            return
        self.mux.send(stream, b"", ends_message=True)
        self.write_out()
        self.carry(stream, protocol)
        self._resume_reading()

    def _resume_reading(self) -> None:
        if self.wire is not None and not self.wire.is_closing():
            self.wire.resume_reading()
