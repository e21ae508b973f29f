"""What all protocols on authenticated connections between peers do.

Bytes in, events out: the rules of what peers say are in `mux`. A peer that breaks them is cut off.
"""

import asyncio
from typing import cast

from swarmlet.cluster.pki.peer_tls import Proof
from swarmlet.cluster.transport.mux import Connection, Event, ProtocolViolation
from swarmlet.cluster.transport.sockets import UNANSWERED_MAX_S, is_lost, tune_peer_socket
from swarmlet.model.ids import NodeId


class PeerProtocol(asyncio.Protocol):
    peer = NodeId("")
    """Who is at the other end, once that is proven."""
    proof: Proof | None = None
    wire: asyncio.Transport | None = None
    """From when the connection is made until it is lost."""
    timer: asyncio.TimerHandle | None = None
    """When it rings the connection is ended."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports have the methods but not the class.
        self.wire = cast(asyncio.Transport, transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self.wire = None
        self.end_within(None)

    def eof_received(self) -> bool:
        return False

    @property
    def is_open(self) -> bool:
        return self.wire is not None and not self.wire.is_closing()

    def end_if_lost(self, unanswered_max_s: float = UNANSWERED_MAX_S) -> None:
        if self.wire is not None and is_lost(self.wire.get_extra_info("socket"), unanswered_max_s):
            self.wire.abort()

    def end_within(self, delay_s: float | None) -> None:
        """None: not at all. Takes the place of what was said before."""
        if self.timer is not None:
            self.timer.cancel()
        self.timer = None if delay_s is None else asyncio.get_running_loop().call_later(delay_s, self.close)

    def close(self) -> None:
        """After all that waits to leave: a slow reader may have some of the last relay still to come."""
        if self.wire is not None:
            self.wire.close()

    def abort(self) -> None:
        if self.wire is not None:
            self.wire.abort()


class MuxProtocol(PeerProtocol):
    """With a multiplexer, and on a socket that is set up for it."""

    is_for_calls = True
    """Else it is for relays, one at a time."""

    def __init__(self, *, has_dialled: bool) -> None:
        self.mux = Connection(has_dialled=has_dialled, is_shared=self.is_for_calls)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        tune_peer_socket(transport.get_extra_info("socket"), is_rpc=self.is_for_calls)

    def data_received(self, data: bytes) -> None:
        try:
            for event in self.mux.receive(data):
                self.on_event(event)
        except ProtocolViolation as error:
            self.on_violation(error)
            self.abort()
            return
        if self.mux.has_output:
            self.write_out()

    def on_event(self, event: Event) -> None:
        raise NotImplementedError

    def on_violation(self, error: ProtocolViolation) -> None:
        """The connection is about to be closed for it."""

    def write_out(self) -> None:
        """What waits in the multiplexer is to leave."""
        raise NotImplementedError
