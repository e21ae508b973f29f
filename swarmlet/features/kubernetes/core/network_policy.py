"""Export networks, `allow_from` and the limits on outbound traffic as one NetworkPolicy per pod.

A stack without such settings gets policies too, because swarmlet isolates it from other stacks and from cloud metadata.
In a NetworkPolicy an empty list of peers or ports means all of them, so a rule whose list is empty must be left out.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from ipaddress import ip_network
from itertools import product

from swarmlet.features.kubernetes.core.document import BREAKS, LOSES_PROTECTION, Document, omit_empty
from swarmlet.features.kubernetes.core.names import NAME_LABEL, STACK_LABEL
from swarmlet.features.kubernetes.core.pod_groups import PodGroup, PodMember
from swarmlet.features.kubernetes.core.services import ALL_INTERFACES
from swarmlet.model.host_names import to_dns_label
from swarmlet.model.ids import METADATA_NETWORKS, is_metadata_address
from swarmlet.model.service.callers import AllowedSource
from swarmlet.model.service.container import NetworkMode
from swarmlet.model.service.ingress import HttpRoute
from swarmlet.model.spec import ServiceSpec, default_network_name

_ALLOW_FROM_KEY = "x-swarmlet.allow_from"
_ALL_PODS: Document = {"namespaceSelector": {}}
_DNS_PORTS = ((53, "tcp"), (53, "udp"))


def build_network_policies(
    group: PodGroup, stack: Sequence[PodMember], routes: Mapping[str, Sequence[HttpRoute]]
) -> list[Document]:
    """Return a list with the pod's NetworkPolicy, or an empty list if it uses the node's network."""
    primary = group.primary_member
    network = primary.spec.template.options.network
    if network is NetworkMode.HOST:
        message = "NetworkPolicies see it as its node: allow the nodes' addresses in those of the services it calls"
        primary.notes.add_if(len(stack) > 1, "network_mode", message, BREAKS)
        return []
    primary.notes.add(
        "networks", "isolation depends on a network plugin that enforces NetworkPolicies", LOSES_PROTECTION
    )

    # A pod without a network gets no rules, which denies all traffic.
    connected_members = () if network is NetworkMode.NONE else group.members
    ingress = list[Document]()
    egress = list[Document]()
    for member in connected_members:
        _note_shared_networks(member)
        ingress += _build_ingress_rules(member, stack)
        public_ports = _list_public_ports(member.spec, routes[member.spec.name])
        if public_ports:
            ingress.append({"ports": _build_policy_ports(public_ports)})
        egress += [rule for rule in _build_egress_rules(member) if rule not in egress]

    policy = primary.names.build_manifest(
        "networking.k8s.io/v1 NetworkPolicy",
        podSelector={"matchLabels": primary.names.pod_selector()},
        policyTypes=["Ingress", "Egress"],
        ingress=ingress,
        egress=egress,
    )
    return [policy]


def _list_public_ports(spec: ServiceSpec, routes: Sequence[HttpRoute]) -> set[tuple[int, str]]:
    """Return the (container port, protocol) pairs that are open to every client."""
    ports = {(route.port, "tcp") for route in routes}
    is_open_to_all = spec.allow_from is None
    if is_open_to_all and not spec.job:
        for port in spec.template.ports:
            if port.host_address in ALL_INTERFACES:
                ports.add((port.target, port.protocol))
    return ports


def _build_ingress_rules(member: PodMember, stack: Sequence[PodMember]) -> Iterator[Document]:
    """Yield an ingress rule for each source in `allow_from`, or by default for each of the service's networks."""
    sources = member.spec.allow_from
    if sources is None:
        networks = _list_networks(member.names.stack, member.spec)
        sources = tuple(AllowedSource(network=network) for network in sorted(networks))

    # A source is an address range, or else a service or a network, which becomes a selector for this stack's pods.
    for source in sources:
        ports = omit_empty(ports=_build_policy_ports(product(source.ports, ("tcp", "udp"))))
        if source.addresses:
            message = "address ranges need a load balancer that preserves client addresses, and may match pod IPs"
            member.notes.add(_ALLOW_FROM_KEY, message, LOSES_PROTECTION)
            yield {"from": [{"ipBlock": {"cidr": source.addresses}}], **ports}
        elif pods := _list_caller_pods(member, source, stack):
            expression = {"key": NAME_LABEL, "operator": "In", "values": pods}
            selector = {
                "matchLabels": {STACK_LABEL: to_dns_label(member.names.stack)},
                "matchExpressions": [expression],
            }
            yield {"from": [{"podSelector": selector}], **ports}
        else:
            message = f"{source.service or source.network} is outside its stack or networks: extend the NetworkPolicy"
            member.notes.add(_ALLOW_FROM_KEY, message, BREAKS)


def _list_caller_pods(member: PodMember, source: AllowedSource, stack: Sequence[PodMember]) -> list[str]:
    """Return the names of the stack's pods that match a source and share a network with the service."""
    stack_name = member.names.stack
    own_networks = _list_networks(stack_name, member.spec)
    pods = set()
    for caller in stack:
        caller_networks = _list_networks(stack_name, caller.spec)
        is_allowed = source.service == f"{stack_name}.{caller.spec.name}" or source.network in caller_networks
        if is_allowed and own_networks & caller_networks:
            pods.add(member.names.pods[caller.spec.name])
    return sorted(pods)


def _build_egress_rules(member: PodMember) -> list[Document]:
    """Return the egress rules of a service, which always allow DNS."""
    spec = member.spec
    notes = member.notes
    # A service that is only on internal networks may reach nothing but the pods of its own stack.
    if spec.isolated:
        notes.add(
            "networks", "the cluster's DNS server resolves external names for internal networks too", LOSES_PROTECTION
        )
        own_stack = {"podSelector": {"matchLabels": {STACK_LABEL: to_dns_label(member.names.stack)}}}
        return [{"to": [own_stack]}, {"to": [_ALL_PODS], "ports": _build_policy_ports(_DNS_PORTS)}]

    key = "x-swarmlet.allow_to_nodes" if spec.allow_to_nodes else "networks"
    notes.add(key, "pods can reach all ports of nodes, and all pods that have no NetworkPolicy", LOSES_PROTECTION)

    # Allow every address except the cloud providers' metadata endpoints, unless `extra_hosts` names such an address.
    peers = [_ALL_PODS]
    for cidr in ("0.0.0.0/0", "::/0"):
        is_ipv6 = ":" in cidr
        metadata_networks = [network for network in METADATA_NETWORKS if (":" in network) == is_ipv6]
        peers.append({"ipBlock": {"cidr": cidr, "except": metadata_networks}})
    for host_entry in spec.template.options.extra_hosts:
        address = host_entry.partition(":")[2]  # an entry is `name:address`
        if is_metadata_address(address):
            peers.append({"ipBlock": {"cidr": str(ip_network(address))}})
    return [{"to": peers}, {"ports": _build_policy_ports(_DNS_PORTS)}]


def _note_shared_networks(member: PodMember) -> None:
    """Warn about each network that connects a service to other stacks, since the export cuts that connection."""
    stack = member.names.stack
    other_services = member.facts.other_services
    foreign_networks = set[str]()
    for service_id, spec in (other_services or {}).items():
        other_stack = service_id.partition(".")[0]
        foreign_networks |= _list_networks(other_stack, spec)

    for network in sorted(_list_networks(stack, member.spec)):
        # When Compose files are exported, the other stacks are unknown. A network then counts as shared if its name
        # lacks this stack's prefix.
        is_named_externally = not network.startswith(f"{stack}_")
        is_shared = is_named_externally if other_services is None else network in foreign_networks
        message = f"{network} no longer connects it to other stacks: move them too, and extend the NetworkPolicies"
        member.notes.add_if(is_shared, "networks", message, BREAKS)


def _list_networks(stack: str, spec: ServiceSpec) -> set[str]:
    """Return the names of a service's networks, or the stack's default network if the service lists none."""
    return set(spec.networks) or {default_network_name(stack)}


def _build_policy_ports(ports: Iterable[tuple[int, str]]) -> list[Document]:
    return [{"port": port, "protocol": protocol.upper()} for port, protocol in sorted(set(ports))]
