"""Connections that a node which accepts none opens for its peers to use.

An offered connection is dialled like any other, with its own ALPN name. The roles are then reversed: the dialling node
serves, and the peer adds the connection to its link or relay pool. A replacement is offered as soon as a connection is
lost, or taken by its first relay. TCP keepalive holds the NAT mapping in between. A connection that is taken at once
shows that relays are waiting, and is replaced by two, so that the supply doubles until it meets a burst.
"""

import asyncio
from collections.abc import Callable, Mapping

from swarmlet._util.backoff import Backoff
from swarmlet._util.task_scope import TaskScope
from swarmlet.cluster.pki.peer_tls import ALPN_RELAY, ALPN_RPC, OFFERED, PeerTlsContexts
from swarmlet.cluster.transport.dial import dial
from swarmlet.cluster.transport.errors import PeerUnavailable
from swarmlet.cluster.transport.listener import PeerListener, ServedConnection
from swarmlet.cluster.transport.redial import BACKOFF, STABLE_AFTER_S
from swarmlet.cluster.transport.relays.sizing import DIALS_PER_PEER_MAX
from swarmlet.model.ids import Address, NodeId


class _OfferedConnection(ServedConnection):
    """A connection that this node has dialled, but on which it serves the peer's requests."""

    def __init__(self, listener: PeerListener, *, is_rpc: bool) -> None:
        super().__init__(listener)
        self._is_rpc = is_rpc
        self.needs_replacement = asyncio.Event()
        """Set when the connection needs a replacement, because it was lost or a relay has started on it."""
        self.was_used = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        if self._listener.track(self):
            self.serve(transport, is_rpc=self._is_rpc)
        else:
            self.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self.needs_replacement.set()

    def on_relay_requested(self) -> None:
        self.was_used = True
        self.needs_replacement.set()


class ConnectionOffers:
    """Keeps connections open to peers that can't dial this node, for their RPCs or relayed client connections."""

    def __init__(
        self,
        credentials: PeerTlsContexts,
        listener: PeerListener,
        scope: TaskScope,
        resolve: Callable[[NodeId], Address | None],
        *,
        is_rpc: bool,
    ) -> None:
        self._credentials = credentials
        self._listener = listener
        self._scope = scope
        self._resolve = resolve
        self._is_rpc = is_rpc
        """Whether the connections are for RPCs. Otherwise they are for relays."""
        self._slots: dict[tuple[NodeId, int], asyncio.Task[None]] = {}
        """One task per (peer, slot number), which keeps one connection open to that peer."""
        self._running_dials = 0

    def maintain(self, counts: Mapping[NodeId, int]) -> None:
        """Keep this many unused connections open to each peer. Surplus connections stay open, but are not replaced."""
        slots: set[tuple[NodeId, int]] = set()
        for peer, count in counts.items():
            slots.update((peer, slot_number) for slot_number in range(count))

        for slot in self._slots.keys() - slots:
            self._slots.pop(slot).cancel()
        for slot in slots - self._slots.keys():
            self._slots[slot] = self._scope.spawn(self._keep_offering(*slot))

    async def _keep_offering(self, peer: NodeId, slot_number: int) -> None:
        """Keep one connection open to a peer, replacing it whenever it is lost or taken into use."""
        # Slot 0 retries often, to notice quickly that a peer is back. Higher slots back off further.
        backoff = Backoff(BACKOFF.initial_s, BACKOFF.max_s * (1 + slot_number))
        failures = 0
        while True:
            failures = 0 if await self._offer(peer) else failures + 1
            if failures:
                await asyncio.sleep(backoff.delay_s(failures))

    async def _offer(self, peer: NodeId) -> bool:
        """Open one connection for a peer, and wait until it is lost or taken into use.

        Return False if the dial failed, or the connection was closed unused right away.
        """
        address = self._resolve(peer)
        credentials = self._credentials
        if address is None or not address.host:
            return False

        connection = _OfferedConnection(self._listener, is_rpc=self._is_rpc)
        # The roles are reversed: this node dials, but the peer sends the requests. The suffix `OFFERED` in the TLS
        # protocol name (ALPN) announces that.
        protocol_name = ALPN_RPC if self._is_rpc else ALPN_RELAY
        context = credentials.context_for(protocol_name + OFFERED)
        check_peer = credentials.check_rpc_peer if self._is_rpc else credentials.check_peer
        self._running_dials += 1
        try:
            await dial(peer, address, context, connection, check_peer, is_relay=not self._is_rpc)
        except PeerUnavailable:
            return False
        finally:
            self._running_dials -= 1

        # A connection that is used at once suggests that more relays are waiting, so open an additional one.
        loop = asyncio.get_running_loop()
        connected_at = loop.time()
        await connection.needs_replacement.wait()
        is_short_lived = loop.time() - connected_at < STABLE_AFTER_S
        if connection.was_used and is_short_lived:
            self._scope.spawn(self._offer_extra(peer))
        has_lasted = not is_short_lived
        return has_lasted or connection.was_used

    async def _offer_extra(self, peer: NodeId) -> None:
        """Open one additional connection, which has no slot that replaces it, unless too many dials are running."""
        if self._running_dials < DIALS_PER_PEER_MAX:
            await self._offer(peer)
