"""The service discovery directory: services, their DNS names, and which clients can reach them. No I/O.

- Two tasks can communicate if they share a network. By default, a service is in its stack's network.
- A name resolves in this order: the client's `links`; a service of the client's stack; `SERVICE.STACK` or
  `STACK_SERVICE`; the name, alias or host name of another service on a shared network; any of those followed by
  `.NETWORK`; a task's name. A neighbor therefore cannot impersonate a service of a third stack. Names are
  case-insensitive and may end in `DOMAIN`.
- `NODE.node` resolves to a node for all clients, unless a stack called `node` has such a service.
- The node itself and host-network tasks are in no network. They resolve only qualified names and reach every service.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from ipaddress import AddressValueError, IPv4Address, IPv4Network
from typing import NamedTuple

from swarmlet.dataplane.protocol.table import ANY_PORT, PublishedAddress, RoutedEndpoint, RoutesByPort
from swarmlet.model.host_names import host_name_prefix
from swarmlet.model.ids import ServiceId

DOMAIN = "swarmlet.internal"
"""RFC 9476 and ICANN reserve `.internal` for private use."""

NODE_SUFFIX = "node"
ALL_TASKS = "tasks"
SLOT_PREFIX = "task-"
COMPOSE_CONTAINER = re.compile(r"(.+)([-_])([0-9]+)")
"""`STACK-SERVICE-1`, or `STACK_SERVICE_1` before Compose 2."""
TASK_ID = re.compile(r"(?:.+\.)?([0-9a-f]{12})")
"""A task's default host name, or Swarm's `STACK_SERVICE.SLOT.TASK`."""


class ServiceEntry(NamedTuple):
    """A service's entry in the service discovery directory."""

    id: ServiceId
    address: str
    """The service IP."""
    networks: Mapping[str, tuple[str, ...]]
    """The service's networks, each with its aliases there."""
    links: Mapping[str, ServiceId] = {}
    """Aliases by which this service's tasks refer to other services."""
    ports: tuple[int, ...] = ()
    """The known container ports."""
    isolated: bool = False
    """True if its tasks have no external network access."""
    has_dns_round_robin: bool = False
    """True if its name resolves to task IPs instead of the service IP."""
    is_single: bool = False
    """True if it has one task, except briefly during a rollout."""
    port_names: Mapping[str, int] = {}
    """Container ports by SRV label, such as `_http._tcp`."""
    hostname: str = ""
    """The lowercase host name of its tasks. If it is a template, each endpoint has the expanded name."""
    unlisted_networks: tuple[str, ...] = ()
    """The networks in which the service's short name and aliases do not resolve, but only its qualified name."""

    @property
    def names(self) -> tuple[str, str]:
        """The lowercase stack name and service name."""
        stack, _, name = self.id.partition(".")
        return stack.lower(), name.lower()

    @property
    def stack(self) -> str:
        """The lowercase stack name."""
        return self.id.partition(".")[0].lower()


ANONYMOUS_CLIENT = ServiceEntry(ServiceId(""), "", {})
"""A placeholder client that has no name and can resolve no service."""


class ServiceDirectory:
    """An index of services by name and IP, for service discovery."""

    def __init__(
        self,
        services: Iterable[ServiceEntry] | None = None,
        clients: Mapping[str, ServiceId] | None = None,
        nodes: Mapping[str, str] | None = None,
        ranges: Iterable[IPv4Network] = (),
        one_off_ips: Iterable[str] = (),
    ) -> None:
        """Build the index.

        `services` is None until the agent has sent them. `clients` maps local task IPs to services, `nodes` maps node
        names to addresses, and `ranges` lists the IP ranges that the cluster allocates from.
        """
        self.one_off_ips = frozenset(one_off_ips)
        """The addresses of the local one-off commands, which have their service's identity but are no replicas."""
        self._nodes = {f"{name.lower()}.{NODE_SUFFIX}": address for name, address in (nodes or {}).items()}
        self._services = {service.id: service for service in services or ()}
        is_awaiting_services = services is None
        self._has_names = is_awaiting_services or bool(self._services)
        """False if the agent has sent an empty list of services, which means that service discovery is not in use."""
        self._by_address = {service.address: service for service in self._services.values()}
        self._by_name = {service.names: service for service in self._services.values()}
        self._clients = clients or {}
        self._ranges = tuple(ranges)
        self._by_network_name: dict[tuple[str, str], list[ServiceEntry]] = {}
        """Services by network and name, sorted by ID so that all nodes resolve a name identically."""
        self._by_joined_name: dict[str, list[ServiceEntry]] = {}
        """Services by `STACK_SERVICE` and `STACK-SERVICE`, which may be ambiguous."""

        ordered = [service for _, service in sorted(self._services.items())]
        for service in ordered:
            _, service_name = service.names
            for separator in "_-":
                self._by_joined_name.setdefault(separator.join(service.names), []).append(service)
            for network in service.networks.keys() - service.unlisted_networks:
                aliases = map(str.lower, service.networks[network])
                for name in dict.fromkeys((service_name, *aliases)):
                    self._by_network_name.setdefault((network, name), []).append(service)

        # Host names are appended last, so that service names and aliases take precedence.
        for service in ordered:
            if service.hostname:
                for network in service.networks.keys() - service.unlisted_networks:
                    self._by_network_name.setdefault((network, service.hostname), []).append(service)

        self._host_name_prefixes: list[tuple[str, ServiceEntry]] = []
        """The services whose tasks each have a different host name, with the prefix that those names share."""
        for service in ordered:
            if not service.hostname:
                _stack_name, service_name = service.names
                self._host_name_prefixes.append((host_name_prefix(service_name), service))
            elif "{{" in service.hostname:  # a template, which is expanded for each task
                self._host_name_prefixes.append((service.hostname.partition("{{")[0], service))

    def service_of_task_ip(self, address: str) -> ServiceEntry | None:
        """Return the service of the local task with this IP, or None if it is unknown.

        Returns `ANONYMOUS_CLIENT` if no service has a name, as when some nodes do not support service discovery yet.
        """
        if not self._has_names:
            return ANONYMOUS_CLIENT
        return self._services.get(self._clients.get(address, ServiceId("")))

    @property
    def services_by_task_ip(self) -> dict[str, ServiceEntry]:
        """The services of all known local tasks, by task IP."""
        return {
            address: self._services[service_id]
            for address, service_id in self._clients.items()
            if service_id in self._services
        }

    def service_by_ip(self, address: str) -> ServiceEntry | None:
        """Return the service with this service IP, if any."""
        return self._by_address.get(address)

    def is_cluster_address(self, address: str) -> bool:
        """Return whether an address is in one of the cluster's IP ranges, allocated or not."""
        try:
            return any(IPv4Address(address) in network for network in self._ranges)
        except AddressValueError:
            return False

    def resolve_service(self, name: str, client: ServiceEntry | None) -> ServiceEntry | None:
        """Resolve a name to a service that the client can reach."""
        for service in self._candidates(_normalize_name(name), client):
            if self.may_reach(client, service):
                return service
        return None

    def resolve_tasks(
        self, name: str, client: ServiceEntry | None, routes: RoutesByPort
    ) -> tuple[str, ServiceEntry | None]:
        """Resolve a name of tasks to a selector (`ALL_TASKS`, a slot or a task ID) and a service, which may be None."""
        name = _normalize_name(name)
        # `tasks.SERVICE`, `SLOT.SERVICE`, or `task-SLOT.SERVICE` in full, as a reverse lookup returns it.
        selector, _, rest = name.partition(".")
        if "." in rest:
            selector = selector.removeprefix(SLOT_PREFIX)
        if (selector == ALL_TASKS or selector.isdecimal()) and (service := self.resolve_service(rest, client)):
            return selector, service

        # The name of one container, optionally followed by `.NETWORK`. Compose's container names are tried first.
        short_names = [short_name for _, short_name in _strip_networks(name, client)]
        for short_name in (name, *short_names):
            if container := COMPOSE_CONTAINER.fullmatch(short_name):
                joined_name, separator, slot = container.groups()
                for service in self._joined_candidates(joined_name, separator, client):
                    if self.may_reach(client, service):
                        return slot, service

            # A task ID does not reveal its service, so all services are searched. Other host names start with a prefix
            # that narrows the search.
            candidates: Iterable[ServiceEntry]
            if TASK_ID.fullmatch(short_name):
                candidates = self._services.values()
            else:
                matching = (service for prefix, service in self._host_name_prefixes if short_name.startswith(prefix))
                candidates = _own_stack_first(matching, client)
            for service in candidates:
                if not self.may_reach(client, service):
                    continue
                for endpoint in list_task_endpoints(service, routes):
                    # Docker Swarm names a container STACK_SERVICE.SLOT.TASK.
                    swarm_name = f"{'_'.join(service.names)}.{endpoint.slot}.{endpoint.task}"
                    is_own_hostname = endpoint.hostname != "" and short_name == endpoint.hostname
                    if is_own_hostname or short_name in (endpoint.task, swarm_name):
                        return endpoint.task, service
        return "", None

    def resolve_node_name(self, queried: str) -> str:
        """Resolve a `NODE.node` name to the node's address, or "" if there is no such node."""
        return self._nodes.get(_normalize_name(queried), "")

    @staticmethod
    def may_reach(client: ServiceEntry | None, service: ServiceEntry) -> bool:
        """Return whether a client shares a network with a service. None means the node, which reaches all."""
        return client is None or not client.networks.keys().isdisjoint(service.networks)

    def _candidates(self, name: str, client: ServiceEntry | None) -> Iterator[ServiceEntry]:
        """Yield the services that a name may refer to, in order of precedence."""
        # First the client's links and its own stack. Neighbors are services with this name on a shared network.
        neighbors: list[ServiceEntry] = []
        if client is not None:
            linked_id = {alias.lower(): service_id for alias, service_id in client.links.items()}.get(name)
            if linked_id in self._services:
                yield self._services[linked_id]
            client_stack = client.stack
            if (own_stack_service := self._by_name.get((client_stack, name))) is not None:
                yield own_stack_service
            for network in sorted(client.networks):
                neighbors += self._by_network_name.get((network, name), ())
            yield from (candidate for candidate in neighbors if candidate.stack == client_stack)

        # Qualified names precede the aliases of other stacks, so that a neighbor cannot impersonate a third stack.
        service, _, stack = name.rpartition(".")
        if (qualified := self._by_name.get((stack, service))) is not None:
            yield qualified
        yield from self._joined_candidates(name, "_", client)
        yield from neighbors

        # Finally, names that end in `.NETWORK`.
        for network, short_name in _strip_networks(name, client):
            yield from _own_stack_first(self._by_network_name.get((network, short_name), ()), client)
            for candidate in self._joined_candidates(short_name, "_", client):
                if network in candidate.networks:
                    yield candidate

    def _joined_candidates(self, name: str, separator: str, client: ServiceEntry | None) -> list[ServiceEntry]:
        """Return the services whose `STACK<separator>SERVICE` equals the name, those of the client's stack first."""
        matching_services = (
            service for service in self._by_joined_name.get(name, ()) if separator.join(service.names) == name
        )
        return _own_stack_first(matching_services, client)


def list_task_endpoints(service: ServiceEntry, routes: RoutesByPort, selector: str = ALL_TASKS) -> list[RoutedEndpoint]:
    """Return one endpoint for each selected task that has its own IP. For `selector`, see `resolve_tasks`."""
    route = routes.get(PublishedAddress(service.address, ANY_PORT))
    by_task = {endpoint.task: endpoint for endpoint in route.endpoints if endpoint.own_address} if route else {}
    return [endpoint for endpoint in by_task.values() if selector in (ALL_TASKS, str(endpoint.slot), endpoint.task)]


def _own_stack_first(services: Iterable[ServiceEntry], client: ServiceEntry | None) -> list[ServiceEntry]:
    """Move the services of the client's stack to the front, keeping their order otherwise."""
    return sorted(services, key=lambda service: client is None or service.stack != client.stack)


def _strip_networks(name: str, client: ServiceEntry | None) -> Iterator[tuple[str, str]]:
    """Yield each of the client's networks that the name ends with, and the rest of the name."""
    if client is None:
        return
    for network in sorted(client.networks):
        suffix = f".{network.lower()}"
        if name.endswith(suffix):
            yield network, name.removesuffix(suffix)


def _normalize_name(name: str) -> str:
    return name.rstrip(".").lower().removesuffix(f".{DOMAIN}")
