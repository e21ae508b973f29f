"""Derives the routing table, from ports to tasks, from desired and observed state. The table is never stored.

- A task gets new connections while it is desired to run and its node publishes an endpoint for it. While that node's
  agent is unreachable the task is a last resort, since the host and the task may still be up.
- By service name or task IP, a task is reachable as a last resort as soon as it starts: members of a clustered
  application must reach each other before any of them is healthy.
- During a blue-green rollout, only tasks of the serving revision get traffic.
- By default, tasks that are much farther away than the nearest are a last resort, except during a canary rollout.
- A port's target comes from each task's own template, so old and new tasks are both reachable while a rollout changes a
  target port.
- A service's ports are those of its spec and of its running tasks: a port of the old revision is served until its last
  task stops.
- Two services cannot share a port on one address. Admission enforces this; if both are stored anyway, the service that
  was created first keeps the port and the conflict is reported.
- No port is published on a service IP or task IP, since it would capture their connections.
- Like published ports, the ingress reaches only healthy tasks, through one route per backend port.
- An error in one service does not affect the others, and that service keeps its previous routes.

Pure: no clock and no I/O. The same states give the same table on every node (except for `local_address` and
distances), regardless of history. Unchanged services are not derived again (see `model.change_tracking`).
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import NamedTuple

from msgspec import Struct, field

from swarmlet.dataplane.ingress.rules import Rule
from swarmlet.dataplane.protocol.directory import ServiceEntry
from swarmlet.dataplane.protocol.table import (
    ANY_PORT,
    AllowedCaller,
    BalancingOptions,
    PublishedAddress,
    Route,
    RoutedEndpoint,
    backend_route_key,
    callers_for_ports,
    route_for_port,
)
from swarmlet.model.change_tracking import ChangeTracker
from swarmlet.model.host_names import replica_host_name
from swarmlet.model.ids import Address, NodeId, ServiceId, TaskId, service_id
from swarmlet.model.objects import ADDRESSES, SUBNETS, DesiredTaskState, Task
from swarmlet.model.observed import DISTANT_MS, ZONE_LABEL, Health, Liveness, ObservedState, Phase, TaskStatus
from swarmlet.model.placeholders import build_task_variables, expand_placeholders
from swarmlet.model.revisions import NO_REVISION, RolloutState
from swarmlet.model.service.balancing import Balancing, ConnectionLimits, Locality
from swarmlet.model.service.container import NetworkMode
from swarmlet.model.service.ingress import SharedMiddleware
from swarmlet.model.spec import ServiceMode, ServiceSpec, TaskTemplate
from swarmlet.model.state import ClusterState
from swarmlet.network.routing.ingress_routes import (
    MiddlewareConflict,
    apply_shared_middlewares,
    build_ingress_rules,
    find_middleware_conflicts,
    ingress_ports,
)

NEAR_DISTANCE_RATIO_MAX = 1.5
"""A task counts as near up to this multiple of the nearest task's round-trip time, which is only an estimate."""


class PortConflict(Struct, frozen=True):
    """A published port that a service claims although it is already taken."""

    published: PublishedAddress
    winner: str
    refused: ServiceId

    def __str__(self) -> str:
        return f"port {self.published} of {self.refused} is taken by {self.winner}"


class RuleConflict(Struct, frozen=True):
    """An ingress host and path that two services claim."""

    place: str
    winner: ServiceId
    refused: ServiceId

    def __str__(self) -> str:
        return f"the ingress of {self.refused} at {self.place} is taken by {self.winner}"


class RouteDerivationFailure(Struct, frozen=True):
    """A service whose routes could not be derived."""

    service: ServiceId
    reason: str

    def __str__(self) -> str:
        return f"published ports of {self.service} stay as they were: {self.reason}"


class RouteTable(Struct, frozen=True):
    """One node's routes, service discovery records and ingress rules."""

    routes: Mapping[PublishedAddress, Route] = field(default_factory=dict)
    service_records: tuple[ServiceEntry, ...] = ()
    """The service discovery record of each service that has a service IP, sorted by service id."""
    rules: tuple[Rule, ...] = ()
    """The ingress rules, at most one per host and path."""
    conflicts: tuple[PortConflict | RuleConflict | MiddlewareConflict, ...] = ()
    faults: tuple[RouteDerivationFailure, ...] = ()

    @classmethod
    def from_state(cls, state: ClusterState, observed: ObservedState, local: NodeId) -> "RouteTable":
        """Build the complete routing table for the node `local`."""
        return RouteTableBuilder(local).update(state, observed)


class RouteTableBuilder:
    """Incremental builder of a node's routing table: an update derives only the services that changed."""

    def __init__(self, local: NodeId) -> None:
        self._local = local
        self._change_tracker = ChangeTracker()
        self._node_states: dict[NodeId, tuple[bool, bool, Mapping[str, str]]] = {}
        """Whether each node is alive, whether it has been declared down, and its labels."""
        self._distances_ms: Mapping[NodeId, int] = {}
        """The round-trip times from this node to the others, as of the previous update."""
        self._routing_by_service: dict[ServiceId, _ServiceRouting] = {}
        self._faults: dict[ServiceId, RouteDerivationFailure] = {}
        self._table = RouteTable()

    def update(self, state: ClusterState, observed: ObservedState, again: Collection[ServiceId] = ()) -> RouteTable:
        """Return the current table, which is the same object if nothing changed.

        The services in `again` are derived even if they are unchanged.
        """
        # Find the services whose routes may have changed. Those that failed last time are retried.
        changes = self._change_tracker.pop_changes(state, observed)
        previous_faults = dict(self._faults)
        deleted_services = self._routing_by_service.keys() - state.services.keys()
        outdated_services = {
            *changes.services,
            *again,
            *previous_faults,
            *deleted_services,
            *self._services_affected_by(changes.nodes, state, observed),
            *self._services_at_new_distances(state, observed),
        }

        # Derive those services again, and rebuild the table only if a result differs.
        has_changed = False
        for service in outdated_services:
            previous_routing = self._routing_by_service.get(service)
            self._derive_service(service, state, observed)
            has_changed |= self._routing_by_service.get(service) != previous_routing
        if has_changed or self._faults != previous_faults:
            self._table = self._merge_into_table(state)
        return self._table

    def _services_affected_by(
        self, nodes: Iterable[NodeId], state: ClusterState, observed: ObservedState
    ) -> Iterator[ServiceId]:
        """Yield the services affected by nodes whose liveness or labels changed."""
        for node_id in nodes:
            is_alive = observed.liveness(node_id) is Liveness.ALIVE
            previous = self._node_states.get(node_id)
            current = (is_alive, state.is_down(node_id), _get_node_labels(node_id, state, observed))
            if current == previous:
                continue
            self._node_states[node_id] = current
            yield from (task.service for task in state.tasks_on(node_id))
            if node_id == self._local:
                # This node's zone label may have changed, which affects every service that prefers its own zone.
                for service, stored in state.services.items():
                    if stored.value.spec.balancing.prefer is Locality.ZONE:
                        yield service

    def _services_at_new_distances(self, state: ClusterState, observed: ObservedState) -> set[ServiceId]:
        """Return the services with tasks on nodes whose distance from this node changed."""
        local_node = observed.nodes.get(self._local)
        previous_distances_ms = self._distances_ms
        self._distances_ms = local_node.distances_ms if local_node else {}
        changed_entries = previous_distances_ms.items() ^ self._distances_ms.items()
        services: set[ServiceId] = set()
        for node, _ in changed_entries:
            services.update(task.service for task in state.tasks_on(node))
        return services

    def _derive_service(self, service: ServiceId, state: ClusterState, observed: ObservedState) -> None:
        """Derive and store one service's routing. After an error, keep its previous routing and record the fault."""
        self._faults.pop(service, None)
        if service not in state.services:
            self._routing_by_service.pop(service, None)
            return
        try:
            routes = _build_service_routes(service, state, observed, self._local)
            spec = state.services[service].value.spec
            rules = build_ingress_rules(service, spec)
            if stack := state.stacks.get(state.services[service].value.stack):
                rules = tuple(rule._replace(stack_created=stack.created) for rule in rules)
            self._routing_by_service[service] = _ServiceRouting(
                state.services[service].created, routes, build_service_record(service, state), rules, spec.middlewares
            )
        except Exception as error:  # noqa: BLE001 - one service's error must not affect the others
            self._faults[service] = RouteDerivationFailure(service, f"{type(error).__name__}: {error}")

    def _merge_into_table(self, state: ClusterState) -> RouteTable:
        """Combine the routes and rules of all services into one table, and record their conflicts."""
        routes: dict[PublishedAddress, Route] = {}
        rules: dict[tuple[str, str, bool], tuple[ServiceId, Rule]] = {}
        conflicts: list[PortConflict | RuleConflict | MiddlewareConflict] = []
        shared_middlewares: dict[str, SharedMiddleware] = {}

        # Services are merged from oldest to newest, so the oldest keeps a contested port, middleware name or path.
        oldest_first = sorted(self._routing_by_service.items(), key=lambda item: (item[1].created, item[0]))
        for service, routing in oldest_first:
            for published, route in routing.routes.items():
                if published in routes:
                    conflicts.append(PortConflict(published, winner=routes[published].service, refused=service))
                elif published.port != ANY_PORT and _is_cluster_ip(published.host_address, state):
                    # Only a service IP's own route (`ANY_PORT`) may use such an address, and no published port.
                    conflicts.append(PortConflict(published, winner="the cluster's own network", refused=service))
                else:
                    routes[published] = route
            for name, middleware in routing.middlewares.items():
                shared_middlewares.setdefault(name, middleware)
            for rule in routing.rules:
                # The first service to claim a host and path becomes its owner.
                owner, _ = rules.setdefault((rule.host, rule.path, rule.is_exact), (service, rule))
                if owner != service:
                    conflicts.append(RuleConflict(rule.host + rule.shown_path, winner=owner, refused=service))

        by_service_id = sorted(self._routing_by_service.items())
        records = tuple(routing.service_record for _, routing in by_service_id if routing.service_record is not None)
        faults = tuple(fault for _, fault in sorted(self._faults.items()))
        conflicts += find_middleware_conflicts(rules.values(), shared_middlewares)
        served_rules = tuple(apply_shared_middlewares(rule, shared_middlewares) for _, rule in rules.values())
        return RouteTable(routes, records, served_rules, tuple(conflicts), faults)


class _ServiceRouting(NamedTuple):
    """The routes, DNS record, ingress rules and middlewares of one service, before conflicts are resolved."""

    created: int
    """When the service was created. The oldest service wins a conflict."""
    routes: Mapping[PublishedAddress, Route]
    service_record: ServiceEntry | None
    rules: tuple[Rule, ...]
    middlewares: Mapping[str, SharedMiddleware]


def _is_cluster_ip(host: str, state: ClusterState) -> bool:
    """Return whether the address is a service IP or task IP.

    Each node's tasks have a /24 subnet. Its first address, the gateway, belongs to the node and not to a task.
    """
    network, _, last_octet = host.rpartition(".")
    if host in state.tables[ADDRESSES].objects:
        return True
    is_gateway = last_octet == "1"
    return not is_gateway and f"{network}.0" in state.tables[SUBNETS].objects


def _build_service_routes(
    service: ServiceId, state: ClusterState, observed: ObservedState, local: NodeId
) -> dict[PublishedAddress, Route]:
    """Build the routes to one service: for its published ports, its service IPs and its ingress backend ports."""
    spec = state.services[service].value.spec
    service_ips = state.tables[ADDRESSES].by["service"].get(service, {})
    backend_ports = ingress_ports(spec)
    tasks = [stored.value for stored in state.tasks_of(service)]
    has_ports = bool(spec.template.ports) or any(task.template.ports for task in tasks)
    if not (service_ips or backend_ports or has_ports):
        return {}

    # Select the tasks that may receive connections.
    running = []
    for task in tasks:
        if task.desired is not DesiredTaskState.RUN or not _is_in_serving_revision(state, task):
            continue
        # A node that is back according to gossip serves at once, although the committed state still lists it as down.
        if not state.is_down(task.node) or observed.liveness(task.node) is Liveness.ALIVE:
            running.append(task)
    running.sort(key=lambda task: task.id)

    allowed_callers = _build_allowed_callers(spec)
    locality = _choose_locality(spec, running)
    scales_to_zero = spec.idle_s > 0 and not state.services[service].value.is_stopped

    # Each published port gets its own route.
    routes = {}
    published_routes = _build_published_routes(service, spec, running, observed, local)
    has_local_task = any(task.node == local for task in running)
    closed_ports = set() if has_local_task else _find_host_mode_ports(spec, running)
    for published, (unbalanced_route, container_ports) in published_routes.items():
        if published in closed_ports:
            continue
        route = _apply_balancing(unbalanced_route, spec.balancing, locality, state, observed, local)
        route = _apply_limits(route, spec.connections)
        routes[published] = route._replace(
            callers=callers_for_ports(allowed_callers, *container_ports), scales_to_zero=scales_to_zero
        )

    # Service IPs and the ingress share their endpoints, but the ingress has its own limits and needs ready tasks.
    if service_ips or backend_ports:
        route = _build_service_ip_route(service, running, state, observed, local)
        route = _apply_balancing(route, spec.balancing, locality, state, observed, local)
        route = route._replace(scales_to_zero=scales_to_zero)
        service_ip_route = _apply_limits(route, spec.connections)
        for address in service_ips:
            routes[PublishedAddress(address, ANY_PORT)] = service_ip_route._replace(callers=allowed_callers)

        ready_endpoints = tuple(endpoint for endpoint in route.endpoints if not endpoint.is_unready)
        ingress_route = route._replace(endpoints=ready_endpoints, is_being_replaced=_is_being_replaced(state, service))
        for port in backend_ports:
            routes[backend_route_key(service, port)] = route_for_port(ingress_route, port)
    return routes


def _is_being_replaced(state: ClusterState, id_: ServiceId) -> bool:
    """Return whether a service is about to get new tasks. One with a volume has none that serves meanwhile."""
    service = state.services[id_].value
    rollout = state.rollouts.get(id_)
    is_rolling_out = rollout is not None and rollout.value.state is RolloutState.RUNNING
    return (is_rolling_out or bool(service.hold)) and service.spec.replicas > 0 and not service.is_stopped


def _build_allowed_callers(spec: ServiceSpec) -> tuple[AllowedCaller, ...] | None:
    """Return `allow_from` in the data plane's format, or None if the service is unrestricted."""
    if spec.allow_from is None:
        return None
    callers = []
    for caller in spec.allow_from:
        values = [getattr(caller, name) for name in AllowedCaller._fields]
        callers.append(AllowedCaller(*values))
    return tuple(callers)


def _choose_locality(spec: ServiceSpec, running: list[Task]) -> Locality:
    """Return which tasks to prefer: as the service declares, and by default the nearest ones.

    Preferring near tasks would distort the traffic shares of a canary rollout, and make a sticky client's task depend
    on the node that it connects to. In those cases the default is to prefer no task.
    """
    if spec.balancing.prefer is not None:
        return spec.balancing.prefer
    has_canaries = spec.rollout.canary is not None and len({task.revision for task in running}) > 1
    return Locality.ANY if spec.balancing.sticky or has_canaries else Locality.NEAR


def _mark_far_endpoints(
    route: Route, locality: Locality, state: ClusterState, observed: ObservedState, local: NodeId
) -> Route:
    """Record each endpoint's distance, and whether it is outside the preferred locality."""
    distances_ms = {endpoint.node: observed.distance_ms(local, endpoint.node) for endpoint in route.endpoints}
    are_all_distances_zero = not any(distances_ms.values())
    # Shortcut: without distances, only NODE and ZONE can mark an endpoint as far.
    if locality in (Locality.NEAR, Locality.ANY) and are_all_distances_zero:
        return route

    # NEAR compares each endpoint with the nearest one that can serve.
    healthy_endpoints = (
        endpoint for endpoint in route.endpoints if not (endpoint.is_unconfirmed or endpoint.is_unready)
    )
    nearest_ms = min((distances_ms[endpoint.node] for endpoint in healthy_endpoints), default=0)

    def is_far(node: NodeId) -> bool:
        match locality:
            case Locality.NODE:
                return node != local
            case Locality.ZONE:
                return _get_zone(node, state, observed) != _get_zone(local, state, observed)
            case Locality.NEAR:
                # The fixed margin keeps small differences within one region from counting.
                return distances_ms[node] >= NEAR_DISTANCE_RATIO_MAX * nearest_ms + DISTANT_MS
            case Locality.ANY:
                return False

    marked = (
        endpoint._replace(is_far=is_far(endpoint.node), distance_ms=distances_ms[endpoint.node])
        for endpoint in route.endpoints
    )
    return route._replace(endpoints=tuple(marked))


def _apply_balancing(
    route: Route, balancing: Balancing, locality: Locality, state: ClusterState, observed: ObservedState, local: NodeId
) -> Route:
    """Apply a service's load balancing settings to a route: locality and stickiness."""
    route = _mark_far_endpoints(route, locality, state, observed, local)
    options = BalancingOptions(is_sticky=balancing.sticky)
    return route._replace(choice=options)  # `choice` holds the options for choosing an endpoint


def _apply_limits(route: Route, limits: ConnectionLimits) -> Route:
    """Apply connection limits to a route. Not used for the ingress, which has its own limits."""
    choice = route.choice._replace(connections_max=limits.count_max, idle_s=limits.idle_s, udp_idle_s=limits.udp_idle_s)
    return route._replace(choice=choice)


def _get_zone(node: NodeId, state: ClusterState, observed: ObservedState) -> str:
    """Return the node's zone. A node without a zone label forms its own zone."""
    return _get_node_labels(node, state, observed).get(ZONE_LABEL) or node


def _get_node_labels(node: NodeId, state: ClusterState, observed: ObservedState) -> Mapping[str, str]:
    """Return a node's labels. Those set through the API override those that the node declares itself."""
    observed_node = observed.nodes.get(node)
    stored = state.nodes.get(node)
    labels: dict[str, str] = {}
    if observed_node and observed_node.facts:
        is_worker = bool(stored and stored.value.is_worker)
        labels.update(observed_node.facts.self_declared_labels(is_worker=is_worker))
    if stored:
        labels.update(stored.value.labels)
    return labels


def _is_in_serving_revision(state: ClusterState, task: Task) -> bool:
    """Return False if a blue-green rollout currently sends all traffic to a revision other than the task's."""
    rollout = state.rollouts.get(task.service)
    return rollout is None or rollout.value.serving in (NO_REVISION, task.revision)


def _map_published_to_container_ports(template: TaskTemplate) -> dict[PublishedAddress, int]:
    return {
        PublishedAddress(port.host_address, port.published, port.protocol): port.target
        for port in template.published_ports
        if port.published is not None
    }


def _find_host_mode_ports(spec: ServiceSpec, running: list[Task]) -> set[PublishedAddress]:
    """Return the published ports of all revisions in use that listen only on the nodes of the service's tasks."""
    addresses = set()
    for declared in spec.host_mode_ports:
        for template in (spec.template, *(task.template for task in running)):
            for port in template.published_ports:
                if port.published is not None and port.is_declared_by(declared):
                    addresses.add(PublishedAddress(port.host_address, port.published, port.protocol))
    return addresses


def _build_published_routes(
    service: ServiceId, spec: ServiceSpec, running: list[Task], observed: ObservedState, local: NodeId
) -> dict[PublishedAddress, tuple[Route, set[int]]]:
    """Return the route of each published port, with the container ports that it leads to in any revision."""
    container_ports = defaultdict(
        set, {published: {target} for published, target in _map_published_to_container_ports(spec.template).items()}
    )
    endpoints: dict[PublishedAddress, list[RoutedEndpoint]] = defaultdict(list)
    # Tasks whose node has not reported on them yet. The data plane keeps using them if they served before.
    unreported: dict[PublishedAddress, list[TaskId]] = defaultdict(list)
    for task in running:
        status = observed.status_of(task)
        # Reversed, so that the first endpoint for a port wins.
        endpoint_by_port = {endpoint.target_port: endpoint for endpoint in reversed(status.endpoints)} if status else {}
        is_node_unreachable = observed.liveness(task.node) is not Liveness.ALIVE
        has_reported = _has_reported(status)
        proxy_protocol_ports = task.template.proxy_protocol
        for published, target in _map_published_to_container_ports(task.template).items():
            container_ports[published].add(target)
            if not has_reported:
                unreported[published].append(task.id)
            if endpoint := endpoint_by_port.get(target):
                local_address = Address(endpoint.host, endpoint.port) if task.node == local else None
                routed = RoutedEndpoint(
                    task.node,
                    task.id,
                    target,
                    local_address,
                    is_node_unreachable,
                    proxy_protocol_ports=proxy_protocol_ports,
                )
                endpoints[published].append(routed)
    return {
        published: (
            Route(service, tuple(endpoints[published]), tuple(unreported[published])),
            container_ports[published],
        )
        for published in sorted(container_ports)
    }


def _build_service_ip_route(
    service: ServiceId, running: list[Task], state: ClusterState, observed: ObservedState, local: NodeId
) -> Route:
    """Build the route of a service IP: to all ports of each task, or the declared ports of a host-network task."""
    endpoints: list[RoutedEndpoint] = []
    unreported: list[TaskId] = []
    # Tasks are reachable while they start, so that the members of a clustered application can find each other. A
    # service that scales to zero (`idle_s`) is the exception: the client that wakes it must wait for a ready task.
    allows_unready_tasks = not state.services[service].value.spec.idle_s
    for task in running:
        status = observed.status_of(task)
        if not _has_reported(status):
            unreported.append(task.id)  # the data plane keeps the task if it served before
        if status is None:
            continue
        is_reachable = status.ready or (allows_unready_tasks and _is_reachable_while_starting(task, status))
        if not is_reachable:
            continue

        # A task with its own IP address is reachable on every port, and any other task only on its declared ports.
        if status.address:
            targets = {ANY_PORT: Address(status.address, ANY_PORT)}
        else:
            targets = {endpoint.target_port: Address(endpoint.host, endpoint.port) for endpoint in status.endpoints}
        is_node_unreachable = observed.liveness(task.node) is not Liveness.ALIVE
        task_ip = _task_ip(task, status, state, observed)
        hostname = _own_host_name(task, observed.nodes[task.node].name) if task_ip else ""

        for port, target in targets.items():
            routed = RoutedEndpoint(
                task.node,
                task.id,
                port,
                local_address=target if task.node == local else None,
                is_unconfirmed=is_node_unreachable,
                own_address=task_ip,
                slot=task.slot if task_ip else 0,
                is_unready=not status.ready,
                proxy_protocol_ports=task.template.proxy_protocol,
                ready_at=int(status.changed_at) if status.ready else 0,
                hostname=hostname,
            )
            endpoints.append(routed)
    return Route(service, tuple(endpoints), tuple(unreported))


def _own_host_name(task: Task, node_name: str) -> str:
    """Return the host name that resolves to this task alone, or "" if all tasks of its service share one."""
    hostname = task.template.options.hostname
    # By default, only a replica that stores data gets a stable host name. That depends on its image's volumes, which
    # only the task's node knows, so the name is published for every replica.
    if not hostname:
        _stack, _, service_name = task.service.partition(".")
        return replica_host_name(service_name, task.slot, node_name)
    # A configured host name is unique to the task only if it has a placeholder, such as {{.Task.Slot}}.
    variables = build_task_variables(task.id, task.service, task.slot, task.node, node_name)
    return expand_placeholders(hostname, variables).lower() if "{{" in hostname else ""


def _is_reachable_while_starting(task: Task, status: TaskStatus) -> bool:
    """Return whether a starting task may be reached before it is healthy.

    A task that may run only with a lease from the leader is excluded, because it may not have the lease yet. So is a
    task that has already failed a check.
    """
    # This begins just before the program runs, since its first lookup may be for its own name.
    is_starting = status.phase in (Phase.STARTING, Phase.RUNNING) and status.health is Health.UNKNOWN
    has_own_address = status.address != ""
    awaits_readiness_probe = status.phase is Phase.STARTING and task.template.readiness is not None
    fails_readiness_probe = status.unready or awaits_readiness_probe
    return is_starting and has_own_address and not fails_readiness_probe and not task.template.needs_lease


def _task_ip(task: Task, status: TaskStatus, state: ClusterState, observed: ObservedState) -> str:
    """Return the task's cluster-wide address, or an empty string if its address is only valid on its node."""
    subnet = state.subnet_of(task.node)
    if subnet is None:
        return ""
    if task.template.options.network is NetworkMode.HOST:
        return observed.nodes[task.node].address.host
    # `subnet` is the address of the node's /24 network, such as 10.210.7.0, so this tests for the prefix "10.210.7.".
    return status.address if status.address.startswith(subnet.removesuffix("0")) else ""


def build_service_record(service: ServiceId, state: ClusterState) -> ServiceEntry | None:
    """Build the service discovery record of a service, or return None while it has no service IP."""
    address = state.service_ip_of(service)
    if address is None:
        return None
    definition = state.services[service].value
    links = {alias: service_id(definition.stack, name) for alias, name in definition.spec.links.items()}
    tasks_have_cluster_ips = bool(state.tables[SUBNETS].objects)
    # The ports are for SRV records, which point to tasks, and so are useless unless those have cluster-wide IPs.
    ports = tuple(sorted({port.target for port in definition.spec.template.ports})) if tasks_have_cluster_ips else ()
    spec = definition.spec
    has_exactly_one_replica = (
        spec.mode is ServiceMode.REPLICATED and spec.autoscale is None and state.desired_replicas_of(definition) == 1
    )
    return ServiceEntry(
        service,
        address,
        definition.networks,
        links,
        ports,
        spec.isolated,
        spec.has_dns_round_robin,
        has_exactly_one_replica,
        port_names=spec.port_names,
        hostname=spec.template.options.hostname.rstrip(".").lower(),
        unlisted_networks=spec.unlisted_networks,
    )


def map_local_task_ips(
    state: ClusterState, statuses: Mapping[TaskId, TaskStatus], local: NodeId
) -> tuple[dict[str, ServiceId], bool]:
    """Return the service of each task IP on this node, and whether the mapping is complete.

    It is incomplete until a newly started agent has found all running tasks. `statuses` must be the agent's own, since
    gossip omits fields above the cluster's feature level.
    """
    observed_statuses = {id_: status for id_, status in statuses.items() if not status.is_unobserved}
    # A starting task has just been given its address, so it overrides a task whose exit has not been noticed yet.
    starting_last = sorted(observed_statuses.values(), key=lambda status: status.phase is Phase.STARTING)
    service_by_ip = {status.address: status.service for status in starting_last if status.address}
    is_complete = all(task.id in observed_statuses for task in state.tasks_on(local))
    return service_by_ip, is_complete


def list_one_off_ips(state: ClusterState, statuses: Mapping[TaskId, TaskStatus], local: NodeId) -> tuple[str, ...]:
    """Return the addresses of this node's one-off commands, sorted."""
    addresses = []
    for task in state.tasks_on(local):
        status = statuses.get(task.id)
        if task.is_one_off and status is not None and status.address:
            addresses.append(status.address)
    return tuple(sorted(addresses))


def _has_reported(status: TaskStatus | None) -> bool:
    """Return whether the task's node has reported a definite state: ready, unhealthy or ended.

    This is False while the task starts, and after an agent restart until the agent has probed the task again.
    """
    if status is None:
        return False
    has_exited = status.exit_code is not None and status.phase is not Phase.RUNNING
    # A task is "unobserved" until a restarted agent has heard of it from the engine, and may be running again.
    if has_exited and not status.is_unobserved:
        return True
    if status.phase in (Phase.PENDING, Phase.STARTING, Phase.RUNNING):
        return status.health is not Health.UNKNOWN  # the task may be serving, and only a probe can tell
    return True


def build_local_route(state: ClusterState, observed: ObservedState, local: NodeId) -> Route:
    """Build the route to all endpoints on this node, published or not, as targets for relays from other nodes."""
    node = observed.nodes.get(local)
    statuses = node.tasks if node else {}
    endpoints = []
    for status in statuses.values():
        for endpoint in status.endpoints:
            address = Address(endpoint.host, endpoint.port)
            endpoints.append(RoutedEndpoint(local, status.task, endpoint.target_port, address))

    # A task with an address of its own is reachable on every port.
    tasks = {task.id: task for task in state.tasks_on(local)}
    for id_, status in statuses.items():
        is_serving = status.address and status.ready
        if is_serving or (id_ in tasks and _is_reachable_while_starting(tasks[id_], status)):
            address = Address(status.address, ANY_PORT)
            endpoints.append(RoutedEndpoint(local, id_, ANY_PORT, address, is_unready=not status.ready))

    # The data plane keeps the previous endpoints of the tasks whose state is not known yet.
    unreported = (id_ for id_ in tasks if not _has_reported(statuses.get(id_)))
    return Route(ServiceId(""), tuple(endpoints), tuple(unreported))  # this route belongs to no single service
