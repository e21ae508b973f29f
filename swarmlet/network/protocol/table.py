"""What the traffic process routes by, and how one table follows another. Pure, and without the model's libraries.

Rules:
- A table is stamped with the agreed state that it follows from. An older one is refused: an agent that has just
  started reads its log again, and must not take the cluster back to yesterday.
- A state of another log (`storage.lineage`) can't be compared. It is taken once its sender is certain that it is
  not behind.
- Unknown is not absent. A table names the tasks of which their nodes have said nothing yet, neither that they serve nor
  that they don't: where such a one had an endpoint, it keeps it, as a last resort.
- Most updates are differences to the one before. After one that was refused, and from each new sender, the whole table
  is needed.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

import msgpack

from swarmlet.model.ids import Address, NodeId, ServiceId, TaskId

TCP, UDP = "tcp", "udp"


class PublishedAddress(NamedTuple):
    """Where a route is listened for. An empty host means the node's proxy address."""

    host_address: str
    port: int
    protocol: str = TCP

    def __str__(self) -> str:
        number = f"{self.host_address}:{self.port}" if self.host_address else str(self.port)
        return number if self.protocol == TCP else f"{number}/{self.protocol}"


class RoutedEndpoint(NamedTuple):
    node: NodeId
    task: TaskId
    target_port: int
    local_address: Address | None
    """Where it answers, if it runs on this node; others are reached through their own node."""
    is_doubtful: bool = False
    """Nobody vouches for it at present, since its node's agent is silent. It gets what no other endpoint can take."""
    own_address: str = ""
    """The task's own, by which the whole cluster can reach it; empty where it has none, and at published ports."""
    slot: int = 0
    is_far: bool = False
    """Clients prefer nearer ones, as long as there are any."""
    is_unready: bool = False
    """It runs, and is not healthy (yet): it gets who finds no other one."""
    header_ports: tuple[int, ...] = ()
    """Where it expects connections to begin with who the client is."""
    ready_at: int = 0
    """Since when, in seconds by its node's clock; 0 where it is not, and at published ports."""
    weight: float = 1.0


class Choice(NamedTuple):
    """Which endpoint a client gets, if not the one with the fewest connections; and the limits of its connection."""

    is_sticky: bool = False
    """The client's address decides."""
    slow_start_s: float = 0.0
    prefers_near: bool = False
    is_round_robin: bool = False
    is_weighted: bool = False
    connections_max: int = 0
    """Or UDP flows; 0: no limit of its own."""
    idle_s: float = 0.0
    """After which a TCP connection is reset; 0: never."""
    udp_idle_s: float = 0.0
    """After which a UDP flow is forgotten; 0: as `datagrams.flows` has it."""


USUAL = Choice()


class AllowedCaller(NamedTuple):
    """Who may call a service that names its callers: the tasks of a service or of a network, or whoever has one of the
    addresses."""

    service: str = ""
    network: str = ""
    addresses: str = ""
    ports: tuple[int, ...] = ()
    """Of the service's tasks; empty: all."""


class Route(NamedTuple):
    service: ServiceId
    endpoints: tuple[RoutedEndpoint, ...]
    """Sorted by task; may be empty."""
    unheard: tuple[TaskId, ...] = ()
    """Tasks that should serve, and of which their nodes have not said (yet) whether they do."""
    callers: tuple[AllowedCaller, ...] | None = None
    """None: whoever reaches it."""
    sleeps: bool = False
    """While nobody uses it, it has no tasks: the first client waits for one."""
    choice: Choice = USUAL


NO_ROUTE = Route(ServiceId(""), ())


class PortProblem(NamedTuple):
    """A published port that does not listen on this node."""

    published: PublishedAddress
    reason: str
    """In the system's own words."""

    def __str__(self) -> str:
        return f"published port {self.published}: {self.reason}"


RoutesByPort = Mapping[PublishedAddress, Route]
BACKEND = "@"
"""Begins the host of a published address for which nobody listens: that of a service's port, for the ingress."""
ANY_PORT = 0
"""Of a published address: it is a service's virtual one. Of an endpoint: all of the task's ports answer there."""
HERE = PublishedAddress("", 0)
"""No port: the route to all tasks of this node, for those whom other nodes relay here."""


def backend(service: ServiceId, port: int) -> PublishedAddress:
    """The way from the ingress to a service: what its route is called."""
    return PublishedAddress(BACKEND + service, port)


class Stamp(NamedTuple):
    lineage: tuple[str, int, str]
    """Which log it is."""
    revision: int


def is_not_older(known: Stamp | None, told: Stamp, is_certain: bool) -> bool:
    """Whether what is told may take the place of what is known. `is_certain`: its sender knows all that is agreed."""
    return known is None or is_certain or (told.lineage == known.lineage and told.revision >= known.revision)


class Update(NamedTuple):
    stamp: Stamp
    is_certain: bool
    """The sender has made sure that it knows all that is agreed."""
    is_whole: bool
    routes: Mapping[PublishedAddress, Route | None]
    """None: the port is nobody's any more. In a whole table, neither are those that it doesn't name."""

    def pack(self) -> bytes:
        routes = tuple((published, _told(route)) for published, route in self.routes.items())
        return msgpack.packb((self.stamp, self.is_certain, self.is_whole, routes))

    @classmethod
    def unpack(cls, packed: bytes) -> "Update":
        (lineage, revision), is_certain, is_whole, routes = msgpack.unpackb(packed, use_list=False)
        found = {PublishedAddress(*published): route and _route(*route) for published, route in routes}
        return cls(Stamp(lineage, revision), is_certain, is_whole, found)


def trimmed(record: Any) -> tuple[Any, ...]:
    """Return a named tuple without its trailing default values, so that an unused new field is never sent."""
    fields = tuple(record)
    while fields and record._field_defaults.get(record._fields[len(fields) - 1], fields) == fields[-1]:
        fields = fields[:-1]
    return fields


def _told(route: Route | None) -> tuple[Any, ...] | None:
    if route is None:
        return None
    service, _, *others = trimmed(route)
    others = [trimmed(each) if isinstance(each, Choice) else each for each in others]
    return service, tuple(map(trimmed, route.endpoints)), *others


def at_port(route: Route, port: int) -> Route:
    """Of a virtual address, where a client has asked for this port: all of its tasks' ports can be reached there."""
    found = (
        each._replace(target_port=port, local_address=each.local_address and Address(each.local_address.host, port))
        for each in route.endpoints
        if each.target_port == ANY_PORT
    )
    own = (each for each in route.endpoints if each.target_port == port)
    return route._replace(endpoints=(*found, *own), callers=callers_at(route.callers, port))


def callers_at(callers: tuple[AllowedCaller, ...] | None, *ports: int) -> tuple[AllowedCaller, ...] | None:
    """Those who may call one of these ports of the tasks."""
    return callers and tuple(
        each._replace(ports=()) for each in callers if not each.ports or not {*ports}.isdisjoint(each.ports)
    )


def _route(
    service: ServiceId,
    endpoints: tuple[Any, ...],
    unheard: tuple[TaskId, ...] = (),
    callers: tuple[Any, ...] | None = None,
    sleeps: bool = False,
    choice: tuple[Any, ...] = (),
) -> Route:
    found = (RoutedEndpoint(node, task, port, at and Address(*at), *more) for node, task, port, at, *more in endpoints)
    named = callers and tuple(AllowedCaller(*each) for each in callers)
    return Route(service, tuple(found), unheard, named, sleeps, Choice(*choice))


class ReceivedTable:
    """As the traffic process has it."""

    def __init__(self) -> None:
        self.stamp: Stamp | None = None
        self.routes: dict[PublishedAddress, Route] = {}
        self.owners: dict[str, PublishedAddress] = {}
        """By tasks' own addresses: the virtual ones of their services. A difference changes it in place."""
        self._is_followed = False
        """Whether the next difference is one to this very table."""

    def expect_sender(self) -> None:
        """Another one: it does not know what this table says."""
        self._is_followed = False

    def take(self, update: Update) -> bool:
        """False: refused, and all stays as it is until a whole table comes that is not older."""
        self._is_followed = (update.is_whole or self._is_followed) and is_not_older(
            self.stamp, update.stamp, update.is_certain
        )
        if not self._is_followed:
            return False
        routes, owners = ({}, {}) if update.is_whole else (dict(self.routes), self.owners)
        for published, told in update.routes.items():
            before = _own_addresses(routes.get(published))
            if told is None:
                routes.pop(published, None)
            else:
                routes[published] = _following(self.routes.get(published), told)
            owned = dict.fromkeys(_own_addresses(routes.get(published)), published)
            owners |= owned
            for address in before:
                if address not in owned and owners.get(address) == published:
                    del owners[address]
        self.stamp, self.routes, self.owners = update.stamp, routes, owners
        return True

    def as_update(self) -> Update:
        """For another process that is to go on with it."""
        assert self.stamp is not None
        return Update(self.stamp, is_certain=False, is_whole=True, routes=self.routes)


def _own_addresses(route: Route | None) -> list[str]:
    """Of tasks that are reached there at all of their ports."""
    endpoints = route.endpoints if route else ()
    return [each.own_address for each in endpoints if each.own_address and each.target_port == ANY_PORT]


def _following(known: Route | None, told: Route) -> Route:
    if known is None or not told.unheard:
        return told
    silent = [each for each in known.endpoints if each.task in told.unheard and not each.is_unready]
    # A task at another address has been restarted, too quickly for the news of its end.
    addresses = {each.task: each.own_address for each in told.endpoints if each.own_address}
    silent = [each for each in silent if addresses.get(each.task, each.own_address) == each.own_address]
    kept = {each.task for each in silent}
    others = (each for each in told.endpoints if each.task not in kept)
    found = (*others, *(each._replace(is_doubtful=True) for each in silent))
    return told._replace(endpoints=tuple(sorted(found, key=lambda each: each.task)))
