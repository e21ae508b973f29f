"""A published TCP port of the proxy, which connects each client to an endpoint.

- A client is not read until an endpoint is connected (see `endpoints`), so retries lose no data. The client is reset if
  no endpoint can be connected, and immediately if the port is known to be closed.
- Client and endpoint are joined only after the attempt returns. An attempt can time out in the same loop iteration in
  which it connects, for example after a stall, and then closes that connection.
- All ports share one descriptor budget. Clients beyond their stack's share of it, or beyond their service's limit, are
  reset immediately.
"""

import asyncio
import socket
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from functools import partial

from msgspec import Struct

from swarmlet._util.connection_budget import DescriptorQuota, DescriptorReservation
from swarmlet._util.memory_budget import MemoryBudget
from swarmlet._util.task_scope import TaskScope
from swarmlet.cluster.transport.accepting import Acceptor
from swarmlet.cluster.transport.proxy_protocol import encode_proxy_header
from swarmlet.cluster.transport.sockets import CheckableConnection, reject_connection
from swarmlet.dataplane.protocol.callers import is_caller_allowed, unmap_ipv4
from swarmlet.dataplane.protocol.directory import ServiceEntry
from swarmlet.dataplane.protocol.port_stats import EndpointStats, PortFailures
from swarmlet.dataplane.protocol.table import Route
from swarmlet.dataplane.proxy.balancer import EndpointLoad
from swarmlet.dataplane.proxy.endpoints import EndpointConnector
from swarmlet.dataplane.proxy.failure_log import FailureLog
from swarmlet.dataplane.proxy.idle import IdleTimer
from swarmlet.dataplane.proxy.pipe import Pipe, join_pipes
from swarmlet.dataplane.proxy.sockets import original_destination
from swarmlet.dataplane.proxy.task_connector import TaskConnector
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import Address, stack_of

DESCRIPTORS_PER_CLIENT = 2
"""One for the client connection and one for the endpoint connection."""

OffloadClient = Callable[[socket.socket], bool]
"""Offers a client to a worker process, and returns whether that process took ownership."""
ServiceLookup = Callable[[str], ServiceEntry | None]
"""Returns the service of the local task with a given IP address."""


class ProxyCounters(Struct):
    """Connection and datagram counters of the proxy."""

    ports: int = 0
    """Ports currently listening."""
    accepted: int = 0
    connected: int = 0
    """Clients connected to an endpoint."""
    failed: int = 0
    """Reset because no endpoint could be connected in time."""
    over_limit: int = 0
    not_allowed: int = 0
    """Clients rejected by the service's `allow_from`."""
    attempts_failed: int = 0
    active: int = 0
    datagram_clients: int = 0
    """Current UDP flows."""
    datagrams_dropped: int = 0
    """Datagrams that could not be delivered to a task, relay or client."""

    def drop_datagram(self) -> None:
        """Count a dropped datagram."""
        self.datagrams_dropped += 1


class TcpPort(ABC):
    """Base class for a TCP port whose clients are accepted after `listen` or passed to `serve_client`."""

    route: Route

    def __init__(self, descriptor_quota: DescriptorQuota, counters: ProxyCounters) -> None:
        """Create a port whose clients are charged to the descriptor budget `descriptor_quota`."""
        self._descriptor_quota = descriptor_quota
        self._counters = counters
        self._loop = asyncio.get_running_loop()  # cached, because each lookup costs a system call
        self._acceptor: Acceptor | None = None
        self._reservation: DescriptorReservation | None = None
        self.listening_socket: socket.socket | None = None
        """The listening socket, to be passed to a successor process."""

    def listen(
        self,
        listener: socket.socket,
        reservation: DescriptorReservation,
        offload_client: OffloadClient,
        client_at: ServiceLookup,
    ) -> None:
        """Start accepting clients on a socket. `reservation` is the socket's descriptor reservation."""
        self.listening_socket = listener
        self._reservation = reservation

        def on_accepted(accepted: socket.socket, source: tuple[str, int]) -> None:
            is_restricted = self.route.callers is not None
            if is_restricted and not self._is_caller_allowed(accepted, unmap_ipv4(source[0]), client_at):
                self._counters.not_allowed += 1
                reject_connection(accepted)
            elif not offload_client(accepted):  # no worker process has taken the client, so serve it here
                self.serve_client(accepted)

        self._acceptor = Acceptor(listener, on_accepted)

    def _is_caller_allowed(self, accepted: socket.socket, host: str, client_at: ServiceLookup) -> bool:
        """Check a client against `allow_from`. The node itself is always allowed."""
        if host == unmap_ipv4(accepted.getsockname()[0]):
            return True
        return is_caller_allowed(self.route.callers, host, client_at(host))

    def stop_accepting(self) -> None:
        """Stop listening. Open connections continue."""
        if self._acceptor is not None:
            self._acceptor.close()
        if self._reservation is not None:
            self._reservation.release()
            self._reservation = None

    def _reserve_descriptors(
        self, accepted: socket.socket, descriptors: int, stack: str = "", spare_descriptors: int = 0
    ) -> DescriptorReservation | None:
        """Reserve file descriptors for a client, or reset the client and return None.

        The client is admitted only if `spare_descriptors` more descriptors would still be available afterwards.
        """
        now = self._loop.time()
        held_descriptors = descriptors * self.client_count  # held by this port's current clients
        if self._descriptor_quota.has_capacity(descriptors + spare_descriptors, stack, held_descriptors):
            reservation = self._descriptor_quota.reserve(descriptors, now, stack, held_descriptors)
        else:
            self._descriptor_quota.record_refusal(now)
            reservation = None
        if reservation is None:
            self._counters.over_limit += 1
            reject_connection(accepted)
            return None
        self._counters.accepted += 1
        self._counters.active += 1
        return reservation

    @property
    @abstractmethod
    def client_count(self) -> int:
        """The number of connected clients."""

    @abstractmethod
    def serve_client(self, accepted: socket.socket) -> None:
        """Serve an accepted client socket."""

    @abstractmethod
    def update(self, route: Route) -> None:
        """Apply a new route."""

    @abstractmethod
    def endpoint_stats(self) -> tuple[EndpointStats, ...]:
        """Return connection statistics for each endpoint."""

    @abstractmethod
    def connections(self) -> Iterable[CheckableConnection]:
        """Return the open connections to clients and tasks."""

    @abstractmethod
    def abort(self) -> None:
        """Stop listening and reset all connections."""


class ProxyListener(TcpPort):
    """A TCP port that load-balances its clients across a service's endpoints."""

    def __init__(
        self,
        route: Route,
        rotation_offset: int,
        tasks: TaskConnector,
        scope: TaskScope,
        descriptor_quota: DescriptorQuota,
        memory: MemoryBudget,
        counters: ProxyCounters,
        *,
        port: int = 0,
    ) -> None:
        super().__init__(descriptor_quota, counters)
        self._tasks = tasks
        self._scope = scope
        self._memory = memory
        self._endpoints = EndpointConnector(route, rotation_offset, tasks, port)
        self._clients: dict[Pipe, DescriptorReservation] = {}
        self._upstreams: dict[Pipe, tuple[EndpointLoad, DescriptorReservation]] = {}
        """The connections to tasks, each with its endpoint and descriptor reservation."""
        self._idle_timers: dict[Pipe, IdleTimer] = {}
        self._failures = FailureLog()
        self.route = route

    @property
    def client_count(self) -> int:
        """The number of connected clients."""
        return len(self._clients)

    def update(self, route: Route) -> None:
        """Apply a new route."""
        self.route = route
        self._endpoints.update(route)

    def endpoint_stats(self) -> tuple[EndpointStats, ...]:
        """Return connection statistics for each endpoint."""
        return self._endpoints.balancer.endpoint_stats(self._loop.time())

    def recent_failures(self) -> PortFailures:
        """Return the latest failed connections."""
        return self._failures.summarize(time.time(), self._endpoints.balancer.connected)

    def _record_failure(self, *, is_reset: bool = False) -> None:
        self._failures.record(time.time(), self._endpoints.balancer.connected, is_reset=is_reset)

    def connections(self) -> list[Pipe]:
        """Return the open connections to clients and tasks."""
        return [*self._clients, *self._upstreams]

    def abort(self) -> None:
        """Stop listening and reset all connections."""
        self.stop_accepting()
        for pipe in self.connections():
            pipe.reset()

    def serve_client(self, accepted: socket.socket) -> None:
        """Connect an accepted client to an endpoint, or reset it if a limit is reached."""
        # A limit of 0 means no limit.
        if 0 < self.route.choice.connections_max <= self.client_count:
            self._endpoints.record_refusal(_client_address(accepted), "over_limit")
            self._record_failure()
            self._counters.over_limit += 1
            reject_connection(accepted)
            return
        reservation = self._reserve_descriptors(accepted, DESCRIPTORS_PER_CLIENT, stack_of(self.route.service))
        if reservation is None:
            self._record_failure()
            return

        client = Pipe(self._client_lost, self._memory)
        self._clients[client] = reservation
        serving = self._scope.spawn(self._serve(client, accepted, _client_address(accepted)))
        serving.add_done_callback(lambda _: self._close_if_unowned(client, accepted))

    def _close_if_unowned(self, client: Pipe, accepted: socket.socket) -> None:
        """Close the socket if serving ended before a transport took ownership of it."""
        if client in self._clients and client.transport is None:
            accepted.close()
            self._client_lost(client)

    def _client_lost(self, client: Pipe) -> None:
        """Stop a disconnected client's idle timer and release its descriptor reservation."""
        if client in self._idle_timers:
            self._idle_timers.pop(client).cancel()
        reservation = self._clients.pop(client, None)
        if reservation is not None:
            self._counters.active -= 1
            reservation.release()

    async def _serve(self, client: Pipe, accepted: socket.socket, client_ip: str) -> None:
        """Attach a client's socket to the event loop and connect it to an endpoint. Reset it if that fails."""
        try:
            await self._loop.connect_accepted_socket(lambda: client, accepted)
            attempt = partial(self._connect, client, client_ip)
            if not await self._endpoints.connect(client_ip, attempt, is_needed=lambda: client.transport is not None):
                self._counters.failed += 1
                self._record_failure()
                client.reset()
        except OSError:  # the client disconnected before the transport was set up
            client.reset()
        except BaseException:
            client.reset()
            raise

    async def _connect(self, client: Pipe, client_ip: str, load: EndpointLoad, timeout_s: float) -> Exception | None:
        """Connect a client to one endpoint. Return None if no further attempt is needed, or else the error.

        After an error, the client's data is still unread, so the next attempt loses nothing.
        """
        reservation = self._clients.get(client)
        if reservation is None:
            return None  # the client disconnected in this loop iteration

        endpoint = load.endpoint
        proxy_header = _build_proxy_header(client) if endpoint.target_port in endpoint.proxy_protocol_ports else b""
        upstream = Pipe(self._upstream_lost, self._memory, proxy_header=proxy_header)
        self._upstreams[upstream] = load, reservation.add_reference()  # one reservation covers both sides
        load.active += 1
        try:
            await self._tasks.connect(endpoint, upstream, client_ip, timeout_s)
            if upstream not in self._upstreams:  # `_upstream_lost` has already run
                raise ConnectionResetError("it closed the connection immediately")
        except (OSError, SwarmletError) as error:
            upstream.reset()
            self._upstream_lost(upstream)
            self._counters.attempts_failed += 1
            return error
        except BaseException:
            self._upstream_lost(upstream)
            raise

        if self.route.choice.idle_s and client.transport is not None:
            accepted = client.transport.get_extra_info("socket")
            self._idle_timers[client] = IdleTimer(
                accepted, self.route.choice.idle_s, partial(_reset_both, client, upstream)
            )
        join_pipes(client, upstream)
        self._counters.connected += 1
        return None

    def _upstream_lost(self, upstream: Pipe) -> None:
        """Release the load count and reservation of a closed connection to a task, and record a reset by the task."""
        load, reservation = self._upstreams.pop(upstream, (None, None))
        if load is not None and reservation is not None:
            load.active -= 1
            reservation.release()
            if upstream.was_reset:
                self._record_failure(is_reset=True)


def _reset_both(client: Pipe, upstream: Pipe) -> None:
    client.reset()
    upstream.reset()


def _client_address(client: socket.socket) -> str:
    """Return a client's IP address, or "" if it has disconnected or has none."""
    try:
        peer = client.getpeername()
    except OSError:
        return ""
    return unmap_ipv4(peer[0]) if peer else ""


def _build_proxy_header(client: Pipe) -> bytes:
    """Build the PROXY protocol header for a client."""
    if client.transport is None or (source := client.transport.get_extra_info("peername")) is None:
        return b""  # the client has disconnected
    accepted = client.transport.get_extra_info("socket")
    destination = original_destination(accepted) or Address(*accepted.getsockname()[:2])
    return encode_proxy_header(
        Address(unmap_ipv4(source[0]), source[1]), destination._replace(host=unmap_ipv4(destination.host))
    )
