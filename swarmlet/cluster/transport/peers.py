"""An agent's interface to its peers: send requests by node ID and register handlers for theirs.

- All traffic uses one TCP port with mTLS (`pki.peer_tls`). A peer's certificate determines its node ID.
- Each agent dials its own RPC connection and serves those that peers dial, so two agents never need to agree on which
  connection to keep. A node that accepts no connections also dials those of its peers (`offers`), and two such nodes
  reach each other through a voter (`tunnels`).
- `notify` never blocks and may drop; `call`, `stream` and `open_relay` fail within a bounded time. Each peer has its
  own link, queue and backoff, so a slow peer delays no other.
- Requests are typed (`rpc.declarations`). Those to the local node go straight to its handlers, with the same errors.
"""

import asyncio
import socket
from collections.abc import AsyncGenerator, Callable, Iterable
from contextlib import aclosing
from random import SystemRandom
from typing import Any, Self, overload

import structlog
from msgspec import Struct

from swarmlet._util.channel import Channel
from swarmlet._util.connection_budget import ConnectionBudget
from swarmlet._util.task_scope import TaskScope
from swarmlet.cluster.pki.peer_gate import PeerAuthorizer
from swarmlet.cluster.pki.peer_tls import ALPN_RPC, AuthenticatedPeer, PeerTlsContexts
from swarmlet.cluster.transport.dial import DialLimiter, dial
from swarmlet.cluster.transport.errors import (
    STOPPING,
    CallFailed,
    FrameTooLarge,
    PeerRefused,
    PeerTimeout,
    PeerUnavailable,
    Target,
    UntrustedPeer,
)
from swarmlet.cluster.transport.link import PeerLink
from swarmlet.cluster.transport.listener import LOG_INTERVAL_S, JoinHandler, ListenerCounters, PeerListener
from swarmlet.cluster.transport.mux import StreamPriority
from swarmlet.cluster.transport.offers import ConnectionOffers
from swarmlet.cluster.transport.protocol import PeerProtocol
from swarmlet.cluster.transport.relays.client import ProtocolFactory, RelayCounters, RelayPool
from swarmlet.cluster.transport.relays.sizing import WARM_PEERS_MAX
from swarmlet.cluster.transport.rpc import handlers
from swarmlet.cluster.transport.rpc.declarations import (
    Declaration,
    DuplexRpc,
    Notification,
    RequestT,
    ResponseT,
    Rpc,
    StreamRpc,
    decode_message,
    encode_message,
)
from swarmlet.cluster.transport.rpc.handlers import RpcHandlers
from swarmlet.cluster.transport.rpc.requests import check_message_size
from swarmlet.cluster.transport.sockets import abort_lost_connections, open_listener
from swarmlet.cluster.transport.tunnels import DELIVER, FORWARD, Tunnels
from swarmlet.model.ids import NO_ADDRESS, Address, NodeId

LINKS_MAX = 4096
"""Maximum number of links (outgoing RPC connections). Beyond it the least recently used idle link is closed."""
LINK_IDLE_S = 60.0
"""Idle time after which a link is closed, such as one to a departed peer or a seed address."""
HOUSEKEEPING_INTERVAL_S = 5.0
IDLE_RELAYS_DIVISOR = 4
"""Idle outgoing relay connections are limited to the budget for relay connections divided by this."""
UNTRUSTED_PEER_REPORT_S = 30.0
"""How long an untrusted peer is reported; longer than the interval between join attempts."""
UNRESPONSIVE_PEER_ACK_TIMEOUT_S = 1.0
"""How long TCP data may stay unacknowledged on a connection to a peer that has already stopped responding."""
CLOSE_ITERATIONS_MAX = 100
"""Loop iterations that `close` waits for aborted connections to notify their owners."""
INLINE_DECODE_BYTES_MAX = 64 << 10
"""A larger response is decoded in a thread, since validating it would stall the event loop."""

log = structlog.get_logger()


class PeerCounters(Struct):
    """Statistics of the peer network."""

    inbound: ListenerCounters
    relays: RelayCounters
    notifies_sent: int = 0
    notifies_dropped: int = 0
    dials_failed: int = 0
    dials_foreign: int = 0
    """Dials that failed because the peer's certificate was signed by another CA."""
    notifies_failed: int = 0
    """Incoming notifications whose handler raised."""
    violations: int = 0
    """Incoming connections closed for a protocol violation."""
    links: int = 0
    connected: int = 0


class PeerHooks(Struct, frozen=True, kw_only=True):
    """The functions through which the network consults its owner about peers."""

    is_authorized: Callable[[NodeId, Declaration], bool]
    """Returns whether a node may call a served RPC."""
    list_gateways: Callable[[], list[NodeId]]
    """Returns the nodes that forward tunnels, the best first."""
    is_alive: Callable[[NodeId], bool]
    """Returns whether gossip considers a peer alive, which means that some node still reaches it."""
    list_warm_peers: Callable[[], list[NodeId]]
    """Returns the peers to which relay connections are dialled in advance, the most important first."""
    on_join: JoinHandler | None
    """Serves hosts that ask to join. None refuses them."""


class PeerNetwork:
    """The RPC client and server through which an agent communicates with all other agents."""

    def __init__(
        self,
        node_id: NodeId,
        credentials: PeerTlsContexts,
        listen: Address,
        resolve: Callable[[NodeId], Address | None],
        budget: ConnectionBudget,
        *,
        hooks: PeerHooks,
    ) -> None:
        """Create the network. `budget` limits file descriptors."""
        self.node_id = node_id
        self._credentials = credentials
        self._listen = listen
        self._resolve = resolve
        self._budget = budget
        self._rng = SystemRandom()
        self._handlers = RpcHandlers(hooks.is_authorized)
        self._dial_limiter = DialLimiter()
        self._scope = TaskScope("peers")
        self._links: dict[Target, PeerLink] = {}
        self._relays = RelayPool(credentials, self._scope, self._budget.relays.limit // IDLE_RELAYS_DIVISOR)
        self.inbound = PeerListener(
            credentials,
            self._budget,
            self._handlers,
            self._scope,
            self._on_inbound_peer,
            self._adopt_offered_connection,
            hooks.on_join,
        )
        # A node that accepts no connections opens them itself and offers them to its peers, for RPCs and for relays
        # (forwarded client connections). Two such nodes reach each other by a tunnel through a third.
        self.offered_links = ConnectionOffers(credentials, self.inbound, self._scope, resolve, is_rpc=True)
        self.offered_relays = ConnectionOffers(credentials, self.inbound, self._scope, resolve, is_rpc=False)
        self.tunnels = Tunnels(
            self.duplex,
            self._is_directly_reachable,
            self._is_connected,
            lambda: self.address,
            self._scope,
            hooks.list_gateways,
            hooks.is_alive,
        )
        self.serve(FORWARD, self.tunnels.forward)
        self.serve(DELIVER, self.tunnels.deliver)
        self._list_warm_peers = hooks.list_warm_peers
        self._refusal_listeners: list[Callable[[NodeId], None]] = []
        self._is_draining = False
        self._closed = False
        self._counters = PeerCounters(self.inbound.counters, self._relays.counters)
        self._last_untrusted_peer: tuple[float, UntrustedPeer] | None = None
        """The time and the error of the last dial that found a certificate which this node does not trust."""
        self._untrusted_logged_at = -LOG_INTERVAL_S

    # Lifecycle

    async def start(self, listener: socket.socket | None = None) -> None:
        """Bind the port, unless a bound socket is given, and enable outgoing requests. Raises `CannotListen`."""
        self.inbound.listener = listener or open_listener(self._listen)
        self._scope.spawn(self._run_cleanup())

    async def close(self) -> None:
        """Stop all background tasks and abort all connections."""
        self._closed = True
        await self._scope.close()
        self.inbound.close()
        for link in self._links.values():
            link.close()
        self._relays.close()
        # An aborted connection reports its loss only in a later iteration of the event loop.
        for _ in range(CLOSE_ITERATIONS_MAX):
            await asyncio.sleep(0)
            if not self._connections():
                break

    async def __aenter__(self) -> Self:
        """Start the network and accept connections immediately."""
        await self.start()
        self.inbound.open()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    @property
    def address(self) -> Address:
        """The address that the listener is bound to."""
        return self.inbound.address

    @property
    def counters(self) -> PeerCounters:
        """The current connection and message statistics."""
        counters = self._counters
        handlers = self._handlers
        links = self._links.values()
        counters.notifies_failed = handlers.notifies_failed
        counters.violations = handlers.violations
        counters.links = len(links)
        counters.connected = sum(link.connection is not None for link in links)
        return counters

    # Handlers

    @overload
    def serve(self, rpc: Rpc[RequestT, ResponseT], handler: handlers.CallHandler[RequestT, ResponseT]) -> None: ...
    @overload
    def serve(
        self, rpc: StreamRpc[RequestT, ResponseT], handler: handlers.StreamHandler[RequestT, ResponseT]
    ) -> None: ...
    @overload
    def serve(self, rpc: DuplexRpc[RequestT], handler: handlers.DuplexHandler[RequestT]) -> None: ...
    @overload
    def serve(self, rpc: Notification[RequestT], handler: handlers.NotifyHandler[RequestT]) -> None: ...

    def serve(self, rpc: Declaration, handler: Callable[..., Any]) -> None:
        """Serve an RPC to the nodes that have its trust level. The handler gets the caller's ID and the request."""
        if rpc.name in self._handlers.served:
            registered_rpc, _ = self._handlers.served[rpc.name]
            if registered_rpc != rpc:
                raise ValueError(f"two RPCs are named {rpc.name}")
        self._handlers.served[rpc.name] = rpc, handler

    def on_relay(self, handler: handlers.RelayHandler) -> None:
        """Register the handler for incoming relayed connections."""
        self._handlers.relay = handler

    def on_refused(self, handler: Callable[[NodeId], None]) -> None:
        """Register a non-blocking callback for peers whose host refuses the connection."""
        self._refusal_listeners.append(handler)

    # Requests

    def notify(
        self,
        target: NodeId,
        rpc: Notification[RequestT],
        request: RequestT,
        urgency: StreamPriority = StreamPriority.NORMAL,
    ) -> bool:
        """Send a one-way message. Return False if it was dropped (no address, full queue, dial backoff).

        Notifications with the same method and priority keep their order.
        """
        is_queued = self._notify(target, rpc.name, encode_message(rpc.request, request), urgency)
        if is_queued:
            self._counters.notifies_sent += 1
        else:
            self._counters.notifies_dropped += 1
        return is_queued

    async def call(
        self, target: Target, rpc: Rpc[RequestT, ResponseT], request: RequestT, timeout_s: float | None = None
    ) -> ResponseT:
        """Call a peer and return the response. `timeout_s` replaces the declared timeout.

        Raises `PeerUnavailable`, `PeerTimeout`, `RemoteError` or `FrameTooLarge`.
        """
        timeout_s = rpc.timeout_s if timeout_s is None else timeout_s
        try:
            async with asyncio.timeout(timeout_s):
                if target == self.node_id:
                    return await self._handlers.run_call(self.node_id, rpc, request)
                body = await self.start_call(target, rpc, request)
        except TimeoutError as error:
            raise PeerTimeout(target, rpc.name, timeout_s) from error
        # Validating a large response would stall the event loop. Raw bytes need no decoding.
        if len(body) > INLINE_DECODE_BYTES_MAX and rpc.response is not bytes:
            return await asyncio.to_thread(rpc.decode_response, body)
        return rpc.decode_response(body)

    def start_call(self, target: Target, rpc: Rpc[RequestT, Any], request: RequestT) -> asyncio.Future[bytes]:
        """Start a call to another node, without the cost of a task or a timer. Cancel the future to end it.

        Pass the future's result to `rpc.decode_response`.
        """
        return self._link_to(target).client().call(rpc.name, encode_message(rpc.request, request))

    async def call_any(self, nodes: Iterable[NodeId], rpc: Rpc[RequestT, ResponseT], request: RequestT) -> ResponseT:
        """Call nodes in turn, and return the first response. Raises the last node's `CallFailed`."""
        failure = CallFailed("no node that serves it is known")
        for node in nodes:
            try:
                return await self.call(node, rpc, request)
            except CallFailed as error:
                failure = error
        raise failure

    async def call_address(
        self, address: Address, rpc: Rpc[RequestT, ResponseT], request: RequestT, *, keep_open: bool = True
    ) -> tuple[NodeId, ResponseT]:
        """Call the agent at an address, and return its authenticated node ID and the response.

        Without `keep_open`, a connection that was opened for this call is closed unless another call uses it.
        """
        is_temporary = not keep_open and address not in self._links
        link = self._link_to(address)
        # Keep the client that the call will use, to read the peer's identity from it afterwards.
        client = link.client()
        response = await self.call(address, rpc, request)
        if is_temporary and self._links.get(address) is link and not link.is_busy:
            self._drop_link(address)
        # A response has arrived, so the TLS handshake has identified the peer.
        assert client.proof is not None, "nothing is asked before the handshake"
        return client.proof.node, response

    async def stream(
        self, target: Target, rpc: StreamRpc[RequestT, ResponseT], request: RequestT
    ) -> AsyncGenerator[ResponseT, None]:
        """Call a streaming RPC and yield its items. `aclose()` also cancels the peer's handler.

        Raises the same errors as `call`. `PeerTimeout` means that the stream has stalled.
        """
        source: AsyncGenerator[Any, None]
        is_local = target == self.node_id
        if is_local:
            source = self._handlers.run_stream(self.node_id, rpc, request)
        else:
            source = self._link_to(target).client().stream(rpc.name, encode_message(rpc.request, request))
        async with aclosing(source):
            while True:
                try:
                    item = await _wait_for_item(source, rpc, target)
                except StopAsyncIteration:
                    return
                yield item if is_local else decode_message(rpc.item, item, rpc.name)

    async def duplex(self, target: Target, rpc: DuplexRpc[RequestT], request: RequestT, local_channel: Channel) -> None:
        """Connect a local channel to a peer's handler until that returns. Raises like `call`, without a timeout."""
        if target == self.node_id:
            await self._handlers.run_duplex(self.node_id, rpc, request, local_channel)
        else:
            await self._link_to(target).client().duplex(rpc.name, encode_message(rpc.request, request), local_channel)

    async def open_relay(
        self, target: NodeId, header: bytes, protocol_factory: ProtocolFactory, timeout_s: float
    ) -> asyncio.Transport:
        """Open a tunnel through a peer: a byte stream, with half-close, to a destination that the peer connects to.

        Raises `RemoteError` if the peer refuses, `PeerUnavailable` or `PeerTimeout`. The protocol is then unused,
        unless the timeout expired just as the peer accepted: then it sees a connection open and close.
        """
        self._check_open(target)
        address = self.address if target == self.node_id else self._resolve(target)
        if address is None:
            raise PeerUnavailable(target, "its address is not known")
        try:
            async with asyncio.timeout(timeout_s):
                return await self._relays.open(target, address, header, protocol_factory)
        except TimeoutError as error:
            raise PeerTimeout(target, "a relay", timeout_s) from error

    async def is_at(self, node: NodeId, address: Address) -> bool:
        """Return whether the given node answers at an address, by opening and closing a new mTLS connection."""
        probe = PeerProtocol()
        credentials = self._credentials
        try:
            async with self._dial_limiter.acquire_slot():
                await dial(node, address, credentials.context_for(ALPN_RPC), probe, credentials.check_rpc_peer)
        except PeerUnavailable:
            return False
        probe.close()
        return True

    def has_offered_link(self, peer: NodeId) -> bool:
        """Return whether RPCs to a peer use a connection that the peer has opened, because it can't be dialled."""
        return peer in self._links and self._links[peer].is_offered

    def can_relay_to(self, peer: NodeId) -> bool:
        """Return whether `open_relay` can reach a peer: the peer has an address, or has opened connections for it."""
        may_accept_connections = self._resolve(peer) != NO_ADDRESS
        return may_accept_connections or self._relays.has_offers(peer)

    def stop_accepting(self) -> None:
        """Take no new connections or relays, while active ones continue. Call it repeatedly while draining."""
        self._is_draining = True
        self.offered_relays.maintain({})
        self._relays.close_offers()
        self.inbound.stop_accepting()

    def wrong_cluster_error(self) -> UntrustedPeer | None:
        """Return the error of a recent dial that reached an agent of another cluster, if any."""
        if self._last_untrusted_peer is None:
            return None
        failed_at, error = self._last_untrusted_peer
        return error if asyncio.get_running_loop().time() - failed_at < UNTRUSTED_PEER_REPORT_S else None

    def abort_connections(self, peer: NodeId) -> None:
        """Abort all connections with a failed peer, which TCP would take 15 minutes to time out."""
        for connection in self._connections():
            if connection.peer == peer:
                connection.abort()

    def abort_unresponsive_connections(self, peer: NodeId) -> None:
        """Abort those connections to an unresponsive peer on which even TCP acknowledgements have stopped."""
        for connection in self._connections():
            if connection.peer == peer:
                connection.abort_if_peer_gone(UNRESPONSIVE_PEER_ACK_TIMEOUT_S)

    def set_peer_authorizer(self, gate: PeerAuthorizer) -> None:
        """Replace the rules for which peers may connect, and abort the connections that they reject."""
        self._credentials.gate = gate
        for connection in self._connections():
            if connection.proof is None:
                continue  # its handshake is not finished, and will be checked against the new rules
            rejection = self._credentials.check_peer(connection.proof)
            if rejection is not None:
                connection.abort()

    def peer_certificate_roles(self, peer: NodeId) -> set[str]:
        """Return the roles in the certificates of a peer's open incoming RPC connections."""
        identities = (
            connection.proof
            for connection in self.inbound.connections
            if connection.peer == peer and connection.is_open
        )
        return {proof.role for proof in identities if proof and proof.protocol == ALPN_RPC}

    # Helpers

    def _connections(self) -> list[PeerProtocol]:
        """Return all outgoing and incoming connections."""
        rpc_clients = [link.connection for link in self._links.values() if link.connection is not None]
        return [*rpc_clients, *self._relays.connections, *self.inbound.connections]

    def _notify(self, target: NodeId, method: str, body: bytes, urgency: StreamPriority) -> bool:
        """Queue an encoded one-way message for a peer or for this node itself. Return False if it was dropped."""
        if self._closed:
            return False
        if target == self.node_id:
            asyncio.get_running_loop().call_soon(self._handlers.run_notify, self.node_id, method, body)
            return True
        try:
            return self._link_to(target).notify(method, check_message_size(body), urgency)
        except (FrameTooLarge, PeerUnavailable):
            return False

    def _check_open(self, target: Target) -> None:
        if self._closed:
            raise PeerUnavailable(target, STOPPING)

    def _link_to(self, target: Target) -> PeerLink:
        """Return the link (self-reconnecting RPC connection) to a peer, creating it if necessary."""
        link = self._links.get(target)
        if link is not None and not self._closed:
            return link

        self._check_open(target)
        if len(self._links) >= LINKS_MAX:
            self._drop_unused_link(target)
        link = PeerLink(
            target,
            lambda: target if isinstance(target, Address) else self._resolve(target),
            self._credentials,
            self._scope,
            self._rng,
            self._dial_limiter,
            lambda error: self._on_dial_failed(target, error),
            self.tunnels,
        )
        self._links[target] = link
        return link

    def _is_directly_reachable(self, peer: NodeId) -> bool:
        """Return whether this node reaches a peer without a tunnel through a third node."""
        if peer == self.node_id or (peer in self._links and self._links[peer].is_detour):
            return False
        can_be_dialled = self._resolve(peer) not in (None, NO_ADDRESS)
        # A peer that cannot be dialled may have opened ("offered") a connection for this node to use.
        return can_be_dialled or self.has_offered_link(peer)

    def _is_connected(self, peer: NodeId) -> bool:
        return peer in self._links and self._links[peer].connection is not None

    async def _retry_direct_path(self, peer: NodeId, link: PeerLink) -> None:
        """Drop an idle link that is tunnelled through a third node, if the peer can be dialled directly again."""
        address = self._resolve(peer)
        if not address or not await self.is_at(peer, address):
            return
        # The link may have been replaced or taken into use during the test.
        if self._links.get(peer) is link and not link.is_busy:
            self._drop_link(peer)

    def _adopt_offered_connection(self, transport: asyncio.BaseTransport, proof: AuthenticatedPeer) -> None:
        """Take over a connection that a peer has opened for this node to use, as an RPC link or for relays."""
        try:
            new_owner = self._link_to(proof.node) if proof.protocol == ALPN_RPC else self._relays
            new_owner.adopt(transport, proof)
        except PeerUnavailable:
            transport.close()

    def _on_dial_failed(self, target: Target, error: PeerUnavailable) -> None:
        """Count a failed dial. Report a refused connection to the callback, and log an untrusted certificate."""
        self._counters.dials_failed += 1
        if isinstance(error, PeerRefused) and not isinstance(target, Address):
            for listener in self._refusal_listeners:
                listener(target)
        elif isinstance(error, UntrustedPeer):
            self._counters.dials_foreign += 1
            now = asyncio.get_running_loop().time()
            self._last_untrusted_peer = now, error
            if now - self._untrusted_logged_at >= LOG_INTERVAL_S:
                log.warning("foreign_peer", problem=str(error))
                self._untrusted_logged_at = now

    def _drop_unused_link(self, new_target: Target) -> None:
        """Close the least recently used idle link to make room. Raises `PeerUnavailable` if all links are busy."""
        idle_targets = [target for target, link in self._links.items() if not link.is_busy]
        if not idle_targets:
            raise PeerUnavailable(new_target, f"{LINKS_MAX} links are in use already")
        self._drop_link(min(idle_targets, key=lambda target: self._links[target].used_at))

    def _drop_link(self, target: Target) -> None:
        self._links.pop(target).close()

    def _on_inbound_peer(self, sender: NodeId) -> None:
        """End the redial backoff for a peer that has just connected to this node, and so is evidently up."""
        link = self._links.get(sender)
        if link is not None:
            link.reset_backoff()

    async def _run_cleanup(self) -> None:
        """Periodically close idle and dead connections, until cancelled."""
        while True:
            await asyncio.sleep(HOUSEKEEPING_INTERVAL_S)
            try:
                self._clean_up(asyncio.get_running_loop().time())
            except Exception:
                # Keep the loop alive: the next pass may succeed, and without cleanup connections would pile up.
                log.exception("housekeeping_failed")
            await abort_lost_connections(self._connections())

    def _clean_up(self, now: float) -> None:
        """Close connections that have idled for too long, and maintain the ones that are still needed."""
        self._relays.expire(now)

        # Keep relay connections open to the most important peers, so that clients don't wait for a handshake.
        warm_peers = [] if self._is_draining else self._list_warm_peers()
        warm_addresses = {}
        for peer in warm_peers[:WARM_PEERS_MAX]:
            if address := self._resolve(peer):
                warm_addresses[peer] = address
        self._relays.keep_warm(warm_addresses)

        # Ping silent peers, return from tunnels to direct connections, and close idle links. A link on a connection
        # that the peer has opened is kept, since this node could not dial it again.
        for target, link in list(self._links.items()):
            if link.connection is not None:
                link.connection.check_keepalive(now)
                if link.is_detour and not isinstance(target, Address):
                    self._scope.spawn(self._retry_direct_path(target, link))
            is_needed = link.is_busy or link.is_offered
            if not is_needed and now - link.used_at > LINK_IDLE_S:
                self._drop_link(target)


async def _wait_for_item(source: AsyncGenerator[Any, None], rpc: StreamRpc[Any, Any], target: Target) -> Any:
    """Return a stream's next item. Raises `PeerTimeout` if none arrives within the RPC's stall timeout."""
    # Skip `asyncio.timeout(None)`, which would add overhead to every item, such as every line of a log.
    if rpc.stall_timeout_s is None:
        return await anext(source)
    try:
        async with asyncio.timeout(rpc.stall_timeout_s):
            return await anext(source)
    except TimeoutError as error:
        raise PeerTimeout(target, rpc.name, rpc.stall_timeout_s) from error
