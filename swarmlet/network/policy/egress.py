"""The egress policy as a table of nftables, on the node of the calling task. Pure.

Rules:
- A closed port is refused at once: TCP by a reset, all else by ICMP. `ping` passes.
- The table judges the node's whole subnet, so it holds from a container's first packet on. While nobody knows whose a
  container is, its packets are dropped instead of refused: its service may have asked for the port, and TCP retries.
- Of TCP only the first packet is judged. The kernel may have lost track of a connection while the rules were flushed,
  and a task's answer to its node must not be reset then.
- Packets to fixed addresses are redirected to the traffic process, as those to virtual addresses are.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping

from swarmlet.network.policy.fences import any_of, named_set
from swarmlet.network.protocol.directory import NamedService
from swarmlet.network.protocol.egress import ANY_NODE, OWN_NODE, EgressPolicy, OpenPort
from swarmlet.network.protocol.table import ANY_PORT, TCP, UDP


def egress_rules(
    policy: EgressPolicy, subnet: str, tasks: Mapping[str, NamedService], port: int, datagrams: int
) -> str:
    """For the family `ip`; empty where the node has no containers.

    `tasks`: by their addresses, which may lie outside of `subnet`. `port`, `datagrams`: where the traffic process takes
    TCP and UDP; 0 for nowhere.
    """
    known = {address: policy.of(each.id) for address, each in sorted(tasks.items()) if not address.startswith("127.")}
    if not subnet and not known:
        return ""
    sources = [*([subnet] if subnet else []), "@tasks"]
    fixed = [f"{address} . {each}" for address, egress in known.items() for each in egress.fixed]
    asking: dict[tuple[OpenPort, ...], list[str]] = {}
    for address, egress in known.items():
        asking.setdefault(egress.open_ports, []).append(address)
    lines = [
        named_set("tasks", "ipv4_addr", known),
        named_set("nodes", "ipv4_addr", policy.nodes),
        named_set("agent_ports", "inet_service", [*map(str, policy.agent_ports)]),
        named_set("fixed", "ipv4_addr . ipv4_addr", fixed),
        "chain to_node {",
        "tcp flags & (syn | ack) != syn accept",
        "ct state established,related accept",
        "ct status dnat accept",
        'iif "lo" accept',
        "ip protocol icmp accept",
        *(f"{match} accept" for match in _matches(policy.public)),
        *(f"ip saddr {any_of(who)} {match} accept" for ports, who in asking.items() for match in _matches(ports)),
        "ip saddr != @tasks drop",
        "ip protocol tcp reject with tcp reset",
        "reject\n}",
        "chain entering {\ntype filter hook input priority -190;",
        *(f"ip saddr {source} goto to_node" for source in sources),
        "}\nchain passing {\ntype filter hook forward priority -190;",
        "ct state established accept",
        *(f"ip saddr {source} ip daddr @nodes goto to_node" for source in sources),
        "}",
        *_redirects(fixed_addresses(policy), subnet, {TCP: port, UDP: datagrams}),
    ]
    return "\n".join(lines)


def fixed_addresses(policy: EgressPolicy) -> list[str]:
    """All that any task of the node knows."""
    return sorted({address for each in policy.services.values() for address in each.fixed})


def _matches(ports: Iterable[OpenPort]) -> Iterator[str]:
    """One for each host, however many of its ports are open."""
    numbered: dict[str, set[str]] = {}
    for each in ports:
        host = {ANY_NODE: "", OWN_NODE: "fib daddr type local"}.get(each.host, f"ip daddr {each.host}")
        if each.port == ANY_PORT:
            yield f"{host} meta l4proto {{ tcp, udp }} th dport != @agent_ports"
        else:
            protocols = [each.protocol] if each.protocol else [TCP, UDP]
            numbered.setdefault(host, set()).update(f"{protocol} . {each.port}" for protocol in protocols)
    for host, found in numbered.items():
        yield f"{host} meta l4proto . th dport {any_of(sorted(found))}"


def _redirects(fixed: Collection[str], subnet: str, ports: Mapping[str, int]) -> Iterator[str]:
    if not fixed:
        return
    yield "chain arriving {\ntype nat hook prerouting priority -115;"
    for protocol, port in ports.items():
        if port:
            yield f"ip saddr . ip daddr @fixed meta l4proto {protocol} redirect to :{port}"
    yield "ip saddr . ip daddr @fixed drop"  # a stranger outside may have that address
    if subnet:
        yield f"ip saddr {subnet} ip saddr != @tasks ip daddr {any_of(fixed)} drop"
    yield "}"
