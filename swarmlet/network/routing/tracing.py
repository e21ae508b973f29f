"""Traces a task's connection through DNS, network policy and load balancing. Pure.

The trace uses the same directory and routes as the DNS server, firewall and proxy, derived from one state snapshot.
"""

from collections.abc import Iterable, Iterator
from ipaddress import ip_address
from typing import NamedTuple

from swarmlet.dataplane.protocol.callers import is_caller_allowed
from swarmlet.dataplane.protocol.directory import ALL_TASKS, DOMAIN, NODES, ServiceDirectory, ServiceEntry
from swarmlet.dataplane.protocol.egress import DNS_PORT, OWN_NODE
from swarmlet.dataplane.protocol.table import ANY_PORT, NO_ROUTE, TCP, UDP, PublishedAddress, Route, route_for_port
from swarmlet.model.ids import Address, NodeId, is_ip_address, is_metadata_address
from swarmlet.model.objects import DesiredTaskState, Task
from swarmlet.model.observed import Liveness, ObservedState, Phase
from swarmlet.model.service.container import HOST_GATEWAY, NetworkMode
from swarmlet.model.state import ClusterState
from swarmlet.network.routing.egress_policy import EgressPolicyBuilder
from swarmlet.network.routing.routes import RouteTable

SHARE_NETWORK_HINT = "give both services a network in common"
DOCKER_HOST_NAME = "host.docker.internal"
ENGINE_HOSTS_ENTRIES = ("localhost:127.0.0.1", f"host.containers.internal:{HOST_GATEWAY}")


class TraceStep(NamedTuple):
    """One step of a connection trace, with its outcome."""

    subject: str
    """A one-word label for the stage, such as `name` or `rule`."""
    message: str
    passed: bool = True
    """Whether the connection gets past this step."""


class TraceDestination(NamedTuple):
    """The host and port that a traced connection is made to."""

    host: str
    """A DNS name or an IP address."""
    port: int
    """The port, or `ANY_PORT` if unspecified."""

    @classmethod
    def parse(cls, text: str) -> "TraceDestination":
        """Parse `HOST[:PORT]`. Raises `ValueError`."""
        host, colon, port = text.rpartition(":") if text.count(":") == 1 or "]:" in text else (text, "", "")
        host = host.strip("[]")
        if not host or "/" in host or (colon and not (port.isascii() and port.isdecimal() and 0 < int(port) < 1 << 16)):
            raise ValueError(f"'{text}' is not a valid destination, write NAME:PORT, as in db:5432")
        return cls(host, int(port or ANY_PORT))


def trace_task_connection(
    state: ClusterState, observed: ObservedState, task: Task, to: TraceDestination, ingress_ports: tuple[int, ...] = ()
) -> list[TraceStep]:
    """Trace a connection from a task to a destination, up to the first step that fails."""
    return list(_Trace(state, observed, task, to, ingress_ports).steps())


class _Trace:
    def __init__(
        self,
        state: ClusterState,
        observed: ObservedState,
        task: Task,
        to: TraceDestination,
        ingress_ports: tuple[int, ...],
    ) -> None:
        self._observed, self._task, self._to = observed, task, to
        self._tasks = EndpointTracer(state, observed, task.node)
        self._table = RouteTable.from_state(state, observed, task.node)
        self._directory = ServiceDirectory(self._table.named)
        self._egress = EgressPolicyBuilder(task.node).update(state, observed, self._table, ingress_ports)
        node, subnet = observed.nodes.get(task.node), state.subnet_of(task.node)
        self._own_node = [*([node.address.host] if node else []), *([str(ip_address(subnet) + 1)] if subnet else [])]
        """The addresses of the task's node, with the container gateway last."""
        is_named = task.template.options.network is NetworkMode.BRIDGE
        self._client = next((service for service in self._table.named if is_named and service.id == task.service), None)

    def steps(self) -> Iterator[TraceStep]:
        """Yield the steps up to the first that fails."""
        for step in self._all_steps():
            yield step
            if not step.passed:
                return

    def _all_steps(self) -> Iterator[TraceStep]:
        task, network = self._task, self._task.template.options.network
        where = f"{task.service}, task {task.id} on {self._tasks.node_name(task.node)}"
        node = self._observed.nodes.get(task.node)
        if node is not None and node.facts is not None and node.facts.runtime == "process":
            problem = "it is a plain process, which has no service names: use a published port"
            yield TraceStep("task", f"{where}: {problem}", passed=False)
        if network is NetworkMode.NONE:
            yield TraceStep("task", f"{where}: it has no network (network_mode: none)", passed=False)
        if network is NetworkMode.HOST:
            yield TraceStep(
                "task", f"{where}: it uses the host network and resolves only qualified names, such as db.shop"
            )
        elif self._client is None:
            yield TraceStep(
                "task", f"{where}: its service has no service IP (yet), so it can't reach other services", passed=False
            )
        else:
            yield TraceStep("task", f"{where}, in {_format_list('network', self._client.networks)}")
        for problem in self._problems():
            yield TraceStep("node", f"{self._tasks.node_name(task.node)}: {problem}")
        yield from self._translations()
        if is_ip_address(self._to.host):
            yield from self._to_address()
        else:
            yield from self._to_name()

    def _problems(self) -> list[str]:
        node = self._observed.nodes.get(self._task.node)
        return list(node.node_problems.messages) if node is not None else []

    # Name and address resolution

    def _translations(self) -> Iterator[TraceStep]:
        """Apply `extra_hosts` entries and fixed addresses to the destination."""
        for line in (*self._task.template.options.extra_hosts, *ENGINE_HOSTS_ENTRIES):
            name, _, address = line.partition(":")
            if name.lower() == self._to.host.lower():
                source = "its /etc/hosts" if line in ENGINE_HOSTS_ENTRIES else "extra_hosts"
                yield TraceStep("name", f"{name} resolves to {address}, from {source}")
                is_node = address == HOST_GATEWAY and self._own_node
                self._to = self._to._replace(host=self._own_node[-1] if is_node else address)
        if self._client is not None and (virtual := self._egress.for_service(self._client.id).fixed.get(self._to.host)):
            yield TraceStep("address", f"{self._to.host} is a fixed address that maps to {virtual}")
            self._to = self._to._replace(host=virtual)

    def _to_name(self) -> Iterator[TraceStep]:
        name = self._to.host.rstrip(".").lower()
        service, selector = self._directory.resolve_service(name, self._client), ""
        if service is None:
            selector, service = self._directory.resolve_tasks(name, self._client, self._table.routes)
        if service is None:
            yield from self._to_unresolved_name(name)
            return
        meanings = {"": f"{service.id}, at service IP {service.address}", ALL_TASKS: f"all tasks of {service.id}"}
        yield TraceStep("name", f"{name} resolves to {meanings.get(selector, f'task {selector} of {service.id}')}")
        yield from self._to_service(service, selector.replace(ALL_TASKS, ""))

    def _to_unresolved_name(self, name: str) -> Iterator[TraceStep]:
        """Trace a name that resolves to no service: it may be a node, a service in another network, or external."""
        # A reinstalled host may reuse its predecessor's name.
        for node in sorted(
            self._observed.nodes.values(), key=lambda candidate: candidate.liveness is not Liveness.ALIVE
        ):
            if name.removesuffix(f".{DOMAIN}") == f"{node.name.lower()}.{NODES}":
                yield TraceStep("name", f"{name} is that node")
                self._to = TraceDestination(node.address.host, self._to.port)
                yield from self._to_address()
                return
        short = name.partition(".")[0]
        if name == DOCKER_HOST_NAME:
            remedy = f"write 'extra_hosts: [{name}:{HOST_GATEWAY}]' in {self._task.service}"
            yield TraceStep("name", f"a task must opt in to reach its node: {remedy}", passed=False)
        for other in self._table.named:
            if name == other.id.lower():
                yield TraceStep(
                    "name", f"the stack comes last in a name: use {'.'.join(reversed(other.names))}", passed=False
                )
            names_and_aliases = {
                other.names[1],
                *(alias.lower() for names in other.networks.values() for alias in names),
            }
            if name in (".".join(reversed(other.names)), *names_and_aliases) or (
                short in names_and_aliases and "." in name
            ):
                other_networks = _format_list("network", other.networks)
                yield TraceStep(
                    "name",
                    f"{name} is {other.id}, which is only in {other_networks}: {SHARE_NETWORK_HINT}",
                    passed=False,
                )
                return
        yield from self._to_outside(name)
        own = ", ".join(self._task.template.options.dns)
        servers = f"the name servers of its dns ({own})" if own else "the node's own name servers"
        yield TraceStep("name", f"no service is named {name}: the query is forwarded to {servers}")

    def _to_address(self) -> Iterator[TraceStep]:
        host = self._to.host
        services = [record for record in self._table.named if host == record.address]
        if services:
            yield TraceStep("address", f"{host} is the service IP of {services[0].id}")
            yield from self._to_service(services[0])
            return
        for service in self._table.named:
            for endpoint in self._route(service).endpoints:
                if endpoint.own_address == host and self._to.host not in self._hosts():
                    yield TraceStep("address", f"{host} is the address of task {endpoint.slot} of {service.id}")
                    yield from self._to_service(service, str(endpoint.slot))
                    return
        if not ip_address(host).is_loopback:
            yield from self._to_outside(host)
        if host in self._hosts() or ip_address(host).is_loopback:
            yield from self._to_published()
        elif self._is_closed_metadata(host):
            remedy = f"write 'extra_hosts: [\"metadata:{host}\"]' in {self._task.service}"
            yield TraceStep("rule", f"{host} is a cloud metadata address, closed to tasks: {remedy}", passed=False)
        else:
            yield TraceStep("address", f"{host} is outside the cluster: it is reached as from the node itself")

    def _to_outside(self, destination: str) -> Iterator[TraceStep]:
        """Block a destination outside the cluster if the client is only in internal networks."""
        if self._client is not None and self._client.isolated:
            yield TraceStep(
                "rule", f"{destination} is not a task, and {self._client.id} is only in internal networks", passed=False
            )

    def _is_closed_metadata(self, host: str) -> bool:
        if self._client is None or not is_metadata_address(host) or self._to.port == DNS_PORT:
            return False
        return not self._egress.find_allow_rule(
            self._task.service, Address(host, self._to.port), TCP, is_own_node=False
        )

    def _hosts(self) -> set[str]:
        return {node.address.host for node in self._observed.nodes.values()}.union(self._egress.nodes, self._own_node)

    def _to_published(self) -> Iterator[TraceStep]:
        host, port = self._to
        if ip_address(host).is_loopback and self._client is not None:
            yield TraceStep("address", f"{host} is the task itself, not its node", passed=False)
            return
        route = self._table.routes.get(PublishedAddress("", port)) or self._table.routes.get(
            PublishedAddress(host, port)
        )
        if not port:
            yield TraceStep("port", f"{host} is a node: write a port, as in {Address(host, 8080)}")
            return
        hosts = {host, OWN_NODE} if host in self._own_node else {host}
        if route is None or any(entry.host in hosts and entry.port == port for entry in self._egress.taken):
            yield self._to_node()
            return
        yield TraceStep("port", f"{port} is published by {route.service}")
        node = self._observed.nodes.get(self._task.node)
        if node is not None and host not in self._own_node and route.callers is not None:
            # Connections to another node have the task's node as their source address.
            is_allowed = is_caller_allowed(route.callers, node.address.host, None)
            verdict = "allows it" if is_allowed else "matches no task there: use the service name"
            yield TraceStep(
                "rule", f"that node sees the task as {node.address.host}: allow_from {verdict}", passed=is_allowed
            )
        else:
            yield from self._check_allow_from(route)
        yield from self._tasks.trace_route(route, route.endpoints[0].target_port if route.endpoints else ANY_PORT)

    def _to_node(self) -> TraceStep:
        """Check a connection to a node's port that no service publishes."""
        to, service = Address(*self._to), self._task.service
        if self._client is None:
            return TraceStep(
                "port", f"no service publishes port {to.port}: the connection goes to any host process listening there"
            )
        for protocol, label in ((TCP, "port"), (UDP, "UDP port")):
            if opening := self._egress.find_allow_rule(service, to, protocol, is_own_node=to.host in self._own_node):
                return TraceStep("rule", f"{label} {to.port} of that node is open to the task: {opening.reason}")
        why = "belongs to the agent" if to.port in self._egress.agent_ports else "is not published"
        if any(entry.port == to.port for entry in self._egress.taken):
            why = "is used by another program"
        remedy = f"write 'x-swarmlet: {{allow_to_nodes: [{to.port}]}}' in {service}"
        return TraceStep("rule", f"port {to.port} of that node {why}, so it is closed to tasks: {remedy}", passed=False)

    # Network policy and endpoints

    def _route(self, service: ServiceEntry) -> Route:
        return self._table.routes.get(PublishedAddress(service.address, ANY_PORT), NO_ROUTE)

    def _to_service(self, service: ServiceEntry, slot: str = "") -> Iterator[TraceStep]:
        """Trace a connection to a service. `slot` selects one replica, by slot or task ID; empty means any."""
        if self._client is not None:
            shared = sorted({*self._client.networks} & {*service.networks})
            if not shared:
                yield TraceStep(
                    "rule", f"{service.id} is only in {_format_list('network', service.networks)}", passed=False
                )
            yield TraceStep("rule", f"both are in {_format_list('network', shared)}")
        route = self._route(service)
        yield from self._check_allow_from(route_for_port(route, self._to.port) if self._to.port else route)
        if slot:
            route = route._replace(
                endpoints=tuple(endpoint for endpoint in route.endpoints if slot in (str(endpoint.slot), endpoint.task))
            )
        yield from self._tasks.trace_route(route, self._to.port)
        published = self._table.routes.get(PublishedAddress("", self._to.port), NO_ROUTE)
        if published.service == service.id and service.ports and self._to.port not in service.ports:
            target = " or ".join(map(str, service.ports))
            yield TraceStep(
                "port",
                f"{self._to.port} is the published port; tasks listen on {target}: use that port with the service name",
            )

    def _check_allow_from(self, route: Route) -> Iterator[TraceStep]:
        if route.callers is None or self._client is None:
            return
        status = self._observed.status(self._task.node, self._task.id)
        address = status.address if status and status.address else "0.0.0.0"
        if is_caller_allowed(route.callers, address, self._client):
            yield TraceStep("rule", f"allow_from of {route.service} allows it")
        else:
            named = (
                ", ".join(caller.service or caller.network or caller.addresses for caller in route.callers) or "nobody"
            )
            yield TraceStep(
                "rule",
                f"allow_from of {route.service} allows {named} on this port, but not {self._task.service}",
                passed=False,
            )


class EndpointTracer:
    """The load balancing part of a trace: which tasks a node would connect to, and why not the others."""

    def __init__(self, state: ClusterState, observed: ObservedState, node: NodeId) -> None:
        self._state, self._observed, self._node = state, observed, node

    def trace_route(self, route: Route, port: int) -> Iterator[TraceStep]:
        """Yield the trace steps for a route's endpoints. `port` is the target port, or `ANY_PORT`."""
        if route.scales_to_zero and not route.endpoints and not self._tasks_of(route):
            yield TraceStep(
                "tasks", f"{route.service} is scaled to zero: the connection wakes it and waits for its first task"
            )
        elif not route.endpoints:
            others = (
                "; ".join(self._describe_status(task) for task in self._tasks_of(route)) or "it has no desired tasks"
            )
            yield TraceStep("tasks", f"no task of {route.service} is ready: {others}", passed=False)
        for node in sorted({endpoint.node for endpoint in route.endpoints}, key=self.node_name):
            tasks = _format_list("task", [endpoint.task for endpoint in route.endpoints if endpoint.node == node])
            if node == self._node:
                yield TraceStep("tasks", f"{tasks}, on the same node")
                continue
            remote = self._observed.nodes[node]
            yield TraceStep("tasks", f"{tasks} on {remote.name}, encrypted at {remote.address.host}")
            if remote.liveness is not Liveness.ALIVE:
                yield TraceStep(
                    "node", f"{remote.name} is not responding ({remote.liveness}): its tasks are tried last"
                )
        unready = {endpoint.task for endpoint in route.endpoints if endpoint.is_unready}
        for task in self._tasks_of(route):
            if task.id in unready:
                yield TraceStep("health", f"{self._describe_status(task)}: it is tried last")
        if port:
            yield TraceStep("port", f"not checked: whether the task listens on port {port}")

    def _tasks_of(self, route: Route) -> list[Task]:
        tasks = (stored.value for stored in self._state.tasks_of(route.service))
        return [task for task in tasks if task.desired is DesiredTaskState.RUN]

    def _describe_status(self, task: Task) -> str:
        status = self._observed.status(task.node, task.id)
        phase = status.phase if status else Phase.PENDING
        detail = f" ({status.message})" if status and status.message else ""
        return f"{task.id} on {self.node_name(task.node)} is {phase}, {status.health if status else 'unknown'}{detail}"

    def node_name(self, node: NodeId) -> str:
        """Return a node's name, or its id if the node is unknown."""
        stored = self._state.nodes.get(node)
        return stored.value.name if stored else node


def _format_list(noun: str, names: Iterable[str]) -> str:
    ordered = sorted(names)
    return f"{noun}{'s' if len(ordered) > 1 else ''} {', '.join(ordered)}"
