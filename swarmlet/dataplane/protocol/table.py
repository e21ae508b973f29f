"""The data plane's routing table and its update rules. No I/O, and no imports of the model's libraries.

- A table is stamped with the revision of the committed state it derives from. Older tables are rejected, because a
  restarted agent replays its log and must not roll routing back.
- Revisions of different logs (`LogLineage`) are not comparable. Such a table is accepted once its sender has
  confirmed that it is up to date.
- Unknown does not mean absent. A table lists the tasks whose nodes have not reported on them yet, and their previous
  endpoints are kept as a last resort.
- Most updates are deltas. A full table is required after a rejected update and from each new sender.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

import msgpack

from swarmlet.model.ids import Address, NodeId, ServiceId, TaskId

TCP = "tcp"
UDP = "udp"


class PublishedAddress(NamedTuple):
    """The address, port and protocol of a route. An empty host means the proxy's default bind address."""

    host_address: str
    port: int
    protocol: str = TCP

    def __str__(self) -> str:
        number = str(Address(self.host_address, self.port)) if self.host_address else str(self.port)
        return number if self.protocol == TCP else f"{number}/{self.protocol}"


class RoutedEndpoint(NamedTuple):
    """A task port to which a route can send traffic."""

    node: NodeId
    task: TaskId
    target_port: int
    local_address: Address | None
    """The address of a task on this node. Remote tasks are reached through their own node."""
    is_unconfirmed: bool = False
    """True if its node's agent is unreachable. The endpoint is then used only as a last resort."""
    own_address: str = ""
    """The task's cluster-wide IP. Empty if it has none, and for published ports."""
    slot: int = 0
    is_far: bool = False
    """True if it is used only when no closer endpoint is available."""
    is_unready: bool = False
    """True if it is running but not healthy. It is used only if there is no other endpoint."""
    proxy_protocol_ports: tuple[int, ...] = ()
    """The ports on which the task expects a PROXY protocol header."""
    ready_at: int = 0
    """When it became ready, in seconds by its node's clock. 0 if unready, and for published ports."""
    hostname: str = ""
    """The task's lowercase host name, unless all tasks of its service share one."""
    distance_ms: int = 0
    """The round-trip time to its node, or 0 unless that node is distant."""


class BalancingOptions(NamedTuple):
    """A route's load balancing options and connection limits. The default is least connections."""

    is_sticky: bool = False
    """Select the endpoint by client IP."""
    connections_max: int = 0
    """Limit on TCP connections or UDP flows, or 0 for none."""
    idle_s: float = 0.0
    """Idle time after which a TCP connection is reset, or 0 for never."""
    udp_idle_s: float = 0.0
    """Idle time after which a UDP flow expires, or 0 for the defaults in `udp.flows`."""


DEFAULT_BALANCING = BalancingOptions()


class AllowedCaller(NamedTuple):
    """An `allow_from` entry, which admits a service, a network or an IP range."""

    service: str = ""
    network: str = ""
    addresses: str = ""
    ports: tuple[int, ...] = ()
    """The container ports that it may call. Empty allows all."""


class Route(NamedTuple):
    """The endpoints, access policy and load balancing options for one address of a service."""

    service: ServiceId
    endpoints: tuple[RoutedEndpoint, ...]
    """Sorted by task; may be empty."""
    unheard: tuple[TaskId, ...] = ()
    """Tasks that should be serving, but whose nodes have not reported on them yet."""
    callers: tuple[AllowedCaller, ...] | None = None
    """The `allow_from` entries, or None if unrestricted."""
    scales_to_zero: bool = False
    """True if the service scales to zero when idle. The first client then waits for a task."""
    choice: BalancingOptions = DEFAULT_BALANCING
    """The load balancing options and connection limits."""
    is_being_replaced: bool = False
    """True while new tasks are on their way. Clients then wait as for a service that scales to zero."""


NO_ROUTE = Route(ServiceId(""), ())


class PortProblem(NamedTuple):
    """A published port that could not be opened on this node."""

    published: PublishedAddress
    reason: str
    """The system's error message."""

    def __str__(self) -> str:
        return f"published port {self.published}: {self.reason}"


RoutesByPort = Mapping[PublishedAddress, Route]
BACKEND_PREFIX = "@"
"""Host prefix of the table keys for ingress backends, which have no listener."""
ANY_PORT = 0
"""In a table key, marks a service IP. In an endpoint, means that all of the task's ports are reachable."""
LOCAL_TASKS_KEY = PublishedAddress("", 0)
"""The key of the route to all local tasks, used for incoming relays."""


def backend_route_key(service: ServiceId, port: int) -> PublishedAddress:
    """Return the routing table key for an ingress backend."""
    return PublishedAddress(BACKEND_PREFIX + service, port)


class StateVersion(NamedTuple):
    """The version of the committed state from which an update derives."""

    lineage: tuple[str, int, str]
    """The identity of the Raft log."""
    revision: int


def should_accept_version(current: StateVersion | None, received: StateVersion, is_up_to_date: bool) -> bool:
    """Return whether a received version may replace the current one.

    `is_up_to_date` means that the sender has confirmed it has all committed state.
    """
    if current is None or is_up_to_date:
        return True
    # A restarted agent replays its log, and must not roll the tables back.
    return received.lineage == current.lineage and received.revision >= current.revision


class RoutingUpdate(NamedTuple):
    """A full or incremental routing table update."""

    stamp: StateVersion
    is_up_to_date: bool
    """True if the sender has confirmed that it has all committed state."""
    is_full: bool
    routes: Mapping[PublishedAddress, Route | None]
    """None removes a route. A full update also removes all routes that it does not list."""

    def pack(self) -> bytes:
        """Serialize the update with msgpack."""
        routes = tuple((published, _encode_route(route)) for published, route in self.routes.items())
        return msgpack.packb((self.stamp, self.is_up_to_date, self.is_full, routes))

    @classmethod
    def unpack(cls, packed: bytes) -> "RoutingUpdate":
        """Deserialize an update."""
        (lineage, revision), is_up_to_date, is_full, routes = msgpack.unpackb(packed, use_list=False)
        # A removed route is None, and stays None.
        decoded = {PublishedAddress(*published): route and _decode_route(*route) for published, route in routes}
        return cls(StateVersion(lineage, revision), is_up_to_date, is_full, decoded)


def trim_default_fields(record: Any) -> tuple[Any, ...]:
    """Return a named tuple without its trailing default values, so that an unused new field is never sent."""
    fields = tuple(record)
    defaults = record._field_defaults
    while fields:
        last_name = record._fields[len(fields) - 1]
        if last_name not in defaults or defaults[last_name] != fields[-1]:
            break
        fields = fields[:-1]
    return fields


def _encode_route(route: Route | None) -> tuple[Any, ...] | None:
    """Convert a route to nested tuples without trailing defaults. None stands for a removed route."""
    if route is None:
        return None
    # The endpoints and the balancing options are named tuples too, and are trimmed in the same way.
    service, _endpoints, *others = trim_default_fields(route)
    others = [trim_default_fields(field) if isinstance(field, BalancingOptions) else field for field in others]
    return service, tuple(map(trim_default_fields, route.endpoints)), *others


def route_for_port(route: Route, port: int) -> Route:
    """Narrow a service IP's route, which covers all task ports, to one port."""
    # Endpoints that accept every port are pinned to this one. Of the others, only those for this port remain.
    any_port = []
    for endpoint in route.endpoints:
        if endpoint.target_port == ANY_PORT:
            local_address = endpoint.local_address and Address(endpoint.local_address.host, port)
            any_port.append(endpoint._replace(target_port=port, local_address=local_address))
    exact = (endpoint for endpoint in route.endpoints if endpoint.target_port == port)
    return route._replace(endpoints=(*any_port, *exact), callers=callers_for_ports(route.callers, port))


def callers_for_ports(callers: tuple[AllowedCaller, ...] | None, *ports: int) -> tuple[AllowedCaller, ...] | None:
    """Return the `allow_from` entries that apply to any of these container ports. None (unrestricted) stays None."""
    if not callers:
        return callers
    # An entry without ports applies to all ports. The result is specific to `ports`, so the lists are cleared.
    return tuple(
        caller._replace(ports=()) for caller in callers if not caller.ports or not {*ports}.isdisjoint(caller.ports)
    )


def _decode_route(
    service: ServiceId,
    endpoints: tuple[Any, ...],
    unheard: tuple[TaskId, ...] = (),
    callers: tuple[Any, ...] | None = None,
    scales_to_zero: bool = False,
    balancing_options: tuple[Any, ...] = (),
    is_being_replaced: bool = False,
) -> Route:
    decoded = []
    for node, task, port, local_address, *other_fields in endpoints:
        decoded.append(RoutedEndpoint(node, task, port, local_address and Address(*local_address), *other_fields))
    allowed = callers and tuple(AllowedCaller(*fields) for fields in callers)
    choice = BalancingOptions(*balancing_options)
    return Route(service, tuple(decoded), unheard, allowed, scales_to_zero, choice, is_being_replaced)


class RoutingTable:
    """The data plane's copy of the routing table."""

    def __init__(self) -> None:
        self.stamp: StateVersion | None = None
        self.routes: dict[PublishedAddress, Route] = {}
        self.service_ip_by_task_ip: dict[str, PublishedAddress] = {}
        """The service IP for each task IP. Delta updates modify it in place."""
        self._accepts_deltas = False
        """Whether the next delta is based on this table."""

    def require_full_update(self) -> None:
        """Reject deltas until a full update arrives, because a new sender does not know this table."""
        self._accepts_deltas = False

    def apply_update(self, update: RoutingUpdate) -> bool:
        """Apply an update and return whether it was accepted.

        After a rejection, the table stays unchanged until a full update arrives that is not older.
        """
        is_applicable = update.is_full or self._accepts_deltas
        is_accepted = is_applicable and should_accept_version(self.stamp, update.stamp, update.is_up_to_date)
        self._accepts_deltas = is_accepted  # the next delta builds on this update
        if not is_accepted:
            return False

        # Build the new routes in a new dict, because caches notice a change by the identity of `self.routes`.
        routes = {} if update.is_full else dict(self.routes)
        service_ip_by_task_ip = {} if update.is_full else self.service_ip_by_task_ip
        for published, route in update.routes.items():
            previous_task_ips = _task_ips(routes.get(published))
            if route is None:
                routes.pop(published, None)
            else:
                previous_route = self.routes.get(published)  # `routes` lacks it in a full update
                routes[published] = _keep_unreported_endpoints(previous_route, route)
            current_task_ips = dict.fromkeys(_task_ips(routes.get(published)), published)
            service_ip_by_task_ip |= current_task_ips
            # Forget the IPs of removed tasks, unless another service has taken over the IP already.
            for address in previous_task_ips:
                if address not in current_task_ips and service_ip_by_task_ip.get(address) == published:
                    del service_ip_by_task_ip[address]

        self.stamp = update.stamp
        self.routes = routes
        self.service_ip_by_task_ip = service_ip_by_task_ip
        return True

    def as_update(self) -> RoutingUpdate:
        """Export the table as a full update, for handover to another process."""
        assert self.stamp is not None
        return RoutingUpdate(self.stamp, is_up_to_date=False, is_full=True, routes=self.routes)


def _task_ips(route: Route | None) -> list[str]:
    """Return the IPs of a route's tasks that are reachable on all ports."""
    endpoints = route.endpoints if route else ()
    return [endpoint.own_address for endpoint in endpoints if endpoint.own_address and endpoint.target_port == ANY_PORT]


def _keep_unreported_endpoints(previous: Route | None, received: Route) -> Route:
    """Return the received route plus the previous endpoints of tasks whose nodes have not reported yet.

    Those endpoints are marked as unconfirmed, so that they are used only as a last resort.
    """
    if previous is None or not received.unheard:
        return received
    # `unheard` lists the tasks whose nodes have not reported yet.
    previously_ready = [
        endpoint for endpoint in previous.endpoints if endpoint.task in received.unheard and not endpoint.is_unready
    ]

    # Drop the endpoints whose task now has another address: it has restarted before its exit was reported.
    addresses = {endpoint.task: endpoint.own_address for endpoint in received.endpoints if endpoint.own_address}
    unreported = [
        endpoint
        for endpoint in previously_ready
        if endpoint.task not in addresses or addresses[endpoint.task] == endpoint.own_address
    ]

    unreported_tasks = {endpoint.task for endpoint in unreported}
    reported = (endpoint for endpoint in received.endpoints if endpoint.task not in unreported_tasks)
    merged = (*reported, *(endpoint._replace(is_unconfirmed=True) for endpoint in unreported))
    return received._replace(endpoints=tuple(sorted(merged, key=lambda endpoint: endpoint.task)))
