"""The server side of relays: an accepted connection that carries one relay after another.

Reading is paused while the handler, which has its own timeout, decides on a relay. Between relays a connection may idle
for `IDLE_S`, longer than the client pools it.
"""

import asyncio
from collections.abc import Callable

from swarmlet._util.task_scope import TaskScope
from swarmlet.cluster.transport.errors import RemoteError
from swarmlet.cluster.transport.mux import DataReceived, ProtocolViolation, Stream
from swarmlet.cluster.transport.relays.sizing import WARM_IDLE_S
from swarmlet.cluster.transport.relays.stream import RelayConnection
from swarmlet.cluster.transport.rpc.handlers import RpcHandlers, as_remote_error
from swarmlet.cluster.transport.rpc.requests import RequestKind, decode_request, encode_remote_error
from swarmlet.model.ids import NodeId

IDLE_S = WARM_IDLE_S + 15.0
"""How long a connection may idle between relays. It exceeds the client's limit, so the client closes first."""


class RelayServer(RelayConnection):
    """The protocol that serves relay requests on an accepted connection."""

    def __init__(
        self,
        peer: NodeId,
        handlers: RpcHandlers,
        scope: TaskScope,
        on_hello: Callable[[], None],
        on_lost: Callable[[Exception | None], None],
        on_request: Callable[[], None],
    ) -> None:
        super().__init__(has_dialled=False)
        self.peer = peer
        self._handlers = handlers
        self._scope = scope
        self._on_hello = on_hello
        self._on_lost = on_lost
        self._on_request = on_request
        self._handler_task: asyncio.Task[None] | None = None

    @property
    def is_idle(self) -> bool:
        """Whether the connection is between two relays."""
        return self.timer is not None  # the idle timer runs only while no relay is active

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel the pending handler and notify the listener."""
        super().connection_lost(exc)
        if self._handler_task is not None:
            self._handler_task.cancel()
        self._on_lost(exc)

    def on_relay_finished(self) -> None:
        """Start the idle timer after a relay has ended."""
        super().on_relay_finished()
        self.close_after(IDLE_S)

    # Incoming events

    def on_hello(self) -> None:
        """Notify the listener of the peer's hello, and wait for the first relay."""
        self.close_after(IDLE_S)
        self._on_hello()

    def on_violation(self, error: ProtocolViolation) -> None:
        """Count and log the peer's protocol violation."""
        self._handlers.record_violation(self.peer, error)

    def on_message(self, received: DataReceived) -> None:
        """Parse a relay request and start its handler."""
        if self._handler_task is not None or not received.ends_message:
            raise ProtocolViolation("bytes before a relay was accepted")
        kind, _, header = decode_request(bytes(received.data))
        if kind is not RequestKind.RELAY:
            raise ProtocolViolation("a non-relay stream on a relay connection")
        # Stop the idle timer, and read nothing more until the handler has accepted or refused the relay.
        self.close_after(None)
        self._on_request()
        if self.wire is not None:
            self.wire.pause_reading()
        self._handler_task = self._scope.spawn(self._run_handler(received.stream, header))

    def on_end(self, stream: Stream, failure: bytes | None) -> None:
        """Reject the end of a stream whose relay has not been accepted yet."""
        if self._handler_task is not None:
            raise ProtocolViolation("the end of a relay that was not accepted yet")

    async def _run_handler(self, stream: Stream, header: bytes) -> None:
        """Run the handler for a relay request, and then either start the relay or send the refusal."""
        try:
            if self._handlers.relay is None:
                raise RemoteError("NoRelays", "this peer does not accept relays")
            protocol = await self._handlers.relay(self.peer, header)
        except Exception as error:  # noqa: BLE001 - sent to the caller
            self._handler_task = None
            if self.is_open:
                self.mux.fail(stream, encode_remote_error(as_remote_error(error, "relay", self.peer)))
                self.flush_output()
                self.on_relay_finished()
                self._resume_reading()
            return
        self._handler_task = None
        if self.wire is None:
            # The connection closed just as the handler finished, so its protocol must be told.
            protocol.connection_lost(ConnectionResetError("the relay was cancelled"))
            return
        # An empty message tells the client that the relay is accepted.
        self.mux.send(stream, b"", ends_message=True)
        self.flush_output()
        self.start_relay(stream, protocol)
        self._resume_reading()

    def _resume_reading(self) -> None:
        if self.wire is not None and not self.wire.is_closing():
            self.wire.resume_reading()
