"""Which calls the kernel may take past the traffic process, as elements of the sets in `rules`. Pure.

Rules:
- The kernel takes a service's name where it reaches every task that the process would choose from: on this node, or on
  one to which a link is open. It also takes the own address of each task behind such a link.
- It admits the same clients as the process does, and gives a sticky client the same task. Others get a task by chance.
- The process keeps every service that needs judgement: one that sleeps, is told who calls, or balances in its own way.
- It also keeps a task that calls its own service (hairpin): with br_netfilter the bridge drops what would come back.
- A service's elements are worked out again only when something that they follow from has changed.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from ipaddress import IPv4Address
from itertools import compress, count
from operator import is_not
from typing import NamedTuple

from swarmlet.network.kernel_path.rules import TASKS_MAX
from swarmlet.network.protocol.callers import is_one
from swarmlet.network.protocol.directory import Directory, NamedService
from swarmlet.network.protocol.table import ANY_PORT, USUAL, PublishedAddress, Route, RoutedEndpoint, RoutesByPort
from swarmlet.network.proxy.balancer import Balancer

Element = tuple[str, str]
"""The name of a set, and what is in it."""


class ElementGroup(NamedTuple):
    """Of one service, or of all clients."""

    members: frozenset[Element]

    def elements(self) -> frozenset[Element]:
        return self.members


class _Inputs(NamedTuple):
    """All that one service's elements follow from."""

    route: Route
    subnet: str
    linked: frozenset[str]
    groups: tuple[int, ...]
    """Of the clients that share a network with it."""
    clients: Mapping[str, NamedService]
    """These clients by their addresses, where the service tells them apart; else empty."""


class KernelPlanner:
    """A node's elements as time goes by."""

    def __init__(self) -> None:
        self._setting: tuple[Directory, str, frozenset[str]] = Directory(), "", frozenset()
        self._routes: RoutesByPort = {}
        self._clients: dict[str, NamedService] = {}
        self._groups: dict[frozenset[str], int] = {}
        """Clients in the same networks have the same number, which stays while any of them does."""
        self._numbers = count(1)
        self._of_clients = ElementGroup(frozenset())
        self._inputs: dict[PublishedAddress, _Inputs] = {}
        self._of_services: dict[PublishedAddress, ElementGroup] = {}

    def plan(
        self, routes: RoutesByPort, directory: Directory, subnet: str, linked: frozenset[str]
    ) -> frozenset[ElementGroup]:
        """`subnet`: of this node's tasks. `linked`: the subnets of the nodes to which links are open."""
        before, self._routes = self._routes, routes
        if (directory, subnet, linked) != self._setting:
            self._setting, before = (directory, subnet, linked), {}
            self._group({at: each for at, each in directory.clients.items() if subnet_of(at) == subnet})
        if before and list(routes) == list(before):  # as nearly always: then no key has to be hashed
            others = list(compress(routes, map(is_not, routes.values(), before.values())))
        else:
            others = [published for published, route in routes.items() if route is not before.get(published)]
            for published in self._inputs.keys() - routes.keys():
                del self._inputs[published], self._of_services[published]
        for published in others:
            if published.port == ANY_PORT:
                self._plan_service(published, routes[published])
        return frozenset((self._of_clients, *self._of_services.values()))

    def _group(self, clients: dict[str, NamedService]) -> None:
        networks = {at: frozenset(each.networks) for at, each in clients.items()}
        self._clients = clients
        self._groups = {
            each: self._groups.get(each) or next(self._numbers) for each in dict.fromkeys(networks.values())
        }
        groups = (("groups", f"{at} : {self._groups[each]}") for at, each in networks.items())
        self._of_clients = ElementGroup(frozenset(groups))

    def _plan_service(self, published: PublishedAddress, route: Route) -> None:
        directory, subnet, linked = self._setting
        service = directory.at(published.host_address)
        networks = service.networks.keys() if service is not None and service.id == route.service else set[str]()
        groups = sorted(number for each, number in self._groups.items() if not networks.isdisjoint(each))
        clients = {}
        if route.callers is not None or route.choice.is_sticky:
            clients = {at: each for at, each in self._clients.items() if not networks.isdisjoint(each.networks)}
        inputs = _Inputs(route, subnet, linked, tuple(groups), clients)
        if inputs != self._inputs.get(published):
            self._inputs[published] = inputs
            self._of_services[published] = ElementGroup(frozenset(_elements(published.host_address, inputs)))


def subnet_of(address: str) -> str:
    """Of the node that has this task. Each has 256 addresses."""
    return f"{address.rpartition('.')[0]}.0/24"


def _elements(address: str, inputs: _Inputs) -> Iterator[Element]:
    """`address`: the service's virtual one."""
    route = inputs.route
    if not inputs.groups or route.sleeps or route.choice._replace(is_sticky=False, prefers_near=False) != USUAL:
        return
    serving = [each for each in route.endpoints if not each.is_doubtful and not each.is_unready]
    destinations = [each.own_address for each in serving if _is_reached(each, inputs.linked)]
    best = [each for each in serving if not each.is_far] or serving
    reached = inputs.linked | {inputs.subnet}
    if 0 < len(best) <= TASKS_MAX and all(_is_reached(each, reached) for each in best):
        destinations.append(address)
        yield from _choices(address, best, inputs)
    yield from _admissions(destinations, inputs)


def _is_reached(endpoint: RoutedEndpoint, subnets: Collection[str]) -> bool:
    return endpoint.target_port == ANY_PORT and not endpoint.header_ports and subnet_of(endpoint.own_address) in subnets


def _choices(address: str, endpoints: Sequence[RoutedEndpoint], inputs: _Inputs) -> Iterator[Element]:
    yield "sizes", f"{address} : {len(endpoints)}"
    for number, each in enumerate(endpoints):
        yield "endpoints", f"{address} . {number} : {each.own_address}"
        if each.local_address is not None:
            yield "hairpins", f"{each.own_address} . {address}"
    if inputs.route.choice.is_sticky:
        balancer = Balancer()
        balancer.update(endpoints, choice=inputs.route.choice)
        for client in inputs.clients:
            chosen = balancer.choose(0.0, (), client)
            assert chosen is not None, "all of them serve"
            yield "sticky", f"{client} . {address} : {chosen.endpoint.own_address}"


def _admissions(destinations: Sequence[str], inputs: _Inputs) -> Iterator[Element]:
    if inputs.route.callers is None:
        yield from (("open", f"{group} . {to}") for group in inputs.groups for to in destinations)
        return
    for at, client in inputs.clients.items():
        for caller in (each for each in inputs.route.callers if is_one(each, IPv4Address(at), client)):
            if caller.ports:
                yield from (("callers_at", f"{at} . {to} . {port}") for to in destinations for port in caller.ports)
            else:
                yield from (("callers", f"{at} . {to}") for to in destinations)
