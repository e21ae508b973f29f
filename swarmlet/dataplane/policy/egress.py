"""The nftables rules that enforce the egress policy on the calling task's node. No I/O.

- Traffic to a blocked port is rejected immediately, TCP with a reset and the rest with ICMP. `ping` is allowed.
- The rules cover the node's whole subnet, so they apply from a container's first packet. Packets from an unidentified
  container are dropped instead of rejected, because its service may be allowed and TCP will retry.
- Only the first packet of a TCP connection is checked. The kernel may lose track of a connection while the rules are
  flushed, and a task's reply to its node must not be reset then.
- Packets to static IPs are redirected to the data plane, like those to service IPs.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Literal

from swarmlet.dataplane.policy.isolation import nft_anonymous_set, nft_named_set
from swarmlet.dataplane.protocol.directory import ServiceEntry
from swarmlet.dataplane.protocol.egress import ANY_NODE, DNS_PORT, OWN_NODE, AllowedNodePort, EgressPolicy
from swarmlet.dataplane.protocol.table import ANY_PORT, TCP, UDP
from swarmlet.model.ids import METADATA_NETWORKS, is_metadata_address
from swarmlet.model.task_addresses import BUILD_BRIDGE, task_ipv6

Family = Literal["ip", "ip6"]


def render_egress_rules(
    policy: EgressPolicy, subnet: str, tasks: Mapping[str, ServiceEntry], port: int, udp_port: int, ip: Family = "ip"
) -> str:
    """Render the egress policy as an nftables table body of the family `ip`, or "" if the node has no containers.

    `tasks` is keyed by IPv4 address, which may be outside `subnet`. `port` and `udp_port` are the data plane's TCP and
    UDP ports, or 0 if closed.
    """
    egress_by_task_ip = {
        address: policy.for_service(service.id)
        for address, service in sorted(tasks.items())
        if not _is_loopback(address)
    }
    if not subnet and not egress_by_task_ip:
        return ""

    address_type = "ipv4_addr" if ip == "ip" else "ipv6_addr"
    icmp = "icmp" if ip == "ip" else "ipv6-icmp"
    to_family_address: Callable[[str], str] = str if ip == "ip" else task_ipv6
    sources = [to_family_address(subnet), "@tasks"] if subnet else ["@tasks"]
    metadata = nft_anonymous_set(network for network in METADATA_NETWORKS if _family(network) == ip)

    # Tasks with the same open ports share their rules.
    tasks_by_ports: dict[tuple[AllowedNodePort, ...], list[str]] = {}
    for address, egress in egress_by_task_ip.items():
        tasks_by_ports.setdefault(egress.open_ports, []).append(to_family_address(address))
    metadata_exceptions: list[str] = []
    node_exceptions: list[str] = []
    for ports, addresses in tasks_by_ports.items():
        from_tasks = f"{ip} saddr {nft_anonymous_set(addresses)}"
        metadata_ports = [entry for entry in ports if is_metadata_address(entry.host)]
        metadata_exceptions += [f"{from_tasks} {match} accept" for match in _render_port_matches(ip, metadata_ports)]
        node_exceptions += [f"{from_tasks} {match} accept" for match in _render_port_matches(ip, ports)]

    lines = [
        nft_named_set("tasks", address_type, [*map(to_family_address, egress_by_task_ip)]),
        nft_named_set("nodes", address_type, [address for address in policy.nodes if _family(address) == ip]),
        nft_named_set("agent_ports", "inet_service", [*map(str, policy.agent_ports)]),
        # Published ports are open to all tasks, unless another program on this node listens there.
        "chain to_public {",
        *(f"{match} return" for match in _render_port_matches(ip, policy.taken)),
        *(f"{match} accept" for match in _render_port_matches(ip, policy.public)),
        "}\nchain refuse {",
        # A new container may not be in @tasks yet. Its packets are dropped silently, so that TCP tries again later.
        f"{ip} saddr != @tasks drop",
        "meta l4proto tcp reject with tcp reset",
        "reject\n}",
        # The cloud's metadata addresses are closed, except for DNS and the ports opened to a service.
        "chain to_metadata {",
        f"meta l4proto {{ tcp, udp }} th dport {DNS_PORT} accept",
        *metadata_exceptions,
        "goto refuse\n}",
        "chain to_node {",
        # Check only the SYN that opens a TCP connection. `ct state` alone would not do: the kernel may forget an open
        # connection while the rules are replaced.
        "tcp flags & (syn | ack) != syn accept",
        "ct state established,related accept",
        "ct status dnat accept",  # redirected by a NAT rule, as for a service IP
        'iif "lo" accept',  # sent by the node itself
        f"meta l4proto {icmp} accept",  # ping
        "jump to_public",  # published ports and the ingress
        *node_exceptions,  # the ports opened to particular services
        "goto refuse\n}",
        # The hooks send the tasks' packets for this node, other nodes and metadata addresses to the chains above.
        "chain entering {\ntype filter hook input priority -190;",
        *(f"{ip} saddr {source} goto to_node" for source in sources),
        "}\nchain passing {\ntype filter hook forward priority -190;",
        "ct state established accept",
        *(f"{ip} saddr {source} {ip} daddr @nodes goto to_node" for source in sources),
        *(f"{ip} saddr {source} {ip} daddr {metadata} goto to_metadata" for source in sources),
        # The containers of image builds are not tasks, but must not reach the metadata addresses either.
        f'iifname "{BUILD_BRIDGE}" {ip} daddr {metadata} goto to_metadata',
        "}",
    ]
    # Static IPs exist only for IPv4. The set `fixed` pairs each task's IP with the static IPs that it may use.
    if ip == "ip":
        lines.append(nft_named_set("fixed", "ipv4_addr . ipv4_addr", list_static_ip_pairs(policy, tasks)))
        lines += _render_static_ip_redirects(list_static_ips(policy), subnet, {TCP: port, UDP: udp_port})
    return "\n".join(lines)


def list_static_ip_pairs(policy: EgressPolicy, tasks: Mapping[str, ServiceEntry]) -> list[str]:
    """Return the nftables elements `TASK IP . STATIC IP` for the static IPs that each task can reach."""
    pairs: list[str] = []
    for address, service in sorted(tasks.items()):
        if not _is_loopback(address):
            pairs += [f"{address} . {static_ip}" for static_ip in policy.for_service(service.id).fixed]
    return pairs


def list_static_ips(policy: EgressPolicy) -> list[str]:
    """Return all static IPs that are visible to any task on the node."""
    static_ips: set[str] = set()
    for egress in policy.services.values():
        static_ips.update(egress.fixed)
    return sorted(static_ips)


def _is_loopback(address: str) -> bool:
    """Return whether a task has a loopback address, which the rules cannot tell from the node itself."""
    return address.startswith("127.")


def _family(address: str) -> Family:
    return "ip6" if ":" in address else "ip"


def _render_port_matches(ip: Family, ports: Iterable[AllowedNodePort]) -> Iterator[str]:
    """Yield nftables match expressions for allowed ports, grouped by host."""
    ports_by_host_match: dict[str, set[str]] = {}
    for entry in ports:
        is_ip_address = entry.host not in (ANY_NODE, OWN_NODE)
        if is_ip_address and _family(entry.host) != ip:
            continue
        # Any node needs no address match, and the task's own node is any local address.
        host = {ANY_NODE: "", OWN_NODE: "fib daddr type local"}.get(entry.host, f"{ip} daddr {entry.host}")
        if entry.port == ANY_PORT:
            # `ANY_PORT` excludes the agents' ports, which must be opened by number.
            yield f"{host} meta l4proto {{ tcp, udp }} th dport != @agent_ports"
        else:
            protocols = [entry.protocol] if entry.protocol else [TCP, UDP]
            ports_by_host_match.setdefault(host, set()).update(f"{protocol} . {entry.port}" for protocol in protocols)
    for host, elements in ports_by_host_match.items():
        yield f"{host} meta l4proto . th dport {nft_anonymous_set(sorted(elements))}"


def _render_static_ip_redirects(static_ips: Collection[str], subnet: str, ports: Mapping[str, int]) -> Iterator[str]:
    """Yield the chain that redirects packets for static IPs to the data plane. `ports` has its port by protocol."""
    if not static_ips:
        return
    # @fixed pairs each task IP with the static IPs that the task may use.
    yield "chain arriving {\ntype nat hook prerouting priority -115;"
    for protocol, port in ports.items():
        if port:
            yield f"ip saddr . ip daddr @fixed meta l4proto {protocol} redirect to :{port}"
    yield "ip saddr . ip daddr @fixed drop"  # an external host may have the same address
    if subnet:
        # A new container may not be in @tasks yet. Its packets must not reach such an external host either.
        yield f"ip saddr {subnet} ip saddr != @tasks ip daddr {nft_anonymous_set(static_ips)} drop"
    yield "}"
