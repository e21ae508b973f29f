"""The nftables rules that redirect service IP traffic to the data plane, in a table that no other program writes to.

Traffic from a task or the host to a service IP is redirected to one local port, where the data plane recovers its
original destination. The same applies to traffic from a task to a container on another node. Protocols other than TCP
and UDP are rejected immediately.

`read_ruleset_generation` reuses the netlink helpers of `conntrack`, since pyroute2 would be no shorter and would add 10
MB to the proxy.
"""

import re
import socket
from collections.abc import Collection, Hashable, Iterable, Iterator
from ipaddress import IPv4Network
from typing import Protocol

from swarmlet._util.ipv6 import has_ipv6_route
from swarmlet._util.nftables import NETLINK_NETFILTER, Nftables, NftablesError
from swarmlet.dataplane.host.conntrack import (
    MESSAGE_HEAD,
    NETFILTER_HEAD,
    REQUEST,
    RESPONSE_BYTES_MAX,
    parse_netlink_attributes,
)
from swarmlet.dataplane.policy.isolation import ISOLATED_MACS
from swarmlet.dataplane.service_ips.firewalls import IPTABLES, find_blocking_chain
from swarmlet.model.task_addresses import TASK_BRIDGE_PREFIX, TASK_IPV6_RANGE, task_ipv6

GET_GENERATION = 10 << 8 | 16  # a netlink message type: NFNL_SUBSYS_NFTABLES << 8 | NFT_MSG_GETGEN
GENERATION_ID = 1  # the response's attribute NFTA_GEN_ID
TASK_INTERFACES = ("lo", f"{TASK_BRIDGE_PREFIX}*", "podman*", "cni-podman*")
"""Traffic to the data plane's redirect ports is dropped unless it arrives on one of these interfaces."""
# The packet marks with which `handshakes` releases a held SYN.
ACCEPT_MARK = 0x537A
REFUSE_MARK = 0x537B
BLOCKED_PREFIX = "blocked"
"""The log prefix of an isolated task's SYN to the outside, which is only counted."""
ACCEPTED_MS = 1_500
"""How long a client that was accepted may reach the same port without another check.

It is longer than a client takes to retransmit its SYN, so that it also connects if a firewall drops the released SYN.
"""


FORWARDING_BLOCKED = (
    "a firewall drops packets that this host forwards, so its tasks can't reach the outside or each other"
)
IPV6_BLOCKED = "a firewall drops packets that this host forwards over IPv6, so its tasks reach only IPv4 addresses"
SAVE_RULES_HINT = "and save the rules"


def dns_server_ip(service_ip_range: str) -> str:
    """Return the DNS server's IP: the first address of the service IP range, served locally on each node."""
    return str(IPv4Network(service_ip_range)[1])


def render_redirect_rules(
    service_ip_range: str, port: int, udp_port: int, container_range: str = "", subnet: str = ""
) -> str:
    """Render the nftables chains that redirect traffic for service IPs and remote tasks to the data plane.

    `port` receives TCP connections and DNS queries, and `udp_port` receives all other UDP; 0 disables either. `subnet`
    is this node's part of the cluster's container range.
    """
    dns_queries = f"ip daddr {dns_server_ip(service_ip_range)} udp dport 53 redirect to :{port}" if port else ""
    tcp_redirect = f"meta l4proto tcp redirect to :{port}" if port else ""
    udp_redirect = f"meta l4proto udp redirect to :{udp_port}" if udp_port else ""
    remote_subnets = list(IPv4Network(container_range).address_exclude(IPv4Network(subnet))) if subnet else []
    remote_set = f"{{ {', '.join(map(str, remote_subnets))} }}"
    # Several agents may share a host, and each handles only its own containers.
    skip_remote_sources = f"ip saddr {remote_set} return" if remote_subnets else ""
    # `arriving` picks the tasks' packets for service IPs and for other nodes' containers. `of_tasks` passes them to
    # `redirected`, which sends them to the data plane's ports, and rejects any that it does not take.
    redirect_tasks = f"""
  chain redirected {{
    {dns_queries}
    {tcp_redirect}
    {udp_redirect}
  }}
  chain of_tasks {{
    jump redirected
    reject
  }}
  chain arriving {{
    type nat hook prerouting priority -110;
    fib daddr type local return
    {skip_remote_sources}
    ip daddr {service_ip_range} goto of_tasks
    {f"ip saddr {subnet} ip daddr {remote_set} goto of_tasks" if remote_subnets else ""}
  }}"""
    # `guarded` and `only_tasks` close those ports to all interfaces but `TASK_INTERFACES`.
    guard_ports = f"""
  chain guarded {{
    type filter hook input priority -195;
    {f"meta l4proto {{ tcp, udp }} th dport {port} goto only_tasks" if port else ""}
    {f"udp dport {udp_port} goto only_tasks" if udp_port else ""}
  }}
  chain only_tasks {{
    {"; ".join(f'iifname "{name}" accept' for name in TASK_INTERFACES)}
    drop
  }}"""
    # `own` redirects the host's own connections to service IPs. A marked packet is a task's SYN that the data plane
    # has sent again. If the handshake rules have not taken it, it is dropped, or it would get the node's rights.
    redirect_host = f"""
  chain own {{
    type nat hook output priority -110;
    meta mark {{ {ACCEPT_MARK:#x}, {REFUSE_MARK:#x} }} drop comment "a task's SYN must not pass for the node's"
    ip daddr {service_ip_range} jump redirected
  }}
"""
    return redirect_tasks + guard_ports + redirect_host


def render_handshake_rules(
    service_ip_range: str, port: int, container_range: str, subnet: str, static_ip_pairs: Collection[str] = ()
) -> str:
    """Render the nftables chains that delay a task's TCP handshake until the data plane has checked the port.

    Each SYN is copied to the data plane and dropped. The data plane sends it again with a mark that accepts or refuses
    it (see `handshakes`). The chains run before all redirects. `static_ip_pairs` lists `TASK IP . STATIC IP` pairs.
    """
    connection = "ip saddr . ip daddr . tcp dport"
    clear_mark = "meta mark set 0"
    bridge_address = IPv4Network(subnet)[1]
    # `hold` copies a SYN to the data plane (`log group`) and drops it, unless its connection was recently `accepted`.
    hold_syn = f"""
  set accepted {{
    type ipv4_addr . ipv4_addr . inet_service; flags dynamic,timeout; timeout {ACCEPTED_MS}ms; size 65535;
  }}
  chain hold {{
    tcp flags & (syn | ack) == syn {connection} != @accepted log group {port} queue-threshold 1 drop
  }}"""
    # The isolation rules drop these SYNs later. They log nothing themselves, so that they work on a kernel that cannot.
    report_blocked = (
        f'limit rate 50/second burst 50 packets log prefix "{BLOCKED_PREFIX}" group {port} queue-threshold 1'
    )
    # `arriving` picks what to hold: the local tasks' packets to static IPs, service IPs and other nodes' containers.
    # The priority -116 puts it, like `released` below, before the redirects to the data plane (-110).
    select_syns = f"""
  chain arriving {{
    type nat hook prerouting priority -116;
    ip saddr != {subnet} return
    {f"ip saddr . ip daddr {{ {', '.join(static_ip_pairs)} }} goto hold" if static_ip_pairs else ""}
    ip daddr {{ {subnet}, {dns_server_ip(service_ip_range)} }} return
    fib daddr type local return
    ip daddr {service_ip_range} goto hold
    ip daddr {container_range} goto hold
    ether saddr {ISOLATED_MACS} tcp flags & (syn | ack) == syn {report_blocked}
  }}"""
    # `released` resets a refused SYN. It remembers an accepted one, and sends it to the data plane's port.
    release_syn = f"""
  chain released {{
    type nat hook output priority -116;
    meta mark {REFUSE_MARK:#x} meta l4proto tcp reject with tcp reset
    meta mark {ACCEPT_MARK:#x} update @accepted {{ {connection} }}
    meta mark {ACCEPT_MARK:#x} meta l4proto tcp {clear_mark} dnat to {bridge_address}:{port}
  }}
"""
    return hold_syn + select_syns + release_syn


def detect_firewall_problem(ruleset: str, port: int, container_range: str) -> str:
    """Describe how a host firewall blocks service discovery for tasks, or return "" if it does not seem to."""
    fix = find_input_fix(ruleset, port, container_range)
    return f"a firewall on this node drops traffic from its tasks to DNS and services: {fix}" if fix else ""


def find_input_fix(ruleset: str, port: int, container_range: str) -> str:
    """Return how to let containers reach the data plane at `port` and the next one, or "" if they seem to."""
    chains = (find_blocking_chain(ruleset, "input", container_range, number) for number in (port, port + 1))
    if (chain := next(filter(None, chains), None)) is None:
        return ""
    if chain.table not in IPTABLES:  # a native nftables firewall, not one of iptables, ufw or Docker
        rule = f"ip saddr {container_range} th dport {port}-{port + 1} accept"
        return f"run 'nft insert rule {chain.table} {chain.name} {rule}', {SAVE_RULES_HINT}"
    if "chain ufw-user-input " in ruleset:
        return f"run 'ufw allow from {container_range} to any port {port}', and the same for {port + 1}"
    insert = f"iptables -I INPUT -s {container_range} -j ACCEPT"
    return f"run '{insert} -p tcp --dport {port}' and '{insert} -p udp --dport {port}:{port + 1}', {SAVE_RULES_HINT}"


def is_forwarding_blocked(ruleset: str, subnet: str) -> bool:
    """Return whether the host's firewall appears to block forwarding from its containers."""
    return find_blocking_chain(ruleset, "forward", subnet) is not None


def find_ipv6_forwarding_fix(ruleset: str, subnet: str) -> str:
    """Return how to let the host's firewall forward IPv6 for the tasks of an IPv4 subnet, or "" if it need not."""
    is_blocked = has_ipv6_route() and is_forwarding_blocked(ruleset, task_ipv6(subnet))
    return describe_forwarding_fix(ruleset, str(TASK_IPV6_RANGE)) if is_blocked else ""


def describe_forwarding_fix(ruleset: str, container_range: str) -> str:
    """Return how to let the host's firewall forward the packets of containers."""
    ip = "ip6" if ":" in container_range else "ip"
    iptables = f"{ip}tables"
    chain = find_blocking_chain(ruleset, "forward", container_range)
    if chain is not None and chain.table not in IPTABLES:
        insert = f"nft insert rule {chain.table} {chain.name} {ip}"
        replies = f"{insert} daddr {container_range} ct state established,related accept"
        return f"run '{insert} saddr {container_range} accept' and '{replies}', {SAVE_RULES_HINT}"
    if "chain ufw-user-forward " in ruleset:
        return f"run 'ufw route allow from {container_range}'"
    has_docker = "chain DOCKER-USER " in ruleset
    insert = f"{iptables} -I {'DOCKER-USER' if has_docker else 'FORWARD'}"
    replies = f"{insert} -d {container_range} -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT"
    fix = f"run '{insert} -s {container_range} -j ACCEPT' and '{replies}'"
    return f"{fix} whenever Docker starts" if has_docker else f"{fix}, {SAVE_RULES_HINT}"


def read_ruleset_generation() -> bytes:
    """Read the nftables generation ID, which changes with any rule change (NFT_MSG_GETGEN). Raises `OSError`."""
    body = NETFILTER_HEAD.pack(socket.AF_UNSPEC, 0, 0)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER) as netlink:
        netlink.setblocking(False)  # the kernel responds before `send` returns
        netlink.send(MESSAGE_HEAD.pack(MESSAGE_HEAD.size + len(body), GET_GENERATION, REQUEST, 0, 0) + body)
        response = netlink.recv(RESPONSE_BYTES_MAX)
    attributes = parse_netlink_attributes(response[MESSAGE_HEAD.size + NETFILTER_HEAD.size :])
    return attributes.get(GENERATION_ID, response)  # without that attribute, the whole response stands in for the ID


class SetElementGroup(Hashable, Protocol):
    """A group of nftables set elements that is added and removed as a unit."""

    def elements(self) -> Iterable[tuple[str, str]]:
        """Return (set name, element) pairs. A map element includes its value after a colon."""


NO_PARTS = frozenset[SetElementGroup]()
EXPIRING = re.compile(r"\s*elements = \{[^}]* expires [^}]*\}")
"""Matches the expiring set elements that the kernel adds itself."""


class NftablesTable:
    """An nftables table owned by swarmlet, kept equal to the rules last written to it."""

    def __init__(self, nftables: Nftables, family: str, name: str) -> None:
        self._nftables = nftables
        self._name = f"{family} {name}"
        self._rules: str | None = None
        """The rules last written, or None before the first write."""
        self._parts = NO_PARTS
        self._has_parts = False
        """Whether set elements are managed in groups (`parts`). There may be thousands, so they are not read back."""
        self._expected_listing = ""
        """The kernel's listing of the correct table, or empty if there is no table."""

    def reconcile(self, rules: str, parts: frozenset[SetElementGroup] = NO_PARTS) -> bool:
        """Atomically reconcile the table, and return whether another program had changed it.

        Empty `rules` delete the table. Changes to `parts` are applied incrementally. Raises `NftablesError` and leaves
        the table unchanged on failure.
        """
        with self._nftables.lock:
            # The first element groups need a rewrite too, because they change how the table is listed and compared.
            gains_first_parts = bool(parts) and not self._has_parts
            has_same_rules = rules == self._rules and not gains_first_parts
            if has_same_rules:
                is_current = self._update_elements(parts) if parts != self._parts else self._is_intact()
                if is_current:
                    return False

            # Replace the whole table. Adding it first lets the deletion succeed; older nftables has no `destroy`.
            commands = [f"add table {self._name}", f"delete table {self._name}"]
            if rules:
                commands += [
                    f"table {self._name} {{\n{rules}\n}}",
                    *self._render_element_commands("add", _collect_elements(parts)),
                ]
            self._nftables.run("\n".join(commands))
            self._rules = rules
            self._parts = parts
            self._has_parts = bool(parts)
            self._expected_listing = self._list_table()
        # Having to write the same rules again means that another program had changed the table, so return True then.
        return has_same_rules

    def exists(self) -> bool:
        """Return whether the table exists in the kernel, regardless of which process wrote it."""
        return bool(self._list_table())

    def _is_intact(self) -> bool:
        """Return whether the kernel's table is still as it was after the last write."""
        # If another program deleted or created the table right after the write, the expected listing is itself wrong.
        is_expected_listing_valid = bool(self._expected_listing) == bool(self._rules)
        return self._list_table() == self._expected_listing and is_expected_listing_valid

    def _update_elements(self, parts: frozenset[SetElementGroup]) -> bool:
        """Add and delete the changed set elements. Returns False if the table was modified externally."""
        old_elements = _collect_elements(self._parts - parts)
        new_elements = _collect_elements(parts - self._parts)
        changes = (
            *self._render_element_commands("delete", old_elements - new_elements),
            *self._render_element_commands("add", new_elements - old_elements),
        )
        try:
            self._nftables.run("\n".join(changes))
        except NftablesError:
            return False
        self._parts = parts
        return True

    def _render_element_commands(self, verb: str, changed: Iterable[tuple[str, str]]) -> Iterator[str]:
        """Yield one nftables command per set that adds or deletes the given (set name, element) pairs."""
        by_set: dict[str, list[str]] = {}
        for name, element in changed:
            by_set.setdefault(name, []).append(element)
        for name, elements in by_set.items():
            yield f"{verb} element {self._name} {name} {{ {', '.join(elements)} }}"

    def _list_table(self) -> str:
        """List the table without managed or expiring set elements."""
        try:
            if self._has_parts:
                return self._nftables.list_table(self._name)
            return EXPIRING.sub("", self._nftables.run(f"list table {self._name}"))
        except NftablesError:
            return ""


def _collect_elements(parts: Iterable[SetElementGroup]) -> set[tuple[str, str]]:
    elements: set[tuple[str, str]] = set()
    for part in parts:
        elements.update(part.elements())
    return elements
