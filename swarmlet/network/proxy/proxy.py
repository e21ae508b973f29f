"""The userspace proxy, which listens on this node for every published port of the cluster.

- `update` reconciles the listeners with the routing table. It closes no connections: removed endpoints and ports drain.
- A bind failure is reported with the system's error message, logged when that message changes, and retried on every
  update and every `RETRY_INTERVAL_S`.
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

from swarmlet._util.connection_budget import Account, Grant
from swarmlet._util.task_scope import TaskScope
from swarmlet.cluster.transport.errors import CannotListen
from swarmlet.cluster.transport.sockets import MayBeLost, open_listener, refuse
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import Address, NodeId, ServiceId
from swarmlet.network.protocol.directory import NamedService
from swarmlet.network.protocol.shown import ShownPort
from swarmlet.network.protocol.table import (
    NO_ROUTE,
    TCP,
    UDP,
    PortProblem,
    PublishedAddress,
    Route,
    RoutesByPort,
    at_port,
)
from swarmlet.network.proxy.connecting import ProxyCounters, ProxyListener, TcpPort
from swarmlet.network.proxy.relay import OpenRelay
from swarmlet.network.proxy.to_tasks import ToTasks
from swarmlet.network.proxy.udp.sockets import Origin, open_published
from swarmlet.network.proxy.udp_carrier import Answer, DatagramCarrier
from swarmlet.network.proxy.udp_listener import DatagramListener

RETRY_INTERVAL_S = 1.0
LISTENERS_MAX = 4096
"""Published ports beyond this limit are reported and not opened."""
NO_OWNERS: Mapping[str, PublishedAddress] = {}

OWN_ROUTE = Route(ServiceId("ingress"), ())
"""Placeholder route for ports that the node's ingress serves."""

Listener = TcpPort | DatagramListener | DatagramCarrier
"""A `DatagramCarrier` is used alone for datagrams to a service IP, which arrive on a shared socket."""

log = structlog.get_logger()


class TooManyPorts(SwarmletError):
    """This process cannot open another published port."""


class Proxy:
    """The TCP and UDP proxy of one node. Create it in a running event loop and `close` it when done."""

    def __init__(
        self,
        local: NodeId,
        listen_host: str,
        open_relay: OpenRelay,
        account: Account,
        inherited: Mapping[Address, socket.socket] | None = None,
        *,
        shared: Collection[Address] = (),
    ) -> None:
        """Create a proxy whose ports and clients are charged to the descriptor budget `account`.

        `inherited` holds the predecessor process's listening sockets, of which the first table reuses those it needs.
        `shared` lists the predecessor's UDP ports.
        """
        self._listen_host = listen_host
        self.tasks = ToTasks(open_relay)
        self.first_turn = zlib.crc32(local.encode())
        self._account = account
        self._scope = TaskScope("proxy")
        self._routes: dict[PublishedAddress, Route] = {}
        """Includes the service IP ports that clients have used, which have no listening socket."""
        self._published: RoutesByPort = {}
        self._own_ports: Mapping[PublishedAddress, Callable[[], TcpPort]] = {}
        """The ingress ports, each with a factory for its listener."""
        self._virtual: dict[str, Route] = {}
        """Routes by service IP."""
        self._owners: Mapping[str, PublishedAddress] = {}
        """The service IP for each task IP."""
        self.client_at: Callable[[str], NamedService | None] = lambda _address: None
        """Returns the service of the local task with a given IP address."""
        self._inherited, self._shared = dict(inherited or {}), shared
        self._listeners: dict[PublishedAddress, Listener] = {}
        self._draining: list[Listener] = []
        """Listeners that accept no new clients but still have connections."""
        self._problems: dict[PublishedAddress, str] = {}
        self._hosts_of: dict[tuple[str, int], list[str]] = {}
        """The bind addresses for each published protocol and port."""
        self._own: dict[PublishedAddress, Address] = {}
        """Endpoints that point back at this proxy, by the published port that routes to them."""
        self._forget_at = 0.0
        self._retrying: asyncio.Task[None] | None = None
        self._closed = False
        self.listens = True
        """False if another process listens and passes clients to `take`."""
        self.hand_out: Callable[[PublishedAddress, socket.socket], bool] = lambda _published, _client: False
        """Offers a client to a worker process, and returns whether that process took it."""
        self.counters = ProxyCounters()

    def update(
        self, routes: RoutesByPort, owners: Mapping[str, PublishedAddress] = NO_OWNERS, *, is_whole: bool = False
    ) -> None:
        """Reconcile the listeners with a routing table.

        Only changed routes are processed, unless ports are added or removed or `is_whole` is set. For `owners`, see
        `ReceivedTable`.
        """
        if self._closed:
            return
        self._owners = owners
        self._virtual = {published.host_address: route for published, route in routes.items() if not published.port}
        self._published = {published: route for published, route in routes.items() if published.port}
        self._follow_all(is_whole)
        for unused in self._inherited.values():
            unused.close()
        self._inherited.clear()
        self._shared = ()

    def answer_at(self, own: Mapping[PublishedAddress, Callable[[], TcpPort]]) -> None:
        """Set the ingress ports, which are opened unless a service publishes them.

        Inherited sockets are kept until the first routing table arrives.
        """
        if not self._closed:
            self._own_ports = own
            self._follow_all(is_whole=False)

    def take(self, published: PublishedAddress, client: socket.socket) -> None:
        """Serve a client that was accepted elsewhere. If its port is not yet known, the client waits for a route."""
        if published not in self._listeners:
            route = self._virtual_route(published)
            if route is None and self._behind(published) is not None:
                refuse(client)  # too many listeners
                return
            self._listeners[published] = self._listener(published, route or NO_ROUTE)
        listener = self._listeners[published]
        assert isinstance(listener, TcpPort), "clients of UDP ports have no sockets"
        listener.take(client)

    def is_limited(self, published: PublishedAddress) -> bool:
        """Return whether the service behind a port has a connection limit."""
        owner = self._owners.get(published.host_address, published)
        route = self._routes.get(published) or self._virtual.get(owner.host_address)
        return route is not None and route.choice.connections_max > 0

    def take_datagram(self, destination: Address, data: bytes, origin: Origin, answer: Answer) -> None:
        """Forward a datagram that was sent to a service IP."""
        published = PublishedAddress(*destination, UDP)
        carrier = self._listeners.get(published)
        if carrier is None and (route := self._virtual_route(published)) is not None:
            carrier = self._listeners[published] = self._carrier(route, answer)
        if isinstance(carrier, DatagramCarrier):
            carrier.take(data, origin)
        else:
            self.counters.datagrams_dropped += 1

    def _virtual_route(self, published: PublishedAddress) -> Route | None:
        """Add the route for a service IP port on first use. Returns None if it is unknown or over the limit."""
        route = self._behind(published)
        if route is None or (len(self._listeners) >= LISTENERS_MAX and not self._forget_idle()):
            return None
        self._routes[published] = route
        return route

    def _behind(self, published: PublishedAddress) -> Route | None:
        """Return the route for a port of a service IP or task IP, or None for other addresses."""
        owner = self._owners.get(published.host_address)
        route = self._virtual.get(owner.host_address if owner else published.host_address)
        if route is None:
            return None
        if owner is not None:
            route = route._replace(
                endpoints=tuple(
                    endpoint for endpoint in route.endpoints if endpoint.own_address == published.host_address
                )
            )
        return at_port(route, published.port)

    def _forget_idle(self) -> bool:
        """Evict idle service IP listeners, and return whether there is capacity for another."""
        now = asyncio.get_running_loop().time()
        if now >= self._forget_at:
            self._forget_at = now + RETRY_INTERVAL_S  # a full scan takes milliseconds
            for published, listener in list(self._listeners.items()):
                if not listener.active and self._behind(published) is not None:
                    self._forget(published)
        return len(self._listeners) < LISTENERS_MAX

    def _forget(self, published: PublishedAddress) -> None:
        self._listeners.pop(published).abort()
        self._routes.pop(published, None)
        self.counters.ports -= 1

    def problems(self) -> tuple[PortProblem, ...]:
        """Return the published ports that do not work on this node, with the reasons."""
        unbound = (PortProblem(published, reason) for published, reason in sorted(self._problems.items()))
        own = (
            PortProblem(published, f"its task answers at {address}, which is a published port itself")
            for published, address in sorted(self._own.items())
        )
        taken = (
            PortProblem(
                published, f"{self._published[published].service} publishes it, and has it instead of the ingress"
            )
            for published in sorted(self._own_ports.keys() & self._published.keys())
        )
        return (*unbound, *own, *taken)

    def sleepers_in_use(self) -> set[ServiceId]:
        """Return the scale-to-zero services that currently have clients."""
        listeners = (*self._listeners.values(), *self._draining)
        return {listener.route.service for listener in listeners if listener.route.sleeps and listener.active}

    def show(self) -> list[ShownPort]:
        """Return statistics for published ports and for the service IP ports in use."""
        return [
            ShownPort(*published, str(listener.route.service), listener.active, listener.show())
            for published, listener in sorted(self._listeners.items())
        ]

    def listening(self) -> dict[Address, socket.socket]:
        """Return the listening TCP sockets for handover to a successor process. For UDP, see `share`."""
        opened = (
            (published, listener) for published, listener in self._listeners.items() if isinstance(listener, TcpPort)
        )
        return {self._address(published): listener.handed_on for published, listener in opened if listener.handed_on}

    def share(self) -> list[Address]:
        """Allow a successor process to bind the UDP ports, and return their addresses."""
        ports = [
            (published, listener)
            for published, listener in self._listeners.items()
            if isinstance(listener, DatagramListener)
        ]
        for _, listener in ports:
            listener.share()
        return [self._address(published) for published, _ in ports]

    @property
    def lingering(self) -> int:
        """The number of released UDP ports that are still sending pending replies."""
        return sum(isinstance(listener, DatagramListener) and listener.lingers for listener in self._listeners.values())

    def connections(self) -> list[MayBeLost]:
        """Return all TCP connections to clients and tasks."""
        ports = (listener for listener in (*self._listeners.values(), *self._draining) if isinstance(listener, TcpPort))
        return [connection for port in ports for connection in port.connections()]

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
        # Aborted transports call `connection_lost` in the following loop iterations.
        for _ in range(3):
            await asyncio.sleep(0)

    def is_own(self, address: Address, protocol: str = TCP) -> bool:
        """Return whether this proxy itself listens on an address."""
        return any(_covers(host, address.host) for host in self._hosts_of.get((protocol, address.port), ()))

    def _follow_all(self, is_whole: bool) -> None:
        before, self._routes = self._routes, {**dict.fromkeys(self._own_ports, OWN_ROUTE), **self._published}
        for published in self._listeners:
            if published not in self._routes and (route := self._behind(published)) is not None:
                self._routes[published] = route
        wanted = self._routes
        if wanted.keys() == before.keys() and not is_whole:
            # The set of ports is unchanged, so unchanged routes need no new check for loops.
            others = (published for published, route in wanted.items() if route is not before[published])
            for published in {*others, *self._problems, *self._own}:
                self._follow(published)
        else:
            self._listen()
        if self._problems and self._retrying is None:
            self._retrying = self._scope.spawn(self._retry())

    def _listen(self) -> None:
        """Reconcile all ports with the routing table."""
        wanted = self._routes
        self._hosts_of = {}
        for published in (address for address in wanted if self._behind(address) is None):
            hosts = self._hosts_of.setdefault((published.protocol, published.port), [])
            hosts.append(published.host_address or self._listen_host)
        for drained in (listener for listener in self._draining if not listener.active):
            drained.abort()
        self._draining = [listener for listener in self._draining if listener.active]
        for published in self._listeners.keys() - wanted.keys():
            self._let_go(published)
        for by_port in (self._problems, self._own):
            for published in by_port.keys() - wanted.keys():
                del by_port[published]
        for published in wanted:
            self._follow(published)

    def _let_go(self, published: PublishedAddress) -> None:
        listener = self._listeners.pop(published)
        listener.stop_accepting()
        self._draining.append(listener)
        self.counters.ports -= 1

    def _follow(self, published: PublishedAddress) -> None:
        """Reconcile one port with the routing table."""
        try:
            route = self._without_own(published, self._routes[published])
            existing = self._listeners.get(published)
            if (
                existing is not None
                and OWN_ROUTE.service in {existing.route.service, route.service}
                and existing.route != route
            ):
                self._let_go(published)  # the port moved between the ingress and a service
                existing = None
            if existing is None:
                self._listeners[published] = self._opened(published, route)
            elif existing.route != route:
                existing.update(route)
        except SwarmletError as error:
            self._report(published, str(error))
        except Exception as error:
            log.exception("published_port_failed", port=str(published))
            self._report(published, f"{type(error).__name__}: the log has the details")
        else:
            if self._problems.pop(published, None) is not None:
                log.info("published_port_recovered", port=str(published))

    def _without_own(self, published: PublishedAddress, route: Route) -> Route:
        self._own.pop(published, None)
        others = []
        for endpoint in route.endpoints:
            if endpoint.local_address is not None and self.is_own(endpoint.local_address, published.protocol):
                self._own[published] = endpoint.local_address
            else:
                others.append(endpoint)
        return route._replace(endpoints=tuple(others))

    def _opened(self, published: PublishedAddress, route: Route) -> Listener:
        """Create the listener for a port. Raises `TooManyPorts` and `CannotListen`."""
        if not self.listens:
            return self._listener(published, route)
        if len(self._listeners) >= LISTENERS_MAX:
            raise TooManyPorts(f"{LISTENERS_MAX} published ports listen already")
        if published.protocol == UDP:
            return self._datagram_listener(published, route)
        grant = self._grant()
        address = self._address(published)
        try:
            opened = self._inherited.pop(address, None) or open_listener(
                address, leaves_ipv4_free=bool(published.host_address)
            )
        except CannotListen:
            grant.let_go()
            raise
        listener = self._listener(published, route)
        listener.listen(opened, grant, partial(self.hand_out, published), self.client_at)
        return listener

    def _grant(self) -> Grant:
        """Reserve a descriptor for a listening socket. Raises `TooManyPorts`."""
        grant = self._account.take(1, asyncio.get_running_loop().time())
        if grant is None:
            raise TooManyPorts("this process has no descriptor left for it")
        return grant

    def _datagram_listener(self, published: PublishedAddress, route: Route) -> DatagramListener:
        """Open a published UDP port. Raises `TooManyPorts` and `CannotListen`."""
        grant = self._grant()
        try:
            address = self._address(published)
            opened = open_published(
                address, leaves_ipv4_free=bool(published.host_address), is_shared=address in self._shared
            )
        except CannotListen:
            grant.let_go()
            raise
        return DatagramListener(opened, grant, partial(self._carrier, route), self.client_at)

    def _carrier(self, route: Route, answer: Answer) -> DatagramCarrier:
        self.counters.ports += 1
        return DatagramCarrier(route, self.first_turn, answer, self.tasks, self._scope, self._account, self.counters)

    def _listener(self, published: PublishedAddress, route: Route) -> TcpPort:
        self.counters.ports += 1
        if route == OWN_ROUTE:
            return self._own_ports[published]()
        return ProxyListener(
            route,
            self.first_turn,
            self.tasks,
            self._scope,
            self._account,
            self.counters,
            port=published.port,
        )

    def _address(self, published: PublishedAddress) -> Address:
        return Address(published.host_address or self._listen_host, published.port)

    def _report(self, published: PublishedAddress, problem: str) -> None:
        if self._problems.get(published) != problem:
            log.warning("published_port_not_listening", port=str(published), problem=problem)
        self._problems[published] = problem

    async def _retry(self) -> None:
        while self._problems and not self._closed:
            await asyncio.sleep(RETRY_INTERVAL_S)
            for published in list(self._problems):
                self._follow(published)
        self._retrying = None


def _covers(listening: str, host: str) -> bool:
    """Return whether a socket bound to `listening` receives traffic sent to `host`.

    Endpoints use loopback or their own IP, so the node's other addresses need not be known.
    """
    bound, destination = ipaddress.ip_address(listening), ipaddress.ip_address(host)
    return bound == destination or (bound.is_unspecified and destination.is_loopback)
