"""A listening HTTP or HTTPS port of the ingress.

Each client and each open connection to a task uses one file descriptor of the budget. Each client has an account in the
memory budget, which passes from its handshake to its HTTP/1 or HTTP/2 protocol.
"""

import asyncio
import socket
import ssl
import time
from contextlib import suppress

import structlog

from swarmlet._util.connection_budget import DescriptorQuota, DescriptorReservation
from swarmlet._util.memory_budget import MemoryBudget
from swarmlet.cluster.transport.sockets import CHECKS_PER_ITERATION, measure_silence_s
from swarmlet.cluster.transport.tls_transport import HANDSHAKE_BYTES, TlsTransport
from swarmlet.dataplane.ingress import limits
from swarmlet.dataplane.ingress.exchange import ExchangeContext
from swarmlet.dataplane.ingress.forwarding import ClientInfo
from swarmlet.dataplane.ingress.http1.downstream import Http1Downstream
from swarmlet.dataplane.ingress.http2.downstream import Http2Downstream
from swarmlet.dataplane.ingress.passthrough import PassthroughRules, ServerNameReader
from swarmlet.dataplane.ingress.replies import IngressGeneratedResponse
from swarmlet.dataplane.protocol.callers import unmap_ipv4
from swarmlet.dataplane.protocol.port_stats import EndpointStats
from swarmlet.dataplane.protocol.table import Route
from swarmlet.dataplane.proxy.pipe import CONNECTION_BYTES, WatchedConnection
from swarmlet.dataplane.proxy.proxy import INGRESS_ROUTE
from swarmlet.dataplane.proxy.tcp_listener import ProxyCounters, ProxyListener, TcpPort

TICK_S = 1.0
RESERVED_FRACTION = 0.25
"""The fraction of the available file descriptors that new clients must leave free for connections to tasks."""
CONNECTING_BYTES = 2 * CONNECTION_BYTES
"""The estimated memory of a client whose connection is being set up, apart from TLS."""

_NO_STACK = ""
"""The owner of the descriptors of ingress clients, which belong to no stack."""
HttpClient = Http1Downstream | Http2Downstream

log = structlog.get_logger()


class _ConnectingClient:
    """Represents a client in the memory budget (`MemoryHolder`) until its HTTP protocol is connected."""

    def __init__(self, accepted: socket.socket) -> None:
        self.accepted = accepted
        self.tls: TlsTransport | None = None

    def measure_memory(self) -> int:
        return CONNECTING_BYTES + (0 if self.tls is None else self.tls.measure_memory())

    def measure_stall_s(self) -> float:
        return measure_silence_s(self.accepted)

    def shed(self) -> None:
        with suppress(OSError):  # already disconnected
            self.accepted.shutdown(socket.SHUT_RDWR)  # its reader sees EOF and cleans up


class IngressPort(TcpPort):
    """A listening HTTP or HTTPS port and its client connections."""

    route = INGRESS_ROUTE

    def __init__(
        self,
        descriptor_quota: DescriptorQuota,
        memory: MemoryBudget,
        counters: ProxyCounters,
        context: ExchangeContext,
        passthrough: PassthroughRules,
        tls: ssl.SSLContext | None,
    ) -> None:
        """Create the port. `tls` is the TLS context, or None for plain HTTP."""
        super().__init__(descriptor_quota, counters)
        self._context = context
        self._passthrough = passthrough
        self._tls = tls
        self._memory = memory
        self._clients: dict[HttpClient, DescriptorReservation] = {}
        self._server_names = ServerNameReader()
        self._relays: set[ProxyListener] = set()
        """The TCP proxies that serve this port's TLS passthrough clients."""
        self.is_draining = False
        """True while draining: connections close after their current response."""
        context.scope.spawn(self._tick())

    @property
    def client_count(self) -> int:
        """The number of connected clients."""
        return len(self._clients) + sum(relay.client_count for relay in self._relays)

    def serve_client(self, accepted: socket.socket) -> None:
        """Serve an accepted client, or reset it if the descriptor budget is exhausted."""
        reservation = self._reserve_descriptors(
            accepted, 1, spare_descriptors=int(self._descriptor_quota.limit_for(_NO_STACK) * RESERVED_FRACTION)
        )
        if reservation is not None:
            connecting = _ConnectingClient(accepted)
            client = Http1Downstream(self, self._context, self._memory.open_account(connecting))
            self._clients[client] = reservation
            self._context.scope.spawn(self._serve(client, connecting))
            client.account.charge(CONNECTING_BYTES)

    async def _serve(self, client: Http1Downstream, connecting: _ConnectingClient) -> None:
        """Set up a client connection, and clean up if that fails."""
        accepted = connecting.accepted
        try:
            is_passed_through = self._tls is not None and self._passthrough and await self._pass_through(accepted)
            if not is_passed_through:
                await self._connect(client, connecting)
        except OSError:  # failed TLS handshakes are routine with scanners and old clients
            self._counters.failed += 1
        finally:
            if client.transport is None:  # the connection has failed, or was passed through
                accepted.close()
                self.remove_client(client)

    async def _pass_through(self, accepted: socket.socket) -> bool:
        """Relay or refuse a connection by its TLS passthrough rule, and return True. Raises `OSError`.

        Returns False if the server name has no such rule, so that the ingress must terminate TLS itself.
        """
        async with asyncio.timeout(limits.HANDSHAKE_TIMEOUT_S):
            rule = self._passthrough.find(await self._server_names.peek(accepted))
        if rule is None:
            return False
        try:
            client_ip, _, _ipv6_zone = accepted.getpeername()[0].partition("%")
            relay = rule.admit_passthrough(unmap_ipv4(client_ip))
        except IngressGeneratedResponse:
            self._counters.not_allowed += 1
        else:
            self._relays.add(relay)
            relay.serve_client(socket.socket(fileno=accepted.detach()))
        return True

    async def _connect(self, client: Http1Downstream, connecting: _ConnectingClient) -> None:
        """Attach the socket to its protocol and perform the TLS handshake. Raises `OSError`."""
        if self._tls is None:
            await self._loop.connect_accepted_socket(lambda: client, connecting.accepted)
            return
        connecting.tls = TlsTransport(
            client, self._tls, is_server=True, shutdown_timeout_s=limits.TLS_SHUTDOWN_TIMEOUT_S, account=client.account
        )
        client.account.charge(HANDSHAKE_BYTES)
        await connecting.tls.accept(connecting.accepted, limits.HANDSHAKE_TIMEOUT_S)

    def switch_to_http2(self, client: Http1Downstream, peer: ClientInfo) -> Http2Downstream:
        """Hand a connection over to the HTTP/2 protocol before its first request."""
        assert client.transport is not None
        http2_client = Http2Downstream(self, self._context, peer, client.account)
        self._clients[http2_client] = self._clients.pop(client)
        client.transport.set_protocol(http2_client)
        http2_client.connection_made(client.transport)
        return http2_client

    def reserve_stream(self, *, is_first: bool) -> DescriptorReservation | None:
        """Reserve budget for an HTTP/2 stream, or return None if there is none left.

        A client's first stream has priority over new clients, which have priority over additional streams.
        """
        # New clients must leave `RESERVED_FRACTION` free. Having to leave less gives a higher priority.
        spare_fraction = RESERVED_FRACTION / 2 if is_first else RESERVED_FRACTION * 2
        free_descriptors = self._descriptor_quota.limit - self._descriptor_quota.used
        ingress_limit = self._descriptor_quota.limit_for(_NO_STACK)  # the descriptors that no stack holds
        if free_descriptors > ingress_limit * spare_fraction:
            return self._descriptor_quota.reserve(1, self._loop.time())
        self._descriptor_quota.record_refusal(self._loop.time())
        self._counters.over_limit += 1
        return None

    def remove_client(self, client: HttpClient) -> None:
        """Forget a disconnected client and release its descriptor and its account."""
        reservation = self._clients.pop(client, None)
        if reservation is not None:
            self._counters.active -= 1
            reservation.release()
            client.account.close()

    async def _tick(self) -> None:
        """Enforce the timeouts of all clients periodically, until the port has drained."""
        while not self.is_draining or self._clients:
            await asyncio.sleep(TICK_S)
            # Forget the TLS passthrough proxies whose clients have all left.
            self._relays = {relay for relay in self._relays if relay.client_count}
            for number, client in enumerate(list(self._clients), 1):
                try:
                    client.tick(time.monotonic())
                except Exception:
                    log.exception("client_accept_failed")  # continue with the other clients
                if number % CHECKS_PER_ITERATION == 0:
                    await asyncio.sleep(0)

    def stop_accepting(self) -> None:
        """Stop listening, and close each connection once it is idle."""
        super().stop_accepting()
        self.is_draining = True
        for client in list(self._clients):
            client.close_if_idle()

    def abort(self) -> None:
        """Stop listening and reset all clients."""
        self.stop_accepting()
        for connection in self.connections():
            connection.reset()

    def connections(self) -> list[WatchedConnection]:
        """Return the client connections, and both sides of those that are passed through."""
        connections: list[WatchedConnection] = list(self._clients)
        for relay in self._relays:
            connections += relay.connections()
        return connections

    def update(self, route: Route) -> None:
        """Do nothing, because the ingress routes by rules and not by a single route."""

    def endpoint_stats(self) -> tuple[EndpointStats, ...]:
        """Return no endpoint statistics, because the port has no endpoints of its own."""
        return ()
