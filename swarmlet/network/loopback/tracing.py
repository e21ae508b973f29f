"""What becomes of a connection that a plain process would make, step by step. Pure.

Only a node knows at which ports it could listen, so the trace is given what its traffic process carries.
"""

from collections.abc import Collection, Iterator
from ipaddress import ip_address

from swarmlet.model.ids import NodeId, ServiceId, is_ip_address
from swarmlet.model.objects import Task
from swarmlet.model.observed import ObservedState
from swarmlet.model.state import ClusterState
from swarmlet.network.loopback.plan import LoopbackPlan, declared_ports, shifted
from swarmlet.network.loopback.problems import NO_LOOKUPS, listed
from swarmlet.network.protocol.callers import may_call
from swarmlet.network.protocol.directory import ALL_TASKS, DOMAIN, NODES
from swarmlet.network.protocol.shown import ShownPort
from swarmlet.network.protocol.table import NO_ROUTE, PublishedAddress, Route
from swarmlet.network.routing.routes import RouteTableBuilder
from swarmlet.network.routing.tracing import Destination, Step, TaskSteps


def runs_processes(observed: ObservedState, node: NodeId) -> bool:
    seen = observed.nodes.get(node)
    return seen is not None and seen.facts is not None and seen.facts.runtime == "process"


def trace_process(
    state: ClusterState,
    observed: ObservedState,
    task: Task,
    to: Destination,
    carried: Collection[ShownPort],
    unknown: str = "",
) -> list[Step]:
    """As far as the connection gets. `unknown`: why the node has not said what it carries."""
    steps = []
    for step in _ProcessTrace(state, observed, task, to, carried, unknown).steps():
        steps.append(step)
        if not step.passes:
            break
    return steps


class _ProcessTrace:
    def __init__(
        self,
        state: ClusterState,
        observed: ObservedState,
        task: Task,
        to: Destination,
        carried: Collection[ShownPort],
        unknown: str,
    ) -> None:
        self._unknown = unknown
        self._observed, self._task, self._to, self._carried = observed, task, to, carried
        self._plan, self._tasks = LoopbackPlan(state, task.node), TaskSteps(state, observed, task.node)
        builder = RouteTableBuilder(task.node)
        self._routes = builder.update(state, observed, builder.listen_at(self._plan.vips)).routes
        self._node = self._tasks.name_of(task.node)

    def steps(self) -> Iterator[Step]:
        task = self._task
        yield Step("task", f"{task.service}, task {task.id} on {self._node}: a plain process, on its node's network")
        if task.service not in self._plan.services:
            yield Step("task", "its service was removed", passes=False)
        problems = self._observed.nodes[task.node].own_problems.messages
        yield from (Step("node", f"{self._node}: {problem}") for problem in problems)
        if is_ip_address(self._to.host):
            yield from self._to_address()
        else:
            yield from self._to_name(can_look_up=not any(each.startswith(NO_LOOKUPS) for each in problems))

    def _to_name(self, can_look_up: bool) -> Iterator[Step]:
        name, caller = self._to.host.lower(), self._task.service
        service = self._plan.find(name, caller)
        if service is None:
            yield self._to_nobody(name)
        elif service not in self._plan.vips:
            remedy = f"write 'expose: [{self._to.port or 'PORT'}]' there, and no network_mode"
            yield Step("name", f"{service} has no address for plain processes: {remedy}", passes=False)
        elif not self._plan.allows(service, caller):
            yield Step("rule", f"allow_from of {service} leaves out {caller}, which does not get its name", False)
        elif not can_look_up:
            yield Step("name", f"{name} can't be looked up on {self._node}", passes=False)
        else:
            yield Step("name", f"{name} means {service}, at {self._plan.vips[service].address} on this node")
            yield from self._to_service(service)

    def _to_nobody(self, name: str) -> Step:
        short = name.removesuffix(f".{DOMAIN}")
        which, _, of = short.partition(".")
        if of == NODES or ((which == ALL_TASKS or which.isdecimal()) and self._plan.find(of, self._task.service)):
            return Step("name", "plain processes have no names for single tasks and for nodes", passes=False)
        for other in self._plan.services.values():
            aliases = (alias for some in other.networks.values() for alias in some)
            if short in map(str.lower, (other.spec.name, f"{other.spec.name}.{other.stack}", *aliases)):
                theirs = listed(other.networks)
                return Step("name", f"{other.id} is called so, but is in {theirs}: name one network in both", False)
        return Step("name", f"no service is called {name}: the node's own name servers are asked")

    def _to_address(self) -> Iterator[Step]:
        host, port = self._to
        is_node = ip_address(host).is_loopback or any(
            host == each.address.host for each in self._observed.nodes.values()
        )
        route = self._routes.get(PublishedAddress("", port)) or self._routes.get(PublishedAddress(host, port))
        if service := next((id_ for id_, vip in self._plan.vips.items() if vip.address == host), None):
            yield Step("address", f"{host} is that of {service} on this node")
            yield from self._to_service(service)
        elif is_node and port and route is not None:
            yield Step("port", f"{port} is published by {route.service}")
            if route.callers is not None:
                own = self._observed.nodes[self._task.node].address.host
                passes = host == own or ip_address(host).is_loopback or may_call(route.callers, own, None)
                verdict = "lets it through" if passes else "refuses it"
                yield Step("rule", f"allow_from takes a plain process for its node, and {verdict}", passes)
            yield from self._to_tasks(route, port)
        else:
            yield Step("address", f"{host} is reached as from the node itself")

    def _to_service(self, service: ServiceId) -> Iterator[Step]:
        vip = self._plan.vips[service]
        declared = [target for target, _ in declared_ports(self._plan.services[service].spec.template)]
        listening = {each.port for each in self._carried if each.host == vip.address}
        port = self._to.port or min(listening, default=declared[0])
        target = port if port in declared else next((each for each in declared if shifted(each) == port), 0)
        if not target:
            yield Step("port", f"{service} does not declare port {port}: write 'expose: [{port}]' there", passes=False)
        if self._unknown:
            yield Step("node", f"{self._node}: {self._unknown}", passes=False)
        if port not in listening:
            remedy = f": call port {shifted(port)}" if shifted(port) in listening else ""
            yield Step("port", f"{self._node} does not listen at {vip.address}:{port}{remedy}", passes=False)
        if not self._plan.allows(service, self._task.service, target):
            yield Step("rule", f"allow_from of {service} leaves it out, but does not stop a plain process")
        listener = next(at for at in vip.ports if at.port == target)
        yield from self._to_tasks(self._routes.get(listener, NO_ROUTE), target)

    def _to_tasks(self, route: Route, port: int) -> Iterator[Step]:
        if route.sleeps and not route.endpoints:
            yield Step("tasks", f"{route.service} sleeps: the connection wakes it, and waits")
        else:
            yield from self._tasks.of(route, port)
