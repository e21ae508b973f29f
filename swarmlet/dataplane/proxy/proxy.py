"""The userspace proxy, which listens on this node for every published port of the cluster.

- `update` reconciles the listeners with the routing table. It closes no connections: removed endpoints and ports drain.
- A bind failure is reported with the system's error message, logged when that message changes, and retried on every
  update and every `RETRY_INTERVAL_S`. The agent ends that for a port that belongs to another program.
- All routes are periodically compared with the listeners, so that stale state cannot persist.
- Any failure of one port, expected or not, affects only that port.
- An endpoint that is itself a published port of this proxy gets no connections, since it would loop forever.
"""

import asyncio
import ipaddress
import socket
import zlib
from collections.abc import Callable, Collection, Mapping
from functools import partial

import structlog
from msgspec import Struct

from swarmlet._util.connection_budget import DescriptorQuota, DescriptorReservation
from swarmlet._util.memory_budget import MemoryBudget
from swarmlet._util.shares import SharedLimit
from swarmlet._util.task_scope import TaskScope
from swarmlet.cluster.transport.errors import CannotListen
from swarmlet.cluster.transport.sockets import CheckableConnection, open_listener, reject_connection
from swarmlet.dataplane.protocol.directory import ServiceEntry
from swarmlet.dataplane.protocol.port_stats import PortFailures, PortStats
from swarmlet.dataplane.protocol.table import (
    NO_ROUTE,
    TCP,
    UDP,
    PortProblem,
    PublishedAddress,
    Route,
    RoutesByPort,
    route_for_port,
)
from swarmlet.dataplane.proxy.port_checks import PortChecker
from swarmlet.dataplane.proxy.relay import OpenRelay
from swarmlet.dataplane.proxy.task_connector import RecordRefusal, TaskConnector
from swarmlet.dataplane.proxy.tcp_listener import ProxyCounters, ProxyListener, TcpPort
from swarmlet.dataplane.proxy.udp.sockets import DatagramOrigin, bind_udp_socket
from swarmlet.dataplane.proxy.udp_forwarder import SendReply, UdpForwarder
from swarmlet.dataplane.proxy.udp_listener import DatagramListener
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import Address, NodeId, ServiceId, stack_of

RETRY_INTERVAL_S = 1.0
LISTENERS_MAX = 4096
"""The limit on published ports, and separately on service IP ports in use. Each stack gets a share of both."""
NO_OWNERS: Mapping[str, PublishedAddress] = {}
"""The default for `Proxy.update`: no task IP belongs to a service IP."""

INGRESS_ROUTE = Route(ServiceId("ingress"), ())
"""Placeholder route for ports that the node's ingress serves."""

Listener = TcpPort | DatagramListener | UdpForwarder
"""A `UdpForwarder` is used alone for datagrams to a service IP, which arrive on a shared socket."""

log = structlog.get_logger()


class TooManyPorts(SwarmletError):
    """This process cannot open another published port."""


class PortCeded(SwarmletError):
    """A port is left to another program."""

    def __init__(self) -> None:
        super().__init__("it is left to another program that has used it; to take it, stop that and deploy again")


class ProxyHooks(Struct, frozen=True, kw_only=True):
    """The functions through which the proxy consults and informs the rest of the data plane."""

    caller_at: Callable[[str], str]
    """Given a local task's IP address, returns the ID of its service, or "". It also works in worker processes."""
    client_at: Callable[[str], ServiceEntry | None]
    """Like `caller_at`, but returns the service's directory entry. Only a process with service discovery has it."""
    offload_client: Callable[[PublishedAddress, socket.socket], bool]
    """Offers a client to a worker process, and returns whether that process took it."""
    on_use: Callable[[ServiceId], None]
    """Called on each use of a scale-to-zero service."""
    on_refused: RecordRefusal
    """Called for a refused connection."""


class Proxy:
    """The TCP and UDP proxy of one node. Create it in a running event loop and `close` it when done."""

    def __init__(
        self,
        local_node: NodeId,
        listen_host: str,
        open_relay: OpenRelay,
        descriptor_quota: DescriptorQuota,
        inherited: Mapping[Address, socket.socket] | None = None,
        *,
        hooks: ProxyHooks,
        listens: bool = True,
        shared: Collection[Address] = (),
        memory: MemoryBudget,
    ) -> None:
        """Create a proxy whose ports and clients take their file descriptors from `descriptor_quota`.

        `inherited` holds the predecessor process's listening sockets. Those that the first routing table does not need
        are closed. `shared` lists the predecessor's UDP ports.
        `listens` is False if another process listens and passes clients to `serve_client`.
        """
        self._listen_host = listen_host
        self._hooks = hooks
        self.tasks = TaskConnector(open_relay, hooks.on_use, hooks.on_refused, hooks.caller_at)
        self.port_checker = PortChecker(self._resolve_cluster_address, self.tasks)
        self.balancer_offset = zlib.crc32(local_node.encode())
        """A number that differs between nodes, so that their load balancers start at different endpoints."""
        self._descriptor_quota = descriptor_quota
        self.memory = memory
        self._scope = TaskScope("proxy")
        self._routes: dict[PublishedAddress, Route] = {}
        """The route of every port to serve: published ports, ingress ports, and the service IP ports in use."""
        self._published_routes: RoutesByPort = {}
        """The part of the routing table for the ports that services publish on the node."""
        self._ingress_ports: Mapping[PublishedAddress, Callable[[], TcpPort]] = {}
        """The ingress ports, each with a factory for its listener."""
        self._service_ip_routes: dict[str, Route] = {}
        """The rest of the routing table: one route per service IP. A port of it enters `_routes` on first use."""
        self._service_ip_by_task_ip: Mapping[str, PublishedAddress] = {}
        """The service IP for each task IP."""
        self._inherited = dict(inherited or {})
        self._shared_udp_ports = shared
        self._listeners: dict[PublishedAddress, Listener] = {}
        self._published_slots = SharedLimit(LISTENERS_MAX)
        self._service_ip_slots = SharedLimit(LISTENERS_MAX)
        self._slots: dict[PublishedAddress, tuple[SharedLimit, str]] = {}
        """The limit and stack that each listener is charged to."""
        self._draining: list[Listener] = []
        """Listeners that accept no new clients but still have connections."""
        self._problems: dict[PublishedAddress, str] = {}
        self._ceded_ports: Collection[PublishedAddress] = ()
        self._bind_hosts: dict[tuple[str, int], list[str]] = {}
        """The bind addresses for each published protocol and port."""
        self._looping_endpoints: dict[PublishedAddress, Address] = {}
        """Endpoints that point back at this proxy, by the published port that routes to them."""
        self._next_eviction_at = 0.0
        self._retry_task: asyncio.Task[None] | None = None
        self._closed = False
        self.listens = listens
        self.counters = ProxyCounters()

    def update(
        self, routes: RoutesByPort, owners: Mapping[str, PublishedAddress] = NO_OWNERS, *, is_whole: bool = False
    ) -> None:
        """Reconcile the listeners with a routing table.

        Args:
            routes: All routes, including the unchanged ones.
            owners: Maps each task IP to the service IP of its service.
            is_whole: Recheck every port. Otherwise unchanged routes are skipped, unless ports are added or removed.
        """
        if self._closed:
            return
        self._service_ip_by_task_ip = owners
        # A route without a port belongs to a service IP and covers all of its ports.
        self._service_ip_routes = {
            published.host_address: route for published, route in routes.items() if not published.port
        }
        self._published_routes = {published: route for published, route in routes.items() if published.port}
        self._reconcile(rechecks_unchanged=is_whole)
        self.port_checker.on_routes_changed()
        # The predecessor's sockets that no route has claimed are no longer needed.
        for unused in self._inherited.values():
            unused.close()
        self._inherited.clear()
        self._shared_udp_ports = ()

    def set_ingress_ports(self, factories: Mapping[PublishedAddress, Callable[[], TcpPort]]) -> None:
        """Set the ingress ports, which are opened unless a service publishes them.

        Inherited sockets are kept until the first routing table arrives.
        """
        if not self._closed:
            self._ingress_ports = factories
            self._reconcile(rechecks_unchanged=False)

    def set_ceded_ports(self, ports: Collection[PublishedAddress]) -> None:
        """Set the ports that are left to other programs, even while those do not listen."""
        if self.listens and not self._closed and (ports or self._ceded_ports):
            self._ceded_ports = ports
            self._reconcile(rechecks_unchanged=True)

    def serve_client(self, published: PublishedAddress, client: socket.socket) -> None:
        """Serve a client that was accepted elsewhere. If its port is not yet known, the client waits for a route."""
        if published not in self._listeners:
            route = self._add_service_ip_route(published)
            # A known service IP gets no route only if its stack has too many listeners.
            is_over_limit = route is None and self._resolve_cluster_address(published) is not None
            if is_over_limit:
                reject_connection(client)
                return
            self._listeners[published] = self._create_tcp_port(published, route or NO_ROUTE)
        listener = self._listeners[published]
        assert isinstance(listener, TcpPort), "clients of UDP ports have no sockets"
        listener.serve_client(client)

    def has_connection_limit(self, published: PublishedAddress) -> bool:
        """Return whether the service behind a port has a connection limit."""
        # The address is a published port, a service IP, or a task IP, which is mapped to its service IP.
        address = self._service_ip_by_task_ip.get(published.host_address, published)
        route = self._routes.get(published) or self._service_ip_routes.get(address.host_address)
        return route is not None and route.choice.connections_max > 0

    def forward_datagram(
        self, destination: Address, data: bytes, origin: DatagramOrigin, send_reply: SendReply
    ) -> None:
        """Forward a datagram that was sent to a service IP."""
        published = PublishedAddress(*destination, UDP)
        forwarder = self._listeners.get(published)
        if forwarder is None and (route := self._add_service_ip_route(published)) is not None:
            forwarder = self._create_udp_forwarder(route, send_reply)
            self._listeners[published] = forwarder
        if isinstance(forwarder, UdpForwarder):
            forwarder.forward_datagram(data, origin)
        else:
            self.counters.datagrams_dropped += 1

    def _add_service_ip_route(self, published: PublishedAddress) -> Route | None:
        """Add the route for a service IP port on first use. Returns None if it is unknown or over the limit."""
        route = self._resolve_cluster_address(published)
        if route is None or not self._ensure_service_ip_slot(stack_of(route.service)):
            return None
        self._take_slot(published, self._service_ip_slots, stack_of(route.service))
        self._routes[published] = route
        return route

    def _resolve_cluster_address(self, published: PublishedAddress) -> Route | None:
        """Return the route for a port of a service IP or task IP, or None for other addresses."""
        service_ip = self._service_ip_by_task_ip.get(published.host_address)
        route = self._service_ip_routes.get(service_ip.host_address if service_ip else published.host_address)
        if route is None:
            return None
        if service_ip is not None:
            # A task IP leads to that task alone.
            endpoints = (endpoint for endpoint in route.endpoints if endpoint.own_address == published.host_address)
            route = route._replace(endpoints=tuple(endpoints))
        return route_for_port(route, published.port)

    def _take_slot(self, published: PublishedAddress, slots: SharedLimit, stack: str) -> None:
        """Count a listener against its stack's share of a limit, until `_pop_listener` removes it."""
        slots.take(stack)
        self._slots[published] = slots, stack

    def _pop_listener(self, published: PublishedAddress) -> Listener:
        """Remove and return a listener without closing it, and release its slot."""
        if published in self._slots:
            slots, stack = self._slots.pop(published)
            slots.give_back(stack)
        self.counters.ports -= 1
        return self._listeners.pop(published)

    def _ensure_service_ip_slot(self, stack: str) -> bool:
        """Return whether a stack may have another service IP listener, evicting idle ones if needed."""
        if self._service_ip_slots.has_room(stack):
            return True
        now = asyncio.get_running_loop().time()
        if now >= self._next_eviction_at:
            self._next_eviction_at = now + RETRY_INTERVAL_S  # a full scan takes milliseconds
            for published, listener in list(self._listeners.items()):
                if listener.client_count:
                    continue
                is_service_ip_port = self._resolve_cluster_address(published) is not None
                if is_service_ip_port:
                    self._evict(published)
        return self._service_ip_slots.has_room(stack)

    def _evict(self, published: PublishedAddress) -> None:
        """Close the listener of an idle service IP port. The next client creates it again."""
        self._pop_listener(published).abort()
        self._routes.pop(published, None)

    def problems(self) -> tuple[PortProblem, ...]:
        """Return the published ports that do not work on this node, with the reasons."""
        problems = [PortProblem(published, reason) for published, reason in sorted(self._problems.items())]
        for published, address in sorted(self._looping_endpoints.items()):
            problems.append(PortProblem(published, f"its task listens on {address}, which is itself a published port"))
        for published in sorted(self._ingress_ports.keys() & self._published_routes.keys()):
            service = self._published_routes[published].service
            problems.append(PortProblem(published, f"{service} publishes it, so the ingress can't use it"))
        return tuple(problems)

    def busy_scale_to_zero_services(self) -> set[ServiceId]:
        """Return the scale-to-zero services that currently have clients."""
        listeners = (*self._listeners.values(), *self._draining)
        return {
            listener.route.service for listener in listeners if listener.route.scales_to_zero and listener.client_count
        }

    def port_stats(self) -> list[PortStats]:
        """Return statistics for published ports and for the service IP ports in use."""
        return [
            PortStats(
                *published,
                str(listener.route.service),
                listener.client_count,
                listener.endpoint_stats(),
                listener.recent_failures() if isinstance(listener, ProxyListener) else PortFailures(),
            )
            for published, listener in sorted(self._listeners.items())
        ]

    def listening_sockets(self) -> dict[Address, socket.socket]:
        """Return the listening TCP sockets for handover to a successor process. For UDP, see `share_udp_ports`."""
        sockets = {}
        for published, listener in self._listeners.items():
            if isinstance(listener, TcpPort) and listener.listening_socket:
                sockets[self._bind_address(published)] = listener.listening_socket
        return sockets

    def share_udp_ports(self) -> list[Address]:
        """Allow a successor process to bind the UDP ports, and return their addresses."""
        addresses = []
        for published, listener in self._listeners.items():
            if isinstance(listener, DatagramListener):
                listener.share_port()
                addresses.append(self._bind_address(published))
        return addresses

    @property
    def lingering_udp_ports(self) -> int:
        """The number of released UDP ports that are still sending pending replies."""
        return sum(
            isinstance(listener, DatagramListener) and listener.is_lingering for listener in self._listeners.values()
        )

    def connections(self) -> list[CheckableConnection]:
        """Return all TCP connections to clients and tasks."""
        connections: list[CheckableConnection] = []
        for listener in (*self._listeners.values(), *self._draining):
            if isinstance(listener, TcpPort):
                connections += listener.connections()
        return connections

    def stop_accepting(self) -> None:
        """Stop listening permanently and ignore later routing tables. Open connections continue."""
        self._closed = True
        for listener in self._listeners.values():
            listener.stop_accepting()

    async def close(self) -> None:
        """Close all listeners and reset their connections."""
        self.stop_accepting()
        await self._scope.close()
        for listener in [*self._listeners.values(), *self._draining]:
            listener.abort()
        self._listeners.clear()
        self._draining.clear()
        # Aborted transports call `connection_lost` only in a later loop iteration, so let a few iterations run.
        for _ in range(3):
            await asyncio.sleep(0)

    def listens_on(self, address: Address, protocol: str = TCP) -> bool:
        """Return whether this proxy itself listens on an address."""
        return any(_covers(host, address.host) for host in self._bind_hosts.get((protocol, address.port), ()))

    def _reconcile(self, rechecks_unchanged: bool) -> None:
        """Open, update and drain listeners to match the routes.

        With `rechecks_unchanged`, ports whose routes have not changed are reconciled too.
        """
        previous_routes = self._routes
        # A service that publishes a port takes it from the ingress.
        self._routes = {**dict.fromkeys(self._ingress_ports, INGRESS_ROUTE), **self._published_routes}
        # The routing table lists service IPs without ports, so add the ports for which clients have opened listeners.
        for published in self._listeners:
            if published not in self._routes and (route := self._resolve_cluster_address(published)) is not None:
                self._routes[published] = route
        desired = self._routes

        if desired.keys() == previous_routes.keys() and not rechecks_unchanged:
            # The set of ports is unchanged, so only changed routes and ports with problems need to be checked.
            # A route is immutable, so one that is still the same object has not changed.
            changed_ports = (
                published for published, route in desired.items() if route is not previous_routes[published]
            )
            for published in {*changed_ports, *self._problems, *self._looping_endpoints}:
                self._reconcile_port(published)
        else:
            self._reconcile_all_ports()
        if self._problems and self._retry_task is None:
            self._retry_task = self._scope.spawn(self._retry_failed_ports())

    def _reconcile_all_ports(self) -> None:
        """Reconcile all ports with the routing table."""
        desired = self._routes
        # Rebuild the index of this proxy's own addresses, by which `_remove_loops` finds endpoints that point back.
        self._bind_hosts = {}
        for published in desired:
            has_own_socket = self._resolve_cluster_address(published) is None  # service IPs share one listener
            if has_own_socket:
                hosts = self._bind_hosts.setdefault((published.protocol, published.port), [])
                hosts.append(published.host_address or self._listen_host)

        # Dispose of the removed listeners whose last client has left.
        for listener in self._draining:
            if not listener.client_count:
                listener.abort()
        self._draining = [listener for listener in self._draining if listener.client_count]

        for published in self._listeners.keys() - desired.keys():
            self._drain_port(published)
        for by_port in (self._problems, self._looping_endpoints):
            for published in by_port.keys() - desired.keys():
                del by_port[published]
        for published in desired:
            self._reconcile_port(published)

    def _drain_port(self, published: PublishedAddress) -> None:
        """Stop accepting clients on a port, and keep its listener until the open connections have ended."""
        listener = self._pop_listener(published)
        listener.stop_accepting()
        self._draining.append(listener)

    def _reconcile_port(self, published: PublishedAddress) -> None:
        """Reconcile one port with the routing table."""
        try:
            route = self._remove_loops(published, self._routes[published])
            existing = self._listeners.get(published)
            # The ingress has its own kind of listener, so a port that moves between it and a service is opened again.
            has_changed_kind = (
                existing is not None
                and INGRESS_ROUTE.service in {existing.route.service, route.service}  # it was or becomes the ingress's
                and existing.route != route
            )
            if existing is not None and (has_changed_kind or published in self._ceded_ports):
                self._drain_port(published)
                existing = None
            if existing is None:
                self._listeners[published] = self._open_listener(published, route)
                self._take_slot(published, self._published_slots, _charged_stack(route))
            elif existing.route != route:
                existing.update(route)
        except SwarmletError as error:
            self._record_problem(published, str(error))
        except Exception as error:
            log.exception("published_port_failed", port=str(published))
            self._record_problem(published, f"{type(error).__name__}: see the log for details")
        else:
            if self._problems.pop(published, None) is not None:
                log.info("published_port_recovered", port=str(published))

    def _remove_loops(self, published: PublishedAddress, route: Route) -> Route:
        """Return the route without endpoints that are published ports of this proxy, and record those as problems."""
        self._looping_endpoints.pop(published, None)
        usable_endpoints = []
        for endpoint in route.endpoints:
            if endpoint.local_address is not None and self.listens_on(endpoint.local_address, published.protocol):
                self._looping_endpoints[published] = endpoint.local_address
            else:
                usable_endpoints.append(endpoint)
        return route._replace(endpoints=tuple(usable_endpoints))

    def _open_listener(self, published: PublishedAddress, route: Route) -> Listener:
        """Create the listener for a port. Raises `PortCeded`, `TooManyPorts` and `CannotListen`."""
        if not self.listens:  # a worker process, which gets its clients from the main process
            return self._create_tcp_port(published, route)
        if published in self._ceded_ports:
            raise PortCeded
        if not self._published_slots.has_room(_charged_stack(route)):
            raise TooManyPorts(f"its stack has used its share of the {LISTENERS_MAX} published ports: publish fewer")
        if published.protocol == UDP:
            return self._open_datagram_listener(published, route)
        reservation = self._reserve_descriptor(route)
        address = self._bind_address(published)
        try:
            # A port that is explicitly published on `::` is IPv6 only, while the default address also takes IPv4.
            bound_socket = self._inherited.pop(address, None) or open_listener(
                address, leaves_ipv4_free=bool(published.host_address)
            )
        except CannotListen:
            reservation.release()
            raise
        listener = self._create_tcp_port(published, route)
        listener.listen(
            bound_socket, reservation, partial(self._hooks.offload_client, published), self._hooks.client_at
        )
        return listener

    def _reserve_descriptor(self, route: Route) -> DescriptorReservation:
        """Reserve a descriptor for a listening socket. Raises `TooManyPorts`."""
        reservation = self._descriptor_quota.reserve(1, asyncio.get_running_loop().time(), _charged_stack(route))
        if reservation is None:
            raise TooManyPorts("this process is out of file descriptors")
        return reservation

    def _open_datagram_listener(self, published: PublishedAddress, route: Route) -> DatagramListener:
        """Open a published UDP port. Raises `TooManyPorts` and `CannotListen`."""
        reservation = self._reserve_descriptor(route)
        try:
            address = self._bind_address(published)
            bound_socket = bind_udp_socket(
                address, leaves_ipv4_free=bool(published.host_address), is_shared=address in self._shared_udp_ports
            )
        except CannotListen:
            reservation.release()
            raise
        return DatagramListener(
            bound_socket, reservation, partial(self._create_udp_forwarder, route), self._hooks.client_at
        )

    def _create_udp_forwarder(self, route: Route, send_reply: SendReply) -> UdpForwarder:
        self.counters.ports += 1
        return UdpForwarder(
            route,
            self.balancer_offset,
            send_reply,
            self.tasks,
            self._scope,
            self._descriptor_quota,
            self.memory,
            self.counters,
        )

    def _create_tcp_port(self, published: PublishedAddress, route: Route) -> TcpPort:
        """Create the handler of a TCP port, which is the ingress or a proxy listener. It is not listening yet."""
        self.counters.ports += 1
        if route == INGRESS_ROUTE:
            return self._ingress_ports[published]()
        return ProxyListener(
            route,
            self.balancer_offset,
            self.tasks,
            self._scope,
            self._descriptor_quota,
            self.memory,
            self.counters,
            port=published.port,
        )

    def _bind_address(self, published: PublishedAddress) -> Address:
        return Address(published.host_address or self._listen_host, published.port)

    def _record_problem(self, published: PublishedAddress, problem: str) -> None:
        """Record why a port does not work, and log the reason if it has changed."""
        if self._problems.get(published) != problem:
            log.warning("published_port_not_listening", port=str(published), problem=problem)
        self._problems[published] = problem

    async def _retry_failed_ports(self) -> None:
        while self._problems and not self._closed:
            await asyncio.sleep(RETRY_INTERVAL_S)
            for published in list(self._problems):
                self._reconcile_port(published)
        self._retry_task = None


def _charged_stack(route: Route) -> str:
    """Return the stack whose share of the limits a route uses, or "" for the ingress, which belongs to no stack."""
    return "" if route == INGRESS_ROUTE else stack_of(route.service)


def _covers(listening: str, host: str) -> bool:
    """Return whether a socket bound to `listening` receives traffic sent to `host`.

    A wildcard also covers the node's other addresses. They are ignored, because `host` is a task's address, which is
    loopback or the task's own IP.
    """
    bound = ipaddress.ip_address(listening)
    destination = ipaddress.ip_address(host)
    return bound == destination or (bound.is_unspecified and destination.is_loopback)
