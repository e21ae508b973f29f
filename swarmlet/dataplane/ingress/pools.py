"""Connection pools from the ingress to the tasks behind one service port.

- The load balancer selects a task by in-flight requests, unless a sticky session cookie names one. An idle connection
  to that task is used immediately.
- A task may close an idle connection just as a request is sent. Most servers wait at least five seconds, so idle
  connections expire sooner. Requests that cannot be retried only use connections that were busy very recently and have
  no pending EOF in the kernel.
- Some servers, such as uWSGI, close after every response without announcing it. Once a task has done so, those requests
  get new connections, until it leaves an idle one open.
- A connection that has carried NTLM or Negotiate credentials is reused only by the same client connection.
"""

import asyncio
import errno
import os
from collections.abc import Callable, Collection

import structlog
from msgspec import Struct

from swarmlet._util.connection_budget import DescriptorQuota
from swarmlet._util.memory_budget import MemoryBudget
from swarmlet._util.task_scope import TaskScope
from swarmlet.cluster.transport.proxy_protocol import encode_proxy_header
from swarmlet.dataplane.ingress.connection import TaskConnection
from swarmlet.dataplane.ingress.cookies import sticky_token
from swarmlet.dataplane.ingress.exchange import IDEMPOTENT_METHODS, Downstream, HttpExchange
from swarmlet.dataplane.ingress.http1.tls_upstream import TlsUpstream
from swarmlet.dataplane.ingress.http1.upstream import Http1Upstream
from swarmlet.dataplane.ingress.http2.upstream import Http2Upstream
from swarmlet.dataplane.ingress.replies import IngressGeneratedResponse, UnverifiedBackend
from swarmlet.dataplane.protocol.table import Route
from swarmlet.dataplane.proxy.balancer import EndpointLoad
from swarmlet.dataplane.proxy.endpoints import EndpointConnector
from swarmlet.dataplane.proxy.task_connector import TaskConnector
from swarmlet.dataplane.proxy.tcp_listener import ProxyCounters, ProxyListener
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import Address, stack_of

IDLE_CONNECTIONS_MAX = 64
"""Idle connections per task."""
AUTHENTICATED_CONNECTIONS_MAX = 256
WARNING_INTERVAL_S = 10.0
POOL_IDLE_TIMEOUT_S = 4.0
"""How long an idle connection is kept. Most servers close theirs after five seconds or more."""
NON_IDEMPOTENT_IDLE_MAX_S = 1.0
"""The longest that a connection may have been idle to carry a request that cannot be retried."""

log = structlog.get_logger()


class PoolResources(Struct, frozen=True):
    """The resources that all pools of an ingress share."""

    tasks: TaskConnector
    scope: TaskScope
    account: DescriptorQuota
    """The quota from which each connection reserves a file descriptor."""
    memory: MemoryBudget
    counters: ProxyCounters
    upstreams: set[TaskConnection]
    """All open connections to tasks, busy or idle."""


class UpstreamPool:
    """The load balancer and idle HTTP connections for one service port."""

    def __init__(self, resources: PoolResources, service: str, route: Route, rotation_offset: int) -> None:
        """Create a pool. `service` is the display name."""
        self._resources = resources
        self.service = service
        self._endpoints = EndpointConnector(route, rotation_offset, resources.tasks)
        self._idle: dict[tuple[EndpointLoad, type[TaskConnection]], list[TaskConnection]] = {}
        """Idle connections by endpoint and protocol, most recently used last."""
        self._idle_authenticated: dict[Downstream | None, TaskConnection] = {}
        """Idle connections with an NTLM or Negotiate login, by the client connection that may reuse them."""
        self._early_closers: set[EndpointLoad] = set()
        """The endpoints whose connections are unsafe to reuse even right after a response."""
        self._passthrough_relay: ProxyListener | None = None
        self._next_warning_at = 0.0

    @property
    def route(self) -> Route:
        """The current route to the service port."""
        return self._endpoints.route

    @property
    def is_active(self) -> bool:
        """True if any request is in flight."""
        is_relaying = self._passthrough_relay is not None and self._passthrough_relay.client_count > 0
        return is_relaying or any(load.active for load in self._endpoints.balancer.endpoint_loads())

    @property
    def has_usable_task(self) -> bool:
        """True if some task is ready and not being avoided."""
        return any(self._endpoints.balancer.usable_endpoints(asyncio.get_running_loop().time()))

    def tcp_relay(self) -> ProxyListener:
        """Return the TCP proxy to this service port, for TLS passthrough."""
        if self._passthrough_relay is None:
            resources = self._resources
            self._passthrough_relay = ProxyListener(
                self.route,
                rotation_offset=0,
                tasks=resources.tasks,
                scope=resources.scope,
                descriptor_quota=resources.account,
                memory=resources.memory,
                counters=resources.counters,
            )
        return self._passthrough_relay

    def update(self, route: Route) -> None:
        """Apply a new route, and close idle connections to removed endpoints."""
        self._endpoints.update(route)
        if self._passthrough_relay is not None:
            self._passthrough_relay.update(route)
        self._close_authenticated(lambda connection: connection.load not in self._endpoints.balancer)
        self._early_closers = {load for load in self._early_closers if load in self._endpoints.balancer}
        for key in [(load, kind) for load, kind in self._idle if load not in self._endpoints.balancer]:
            for connection in self._idle.pop(key):
                connection.close()

    def tick(self, now: float) -> None:
        """Close expired idle connections. Call about once a second."""
        for (load, _), idle_connections in self._idle.items():
            while idle_connections and idle_connections[0].idle_since + POOL_IDLE_TIMEOUT_S < now:
                idle_connections.pop(0).close()
                self._early_closers.discard(load)
        self._close_authenticated(lambda connection: connection.idle_since + POOL_IDLE_TIMEOUT_S < now)

    def _close_authenticated(self, is_obsolete: Callable[[TaskConnection], bool]) -> None:
        for owner in [owner for owner, connection in self._idle_authenticated.items() if is_obsolete(connection)]:
            self._idle_authenticated.pop(owner).close()

    def find_sticky_endpoint(self, tokens: Collection[bytes]) -> EndpointLoad | None:
        """Return the usable endpoint that a sticky session cookie refers to, if any."""
        usable = self._endpoints.balancer.usable_endpoints(asyncio.get_running_loop().time())
        return next((load for load in usable if sticky_token(load.endpoint.task) in tokens), None)

    def dispatch(
        self, exchange: HttpExchange, tried: Collection[EndpointLoad], load: EndpointLoad | None = None
    ) -> None:
        """Send a request to a task, connecting first if necessary, or respond with an error.

        An `EndpointLoad` is a task's entry in the load balancer. Those in `tried` are avoided, and `load` goes first.
        """
        # NTLM and Negotiate authenticate a connection, so their client must get the same connection again.
        if (
            self._idle_authenticated
            and (authenticated := self._idle_authenticated.pop(exchange.client_connection, None)) is not None
        ):
            is_suitable = type(authenticated) is _connection_class(exchange) and authenticated.tls == exchange.task_tls
            if is_suitable and authenticated.is_open and not authenticated.has_unread_input:
                self._send(exchange, authenticated)
                return
            authenticated.close()

        now = asyncio.get_running_loop().time()
        if load is None:
            select_endpoint = self._endpoints.balancer.select_endpoint
            client = exchange.client.address
            load = select_endpoint(now, tried, client, has_waited=False)
            if load is None:  # an endpoint that has already been tried is still better than none
                load = select_endpoint(now, (), client, has_waited=False)
        idle_connection = self._take_idle(load, exchange, now) if load is not None else None
        if idle_connection is None:
            exchange.spawn_connect(self._connect(exchange, tried, load))
            return
        if self.route.scales_to_zero:
            self._resources.tasks.on_use(self.route.service)  # keeps the service from being scaled to zero
        self._send(exchange, idle_connection)

    def _send(self, exchange: HttpExchange, connection: TaskConnection) -> None:
        """Send a request on a connection, and tie the connection to the client if the request authenticates it."""
        if exchange.request.authenticates_connection:
            connection.is_authenticated = True
            connection.owner = exchange.client_connection
        connection.size_reads_for(exchange.account)
        exchange.send(connection.upstream(), self.service)

    def _take_idle(self, load: EndpointLoad, exchange: HttpExchange, now: float) -> TaskConnection | None:
        """Remove and return the most recently used idle connection that suits the request, if there is one."""
        # A task may close an idle connection just as a request is sent. A request that is not idempotent or has a body
        # cannot be retried then, so it uses only connections that were busy very recently.
        is_repeatable = exchange.request.method in IDEMPOTENT_METHODS and exchange.request.body_bytes == 0
        if not is_repeatable and load in self._early_closers:
            return None
        limit_s = POOL_IDLE_TIMEOUT_S if is_repeatable else NON_IDEMPOTENT_IDLE_MAX_S
        idle = self._idle.get((load, _connection_class(exchange)), [])

        # The list is sorted by last use, so the search runs backwards until it meets an expired connection.
        position = len(idle)
        tls = exchange.task_tls
        while position and idle[position - 1].idle_since + limit_s >= now:
            position -= 1
            if idle[position].tls != tls:
                continue
            connection = idle.pop(position)
            # Unread input may be an EOF. Only a request that cannot be retried spends a system call to check that.
            if connection.is_open and (is_repeatable or not connection.has_unread_input):
                return connection
            connection.close()
        return None

    async def _connect(
        self, exchange: HttpExchange, tried: Collection[EndpointLoad], first: EndpointLoad | None
    ) -> None:
        """Open a new connection to a task and send the request on it. Raises `IngressGeneratedResponse`."""
        connections: list[TaskConnection] = []

        async def attempt(load: EndpointLoad, timeout_s: float) -> Exception | None:
            """Add a new connection to `connections` and return None, or return the error that prevented it."""
            result = await self._open_connection(load, exchange, timeout_s)
            if isinstance(result, UnverifiedBackend):
                # The client chooses the host name, and may pick one that no task has a certificate for. The task is
                # therefore not penalized, and no other task is tried.
                exchange.service = self.service
                exchange.task = load.endpoint.task
                raise result
            if isinstance(result, Exception):
                return result
            connections.append(result)
            return None

        is_served = await self._endpoints.connect(
            exchange.client.address, attempt, lambda: not exchange.is_finished, passed_over=tried, first=first
        )
        if exchange.is_finished:
            # The client has left while the connection was opened, so another request may use it.
            for unused in connections:
                self.release_connection(unused)
        elif connections:
            self._send(exchange, connections[0])
        elif not is_served:  # the attempts have timed out, or the port is known to be closed
            if not self.route.endpoints:
                raise IngressGeneratedResponse(503, f"no healthy task of {self.service}")
            raise IngressGeneratedResponse(502, f"no task of {self.service} accepts connections")

    async def _open_connection(
        self, load: EndpointLoad, exchange: HttpExchange, timeout_s: float
    ) -> TaskConnection | Exception:
        """Connect to one endpoint and perform any TLS handshake. Return the connection, or the error on failure."""
        reservation = self._resources.account.reserve(1, asyncio.get_running_loop().time(), stack_of(self.service))
        if reservation is None:
            return OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        upstream = _connection_class(exchange)(self, load, reservation, _build_proxy_header(load, exchange))
        upstream.tls = exchange.task_tls
        load.active += 1  # count from the attempt on, so that concurrent requests spread out
        try:
            await self._resources.tasks.connect(load.endpoint, upstream, "", timeout_s)  # "": from the node's address
            await upstream.handshake(timeout_s)
        except BaseException as error:
            upstream.release_descriptor()
            if isinstance(error, OSError | SwarmletError):
                return error
            raise
        finally:
            load.active -= 1
        if not upstream.is_open:
            return ConnectionResetError("it closed the connection immediately")
        self._resources.upstreams.add(upstream)
        return upstream

    # Calls from connections

    def release_connection(self, upstream: TaskConnection) -> None:
        """Return a connection to the pool for reuse, or close it if it cannot be pooled."""
        idle_connections = self._idle.setdefault((upstream.load, type(upstream)), [])
        upstream.idle_since = asyncio.get_running_loop().time()
        if upstream.load not in self._endpoints.balancer:
            upstream.close()  # its task has left the route
        elif upstream.owner is not None and len(self._idle_authenticated) < AUTHENTICATED_CONNECTIONS_MAX:
            # It carries a login, so it is kept only for the client connection that has logged in.
            self._idle_authenticated[upstream.owner] = upstream
        elif upstream.is_single_client or len(idle_connections) >= IDLE_CONNECTIONS_MAX:
            upstream.close()
        else:
            idle_connections.append(upstream)

    def remove_connection(self, upstream: TaskConnection) -> None:
        """Remove a closed connection from the pool."""
        self._resources.upstreams.discard(upstream)
        idle_connections = self._idle.get((upstream.load, type(upstream)), [])
        if upstream in idle_connections:
            idle_connections.remove(upstream)

    def report_failure(self, upstream: TaskConnection) -> None:
        """Penalize a task that closed a new connection without responding. Failing fast must not attract traffic."""
        self._endpoints.balancer.penalize(upstream.load, asyncio.get_running_loop().time())

    def report_unannounced_close(self, upstream: TaskConnection) -> None:
        """Remember a task that closed a connection while any request could still have been sent on it."""
        idle_s = asyncio.get_running_loop().time() - upstream.idle_since
        if idle_s <= NON_IDEMPOTENT_IDLE_MAX_S and upstream.load in self._endpoints.balancer:
            self._early_closers.add(upstream.load)

    def report_invalid_response(self, upstream: TaskConnection, problem: str) -> None:
        """Log that a task's response could not be parsed, unless that was logged recently."""
        if (now := asyncio.get_running_loop().time()) >= self._next_warning_at:
            self._next_warning_at = now + WARNING_INTERVAL_S
            log.warning(
                "invalid_http_response", service=self.service, task=upstream.load.endpoint.task, problem=problem
            )


def _connection_class(exchange: HttpExchange) -> type[TaskConnection]:
    if exchange.rule is not None and exchange.rule.rule.tls is not None:  # the route reaches its tasks over TLS
        return TlsUpstream
    return Http2Upstream if exchange.wants_http2 else Http1Upstream


def _build_proxy_header(load: EndpointLoad, exchange: HttpExchange) -> bytes:
    """Build the PROXY protocol header if the task's port expects one."""
    if load.endpoint.target_port not in load.endpoint.proxy_protocol_ports:
        return b""
    client = exchange.client
    unspecified_host = "::" if ":" in client.address else "0.0.0.0"
    # Only the client's IP and the port that it connected to are known. The other halves are left unspecified.
    source = Address(client.address, 0)
    destination = Address(unspecified_host, client.port)
    return encode_proxy_header(source, destination)
