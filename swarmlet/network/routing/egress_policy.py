"""A node's egress policy, derived from desired and observed state. Pure.

A service's tasks may call these ports of nodes, beside published ports and those of the ingress:
- the ports in its `allow_to_nodes`, on every node;
- all but the agents' ports of a node that its `extra_hosts` name, by `host-gateway` or by address;
- port 53 of a node that its `dns` names;
- the declared ports of tasks with `network_mode: host` whose service shares a network with it.

`extra_hosts` also opens a cloud metadata address that it names. Floating IPs and agent ports are taken only from voters
and this node, since a worker could otherwise close any address or port for the tasks of all nodes. For the same
reason, only one further IPv6 address is taken from a worker.

The members of a pod have one address, so each may call what any of them may. During a rollout the same holds for a
service's old and new tasks on one node.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping

from swarmlet.dataplane.protocol.egress import (
    ANY_NODE,
    DEFAULT_EGRESS,
    DNS_PORT,
    OWN_NODE,
    AllowedNodePort,
    EgressPolicy,
    ServiceEgress,
)
from swarmlet.dataplane.protocol.table import ANY_PORT, BACKEND_PREFIX, NO_ROUTE, PublishedAddress
from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import NodeId, ServiceId, is_ip_address, is_metadata_address
from swarmlet.model.objects import Task
from swarmlet.model.observed import Liveness, ObservedState
from swarmlet.model.service.container import HOST_GATEWAY
from swarmlet.model.spec import WILDCARD_ADDRESSES
from swarmlet.model.state import ClusterState
from swarmlet.network.routing.routes import RouteTable


class EgressPolicyBuilder:
    """Builder of a node's egress policy. It caches the result, since most gossip does not affect it."""

    def __init__(self, local: NodeId) -> None:
        self._local = local
        self._policy = EgressPolicy()
        self._derived_from: tuple[object, ...] = ()

    def update(
        self, state: ClusterState, observed: ObservedState, table: RouteTable, ingress_ports: tuple[int, ...]
    ) -> EgressPolicy:
        """Return the current egress policy. `table` must be this node's routes for the same state."""
        node_hosts = set[str]()
        agent_ports = set[int]()
        foreign_ports: dict[tuple[str, ...], tuple[int, ...]] = {}  # by all addresses of a node
        for id_, node in observed.nodes.items():
            if node.liveness is not Liveness.ALIVE and id_ not in state.nodes:
                continue
            node_hosts.update((node.address.host, node.route.host))

            # If workers were trusted, one could close any address or port for the tasks of all nodes.
            is_trusted = id_ == self._local or state.role_of(id_) is NodeRole.VOTER
            ipv6_addresses = node.ports.ipv6_addresses if is_trusted else node.ports.ipv6_addresses[:1]
            if is_trusted:
                node_hosts.update(node.facts.configured_vips if node.facts else ())
                agent_ports.update((node.address.port,), node.ports.agent)

            hosts = [node.address.host, node.route.host, *ipv6_addresses]
            if node.facts:
                hosts += [vip for vip, status in node.facts.vips.items() if status.is_held]
            if id_ == self._local:
                hosts.append(OWN_NODE)
            foreign_ports[tuple(hosts)] = node.ports.foreign

        derived_from = state.revision, node_hosts, foreign_ports, agent_ports, ingress_ports, table
        if derived_from == self._derived_from:
            return self._policy

        routable_hosts = set(filter(_is_routable, node_hosts))
        self._derived_from = derived_from
        # Further addresses are only closed: admission does not know them, so `extra_hosts` must not open them.
        closed_hosts = set(routable_hosts)
        for addresses in foreign_ports:
            closed_hosts.update(host for host in addresses if ":" in host and _is_routable(host))

        public_ports = tuple(sorted(set(_public_ports(table, ingress_ports))))
        services = _egress_by_service(state, self._local, table, routable_hosts)
        taken_ports = _find_taken_ports(public_ports, foreign_ports, closed_hosts)
        self._policy = EgressPolicy(
            tuple(sorted(closed_hosts)), tuple(sorted(agent_ports)), public_ports, services, tuple(sorted(taken_ports))
        )
        return self._policy


def _find_taken_ports(
    public_ports: Iterable[AllowedNodePort],
    foreign_ports: Mapping[tuple[str, ...], tuple[int, ...]],
    closed_hosts: Collection[str],
) -> set[AllowedNodePort]:
    """Return the public ports on which a node runs another program, at each address of that node."""
    public_numbers = {entry.port for entry in public_ports}
    taken_ports: set[AllowedNodePort] = set()
    for hosts, ports in foreign_ports.items():
        for port in public_numbers.intersection(ports):
            for host in hosts:
                if host in closed_hosts or host == OWN_NODE:
                    taken_ports.add(AllowedNodePort(host, port))
    return taken_ports


def _is_routable(host: str) -> bool:
    return is_ip_address(host) and "%" not in host


def _egress_by_service(
    state: ClusterState, local: NodeId, table: RouteTable, nodes: Collection[str]
) -> dict[ServiceId, ServiceEgress]:
    host_network_ports = _host_network_ports(table, nodes)
    fixed_addresses = _fixed_addresses(state, table)
    services: dict[ServiceId, ServiceEgress] = {}
    for tasks in _group_by_pod_or_service(state, local):
        networks: set[str] = set()
        ports: set[AllowedNodePort] = set()
        name_servers: list[str] = []
        for task in tasks:
            networks.update(state.services[task.service].value.networks)
            ports.update(_ports_requested_by(task, state, nodes))
            name_servers += task.template.options.dns

        service_ips: dict[str, str] = {}
        for network in sorted(networks):
            ports.update(host_network_ports.get(network, ()))
            service_ips.update(fixed_addresses.get(network, {}))

        egress = ServiceEgress(tuple(sorted(ports)), service_ips, tuple(dict.fromkeys(name_servers)))
        if egress != DEFAULT_EGRESS:
            services |= {task.service: egress for task in tasks}
    return services


def _group_by_pod_or_service(state: ClusterState, local: NodeId) -> Iterable[list[Task]]:
    groups: dict[tuple[str, ...], list[Task]] = {}
    # One task stands for all of its revision, since they request the same.
    task_by_revision = {(task.service, task.revision): task for task in state.tasks_on(local)}
    for task in task_by_revision.values():
        stored = state.services.get(task.service)
        if stored is None:
            continue
        pod = stored.value.spec.template.pod
        group_key = (stored.value.stack, pod) if pod else (task.service,)
        groups.setdefault(group_key, []).append(task)
    return groups.values()


def _public_ports(table: RouteTable, ingress_ports: Iterable[int]) -> Iterator[AllowedNodePort]:
    for address, port, protocol in table.routes:
        host = ANY_NODE if address in WILDCARD_ADDRESSES else address
        if port != ANY_PORT and not host.startswith(BACKEND_PREFIX):
            yield AllowedNodePort(host, port, protocol)
    if table.rules:
        for port in ingress_ports:
            yield AllowedNodePort(ANY_NODE, port)


def _ports_requested_by(task: Task, state: ClusterState, nodes: Collection[str]) -> Iterator[AllowedNodePort]:
    for port in state.services[task.service].value.spec.allow_to_nodes:
        yield AllowedNodePort(ANY_NODE, port)
    for line in task.template.options.extra_hosts:
        address = line.partition(":")[2]
        if address == HOST_GATEWAY or address in nodes:
            yield AllowedNodePort(OWN_NODE if address == HOST_GATEWAY else address, ANY_PORT)
        elif is_metadata_address(address):
            yield AllowedNodePort(address, ANY_PORT)
    for address in task.template.options.dns:
        if address in nodes:
            yield AllowedNodePort(address, DNS_PORT)


def _host_network_ports(table: RouteTable, nodes: Collection[str]) -> Mapping[str, list[AllowedNodePort]]:
    """Return the ports of host-network tasks, by network."""
    ports: dict[str, list[AllowedNodePort]] = {}
    for service in table.named:
        for endpoint in table.routes.get(PublishedAddress(service.address, ANY_PORT), NO_ROUTE).endpoints:
            if endpoint.target_port != ANY_PORT and endpoint.own_address in nodes:
                for network in service.networks:
                    ports.setdefault(network, []).append(AllowedNodePort(endpoint.own_address, endpoint.target_port))
    return ports


def _fixed_addresses(state: ClusterState, table: RouteTable) -> Mapping[str, Mapping[str, str]]:
    """Map fixed addresses to service IPs, by network. If two stacks claim an address, the alphabetically first wins."""
    addresses: dict[str, dict[str, str]] = {}
    for service in table.named:
        for network, address in state.services[service.id].value.spec.fixed_addresses.items():
            addresses.setdefault(network, {}).setdefault(address, service.address)
    return addresses
