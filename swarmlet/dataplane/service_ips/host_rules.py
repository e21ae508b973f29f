"""Reconciliation of the host's nftables rules for service IPs, network isolation, egress and return routes.

Each feature has its own table, so the others keep working if the host does not support one. The rules are verified
twice a second, because `nft flush ruleset` or a firewall restart may remove them.
"""

import socket
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from ipaddress import IPv4Address, IPv4Network
from typing import NamedTuple

from swarmlet._util.ipv6 import IPV6_SETTINGS, has_ipv6_route
from swarmlet._util.nftables import Nftables, NftablesError, open_nftables
from swarmlet.dataplane.host.conntrack import Conntrack
from swarmlet.dataplane.host.host_networks import ROUTES, are_bridges_filtered, find_host_network, read_mac_address
from swarmlet.dataplane.host.return_routes import (
    has_return_route,
    install_return_route,
    render_bridge_redirect,
    render_transparent_proxy_rules,
)
from swarmlet.dataplane.policy.egress import list_static_ip_pairs, list_static_ips, render_egress_rules
from swarmlet.dataplane.policy.isolation import render_isolation_rules
from swarmlet.dataplane.policy.outbound import render_ipv6_rules, render_path_rules
from swarmlet.dataplane.protocol.directory import ServiceEntry
from swarmlet.dataplane.protocol.egress import EgressPolicy
from swarmlet.dataplane.protocol.table import TCP, UDP, AllowedCaller
from swarmlet.dataplane.service_ips.kernel import (
    FORWARDING_BLOCKED,
    IPV6_BLOCKED,
    NO_PARTS,
    NftablesTable,
    SetElementGroup,
    describe_forwarding_fix,
    detect_firewall_problem,
    find_ipv6_forwarding_fix,
    is_forwarding_blocked,
    read_ruleset_generation,
    render_handshake_rules,
    render_redirect_rules,
)
from swarmlet.model.ids import ServiceId

DISCOVERY_PROBLEM = "services can't be reached by name on this node"
ISOLATION_PROBLEM = "tasks on this node can reach each other regardless of their networks"
EGRESS_PROBLEM = "tasks on this node can reach all ports of nodes, and no fixed addresses"
SOURCE_IP_PROBLEM = "tasks on this node see the node's address instead of the client's"
HANDSHAKE_PROBLEM = "closed ports of services accept connections from tasks on this node"
STALE_FLOWS_PROBLEM = "clients that connected to a service while its rules were missing may get no response"
IPV6_PROBLEM = "the firewall rules for IPv6 of tasks on this node are missing"
PATH_PROBLEM = "tasks on this node ignore the MTU of its routes"
VERIFY_INTERVAL_S = 0.5

TABLES = (
    ("ip", ""),  # redirects traffic for service IPs to the data plane
    ("ip", "_answers"),
    ("ip", "_handshakes"),  # delays TCP handshakes until the data plane has checked the port
    ("ip", "_foreign"),  # lets the proxy connect to tasks from its clients' addresses
    ("bridge", ""),  # isolates tasks on the same bridge
    ("ip", "_tasks"),  # isolates tasks, for routed packets
    ("ip", "_egress"),  # applies the egress policy
    ("ip6", "_egress"),
    ("ip6", "_tasks"),
    ("inet", "_path"),  # adapts TCP connections to the host's routes
)
"""All tables as (family, name suffix)."""


class DesiredRules(NamedTuple):
    """The inputs from which the host's nftables rules are generated."""

    is_listening: bool
    """Whether this process owns the redirect port. Otherwise another program might own it."""
    datagrams: int
    """The port that receives datagrams for service IPs, or 0 for none."""
    subnet: str
    """This node's container subnet, or empty if the container engine assigns addresses."""
    tasks: Mapping[str, ServiceEntry]
    """The services of local tasks, by task IP."""
    callers: Mapping[ServiceId, tuple[AllowedCaller, ...]]
    """The `allow_from` entries of the local services that have any."""
    knows_all: bool = True
    """Whether `tasks` is complete. Until it is, the predecessor's isolation rules are kept."""
    egress: EgressPolicy | None = None
    """The egress policy, or None to keep the existing rules while it is unknown."""
    holds_handshakes: bool = False
    """Whether this process checks the port of each new TCP connection, so that the rules may delay its handshake."""


_Table = tuple[str, str, str, str, frozenset[SetElementGroup]]
"""(problem to report on failure, family, name suffix, rules, set contents)"""


class NftablesReconciler:
    """Reconciler of the host's nftables rules.

    Create it before the process accepts connections. Its methods block and are not thread-safe.
    """

    def __init__(self, service_ip_range: str, container_range: str, port: int) -> None:
        """Create the reconciler. `port` is the data plane's port to which traffic for service IPs is redirected."""
        self._service_ip_range = service_ip_range
        self._container_range = container_range
        self._port = port
        self._bridge_mac = ""
        """The MAC address of the task bridge, or empty while there is none."""
        self._are_bridges_filtered = False
        self._writes_isolation = False
        """False while the predecessor's isolation rules are kept, because this process does not know all tasks yet."""
        self._has_ipv6 = False
        self._may_have_stale_flows = True
        self._nftables = open_nftables()
        self._tables: dict[tuple[str, str], NftablesTable] = {}
        self._desired: DesiredRules | None = None
        self._generation = b""
        """The nftables generation ID from before the last successful verification."""
        self._next_verification_at = 0.0
        """Until this monotonic time, a pass with new inputs does not read the unchanged tables."""
        self._table_errors: dict[str, str] = {}
        """The kernel's error for each feature whose table it rejected."""
        self.problems: dict[str, str] = {}
        """The features that do not work on this host, with the reasons."""
        self.firewall_problem = ""
        """How a host firewall interferes with service discovery."""
        self.check_problem = ""
        """Why the host's firewall could not be inspected."""
        self.forwarding_problem = ""
        """Set if the host blocks forwarding, so that tasks reach only what the proxy serves."""
        self.ipv6_problem = ""
        """Set if the host blocks forwarding over IPv6."""

    def reconcile(self, desired: DesiredRules) -> bool:
        """Reconcile the kernel's rules, and return whether another program had changed them."""
        if desired.subnet and not _is_subnet_of(desired.subnet, self._container_range):
            desired = desired._replace(subnet="")  # the container range has changed

        # Besides `desired`, the rules depend on the state of the host's network.
        previous_inputs = (self._desired, self._bridge_mac, self._are_bridges_filtered, self._has_ipv6)
        self._desired = desired
        self._has_ipv6 = bool(desired.subnet) and has_ipv6_route()
        with suppress(OSError):  # the bridge was just removed with its last container
            self._are_bridges_filtered = are_bridges_filtered()
            self._bridge_mac = read_mac_address(desired.subnet) if desired.subnet else ""

        # Checking all tables is skipped while neither the inputs nor the kernel's rules have changed. The kernel's
        # generation ID shows the latter, since it changes with every rule. `_generation` is the ID at the last
        # successful check, or empty to force a check.
        current_generation = b""
        have_inputs_changed = (desired, self._bridge_mac, self._are_bridges_filtered, self._has_ipv6) != previous_inputs
        if have_inputs_changed:
            self._generation = b""
        else:
            with suppress(OSError):
                # This can be slow, because it waits until the kernel has cleaned up after earlier writes.
                current_generation = read_ruleset_generation()
        was_changed = False
        is_verified = self._generation != b"" and self._generation == current_generation
        if not is_verified:
            self._table_errors = {}
            # Each starting task waits for a pass, and reading all tables would take about half of it.
            verifies_all = not have_inputs_changed or time.monotonic() >= self._next_verification_at
            if verifies_all:
                self._next_verification_at = time.monotonic() + VERIFY_INTERVAL_S
            was_changed = self._reconcile_tables(self._desired_tables(desired), verifies_all=verifies_all)
            # Our own writes change the generation, which causes one more full check.
            self._generation = b"" if self._table_errors else current_generation
        self.problems = dict(self._table_errors)

        # Connections that started while the rules were missing were not redirected, and conntrack remembers that.
        self._may_have_stale_flows |= was_changed
        if self._may_have_stale_flows and desired.subnet and DISCOVERY_PROBLEM not in self._table_errors:
            try:
                self._delete_stale_flows(desired.subnet)
                self._may_have_stale_flows = False
            except OSError as error:
                self.problems[STALE_FLOWS_PROBLEM] = str(error)

        # The proxy connects to tasks from the clients' addresses, and needs these routes to receive the replies.
        if desired.subnet:
            families = (socket.AF_INET, socket.AF_INET6) if self._has_ipv6 else (socket.AF_INET,)
            try:
                for family in families:
                    if not has_return_route(family):
                        install_return_route(family)
            except OSError as error:
                self.problems[SOURCE_IP_PROBLEM] = str(error)
        return was_changed

    def _delete_stale_flows(self, subnet: str) -> None:
        """Delete conntrack entries created while the rules were missing.

        They lead nowhere, and persist as long as their clients keep sending (kubernetes/kubernetes#48370).
        """
        ranges = IPv4Network(self._service_ip_range), IPv4Network(self._container_range)
        with Conntrack() as conntrack:
            for flow in (*conntrack.list_flows(UDP), *conntrack.list_flows(TCP, with_answered=False)):
                destination = flow.asked.host
                needs_redirect = not _is_in_subnet(subnet, destination) and any(
                    IPv4Address(destination) in network for network in ranges
                )
                was_not_redirected = flow.asked == flow.translated_destination
                # TCP is checked again for replies, because older kernels ignore `with_answered`.
                if needs_redirect and was_not_redirected and (flow.protocol == UDP or not flow.is_answered):
                    conntrack.delete(flow)

    def _reconcile_tables(self, tables: Iterable[_Table], *, verifies_all: bool) -> bool:
        """Reconcile each table and record failures. Return whether another program had changed any table."""
        was_changed = False
        for feature, family, name, rules, parts in tables:
            table = self.table(family, name)
            if not verifies_all and table.was_written_with(rules, parts):
                continue
            try:
                was_changed |= table.reconcile(rules, parts)
            except (NftablesError, OSError) as error:
                if rules:  # a failure does not matter if the table should be empty
                    self._table_errors[feature] = str(error)
        return was_changed

    def check_firewall(self) -> None:
        """Inspect the host's ruleset and update the problems that other firewalls cause."""
        try:
            ruleset = self._nftables.list_ruleset()
        except NftablesError as error:
            self.firewall_problem = ""
            self.check_problem = f"can't check whether a firewall on this node blocks tasks: {error}"
            return
        # Without a subnet of its own, this node's containers are in Podman's default network.
        subnet = (self._desired.subnet if self._desired is not None else "") or "10.88.0.0/16"
        self.check_problem = ""
        self.firewall_problem = detect_firewall_problem(ruleset, self._port, subnet)
        # The container engine only adds its exceptions when the first container starts.
        has_containers = bool(self._bridge_mac)  # the bridge exists only while it has containers
        is_blocked = has_containers and is_forwarding_blocked(ruleset, subnet)
        fix = describe_forwarding_fix(ruleset, self._container_range or subnet)
        self.forwarding_problem = f"{FORWARDING_BLOCKED}: {fix}" if is_blocked else ""
        ipv6_fix = find_ipv6_forwarding_fix(ruleset, subnet) if has_containers else ""
        self.ipv6_problem = f"{IPV6_BLOCKED}: {ipv6_fix}" if ipv6_fix else ""

    def table(self, family: str, name: str) -> NftablesTable:
        """Return the handle for an nftables table, by family and name suffix."""
        kernel_table = self._tables.get((family, name))
        if kernel_table is None:
            kernel_table = NftablesTable(self._nftables, family, _table_name(self._port, name))
            self._tables[family, name] = kernel_table
        return kernel_table

    def _desired_tables(self, desired: DesiredRules) -> Iterator[_Table]:
        """Yield each nftables table as (problem to report on failure, family, name suffix, rules, set elements).

        Empty rules delete a table. A table that is not yielded stays as it is.
        """
        subnet = desired.subnet
        tasks = desired.tasks
        port = self._port if desired.is_listening else 0
        # Until this process has learned the subnet, keep the rules of a predecessor that knew it. The table `_foreign`
        # shows that there was such a predecessor, because it is written only for a known subnet.
        is_subnet_unknown = not subnet and not desired.knows_all  # with `knows_all`, the node really has no subnet
        if is_subnet_unknown and self.table("ip", "_foreign").exists():
            return

        redirects = render_redirect_rules(
            self._service_ip_range, port, desired.datagrams, self._container_range, subnet
        )
        yield DISCOVERY_PROBLEM, "ip", "", redirects, NO_PARTS

        handshakes = ""
        if desired.holds_handshakes and subnet and port:
            static_ip_pairs = list_static_ip_pairs(desired.egress, tasks) if desired.egress is not None else []
            handshakes = render_handshake_rules(
                self._service_ip_range, port, self._container_range, subnet, static_ip_pairs
            )
        yield HANDSHAKE_PROBLEM, "ip", "_handshakes", handshakes, NO_PARTS

        transparent_proxy = render_transparent_proxy_rules(subnet, self._container_range) if subnet else ""
        yield SOURCE_IP_PROBLEM, "ip", "_foreign", transparent_proxy, NO_PARTS

        # Existing isolation rules are replaced only once all local tasks are known. If there are no rules, as after a
        # boot, partial isolation is better than none.
        if not self._writes_isolation:  # once set, it stays set
            self._writes_isolation = desired.knows_all or not self.table("ip", "_tasks").exists()
        if self._writes_isolation:
            yield from self._isolation_tables(desired, tasks)
        if self._writes_isolation and desired.egress is not None:
            egress = render_egress_rules(desired.egress, subnet, tasks, port, desired.datagrams)
            yield EGRESS_PROBLEM, "ip", "_egress", egress, NO_PARTS
        if self._writes_isolation and IPV6_SETTINGS.exists():
            yield from self._ipv6_tables(desired)
        yield PATH_PROBLEM, "inet", "_path", render_path_rules(subnet) if subnet else "", NO_PARTS

    def _ipv6_tables(self, desired: DesiredRules) -> Iterator[_Table]:
        """Yield the IPv6 tables. Tasks' packets pass only while the host has a route and egress rules."""
        subnet = desired.subnet
        if desired.egress is not None:
            egress = ""
            if self._has_ipv6:
                # The ports are 0, because these rules redirect only IPv4 to the data plane.
                egress = render_egress_rules(desired.egress, subnet, desired.tasks, port=0, udp_port=0, ip="ip6")
            yield IPV6_PROBLEM, "ip6", "_egress", egress, NO_PARTS
        # The caller writes each table before it resumes this generator, so this sees the result of the write above.
        is_open = self._has_ipv6 and self.table("ip6", "_egress").exists()
        rules = render_ipv6_rules(subnet, desired.tasks, is_open=is_open) if subnet else ""
        yield IPV6_PROBLEM, "ip6", "_tasks", rules, NO_PARTS

    def _isolation_tables(self, desired: DesiredRules, tasks: Mapping[str, ServiceEntry]) -> Iterator[_Table]:
        """Yield the tables that isolate tasks from each other, for routed and for bridged packets."""
        subnet = desired.subnet
        other_networks = set()
        outside_addresses = [address for address in tasks if not _is_in_subnet(subnet, address)]
        if outside_addresses:  # older tasks on the engine's own network
            routes = ROUTES.read_text()
            other_networks = {find_host_network(address, routes) for address in outside_addresses} - {None}
        ranges = [*filter(None, (self._service_ip_range, self._container_range))]
        ranges += list_static_ips(desired.egress) if desired.egress is not None else []

        host_rules = ""
        bridge_rules = ""
        if subnet or other_networks:
            render = partial(
                render_isolation_rules, subnet, [*filter(None, other_networks)], tasks, desired.callers, ranges=ranges
            )
            host_rules = render(is_bridged=False)
            # With br_netfilter, the host's rules see bridged packets too, so the bridge needs no rules of its own.
            if not self._are_bridges_filtered:
                bridge_rules = render(is_bridged=True)
                if self._bridge_mac:
                    bridge_rules += render_bridge_redirect(subnet, self._bridge_mac)
        yield ISOLATION_PROBLEM, "ip", "_tasks", host_rules, NO_PARTS
        yield ISOLATION_PROBLEM, "bridge", "", bridge_rules, NO_PARTS


def remove_nftables_rules(port: int) -> None:
    """Delete the nftables tables of an earlier agent that had service discovery enabled. Blocks."""
    for family, name in TABLES:
        with suppress(NftablesError):  # usually absent, and never written without nftables or privileges
            Nftables().run(f"delete table {family} {_table_name(port, name)}")


def _table_name(port: int, name: str) -> str:
    return f"swarmlet_{port}{name}"


def _is_subnet_of(subnet: str, container_range: str) -> bool:
    return bool(container_range) and IPv4Network(subnet).subnet_of(IPv4Network(container_range))


def _is_in_subnet(subnet: str, address: str) -> bool:
    """Return whether an address is in a /24 subnet."""
    prefix = subnet.removesuffix("0/24")  # "10.210.3." for 10.210.3.0/24
    return bool(subnet) and address.startswith(prefix)
