"""Derives a node's egress policy: which ports of the cluster's nodes its tasks may connect to. No I/O.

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
        self._cached_inputs: tuple[object, ...] = ()

    def update(
        self, state: ClusterState, observed: ObservedState, table: RouteTable, ingress_ports: tuple[int, ...]
    ) -> EgressPolicy:
        """Return the current egress policy. `table` must be this node's routes for the same state."""
        # Collect the nodes' addresses, the agents' ports, and the ports on which other programs listen.
        node_hosts = set[str]()
        agent_ports = set[int]()
        other_program_ports: dict[tuple[str, ...], tuple[int, ...]] = {}  # keyed by all addresses of a node
        for node_id, node in observed.nodes.items():
            if node.liveness is not Liveness.ALIVE and node_id not in state.nodes:
                continue
            node_hosts.update((node.address.host, node.route.host))

            # Nodes report their own addresses and ports, which the policy then blocks. A compromised worker could cut
            # all tasks off from any address or port, so only voters and this node are fully trusted.
            is_trusted = node_id == self._local or state.role_of(node_id) is NodeRole.VOTER
            # A worker is believed about only its first additional IPv6 address.
            ipv6_addresses = node.ports.ipv6_addresses if is_trusted else node.ports.ipv6_addresses[:1]
            if is_trusted:
                node_hosts.update(node.facts.configured_vips if node.facts else ())
                agent_ports.add(node.address.port)
                agent_ports.update(node.ports.agent)

            # The node's other programs are reachable at all of its addresses, including the floating IPs it holds.
            hosts = [node.address.host, node.route.host, *ipv6_addresses]
            if node.facts:
                hosts += [vip for vip, status in node.facts.vips.items() if status.is_held]
            if node_id == self._local:
                hosts.append(OWN_NODE)
            other_program_ports[tuple(hosts)] = node.ports.foreign

        # Most gossip changes none of these inputs, and the cached policy then still holds.
        inputs = state.revision, node_hosts, other_program_ports, agent_ports, ingress_ports, table
        if inputs == self._cached_inputs:
            return self._policy

        routable_hosts = set(filter(_is_routable, node_hosts))
        self._cached_inputs = inputs

        # A service can unblock an address in `routable_hosts` by naming it in `extra_hosts`, which is checked when the
        # service is deployed. That check does not know the nodes' additional IPv6 addresses, so these are added only to
        # `blocked_hosts`, and no service can unblock them.
        blocked_hosts = set(routable_hosts)
        for addresses in other_program_ports:
            ipv6_hosts = [host for host in addresses if ":" in host]
            blocked_hosts.update(filter(_is_routable, ipv6_hosts))

        public_ports = tuple(sorted(set(_public_ports(table, ingress_ports))))
        services = _egress_by_service(state, self._local, table, routable_hosts)
        taken_ports = _find_taken_ports(public_ports, other_program_ports, blocked_hosts)
        self._policy = EgressPolicy(
            tuple(sorted(blocked_hosts)), tuple(sorted(agent_ports)), public_ports, services, tuple(sorted(taken_ports))
        )
        return self._policy


def _find_taken_ports(
    public_ports: Iterable[AllowedNodePort],
    other_program_ports: Mapping[tuple[str, ...], tuple[int, ...]],
    blocked_hosts: Collection[str],
) -> set[AllowedNodePort]:
    """Return the public ports on which a node runs another program, at each blocked address of that node.

    `OWN_NODE`, which stands for the task's own node, counts as such an address.
    """
    public_numbers = {entry.port for entry in public_ports}
    taken_ports: set[AllowedNodePort] = set()
    for hosts, ports in other_program_ports.items():
        for port in public_numbers.intersection(ports):
            for host in hosts:
                if host in blocked_hosts or host == OWN_NODE:
                    taken_ports.add(AllowedNodePort(host, port))
    return taken_ports


def _is_routable(host: str) -> bool:
    """Return whether the host is an IP address without an interface scope, such as the `%eth0` of a link-local one."""
    return is_ip_address(host) and "%" not in host


def _egress_by_service(
    state: ClusterState, local_node: NodeId, table: RouteTable, node_addresses: Collection[str]
) -> dict[ServiceId, ServiceEgress]:
    """Return the egress rules of each service that has tasks on this node and needs more than the default rules."""
    host_network_ports = _host_network_ports(table, node_addresses)
    fixed_addresses = _fixed_addresses(state, table)
    services: dict[ServiceId, ServiceEgress] = {}
    for tasks in _group_by_pod_or_service(state, local_node):
        # The tasks of a group get the same rules: the union of what each of them requests.
        networks: set[str] = set()
        ports: set[AllowedNodePort] = set()
        name_servers: list[str] = []
        for task in tasks:
            networks.update(state.services[task.service].value.networks)
            ports.update(_ports_requested_by(task, state, node_addresses))
            name_servers += task.template.options.dns

        # Each of the group's networks adds the ports of its host-network tasks, and its fixed IP addresses.
        service_ips: dict[str, str] = {}
        for network in sorted(networks):
            ports.update(host_network_ports.get(network, ()))
            service_ips.update(fixed_addresses.get(network, {}))

        egress = ServiceEgress(tuple(sorted(ports)), service_ips, tuple(dict.fromkeys(name_servers)))
        if egress != DEFAULT_EGRESS:
            services |= {task.service: egress for task in tasks}
    return services


def _group_by_pod_or_service(state: ClusterState, local: NodeId) -> Iterable[list[Task]]:
    """Group this node's tasks by pod, or by service if they are in no pod."""
    groups: dict[tuple[str, ...], list[Task]] = {}
    # All tasks of a service's revision have the same template, so one task represents them.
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
    """Yield the node ports that every task may connect to: published ports and the ingress's ports."""
    for address, port, protocol in table.routes:
        host = ANY_NODE if address in WILDCARD_ADDRESSES else address
        # Skip the routes of service IPs (`ANY_PORT`) and of ingress backends, which are not ports of a node.
        if port != ANY_PORT and not host.startswith(BACKEND_PREFIX):
            yield AllowedNodePort(host, port, protocol)
    has_ingress_rules = bool(table.rules)
    if has_ingress_rules:
        for port in ingress_ports:
            yield AllowedNodePort(ANY_NODE, port)


def _ports_requested_by(task: Task, state: ClusterState, node_addresses: Collection[str]) -> Iterator[AllowedNodePort]:
    """Yield the ports that a task may reach because of its `allow_to_nodes`, `extra_hosts` and `dns` settings."""
    for port in state.services[task.service].value.spec.allow_to_nodes:
        yield AllowedNodePort(ANY_NODE, port)
    for host_entry in task.template.options.extra_hosts:
        address = host_entry.partition(":")[2]  # the entry is NAME:ADDRESS
        if address == HOST_GATEWAY or address in node_addresses:
            yield AllowedNodePort(OWN_NODE if address == HOST_GATEWAY else address, ANY_PORT)
        elif is_metadata_address(address):
            yield AllowedNodePort(address, ANY_PORT)
    for address in task.template.options.dns:
        if address in node_addresses:
            yield AllowedNodePort(address, DNS_PORT)


def _host_network_ports(table: RouteTable, node_addresses: Collection[str]) -> Mapping[str, list[AllowedNodePort]]:
    """Return the ports of host-network tasks, by network."""
    ports: dict[str, list[AllowedNodePort]] = {}
    for service in table.service_records:
        service_ip_route = table.routes.get(PublishedAddress(service.address, ANY_PORT), NO_ROUTE)
        for endpoint in service_ip_route.endpoints:
            has_specific_port = endpoint.target_port != ANY_PORT
            # Only a host-network task has its node's address as its own.
            if has_specific_port and endpoint.own_address in node_addresses:
                for network in service.networks:
                    ports.setdefault(network, []).append(AllowedNodePort(endpoint.own_address, endpoint.target_port))
    return ports


def _fixed_addresses(state: ClusterState, table: RouteTable) -> Mapping[str, Mapping[str, str]]:
    """Map the fixed addresses of services (Compose's `ipv4_address`) to their service IPs, by network.

    If two stacks claim the same address, the alphabetically first stack gets it.
    """
    addresses: dict[str, dict[str, str]] = {}
    for service in table.service_records:  # sorted by service id, which begins with the stack
        for network, address in state.services[service.id].value.spec.fixed_addresses.items():
            addresses.setdefault(network, {}).setdefault(address, service.address)
    return addresses
