"""What becomes of a connection that a task would make, step by step. Pure.

It asks what name servers, rules and proxies ask, the directory and the routes, as they follow from one moment's state.
"""

from collections.abc import Iterable, Iterator
from ipaddress import ip_address
from typing import NamedTuple

from swarmlet.model.ids import Address, NodeId, is_ip_address
from swarmlet.model.objects import Desired, Task
from swarmlet.model.observed import Liveness, ObservedState, Phase
from swarmlet.model.service.container import HOST_GATEWAY, NetworkMode
from swarmlet.model.state import ClusterState
from swarmlet.network.links.offers import is_encrypted
from swarmlet.network.protocol.callers import may_call
from swarmlet.network.protocol.directory import ALL_TASKS, DOMAIN, NODES, Directory, NamedService
from swarmlet.network.protocol.table import ANY_PORT, NO_ROUTE, TCP, UDP, PublishedAddress, Route, at_port
from swarmlet.network.routing.egress_policy import EgressBuilder
from swarmlet.network.routing.routes import RouteTable

SHARE_ONE = "give both services a network in common"
DOCKERS_HOST = "host.docker.internal"
ENGINES_HOSTS = ("localhost:127.0.0.1", f"host.containers.internal:{HOST_GATEWAY}")
ENCRYPTION = {True: "encrypted", False: "in clear", None: "reached"}


class Step(NamedTuple):
    what: str
    """One word for what is looked at."""
    says: str
    passes: bool = True
    """Whether the connection gets any further."""


class Destination(NamedTuple):
    host: str
    """A name or an address."""
    port: int
    """`ANY_PORT`: whichever."""

    @classmethod
    def of(cls, written: str) -> "Destination":
        """`HOST[:PORT]`. Raises `ValueError`."""
        host, colon, port = written.rpartition(":") if written.count(":") == 1 else (written, "", "")
        if not host or "/" in host or (colon and not (port.isascii() and port.isdecimal() and 0 < int(port) < 1 << 16)):
            raise ValueError(f"'{written}' is no destination, write NAME:PORT, as in db:5432")
        return cls(host, int(port or ANY_PORT))


def trace(
    state: ClusterState, observed: ObservedState, task: Task, to: Destination, ingress_ports: tuple[int, ...] = ()
) -> list[Step]:
    return list(_Trace(state, observed, task, to, ingress_ports).steps())


class _Trace:
    def __init__(
        self, state: ClusterState, observed: ObservedState, task: Task, to: Destination, ingress_ports: tuple[int, ...]
    ) -> None:
        self._observed, self._task, self._to = observed, task, to
        self._tasks = TaskSteps(state, observed, task.node)
        self._table = RouteTable.of(state, observed, task.node)
        self._directory = Directory(self._table.named)
        self._egress = EgressBuilder(task.node).update(state, observed, self._table, ingress_ports)
        node, subnet = observed.nodes.get(task.node), state.subnet_of(task.node)
        self._own_node = [*([node.address.host] if node else []), *([str(ip_address(subnet) + 1)] if subnet else [])]
        """Its addresses, the containers' gateway last."""
        is_named = task.template.options.network is NetworkMode.BRIDGE
        self._client = next((each for each in self._table.named if is_named and each.id == task.service), None)

    def steps(self) -> Iterator[Step]:
        """As far as the connection gets."""
        for step in self._all():
            yield step
            if not step.passes:
                return

    def _all(self) -> Iterator[Step]:
        task, network = self._task, self._task.template.options.network
        where = f"{task.service}, task {task.id} on {self._tasks.name_of(task.node)}"
        node = self._observed.nodes.get(task.node)
        if node is not None and node.facts is not None and node.facts.runtime == "process":
            problem = "it is a plain process, which has no service names: use a published port"
            yield Step("task", f"{where}: {problem}", passes=False)
        if network is NetworkMode.NONE:
            yield Step("task", f"{where}: it has no network (network_mode: none)", passes=False)
        if network is NetworkMode.HOST:
            yield Step("task", f"{where}: it has its node's network, and knows whole names alone, as db.shop")
        elif self._client is None:
            yield Step("task", f"{where}: its service has no address (yet), nor has any other for it", passes=False)
        else:
            yield Step("task", f"{where}, in {_listed('network', self._client.networks)}")
        for problem in self._problems():
            yield Step("node", f"{self._tasks.name_of(task.node)}: {problem}")
        yield from self._translations()
        if is_ip_address(self._to.host):
            yield from self._to_address()
        else:
            yield from self._to_name()

    def _problems(self) -> list[str]:
        node = self._observed.nodes.get(self._task.node)
        return list(node.own_problems.messages) if node is not None else []

    # What the destination means

    def _translations(self) -> Iterator[Step]:
        """By `extra_hosts`, and of a fixed address."""
        for line in (*self._task.template.options.extra_hosts, *ENGINES_HOSTS):
            name, _, address = line.partition(":")
            if name.lower() == self._to.host.lower():
                source = "its /etc/hosts" if line in ENGINES_HOSTS else "extra_hosts"
                yield Step("name", f"{name} is {address}, by {source}")
                is_node = address == HOST_GATEWAY and self._own_node
                self._to = self._to._replace(host=self._own_node[-1] if is_node else address)
        if self._client is not None and (virtual := self._egress.of(self._client.id).fixed.get(self._to.host)):
            yield Step("address", f"{self._to.host} is a fixed address, and stands for {virtual}")
            self._to = self._to._replace(host=virtual)

    def _to_name(self) -> Iterator[Step]:
        name = self._to.host.rstrip(".").lower()
        service, whose = self._directory.find(name, self._client), ""
        if service is None:
            which, _, of = name.partition(".")
            if which == ALL_TASKS or which.isdecimal():
                service, whose = self._directory.find(of, self._client), which
        if service is None:
            yield from self._to_nobody(name)
            return
        said = {"": f"{service.id}, at its own address {service.address}", ALL_TASKS: f"all tasks of {service.id}"}
        yield Step("name", f"{name} means {said.get(whose, f'task {whose} of {service.id}')}")
        yield from self._to_service(service, whose.replace(ALL_TASKS, ""))

    def _to_nobody(self, name: str) -> Iterator[Step]:
        """Somebody may be called so whom this task does not share a network with; or a node."""
        # A host that was made anew may have the name of the one before.
        for node in sorted(self._observed.nodes.values(), key=lambda each: each.liveness is not Liveness.ALIVE):
            if name.removesuffix(f".{DOMAIN}") == f"{node.name.lower()}.{NODES}":
                yield Step("name", f"{name} is that node")
                self._to = Destination(node.address.host, self._to.port)
                yield from self._to_address()
                return
        short = name.partition(".")[0]
        if name == DOCKERS_HOST:
            remedy = f"write 'extra_hosts: [{name}:{HOST_GATEWAY}]' in {self._task.service}"
            yield Step("name", f"a task has to ask for its node: {remedy}", passes=False)
        for other in self._table.named:
            if name == other.id.lower():
                yield Step("name", f"a name has its stack last: call {'.'.join(reversed(other.names))}", passes=False)
            called = {other.names[1], *(alias.lower() for names in other.networks.values() for alias in names)}
            if name in (".".join(reversed(other.names)), *called) or (short in called and "." in name):
                theirs = _listed("network", other.networks)
                yield Step("name", f"{name} is {other.id}, which is in {theirs} alone: {SHARE_ONE}", passes=False)
                return
        yield from self._to_outside(name)
        own = ", ".join(self._task.template.options.dns)
        servers = f"the name servers of its dns ({own})" if own else "the node's own name servers"
        yield Step("name", f"no service is called {name}: {servers} are asked")

    def _to_address(self) -> Iterator[Step]:
        host = self._to.host
        services = [each for each in self._table.named if host == each.address]
        if services:
            yield Step("address", f"{host} is that of {services[0].id}")
            yield from self._to_service(services[0])
            return
        for service in self._table.named:
            for each in self._route(service).endpoints:
                if each.own_address == host and self._to.host not in self._hosts():
                    yield Step("address", f"{host} is that of task {each.slot} of {service.id}")
                    yield from self._to_service(service, str(each.slot))
                    return
        if not ip_address(host).is_loopback:
            yield from self._to_outside(host)
        if host in self._hosts() or ip_address(host).is_loopback:
            yield from self._to_published()
        else:
            yield Step("address", f"{host} is none of this cluster's: it is reached as from the node itself")

    def _to_outside(self, what: str) -> Iterator[Step]:
        """Of what is no task."""
        if self._client is not None and self._client.isolated:
            yield Step("rule", f"{what} is no task, and {self._client.id} is in internal networks alone", passes=False)

    def _hosts(self) -> set[str]:
        return {node.address.host for node in self._observed.nodes.values()}.union(self._egress.nodes, self._own_node)

    def _to_published(self) -> Iterator[Step]:
        host, port = self._to
        if ip_address(host).is_loopback and self._client is not None:
            yield Step("address", f"{host} is the task itself, not its node", passes=False)
            return
        route = self._table.routes.get(PublishedAddress("", port)) or self._table.routes.get(
            PublishedAddress(host, port)
        )
        if not port:
            yield Step("port", f"{host} is a node: write a port, as in {host}:8080")
            return
        if route is None:
            yield self._to_node()
            return
        yield Step("port", f"{port} is published by {route.service}")
        node = self._observed.nodes.get(self._task.node)
        if node is not None and host not in self._own_node and route.callers is not None:
            # Whoever asks another node leaves its own one by that one's address.
            is_allowed = may_call(route.callers, node.address.host, None)
            told = "has it" if is_allowed else "knows no task there: call the service by its name"
            yield Step("rule", f"the task is {node.address.host} to that node: allow_from {told}", passes=is_allowed)
        else:
            yield from self._to_callers(route)
        yield from self._tasks.of(route, route.endpoints[0].target_port if route.endpoints else ANY_PORT)

    def _to_node(self) -> Step:
        """At a TCP port that no service publishes."""
        to, service = Address(*self._to), self._task.service
        if self._client is None:
            return Step("port", f"no service publishes port {to.port}: whatever else listens there on the node answers")
        for protocol, which in ((TCP, "port"), (UDP, "UDP port")):
            if found := self._egress.opening(service, to, protocol, is_own_node=to.host in self._own_node):
                return Step("rule", f"{which} {to.port} of that node is open to the task: {found.reason}")
        why = "is the agent's" if to.port in self._egress.agent_ports else "is not published"
        remedy = f"write 'x-swarmlet: {{allow_to_nodes: [{to.port}]}}' in {service}"
        return Step("rule", f"port {to.port} of that node {why}, so it is closed to tasks: {remedy}", passes=False)

    # Whether it gets there

    def _route(self, service: NamedService) -> Route:
        return self._table.routes.get(PublishedAddress(service.address, ANY_PORT), NO_ROUTE)

    def _to_service(self, service: NamedService, slot: str = "") -> Iterator[Step]:
        """`slot`: of the task that is meant; empty: any."""
        if self._client is not None:
            both = sorted({*self._client.networks} & {*service.networks})
            if not both:
                yield Step("rule", f"{service.id} is in {_listed('network', service.networks)} alone", passes=False)
            yield Step("rule", f"both are in {_listed('network', both)}")
        route = self._route(service)
        yield from self._to_callers(at_port(route, self._to.port) if self._to.port else route)
        if slot:
            route = route._replace(endpoints=tuple(each for each in route.endpoints if str(each.slot) == slot))
        yield from self._tasks.of(route, self._to.port)
        published = self._table.routes.get(PublishedAddress("", self._to.port), NO_ROUTE)
        if published.service == service.id and service.ports and self._to.port not in service.ports:
            target = " or ".join(map(str, service.ports))
            yield Step("port", f"{self._to.port} is published; tasks listen at {target}: by name, call that port")

    def _to_callers(self, route: Route) -> Iterator[Step]:
        if route.callers is None or self._client is None:
            return
        status = self._observed.status(self._task.node, self._task.id)
        address = status.address if status and status.address else "0.0.0.0"
        if may_call(route.callers, address, self._client):
            yield Step("rule", f"allow_from of {route.service} has it")
        else:
            named = ", ".join(each.service or each.network or each.addresses for each in route.callers) or "nobody"
            yield Step(
                "rule",
                f"allow_from of {route.service} names {named} for this call, and not {self._task.service}",
                passes=False,
            )


class TaskSteps:
    """Of a route: which tasks are asked, as seen from a node, and why the others are not."""

    def __init__(self, state: ClusterState, observed: ObservedState, node: NodeId) -> None:
        self._state, self._observed, self._node = state, observed, node

    def of(self, route: Route, port: int) -> Iterator[Step]:
        """`port`: where they are asked; `ANY_PORT`: whichever."""
        if route.sleeps and not route.endpoints and not self._tasks_of(route):
            yield Step("tasks", f"{route.service} sleeps: the call wakes it, and waits for its first task")
        elif not route.endpoints:
            others = "; ".join(self._why_not(task) for task in self._tasks_of(route)) or "it is to have none"
            yield Step("tasks", f"no task of {route.service} serves: {others}", passes=False)
        for node in sorted({each.node for each in route.endpoints}, key=self.name_of):
            tasks = _listed("task", [each.task for each in route.endpoints if each.node == node])
            if node == self._node:
                yield Step("tasks", f"{tasks}, on the same node")
                continue
            there = self._observed.nodes[node]
            how = ENCRYPTION[is_encrypted(self._observed, self._node, node)]
            yield Step("tasks", f"{tasks} on {there.name}, {how} at {there.address.host}")
            if there.liveness is not Liveness.ALIVE:
                yield Step("node", f"{there.name} is silent ({there.liveness}): its tasks are asked last")
        unready = {each.task for each in route.endpoints if each.is_unready}
        for task in self._tasks_of(route):
            if task.id in unready:
                yield Step("health", f"{self._why_not(task)}: it is asked last")
        if port:
            yield Step("port", f"whether anything listens at {port} there, the task alone knows")

    def _tasks_of(self, route: Route) -> list[Task]:
        tasks = (each.value for each in self._state.tasks_of(route.service))
        return [task for task in tasks if task.desired is Desired.RUN]

    def _why_not(self, task: Task) -> str:
        status = self._observed.status(task.node, task.id)
        said = status.phase if status else Phase.PENDING
        told = f" ({status.message})" if status and status.message else ""
        return f"{task.id} on {self.name_of(task.node)} is {said}, {status.health if status else 'unknown'}{told}"

    def name_of(self, node: NodeId) -> str:
        stored = self._state.nodes.get(node)
        return stored.value.name if stored else node


def _listed(what: str, names: Iterable[str]) -> str:
    found = sorted(names)
    return f"{what}{'s' if len(found) > 1 else ''} {', '.join(found)}"
