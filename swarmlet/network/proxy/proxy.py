"""The userspace proxy: every published port of the cluster listens on this node.

Rules:
- `update` makes the listeners what the table says. It ends no connection: an endpoint or a port that leaves gets no
  new ones, what is in flight drains.
- A port that can't be bound is a problem with the system's own words, logged once per change of words, and tried
  again with every update and every `RETRY_INTERVAL_S`.
- Routes are compared with the listeners as a whole now and then, so nothing stale can linger.
- One port's fault, foreseen or not, is that port's problem alone.
- An endpoint that is a published port of this very proxy gets no connection: it would answer itself without end.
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
"""More published ports than this are reported and not opened."""
NO_OWNERS: Mapping[str, PublishedAddress] = {}

OWN_ROUTE = Route(ServiceId("ingress"), ())
"""Of the node's own ports, in the place of a service's."""

Listener = TcpPort | DatagramListener | DatagramCarrier
"""The last one for datagrams to a virtual address, which arrive elsewhere."""

log = structlog.get_logger()


class TooManyPorts(SwarmletError):
    """One more published port is more than this process may have."""


class Proxy:
    """Make it inside a running event loop; `close` it when done."""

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
        """`account`: the descriptors that published ports and their clients may have.

        `inherited`: what a process before this one listened on. The first table takes of it what it names. `shared`:
        its UDP ports.
        """
        self._listen_host = listen_host
        self.tasks = ToTasks(open_relay)
        self.first_turn = zlib.crc32(local.encode())
        self._account = account
        self._scope = TaskScope("proxy")
        self._routes: dict[PublishedAddress, Route] = {}
        """Also of those ports of virtual addresses that somebody has asked for. Nobody listens for them here."""
        self._published: RoutesByPort = {}
        self._own_ports: Mapping[PublishedAddress, Callable[[], TcpPort]] = {}
        """And what answers there."""
        self._virtual: dict[str, Route] = {}
        """By virtual address."""
        self._owners: Mapping[str, PublishedAddress] = {}
        """By tasks' own addresses: the virtual ones of their services."""
        self.client_at: Callable[[str], NamedService | None] = lambda _address: None
        """Whose task on this node has an address."""
        self._inherited, self._shared = dict(inherited or {}), shared
        self._listeners: dict[PublishedAddress, Listener] = {}
        self._draining: list[Listener] = []
        """Closed to new clients, with connections in flight."""
        self._problems: dict[PublishedAddress, str] = {}
        self._hosts_of: dict[tuple[str, int], list[str]] = {}
        """Where each published port listens."""
        self._own: dict[PublishedAddress, Address] = {}
        """Endpoints that are ports of this proxy, by the port whose clients would get there."""
        self._forget_at = 0.0
        self._retrying: asyncio.Task[None] | None = None
        self._closed = False
        self.listens = True
        """False: others listen, and clients are given to `take`."""
        self.hand_out: Callable[[PublishedAddress, socket.socket], bool] = lambda _published, _client: False
        """Whether another process serves a client."""
        self.counters = ProxyCounters()

    def update(
        self, routes: RoutesByPort, owners: Mapping[str, PublishedAddress] = NO_OWNERS, *, is_whole: bool = False
    ) -> None:
        """Costs what is another in it, unless ports come or go; `is_whole` compares all with the listeners.

        `owners`: as in `ReceivedTable`.
        """
        if self._closed:
            return
        self._owners = owners
        self._virtual = {published.host_address: route for published, route in routes.items() if not published.port}
        self._published = {each: route for each, route in routes.items() if each.port}
        self._follow_all(is_whole)
        for left in self._inherited.values():
            left.close()
        self._inherited.clear()
        self._shared = ()

    def answer_at(self, own: Mapping[PublishedAddress, Callable[[], TcpPort]]) -> None:
        """Ports of the node's own, where no service publishes them. What is inherited of them is kept until the first
        table."""
        if not self._closed:
            self._own_ports = own
            self._follow_all(is_whole=False)

    def take(self, published: PublishedAddress, client: socket.socket) -> None:
        """One who was accepted elsewhere. If that port is news here, the client waits for the table that has it."""
        if published not in self._listeners:
            route = self._virtual_route(published)
            if route is None and self._behind(published) is not None:
                refuse(client)  # there are too many
                return
            self._listeners[published] = self._listener(published, route or NO_ROUTE)
        listener = self._listeners[published]
        assert isinstance(listener, TcpPort), "clients of UDP ports have no sockets"
        listener.take(client)

    def is_limited(self, published: PublishedAddress) -> bool:
        """Whether its service limits the number of its connections."""
        owner = self._owners.get(published.host_address, published)
        route = self._routes.get(published) or self._virtual.get(owner.host_address)
        return route is not None and route.choice.connections_max > 0

    def take_datagram(self, asked: Address, data: bytes, origin: Origin, answer: Answer) -> None:
        """That was sent to a virtual address."""
        published = PublishedAddress(*asked, UDP)
        carrier = self._listeners.get(published)
        if carrier is None and (route := self._virtual_route(published)) is not None:
            carrier = self._listeners[published] = self._carrier(route, answer)
        if isinstance(carrier, DatagramCarrier):
            carrier.take(data, origin)
        else:
            self.counters.datagrams_dropped += 1

    def _virtual_route(self, published: PublishedAddress) -> Route | None:
        """To a port of a virtual address that nobody has asked for before. None: it is none, or there are too many."""
        route = self._behind(published)
        if route is None or (len(self._listeners) >= LISTENERS_MAX and not self._forget_idle()):
            return None
        self._routes[published] = route
        return route

    def _behind(self, published: PublishedAddress) -> Route | None:
        """Of a virtual address, or of a task's own one; None for all others."""
        owner = self._owners.get(published.host_address)
        route = self._virtual.get(owner.host_address if owner else published.host_address)
        if route is None:
            return None
        if owner is not None:
            route = route._replace(
                endpoints=tuple(each for each in route.endpoints if each.own_address == published.host_address)
            )
        return at_port(route, published.port)

    def _forget_idle(self) -> bool:
        """Somebody has asked for many ports of virtual addresses. Whether there is room now."""
        now = asyncio.get_running_loop().time()
        if now >= self._forget_at:
            self._forget_at = now + RETRY_INTERVAL_S  # looking at all of them takes milliseconds
            for published, listener in list(self._listeners.items()):
                if not listener.active and self._behind(published) is not None:
                    self._forget(published)
        return len(self._listeners) < LISTENERS_MAX

    def _forget(self, published: PublishedAddress) -> None:
        self._listeners.pop(published).abort()
        self._routes.pop(published, None)
        self.counters.ports -= 1

    def problems(self) -> tuple[PortProblem, ...]:
        """Published ports that can't be had here; each says itself why."""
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
        """Services that sleep otherwise, and have clients."""
        listeners = (*self._listeners.values(), *self._draining)
        return {each.route.service for each in listeners if each.route.sleeps and each.active}

    def show(self) -> list[ShownPort]:
        """Published ports, and what has been asked for of virtual addresses."""
        return [
            ShownPort(*published, str(each.route.service), each.active, each.show())
            for published, each in sorted(self._listeners.items())
        ]

    def listening(self) -> dict[Address, socket.socket]:
        """For a process that is to go on with them. UDP ports are shared (`share`)."""
        opened = ((published, each) for published, each in self._listeners.items() if isinstance(each, TcpPort))
        return {self._address(published): each.handed_on for published, each in opened if each.handed_on}

    def share(self) -> list[Address]:
        """UDP ports, with a process that is to succeed this one."""
        ports = [(published, each) for published, each in self._listeners.items() if isinstance(each, DatagramListener)]
        for _, each in ports:
            each.share()
        return [self._address(published) for published, _ in ports]

    @property
    def lingering(self) -> int:
        """UDP ports that were let go, and still answer what they were asked."""
        return sum(isinstance(each, DatagramListener) and each.lingers for each in self._listeners.values())

    def connections(self) -> list[MayBeLost]:
        """Both sides of all of them."""
        ports = (each for each in (*self._listeners.values(), *self._draining) if isinstance(each, TcpPort))
        return [connection for port in ports for connection in port.connections()]

    def stop_accepting(self) -> None:
        """For good: tables that come later are passed over. Connections in flight go on."""
        self._closed = True
        for listener in self._listeners.values():
            listener.stop_accepting()

    async def close(self) -> None:
        """Resets what is in flight."""
        self.stop_accepting()
        await self._scope.close()
        for listener in [*self._listeners.values(), *self._draining]:
            listener.abort()
        self._listeners.clear()
        self._draining.clear()
        # Aborted transports tell their ends in the next turns of the loop.
        for _ in range(3):
            await asyncio.sleep(0)

    def is_own(self, address: Address, protocol: str = TCP) -> bool:
        """Whether whoever connects there gets to this proxy."""
        return any(_covers(host, address.host) for host in self._hosts_of.get((protocol, address.port), ()))

    def _follow_all(self, is_whole: bool) -> None:
        before, self._routes = self._routes, {**dict.fromkeys(self._own_ports, OWN_ROUTE), **self._published}
        for published in self._listeners:
            if published not in self._routes and (route := self._behind(published)) is not None:
                self._routes[published] = route
        wanted = self._routes
        if wanted.keys() == before.keys() and not is_whole:
            # So is what is a port of this proxy's own: no other route has to be looked at again.
            others = (published for published, route in wanted.items() if route is not before[published])
            for published in {*others, *self._problems, *self._own}:
                self._follow(published)
        else:
            self._listen()
        if self._problems and self._retrying is None:
            self._retrying = self._scope.spawn(self._retry())

    def _listen(self) -> None:
        """Make all ports what the table says."""
        wanted = self._routes
        self._hosts_of = {}
        for published in (each for each in wanted if self._behind(each) is None):
            hosts = self._hosts_of.setdefault((published.protocol, published.port), [])
            hosts.append(published.host_address or self._listen_host)
        for drained in (listener for listener in self._draining if not listener.active):
            drained.abort()
        self._draining = [listener for listener in self._draining if listener.active]
        for published in self._listeners.keys() - wanted.keys():
            self._let_go(published)
        for left in (self._problems, self._own):
            for published in left.keys() - wanted.keys():
                del left[published]
        for published in wanted:
            self._follow(published)

    def _let_go(self, published: PublishedAddress) -> None:
        listener = self._listeners.pop(published)
        listener.stop_accepting()
        self._draining.append(listener)
        self.counters.ports -= 1

    def _follow(self, published: PublishedAddress) -> None:
        """Make one port what the table says."""
        try:
            route = self._without_own(published, self._routes[published])
            known = self._listeners.get(published)
            if known is not None and OWN_ROUTE.service in {known.route.service, route.service} and known.route != route:
                self._let_go(published)  # it is the node's own now, or no more
                known = None
            if known is None:
                self._listeners[published] = self._opened(published, route)
            elif known.route != route:
                known.update(route)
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
        """Raises `TooManyPorts` and `CannotListen`."""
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
        """Raises `TooManyPorts`."""
        grant = self._account.take(1, asyncio.get_running_loop().time())
        if grant is None:
            raise TooManyPorts("this process has no descriptor left for it")
        return grant

    def _datagram_listener(self, published: PublishedAddress, route: Route) -> DatagramListener:
        """Raises `TooManyPorts` and `CannotListen`."""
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
    """Whether a port that listens at one address of this host takes what is sent to the other.

    Endpoints answer on loopback or at an address of their own, so no other address of this host has to be known.
    """
    at, asked = ipaddress.ip_address(listening), ipaddress.ip_address(host)
    return at == asked or (at.is_unspecified and asked.is_loopback)
