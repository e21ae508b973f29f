"""Which published port leads to which tasks: derived from desired and observed state, never stored.

Rules:
- A task gets new connections while it is desired to run and its own node publishes an endpoint for it: as a last
  resort while that node's agent is silent, since its host and the task may well be there.
- By its service's name, or its own address, it gets them from its start on, as a last resort: members of a cluster have
  to meet before any of them is healthy.
- While a rollout names the revision that has the traffic (blue-green), tasks of no other revision get any.
- A port's target is read from each task's own template: while a rollout changes a target port, old and new tasks are
  both reached on theirs.
- A service's ports are those of its spec and of its running tasks: a port of the old revision answers until its last
  task stops.
- Two services can't share a port of the same address. Admission sees to it; should both be stored anyway, the
  service that was made first keeps it, whoever is changed later, and the other one's claim is reported.
- No port is published at an address that the cluster gives to services or tasks: it would get their connections.
- The ingress gets to healthy tasks alone, as published ports do: by a route for each port at which it asks a service.
- What can't be understood of one service costs the others nothing, and it keeps the routes that it had.

Pure: no clock, no I/O; the same states give the same table on every node (but for `local_address`), whatever was there
before. What of a service can't have changed is not derived again (see `model.dirty`).
"""

import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import NamedTuple

from msgspec import Struct, field

from swarmlet.model.dirty import DirtySets
from swarmlet.model.ids import Address, NodeId, ServiceId, TaskId, service_id
from swarmlet.model.objects import ADDRESSES, SUBNETS, Desired, Task
from swarmlet.model.observed import ZONE_LABEL, Health, Liveness, ObservedState, Phase, TaskStatus
from swarmlet.model.revisions import NOBODY
from swarmlet.model.service.balancing import Balancing, BalancingMethod, ConnectionLimits, Nearness
from swarmlet.model.service.container import NetworkMode
from swarmlet.model.spec import Mode, TaskTemplate
from swarmlet.model.state import ClusterState
from swarmlet.network.ingress.rules import Rule
from swarmlet.network.protocol.directory import NamedService
from swarmlet.network.protocol.table import (
    ANY_PORT,
    AllowedCaller,
    Choice,
    PublishedAddress,
    Route,
    RoutedEndpoint,
    at_port,
    backend,
    callers_at,
)
from swarmlet.network.routing.ingress_routes import ingress_ports, rules_of, with_living


class PortConflict(Struct, frozen=True):
    published: PublishedAddress
    keeper: str
    refused: ServiceId

    def __str__(self) -> str:
        return f"port {self.published} of {self.refused} is taken by {self.keeper}"


class RuleConflict(Struct, frozen=True):
    """Two services would answer HTTP at one place."""

    place: str
    keeper: ServiceId
    refused: ServiceId

    def __str__(self) -> str:
        return f"the ingress of {self.refused} at {self.place} is taken by {self.keeper}"


class RouteFault(Struct, frozen=True):
    """A service whose routes could not be derived."""

    service: ServiceId
    reason: str

    def __str__(self) -> str:
        return f"published ports of {self.service} stay as they were: {self.reason}"


class RouteTable(Struct, frozen=True):
    routes: Mapping[PublishedAddress, Route] = field(default_factory=dict)
    named: tuple[NamedService, ...] = ()
    """All services that have an address, sorted."""
    rules: tuple[Rule, ...] = ()
    """Of the ingress, each for a place of its own."""
    conflicts: tuple[PortConflict | RuleConflict, ...] = ()
    faults: tuple[RouteFault, ...] = ()

    @classmethod
    def of(cls, state: ClusterState, observed: ObservedState, local: NodeId) -> "RouteTable":
        return RouteTableBuilder(local).update(state, observed)


class RouteTableBuilder:
    """A node's table as time goes by: an update costs what changed since the one before."""

    def __init__(self, local: NodeId) -> None:
        self._local = local
        self._dirty = DirtySets()
        self._places: dict[NodeId, tuple[bool, Mapping[str, str]]] = {}
        """Whether nodes are alive, and their labels."""
        self._claims: dict[ServiceId, _Claims] = {}
        self._faults: dict[ServiceId, RouteFault] = {}
        self._table = RouteTable()

    def update(self, state: ClusterState, observed: ObservedState, again: Collection[ServiceId] = ()) -> RouteTable:
        """The same object as before where nothing is another. `again`: derived anew, whether dirty or not."""
        dirty, faults, is_other = self._dirty.take(state, observed), dict(self._faults), False
        gone = self._claims.keys() - state.services.keys()
        for service in {*dirty.services, *again, *faults, *gone, *self._moved(dirty.nodes, state, observed)}:
            before = self._claims.get(service)
            self._derive(service, state, observed)
            is_other |= self._claims.get(service) != before
        if is_other or self._faults != faults:
            self._table = self._merged(state)
        return self._table

    def _moved(self, nodes: Iterable[NodeId], state: ClusterState, observed: ObservedState) -> Iterator[ServiceId]:
        """Services with tasks on nodes that get traffic now, or get none any more, or have other labels."""
        for id_ in nodes:
            is_alive = observed.liveness(id_) is Liveness.ALIVE
            before, now = self._places.get(id_), (is_alive, _labels(id_, state, observed))
            if now == before:
                continue
            self._places[id_] = now
            yield from (task.service for task in state.tasks_on(id_))
            if id_ == self._local:
                stored = ((service, each.value.spec) for service, each in state.services.items())
                yield from (service for service, spec in stored if spec.balancing.prefer is Nearness.ZONE)

    def _derive(self, service: ServiceId, state: ClusterState, observed: ObservedState) -> None:
        self._faults.pop(service, None)
        if service not in state.services:
            self._claims.pop(service, None)
            return
        try:
            routes = _routes_of(service, state, observed, self._local)
            rules = rules_of(service, state.services[service].value.spec)
            self._claims[service] = _Claims(state.services[service].created, routes, _named(service, state), rules)
        except Exception as error:  # noqa: BLE001 - whatever it is, it is this service's alone
            self._faults[service] = RouteFault(service, f"{type(error).__name__}: {error}")

    def _merged(self, state: ClusterState) -> RouteTable:
        routes: dict[PublishedAddress, Route] = {}
        rules: dict[tuple[str, str, bool], tuple[ServiceId, Rule]] = {}
        conflicts: list[PortConflict | RuleConflict] = []
        for service, claims in sorted(self._claims.items(), key=lambda each: (each[1].created, each[0])):
            for published, route in claims.routes.items():
                if published in routes:
                    conflicts.append(PortConflict(published, keeper=routes[published].service, refused=service))
                elif published.port != ANY_PORT and _is_of_cluster(published.host_address, state):
                    conflicts.append(PortConflict(published, keeper="the cluster's own network", refused=service))
                else:
                    routes[published] = route
            for rule in claims.rules:
                keeper, _ = rules.setdefault((rule.host, rule.path, rule.is_exact), (service, rule))
                if keeper != service:
                    conflicts.append(RuleConflict(rule.host + rule.path, keeper=keeper, refused=service))
        named = tuple(claims.named for _, claims in sorted(self._claims.items()) if claims.named is not None)
        faults = tuple(fault for _, fault in sorted(self._faults.items()))
        answered = tuple(with_living(rule, self._claims) for _, rule in rules.values())
        return RouteTable(routes, named, answered, tuple(conflicts), faults)


class _Claims(NamedTuple):
    created: int
    """When the service was made: who came first has the port."""
    routes: Mapping[PublishedAddress, Route]
    named: NamedService | None
    rules: tuple[Rule, ...] = ()


def _is_of_cluster(host: str, state: ClusterState) -> bool:
    """Whether it is a service's address or a task's. A subnet's gateway is its node's."""
    network, _, last = host.rpartition(".")
    return host in state.tables[ADDRESSES].objects or (last != "1" and f"{network}.0" in state.tables[SUBNETS].objects)


def _routes_of(
    service: ServiceId, state: ClusterState, observed: ObservedState, local: NodeId
) -> dict[PublishedAddress, Route]:
    spec = state.services[service].value.spec
    addresses, ports = state.tables[ADDRESSES].by["service"].get(service, {}), ingress_ports(spec)
    tasks = [each.value for each in state.tasks_of(service)]
    if not (addresses or ports or spec.template.ports or any(task.template.ports for task in tasks)):
        return {}
    running = [task for task in tasks if task.desired is Desired.RUN and _has_traffic(state, task)]
    running.sort(key=lambda task: task.id)
    said = spec.allow_from
    callers = (
        None
        if said is None
        else tuple(AllowedCaller(*(getattr(each, name) for name in AllowedCaller._fields)) for each in said)
    )
    routes = {}
    for published in _published(spec.template, running):
        route = _route(service, running, published, observed, local)
        targets = [
            port for each in (spec.template, *(task.template for task in running)) for port in _targets(each, published)
        ]
        route = _balanced(route, spec.balancing, state, observed, local)
        route = _limited(route, spec.connections)
        routes[published] = route._replace(callers=callers_at(callers, *targets), sleeps=spec.idle_s > 0)
    if addresses or ports:
        route = _virtual_route(service, running, state, observed, local)
        route = _balanced(route, spec.balancing, state, observed, local)._replace(sleeps=spec.idle_s > 0)
        named = _limited(route, spec.connections)
        routes |= {PublishedAddress(address, ANY_PORT): named._replace(callers=callers) for address in addresses}
        ready = route._replace(endpoints=tuple(each for each in route.endpoints if not each.is_unready))
        routes |= {backend(service, port): at_port(ready, port) for port in ports}
    return routes


def _balanced(route: Route, balancing: Balancing, state: ClusterState, observed: ObservedState, local: NodeId) -> Route:
    if balancing.prefer is not None:

        def place(node: NodeId) -> str:
            return node if balancing.prefer is Nearness.NODE else _zone(node, state, observed)

        here = place(local)
        near = (each._replace(is_far=place(each.node) != here) for each in route.endpoints)
        route = route._replace(endpoints=tuple(near))
    if label := balancing.weight_label:
        weights = {each.node: _weight(_labels(each.node, state, observed).get(label, "")) for each in route.endpoints}
        route = route._replace(endpoints=tuple(each._replace(weight=weights[each.node]) for each in route.endpoints))
    is_round_robin = balancing.method is BalancingMethod.ROUND_ROBIN
    choice = Choice(balancing.sticky, balancing.slow_start_s, balancing.prefer is not None, is_round_robin, label != "")
    return route._replace(choice=choice)


def _limited(route: Route, limits: ConnectionLimits) -> Route:
    """Not for the ingress, which has limits of its own."""
    choice = route.choice._replace(connections_max=limits.count_max, idle_s=limits.idle_s, udp_idle_s=limits.udp_idle_s)
    return route._replace(choice=choice)


def _weight(label: str) -> float:
    """1 for all but a positive number: a node's labels may be any text."""
    return (float(label) or 1.0) if re.fullmatch(r"[0-9]{1,9}(\.[0-9]{1,9})?", label) else 1.0


def _zone(node: NodeId, state: ClusterState, observed: ObservedState) -> str:
    """A node without one is a zone of its own."""
    return _labels(node, state, observed).get(ZONE_LABEL) or node


def _labels(node: NodeId, state: ClusterState, observed: ObservedState) -> Mapping[str, str]:
    seen, stored = observed.nodes.get(node), state.nodes.get(node)
    own = seen.facts.own_labels(is_worker=bool(stored and stored.value.is_worker)) if seen and seen.facts else {}
    return {**own, **(stored.value.labels if stored else {})}


def _has_traffic(state: ClusterState, task: Task) -> bool:
    rollout = state.rollouts.get(task.service)
    return rollout is None or rollout.value.serving in (NOBODY, task.revision)


def _published(newest: TaskTemplate, running: list[Task]) -> list[PublishedAddress]:
    templates = [newest, *(task.template for task in running)]
    found = {
        PublishedAddress(port.host_address, port.published, port.protocol)
        for each in templates
        for port in each.published_ports
        if port.published is not None
    }
    return sorted(found)


def _targets(template: TaskTemplate, published: PublishedAddress) -> set[int]:
    return {
        port.target
        for port in template.published_ports
        if (port.host_address, port.published, port.protocol) == published
    }


def _route(
    service: ServiceId, running: list[Task], published: PublishedAddress, observed: ObservedState, local: NodeId
) -> Route:
    endpoints: list[RoutedEndpoint] = []
    unheard: list[TaskId] = []
    for task in running:
        targets = _targets(task.template, published)
        status = observed.status(task.node, task.id)
        if targets and not _has_said(status):
            unheard.append(task.id)
        for endpoint in status.endpoints if status else ():
            if endpoint.target_port in targets:
                here = Address(endpoint.host, endpoint.port) if task.node == local else None
                is_doubtful = observed.liveness(task.node) is not Liveness.ALIVE
                found = RoutedEndpoint(task.node, task.id, endpoint.target_port, here, is_doubtful)
                endpoints.append(found._replace(header_ports=task.template.proxy_protocol))
                break
    return Route(service, tuple(endpoints), tuple(unheard))


def _virtual_route(
    service: ServiceId, running: list[Task], state: ClusterState, observed: ObservedState, local: NodeId
) -> Route:
    """To all ports of its tasks; of one that has its node's own network, to those that it names."""
    endpoints: list[RoutedEndpoint] = []
    unheard: list[TaskId] = []
    is_met_early = not state.services[service].value.spec.idle_s  # who wakes a service waits until it is ready
    for task in running:
        status = observed.status(task.node, task.id)
        if not _has_said(status):
            unheard.append(task.id)  # should it have served before, that counts
        if status is not None and (status.ready or (is_met_early and _can_be_met(task, status))):
            places = {each.target_port: Address(each.host, each.port) for each in status.endpoints}
            if status.address:
                places = {ANY_PORT: Address(status.address, ANY_PORT)}
            is_doubtful = observed.liveness(task.node) is not Liveness.ALIVE
            own = _own_address(task, status, state, observed)
            for port, place in places.items():
                here = place if task.node == local else None
                found = RoutedEndpoint(task.node, task.id, port, here, is_doubtful, own, task.slot if own else 0)
                expects, ready_at = task.template.proxy_protocol, int(status.changed_at) if status.ready else 0
                found = found._replace(is_unready=not status.ready, header_ports=expects, ready_at=ready_at)
                endpoints.append(found)
    return Route(service, tuple(endpoints), tuple(unheard))


def _can_be_met(task: Task, status: TaskStatus) -> bool:
    """By others, before it is healthy. One that is exclusive may be without its lease; an unhealthy one has to end."""
    is_starting = status.phase is Phase.RUNNING and status.health is Health.UNKNOWN
    return is_starting and status.address != "" and not status.unready and not task.template.exclusive


def _own_address(task: Task, status: TaskStatus, state: ClusterState, observed: ObservedState) -> str:
    """By which all of the cluster can reach it; empty where its address means something on its own node alone."""
    subnet = state.subnet_of(task.node)
    if subnet is None:
        return ""
    if task.template.options.network is NetworkMode.HOST:
        return observed.nodes[task.node].address.host
    return status.address if status.address.startswith(subnet.removesuffix("0")) else ""


def _named(service: ServiceId, state: ClusterState) -> NamedService | None:
    """None while it has no address (yet)."""
    address = state.address_of(service)
    if address is None:
        return None
    stored = state.services[service].value
    links = {alias: service_id(stored.stack, name) for alias, name in stored.spec.links.items()}
    has_tasks = bool(state.tables[SUBNETS].objects)  # that others can know by their own addresses
    ports = tuple(sorted({port.target for port in stored.spec.template.ports})) if has_tasks else ()
    spec = stored.spec
    is_single = spec.mode is Mode.REPLICATED and spec.autoscale is None and state.replicas_of(stored) == 1
    return NamedService(
        service,
        address,
        stored.networks,
        links,
        ports,
        spec.isolated,
        spec.has_dns_round_robin,
        is_single,
        port_names=spec.port_names,
    )


def clients_here(
    state: ClusterState, statuses: Mapping[TaskId, TaskStatus], local: NodeId
) -> tuple[dict[str, ServiceId], bool]:
    """Whose tasks have which addresses on this node, and whether these are all.

    After its start an agent has yet to find what runs here. `statuses`: as the agent itself has them, since
    gossip omits fields above the cluster's feature level.
    """
    seen = {id_: status for id_, status in statuses.items() if not status.out_of_sight}
    found = {status.address: status.service for status in seen.values() if status.address}
    return found, all(task.id in seen for task in state.tasks_on(local))


def _has_said(status: TaskStatus | None) -> bool:
    """Whether its node knows if the task serves. An agent that has just started has yet to probe what it finds."""
    if status is None:
        return False
    if status.exit_code is not None and status.phase is not Phase.RUNNING and not status.out_of_sight:
        return True  # it is being restarted, and its address is gone
    return status.health is not Health.UNKNOWN or status.phase not in (Phase.PENDING, Phase.STARTING, Phase.RUNNING)


def route_to_all_here(state: ClusterState, observed: ObservedState, local: NodeId) -> Route:
    """What other nodes' clients may be relayed to: all that answers on this node, whatever is published."""
    node = observed.nodes.get(local)
    said = node.tasks if node else {}
    endpoints = [
        RoutedEndpoint(local, status.task, endpoint.target_port, Address(endpoint.host, endpoint.port))
        for status in said.values()
        for endpoint in status.endpoints
    ]
    tasks = {task.id: task for task in state.tasks_on(local)}
    endpoints += [
        RoutedEndpoint(local, id_, ANY_PORT, Address(status.address, ANY_PORT), is_unready=not status.ready)
        for id_, status in said.items()
        if (status.address and status.ready) or (id_ in tasks and _can_be_met(tasks[id_], status))
    ]
    unheard = (id_ for id_ in tasks if not _has_said(said.get(id_)))
    return Route(ServiceId(""), tuple(endpoints), tuple(unheard))
