"""The nftables rules that isolate a host's containers unless their services share a network. No I/O.

Bridged packets can bypass the host's IP rules, so there are rules both for the bridge and for the routed path, where
`return_routes` sends most packets. In the node's task subnet, an unidentified container can neither send nor receive.
Traffic to service IPs and published ports goes through the host itself and is not affected.
A task's broadcast and multicast reach no other container, and its address is accepted only from its own bridge.

A container that is only in internal networks can reach only other tasks, and the host only on the way to them. Its MAC
address marks it, so this holds even before the task is identified.

A service with `allow_from` accepts new connections only from those callers. The bridge has no connection tracking, so a
datagram counts as a reply if it reverses a recently allowed request.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from ipaddress import IPv4Address, IPv4Network

from swarmlet.dataplane.protocol.callers import matches_caller
from swarmlet.dataplane.protocol.directory import ServiceDirectory, ServiceEntry
from swarmlet.dataplane.protocol.table import AllowedCaller
from swarmlet.model.ids import ServiceId
from swarmlet.model.task_addresses import ISOLATED_MAC_PREFIX, TASK_BRIDGE_PREFIX, TASK_IPV6_RANGE

ISOLATED_MACS = f"{ISOLATED_MAC_PREFIX}:00:00:00:00-{ISOLATED_MAC_PREFIX}:ff:ff:ff:ff"
LINK_PROBE_SOURCE = "ip saddr & 0.0.0.255 == 0.0.0.0"
"""Matches the probes that test links between nodes (`links.packets`).

They use a subnet's address 0, which no task has.
"""
GROUP_ADDRESSES = "{ 224.0.0.0/4, 255.255.255.255 }"
EXPECTED_REPLIES_SET = """\
set asked {
type ipv4_addr . inet_service . ipv4_addr . inet_service;
flags dynamic,timeout;
timeout 30s;
size 65535;
}"""
"""The nftables set of expected UDP replies, with the same timeout as the kernel's connection tracking."""


def render_isolation_rules(
    subnet: str,
    other_networks: Iterable[IPv4Network],
    tasks: Mapping[str, ServiceEntry],
    callers: Mapping[ServiceId, tuple[AllowedCaller, ...]],
    *,
    ranges: Collection[str] = (),
    is_bridged: bool,
) -> str:
    """Render the container isolation rules as an nftables table body, for the `bridge` or `ip` family.

    `subnet` is the task subnet, and `other_networks` are networks that tasks share with other containers. At least one
    is required. `tasks` is keyed by IP, `callers` holds each service's `allow_from`, and `ranges` are the addresses
    that lead to tasks through this host.
    """
    task_ips_by_network: dict[str, list[str]] = {}
    for address, service in sorted(tasks.items()):
        for network in service.networks:
            task_ips_by_network.setdefault(network, []).append(address)
    shared_networks = [addresses for _, addresses in sorted(task_ips_by_network.items()) if len(addresses) > 1]
    subnets = [subnet] if subnet else []
    local_networks = nft_anonymous_set([*subnets, *map(str, sorted(other_networks))])
    restricted_task_ips = sorted(address for address, service in tasks.items() if service.id in callers)
    # The source addresses that belong to tasks: the task subnet, and the nftables set of known task IPs.
    task_sources = [*subnets, "@tasks"]

    lines = [nft_named_set("tasks", "ipv4_addr", sorted(tasks))]
    for number, addresses in enumerate(shared_networks):
        lines.append(nft_named_set(f"network{number}", "ipv4_addr", addresses))
    if is_bridged:
        lines += _bridge_preamble(local_networks, task_sources, restricted_task_ips)
    else:
        lines += _host_preamble(local_networks, task_sources, tasks, ranges)

    # The first matching rule decides, so `allow_from` precedes the rules that admit all members of a network.
    for service_id, allowed in sorted(callers.items()):
        lines += _allow_from_rules(service_id, allowed, tasks)
    for number in range(len(shared_networks)):
        lines.append(f"ip saddr @network{number} ip daddr @network{number} goto let_in")

    # Dropping the whole subnet also covers containers that have not been identified yet.
    if subnet:
        network_address = subnet.partition("/")[0]  # the target of the probes that test links between nodes
        lines.append(f"{LINK_PROBE_SOURCE} ip daddr {network_address} accept")
        lines += [f"ip saddr {subnet} drop", f"ip daddr {subnet} drop"]
    lines += ["ip saddr @tasks drop", "ip daddr @tasks drop"]
    lines.append("}")  # closes the chain `passing`, which the preamble has opened
    return "\n".join(lines)


def _bridge_preamble(
    local_networks: str, task_sources: Collection[str], restricted_task_ips: Collection[str]
) -> Iterator[str]:
    """Yield the start of the bridge rules.

    `restricted_task_ips` are the tasks whose `allow_from` would block the replies to their own UDP requests.
    """
    yield EXPECTED_REPLIES_SET
    yield "chain let_in {"
    # The bridge tracks no connections, so record the reply that each admitted datagram of such a task expects.
    if restricted_task_ips:
        reply_tuple = "ip daddr . udp dport . ip saddr . udp sport"
        yield f"ip protocol udp ip saddr {nft_anonymous_set(restricted_task_ips)} update @asked {{ {reply_tuple} }}"
    yield "accept\n}"

    yield "chain passing {\ntype filter hook forward priority -200;"
    # Drop the broadcast and multicast of tasks, and IPv6 between tasks, which would bypass the IPv4 rules.
    yield from (f"ip daddr {GROUP_ADDRESSES} ip saddr {source} drop" for source in task_sources)
    yield f"ip6 daddr {TASK_IPV6_RANGE} drop"
    # The bridge filters only packets whose source and destination are both in this host's container networks.
    yield f"ip saddr != {local_networks} accept"
    yield f"ip daddr != {local_networks} accept"
    # Accept the replies that `let_in` has recorded as expected.
    yield "ip saddr . udp sport . ip daddr . udp dport @asked accept"


def _host_preamble(
    local_networks: str, task_sources: Collection[str], tasks: Mapping[str, ServiceEntry], ranges: Collection[str]
) -> Iterator[str]:
    """Yield the start of the rules for routed traffic."""
    isolated = sorted(address for address, service in tasks.items() if service.isolated)
    # Drop packets that claim a task's address but arrive on an interface with no route back to that address.
    yield "chain spoofed {\ntype filter hook prerouting priority -300;"
    for source in task_sources:
        yield f'iifname != "{TASK_BRIDGE_PREFIX}*" iif != "lo" ip saddr {source} fib saddr . iif oif missing drop'

    # The chain `shut_in` drops the packets of isolated containers, which have no external network access.
    yield "}\nchain shut_in {"
    if isolated:
        yield f"ip saddr {nft_anonymous_set(isolated)} drop"
    # A container that is not a known task yet is recognized as isolated by the prefix of its MAC address. Its IP must
    # be local too, because a neighbor's or router's MAC address may have the same prefix by chance.
    yield f"ether saddr {ISOLATED_MACS} ip saddr {local_networks} ip saddr != @tasks drop\n}}"

    # An isolated container may reach the host only through an address in `ranges`, which leads to a task.
    yield "chain entering {\ntype filter hook input priority -200;"
    yield "ct state established,related accept"
    if ranges:
        yield f"ct status dnat ct original ip daddr {nft_anonymous_set(ranges)} accept"
    yield "jump shut_in\n}"

    # Rules admit a packet with `goto let_in`. Unlike on the bridge, that chain has nothing to record here.
    yield "chain let_in { accept; }"
    yield "chain passing {\ntype filter hook forward priority -200;"
    # Drop the broadcast and multicast of tasks.
    yield from (f"ip daddr {GROUP_ADDRESSES} ip saddr {source} drop" for source in task_sources)
    # Accept replies, and established connections from outside. Every packet from a calling task on this host is
    # checked, so that a connection cannot outlive its permission or reach the next container that gets the same IP.
    yield "ct direction reply accept"
    yield "ct state related accept"
    yield f"ip saddr != {local_networks} ct state established accept"
    # Packets that leave this host's container networks pass, unless `shut_in` drops them as an isolated container's.
    yield f"ip daddr != {local_networks} jump shut_in"
    yield f"ip daddr != {local_networks} accept"


def _allow_from_rules(
    service_id: ServiceId, callers: Iterable[AllowedCaller], tasks: Mapping[str, ServiceEntry]
) -> Iterator[str]:
    """Yield the rules that enforce one service's `allow_from`."""
    service_tasks = {address: service for address, service in tasks.items() if service.id == service_id}
    if not service_tasks:
        return
    to_service = f"ip daddr {nft_anonymous_set(sorted(service_tasks))}"
    service = next(iter(service_tasks.values()))  # all of these tasks have the same entry
    for caller in callers:
        sources = sorted(
            address
            for address, client in tasks.items()
            if ServiceDirectory.may_reach(client, service) and matches_caller(caller, IPv4Address(address), client)
        )
        if sources:
            ports = f"th dport {nft_anonymous_set(map(str, caller.ports))}" if caller.ports else ""
            yield f"{to_service} ip saddr {nft_anonymous_set(sources)} {ports} goto let_in"
    # Drop new connections and datagrams from all other callers.
    yield f"{to_service} tcp flags & (syn | ack) == syn drop"
    yield f"{to_service} ip protocol != tcp drop"


def nft_named_set(name: str, kind: str, elements: Collection[str]) -> str:
    """Render the declaration of a named nftables set whose elements have the type `kind`."""
    listed = f"elements = {nft_anonymous_set(elements)}" if elements else ""
    return f"set {name} {{\ntype {kind};\n{listed}\n}}"


def nft_anonymous_set(elements: Iterable[str]) -> str:
    """Render an anonymous nftables set."""
    return f"{{ {', '.join(elements)} }}"
