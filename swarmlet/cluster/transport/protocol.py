"""Base asyncio protocols for authenticated peer connections.

The wire protocol is defined in `mux`. A peer that violates it is disconnected.
"""

import asyncio
from typing import cast

from swarmlet.cluster.pki.peer_tls import AuthenticatedPeer
from swarmlet.cluster.transport.mux import Connection, Event, ProtocolViolation
from swarmlet.cluster.transport.sockets import UNANSWERED_MAX_S, is_connection_lost, tune_peer_socket
from swarmlet.model.ids import NodeId


class PeerProtocol(asyncio.Protocol):
    """Base protocol of a peer connection, with the peer's identity and a close timer."""

    peer = NodeId("")
    """The peer's node ID, once authenticated."""
    proof: AuthenticatedPeer | None = None
    """The peer's identity from its verified TLS certificate, or None before the handshake."""
    wire: asyncio.Transport | None = None
    """The transport, or None while not connected."""
    timer: asyncio.TimerHandle | None = None
    """The timer that closes the connection."""

    def attach(self, transport: asyncio.BaseTransport, proof: AuthenticatedPeer) -> None:
        """Take over a connection whose peer is authenticated."""
        self.proof = proof
        transport.set_protocol(self)
        self.connection_made(transport)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport."""
        # uvloop's transports have the methods but don't inherit from the class.
        self.wire = cast(asyncio.Transport, transport)

    def connection_lost(self, exc: Exception | None) -> None:
        """Drop the transport and cancel the close timer."""
        self.wire = None
        self.close_after(None)

    def eof_received(self) -> bool:
        """Close the connection when the peer sends EOF."""
        return False

    @property
    def is_open(self) -> bool:
        """Whether the connection is established and not closing."""
        return self.wire is not None and not self.wire.is_closing()

    def abort_if_peer_gone(self, unanswered_max_s: float = UNANSWERED_MAX_S) -> None:
        """Abort the connection if the kernel's TCP state shows that the peer is gone."""
        if self.wire is not None and is_connection_lost(self.wire.get_extra_info("socket"), unanswered_max_s):
            self.wire.abort()

    def close_after(self, delay_s: float | None) -> None:
        """Schedule the connection to close after a delay, replacing any earlier timer. None cancels it."""
        if self.timer is not None:
            self.timer.cancel()
        self.timer = None if delay_s is None else asyncio.get_running_loop().call_later(delay_s, self.close)

    def close(self) -> None:
        """Close the connection after flushing buffered data, which a slow reader may still need."""
        if self.wire is not None:
            self.wire.close()

    def abort(self) -> None:
        """Close the connection immediately, discarding buffered data."""
        if self.wire is not None:
            self.wire.abort()


class MuxProtocol(PeerProtocol):
    """Base protocol of a peer connection that runs the stream multiplexer."""

    is_rpc = True
    """Whether the connection carries RPC rather than one relay at a time."""

    def __init__(self, *, has_dialled: bool) -> None:
        self.mux = Connection(has_dialled=has_dialled, is_shared=self.is_rpc)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport and set its socket options."""
        super().connection_made(transport)
        tune_peer_socket(transport.get_extra_info("socket"), is_rpc=self.is_rpc)

    def data_received(self, data: bytes) -> None:
        """Feed data to the multiplexer, dispatch its events and flush its output."""
        try:
            for event in self.mux.receive(data):
                self.on_event(event)
        except ProtocolViolation as error:
            self.on_violation(error)
            self.abort()
            return
        if self.mux.has_output:
            self.flush_output()

    def on_event(self, event: Event) -> None:
        """Handle a multiplexer event."""
        raise NotImplementedError

    def on_violation(self, error: ProtocolViolation) -> None:
        """Handle a protocol violation just before the connection is aborted."""

    def flush_output(self) -> None:
        """Write the multiplexer's pending output to the transport."""
        raise NotImplementedError
