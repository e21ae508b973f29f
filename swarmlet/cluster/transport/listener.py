"""The TCP listener for peers, which authenticates connections and limits the cost of unauthenticated clients.

- A connection must start its mTLS handshake within `FIRST_BYTES_TIMEOUT_S` and finish within `HANDSHAKE_TIMEOUT_S`.
- `handshake_limiter` decides admission. Rejected connections are reset immediately.
- The handshake determines whether the connection is for RPC or relays. The hello must follow within `HELLO_TIMEOUT_S`.
- From its hello on, a connection is charged to the budget for its kind, so relayed user traffic can't starve RPC.
- A peer that the gate rejects is disconnected after the handshake. A removed node first gets error responses for a
  moment, so that it learns the reason.
- Unauthenticated clients are counted, and logged at most once per `LOG_INTERVAL_S`.
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from functools import partial

import structlog
from msgspec import Struct

from swarmlet._util.connection_budget import ConnectionBudget, DescriptorReservation
from swarmlet._util.task_scope import TaskScope
from swarmlet.cluster.pki.peer_gate import PeerRejection
from swarmlet.cluster.pki.peer_tls import (
    ALPN_JOIN,
    ALPN_RELAY,
    ALPN_RPC,
    AuthenticatedPeer,
    PeerTlsContexts,
    UnknownPeer,
    identify_peer,
)
from swarmlet.cluster.transport.accepting import COSTLY_BATCH_MAX, Acceptor, ClosedWithoutData, peek_first_bytes
from swarmlet.cluster.transport.dial import HANDSHAKE_TIMEOUT_S, SHUTDOWN_TIMEOUT_S
from swarmlet.cluster.transport.errors import describe_os_error
from swarmlet.cluster.transport.handshake_limiter import Handshake, HandshakeLimiter
from swarmlet.cluster.transport.protocol import PeerProtocol
from swarmlet.cluster.transport.relays.server import RelayServer
from swarmlet.cluster.transport.rpc.handlers import RemovedNodeHandlers, RpcHandlers
from swarmlet.cluster.transport.rpc.server import RpcServer
from swarmlet.cluster.transport.sockets import reject_connection
from swarmlet.cluster.transport.tls_transport import TlsTransport
from swarmlet.model.ids import Address, NodeId

FIRST_BYTES_TIMEOUT_S = 2.0
HELLO_TIMEOUT_S = 2.0
REMOVED_NOTICE_S = 1.0
"""How long a removed node stays connected and gets error responses, so that it learns of its removal."""
LOG_INTERVAL_S = 10.0
AUTHENTICATED_HOSTS_MAX = 4_096
IPV4_MAPPED = "::ffff:"
"""Prefix of IPv4 addresses on a dual-stack socket."""
SEGMENT_BYTES_MAX = 1_220
"""TCP MSS in both directions. Fits an MTU of 1,280, for tunnels that send no ICMP (RFC 2923, section 2.1)."""

JoinHandler = Callable[[socket.socket, str], Awaitable[None]]
"""Serves a host that requests a certificate. It sets its own deadline, and the host stays unauthenticated."""

log = structlog.get_logger()


class ListenerCounters(Struct):
    """Counts of incoming peer connections by outcome."""

    accepted: int = 0
    unauthenticated: int = 0
    """Connections that failed to authenticate as a member."""
    empty_connections: int = 0
    """Connections closed without any data: port scans and peers' TCP probes (`accepts_connections`)."""
    rejected: int = 0
    """Connections with a valid certificate whose node is not authorized, for example because it was removed."""
    over_limit: int = 0
    handshakes_evicted: int = 0
    """Stalled handshakes that were evicted for newer connections."""


class ServedConnection(PeerProtocol):
    """A connection on which this node serves RPCs or relays."""

    def __init__(self, listener: "PeerListener") -> None:
        self._listener = listener
        self._relay_server: RelayServer | None = None

    @property
    def is_idle(self) -> bool:
        """Whether this is a relay connection that is waiting for its next relay."""
        return self._relay_server is not None and self._relay_server.is_idle

    def serve(self, transport: asyncio.BaseTransport, *, is_rpc: bool) -> None:
        """Hand the connection to an RPC or relay server, once its peer is authorized.

        A relay is a client's TCP connection that the peer forwards to this node.
        """
        assert self.proof is not None
        self.peer = self.proof.node
        self.close_after(HELLO_TIMEOUT_S)  # the peer's first frame (its hello) cancels this in `_on_hello`
        server_args = self.peer, self._listener.handlers, self._listener.scope, self._on_hello, self.connection_lost
        server: RpcServer | RelayServer
        if is_rpc:
            server = RpcServer(*server_args)
        else:
            server = RelayServer(*server_args, self.on_relay_requested)
            self._relay_server = server
        transport.set_protocol(server)
        server.connection_made(transport)

    def on_relay_requested(self) -> None:
        """Handle the start of a relay on this connection."""

    def connection_lost(self, exc: Exception | None) -> None:
        """Release the connection's share of the budget."""
        super().connection_lost(exc)
        self._listener.forget(self)

    def _on_hello(self) -> None:
        """Stop the hello timeout, and count the connection against the limit for RPC or relay connections."""
        is_awaiting_hello = self.timer is not None
        if is_awaiting_hello:
            self.close_after(None)
            self._listener.admit(self, is_relay=self._relay_server is not None)


class InboundConnection(ServedConnection):
    """An accepted connection, from the TLS handshake until it is handed to its server or client."""

    def __init__(self, listener: "PeerListener", accepted: socket.socket, handshake: Handshake) -> None:
        super().__init__(listener)
        self.accepted = accepted
        self.handshake = handshake

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Authorize the peer and hand the connection over.

        Normally the peer that has dialled sends the requests, and this node serves them. An offered connection
        (`is_offered`) reverses the roles: a peer that can't be dialled opens it to serve this node's requests.
        """
        super().connection_made(transport)
        try:
            self.proof = identify_peer(transport.get_extra_info("ssl_object"))
        except UnknownPeer:
            self.abort()
            return

        self.peer = self.proof.node
        is_rpc = self.proof.protocol == ALPN_RPC
        rejection = self._listener.rejection_reason(self.proof)
        if rejection is not None:
            # A removed node is told of its removal by an error response to its RPC calls. It makes no RPC calls on a
            # relay connection or an offered connection, so these are closed at once.
            explains_removal = rejection is PeerRejection.REMOVED and is_rpc and not self.proof.is_offered
            self._reject(transport, explains_removal=explains_removal)
        elif self.proof.is_offered:
            # This node will be the client, so the listener gives the connection away instead of serving it.
            self._listener.forget(self)
            self._listener.on_offer(transport, self.proof)
        else:
            self._listener.on_peer(self.peer)
            self.serve(transport, is_rpc=is_rpc)

    def _reject(self, transport: asyncio.BaseTransport, *, explains_removal: bool) -> None:
        """Disconnect a peer. With `explains_removal`, first answer its calls for a moment with a "removed" error."""
        if not explains_removal:
            self.abort()
            return
        self.timer = asyncio.get_running_loop().call_later(REMOVED_NOTICE_S, self.abort)
        handlers = RemovedNodeHandlers(is_authorized=lambda _peer, _rpc: False)
        server = RpcServer(
            self.peer, handlers, self._listener.scope, on_hello=lambda: None, on_lost=self.connection_lost
        )
        transport.set_protocol(server)
        server.connection_made(transport)


class PeerListener:
    """The server for incoming mTLS connections from peers. It accepts only after `open`."""

    def __init__(
        self,
        credentials: PeerTlsContexts,
        budget: ConnectionBudget,
        handlers: RpcHandlers,
        scope: TaskScope,
        on_peer: Callable[[NodeId], None],
        on_offer: Callable[[asyncio.BaseTransport, AuthenticatedPeer], None],
        on_join: JoinHandler | None,
    ) -> None:
        """Create an unbound listener.

        `on_peer` is called for each peer that connects as a client. `on_offer` takes over the connections that peers
        open for this node's own requests. Without `on_join`, a host that has no certificate fails the handshake.
        """
        self.listener: socket.socket | None = None
        """The listening socket, which the owner binds and sets once."""
        self._credentials = credentials
        self._budget = budget
        self.handlers = handlers
        self.scope = scope
        self.on_peer = on_peer
        self.on_offer = on_offer
        self._handshakes = HandshakeLimiter(budget.strangers.limit)
        self._handshaking: dict[Handshake, InboundConnection] = {}
        self._acceptor: Acceptor | None = None
        self._logged_at = -LOG_INTERVAL_S
        self._on_join = on_join
        self.batch_max = COSTLY_BATCH_MAX
        """Connections accepted per loop iteration."""
        self.member_hosts: Collection[str] = ()
        """Known member addresses, which get handshake slots that unknown hosts can't take."""
        self._authenticated_hosts: dict[str, None] = {}
        """Source addresses that members have authenticated from, newest last. May differ from advertised ones."""
        self.connections: dict[ServedConnection, DescriptorReservation] = {}
        """The open connections, each with its share of the file descriptor budget."""
        self.counters = ListenerCounters()

    @property
    def address(self) -> Address:
        """The address that the socket is bound to."""
        assert self.listener is not None, "not started"
        host, port, *_ = self.listener.getsockname()
        return Address(host, port)

    def open(self) -> None:
        """Start accepting. Call once the handlers are ready; until then peers wait in the kernel's backlog."""
        assert self.listener is not None, "not started"
        # Limit the segment size, since a VPN on the path may drop large packets silently. Loopback has no such path.
        if not self.listener.getsockname()[0].startswith("127."):
            self.listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, SEGMENT_BYTES_MAX)
        self._acceptor = Acceptor(self.listener, self._on_accepted, self.batch_max)

    def replace_socket(self, listener: socket.socket) -> None:
        """Switch to another listening socket, keeping open connections."""
        if self._acceptor is not None:
            self._acceptor.close()
        self.listener = listener
        self.open()

    def stop_accepting(self) -> None:
        """Stop accepting and close idle relay connections, while active relays continue.

        Call it repeatedly while draining, to close the connections that have become idle.
        """
        if self._acceptor is not None:
            self._acceptor.close()
            self._acceptor = None
        if self.listener is not None:
            self.listener.close()
        for connection in [inbound for inbound in self.connections if inbound.is_idle]:
            connection.close()

    def close(self) -> None:
        """Stop accepting and abort all connections."""
        self.stop_accepting()
        for connection in list(self.connections):
            connection.abort()

    def rejection_reason(self, proof: AuthenticatedPeer) -> PeerRejection | None:
        """Return why an authenticated peer is rejected, or None. Rejections are counted and logged."""
        rejection = self._credentials.check_peer(proof)
        if rejection is not None:
            self.counters.rejected += 1
            self._log_rate_limited("peer_rejected", peer=proof.node, problem=f"it {rejection}")
        return rejection

    def admit(self, connection: ServedConnection, *, is_relay: bool) -> None:
        """Count a peer connection against the RPC or relay connection limit, and abort it if the limit is reached."""
        quota = self._budget.relays if is_relay else self._budget.peers
        reservation = self.connections.get(connection)
        if reservation is None or not reservation.transfer_to(quota, asyncio.get_running_loop().time()):
            self.counters.over_limit += 1
            connection.abort()

    def track(self, connection: ServedConnection) -> bool:
        """Register a connection that this node has dialled to serve a peer on. Return False if over the limit."""
        reservation = self._budget.peers.reserve(1, asyncio.get_running_loop().time())
        if reservation is not None:
            self.connections[connection] = reservation
        return reservation is not None

    def list_source_hosts(self, peer: NodeId) -> list[str]:
        """Return the addresses from which a peer's open connections came, the newest last."""
        accepted = (connection for connection in self.connections if isinstance(connection, InboundConnection))
        return [connection.handshake.host for connection in accepted if connection.peer == peer]

    def forget(self, connection: ServedConnection) -> None:
        """Stop tracking a connection and release its share of the budget."""
        reservation = self.connections.pop(connection, None)
        if reservation is not None:
            reservation.release()

    def _on_accepted(self, accepted: socket.socket, source: tuple[str, int]) -> None:
        """Start the TLS handshake on a new connection, or refuse the connection if a limit is reached."""
        now = asyncio.get_running_loop().time()
        host = source[0].removeprefix(IPV4_MAPPED)
        # Unknown hosts have their own, smaller quota of file descriptors, so that they can't lock out members.
        is_member = host in self.member_hosts or host in self._authenticated_hosts
        quota = self._budget.peers if is_member else self._budget.strangers

        admission = self._handshakes.begin(host, is_member, now, has_descriptor=quota.used < quota.limit)
        if admission.evicted is not None:
            self._evict(admission.evicted)
        if admission.admitted is None:
            self._refuse(accepted)
            if is_member:
                quota.record_refusal(now)
            else:
                self._log_rate_limited(
                    "too_many_unauthenticated_connections", source=host, refused=self.counters.over_limit
                )
            return

        reservation = quota.reserve(1, now)
        if reservation is None:
            self._handshakes.end(admission.admitted)
            self._refuse(accepted)
            return

        connection = InboundConnection(self, accepted, admission.admitted)
        self.connections[connection] = reservation
        self._handshaking[admission.admitted] = connection
        authentication = self.scope.spawn(self._authenticate(connection))
        authentication.add_done_callback(partial(self._on_authentication_done, connection))

    def _evict(self, handshake: Handshake) -> None:
        """Evict a handshake by shutting down its socket. Its task then closes the connection."""
        self.counters.handshakes_evicted += 1
        connection = self._handshaking[handshake]
        self.forget(connection)
        with suppress(OSError):  # already disconnected
            connection.accepted.shutdown(socket.SHUT_RDWR)

    def _refuse(self, accepted: socket.socket) -> None:
        self.counters.over_limit += 1
        reject_connection(accepted)

    def _on_authentication_done(self, connection: InboundConnection, task: asyncio.Task[None]) -> None:
        """Release the handshake slot of a connection whose authentication task has ended."""
        del self._handshaking[connection.handshake]
        self._handshakes.end(connection.handshake)
        if task.cancelled() or task.exception() is not None:
            # The task may never have started, in which case it closed nothing.
            self._drop(connection)

    async def _authenticate(self, connection: InboundConnection) -> None:
        """Wait for a client's first bytes, and run the join protocol or the mTLS handshake that they ask for."""
        handshake = connection.handshake
        try:
            client_hello = await peek_first_bytes(connection.accepted, FIRST_BYTES_TIMEOUT_S)
            self._handshakes.mark_data_received(handshake)
            # The TLS ClientHello names the requested protocol (ALPN) in plain text.
            if self._on_join is not None and ALPN_JOIN.encode() in client_hello:
                await self._on_join(connection.accepted, handshake.host)
                self._drop(connection)
                return
            # A successful handshake calls `connection.connection_made`, which authorizes and serves the peer.
            await self._take_over(connection, is_relay=ALPN_RELAY.encode() in client_hello)
        except ClosedWithoutData:
            self.counters.empty_connections += 1
            self._drop(connection)
        except (OSError, UnknownPeer) as error:
            # TLS errors, timeouts and disconnects: the client did not authenticate.
            self.counters.unauthenticated += 1
            self._drop(connection)
            self._log_rate_limited(
                "unauthenticated_client_refused",
                source=handshake.host,
                problem=describe_os_error(error),
                unauthenticated=self.counters.unauthenticated,
            )
        else:
            self.counters.accepted += 1

            # A member has authenticated. If its host counted as unknown, remember it, so that its next connections get
            # the members' quota. If the table is full, forget the oldest host.
            if not handshake.is_member:
                self._authenticated_hosts[handshake.host] = None  # the dictionary serves as an ordered set
            if len(self._authenticated_hosts) > AUTHENTICATED_HOSTS_MAX:
                del self._authenticated_hosts[next(iter(self._authenticated_hosts))]

    async def _take_over(self, connection: InboundConnection, *, is_relay: bool) -> None:
        """Run the server side of the mTLS handshake. Raises `OSError` or `UnknownPeer` for non-members."""
        loop = asyncio.get_running_loop()
        accepted = connection.accepted
        # A relay carries users' traffic, so it gets the TLS implementation whose buffers stay small.
        if is_relay:
            context = self._credentials.server_context
            tls = TlsTransport(connection, context, is_server=True, shutdown_timeout_s=SHUTDOWN_TIMEOUT_S, account=None)
            await tls.accept(accepted, HANDSHAKE_TIMEOUT_S)
            return
        await loop.connect_accepted_socket(
            lambda: connection,
            accepted,
            ssl=self._credentials.server_context,
            ssl_handshake_timeout=HANDSHAKE_TIMEOUT_S,
            ssl_shutdown_timeout=SHUTDOWN_TIMEOUT_S,
        )

    def _drop(self, connection: InboundConnection) -> None:
        """Close a connection, whatever the state of its handshake, and release its file descriptor quota."""
        self.forget(connection)
        connection.abort()  # the handshake may have completed just as it was cancelled
        connection.accepted.close()

    def _log_rate_limited(self, event: str, **fields: object) -> None:
        """Log a warning, unless this listener has logged one within `LOG_INTERVAL_S`."""
        now = asyncio.get_running_loop().time()
        if now - self._logged_at >= LOG_INTERVAL_S:
            self._logged_at = now
            log.warning(event, **fields)
