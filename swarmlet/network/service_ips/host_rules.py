"""What this host's kernel is told for its tasks: where their connections go, who may meet, how answers come home.

Each is a table of its own, and a task for itself: where the host lacks something for one of them, the others work.
Somebody may remove rules (`nft flush ruleset`, a firewall that starts anew): all are read back each time.
"""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from ipaddress import IPv4Address, IPv4Network
from typing import NamedTuple

from swarmlet._util.nftables import CannotProgram, Nftables, quickest_nftables
from swarmlet.model.ids import ServiceId
from swarmlet.network.host.conntrack import KERNEL_PATH, Conntrack
from swarmlet.network.host.host_networks import ROUTES, are_bridges_filtered, link_address_on, network_of
from swarmlet.network.host.return_routes import answers_come_home, by_way_of_the_host, foreign, lead_answers_home
from swarmlet.network.policy.egress import egress_rules, fixed_addresses
from swarmlet.network.policy.fences import fences
from swarmlet.network.protocol.directory import NamedService
from swarmlet.network.protocol.egress import EgressPolicy
from swarmlet.network.protocol.table import TCP, UDP, AllowedCaller
from swarmlet.network.service_ips.kernel import (
    NO_PARTS,
    KernelTable,
    SetPart,
    firewall_problem,
    generation,
    is_forwarding_shut,
    rules,
)

NAMES = "services can't be reached by name on this node"
APART = "tasks on this node can reach each other whatever their networks"
EGRESS = "tasks on this node can reach all ports of nodes, and no fixed addresses"
SEEN = "tasks on this node see its own address instead of their clients'"
STRAYS = "clients that have called a service while its rules were missing may get no answer"
READ_BACK_EVERY_S = 0.5

OUTBOUND, INBOUND = ("ip", "_direct"), ("ip", "_direct_in")
"""`kernel_path` writes these two."""
TABLES = (
    ("ip", ""),
    ("ip", "_answers"),
    ("ip", "_foreign"),
    ("bridge", ""),
    ("ip", "_tasks"),
    ("ip", "_egress"),
    OUTBOUND,
    INBOUND,
)
"""Families, and what their names end with."""


class DesiredRules(NamedTuple):
    is_listening: bool
    """Whether this process has the port that takes connections; else it may be anybody's."""
    datagrams: int
    """The port that takes those for virtual addresses; 0 for none."""
    subnet: str
    """Of this node's containers; empty where the engine chooses their addresses."""
    tasks: Mapping[str, NamedService]
    """By their addresses."""
    callers: Mapping[ServiceId, tuple[AllowedCaller, ...]]
    """Of those services here that name them."""
    knows_all: bool = True
    """Of the tasks. Until then, fences stay that a process before this one has written."""
    egress: EgressPolicy | None = None
    """None where it is not known (yet): then those rules stay that there are."""


_Table = tuple[str, str, str, str, frozenset[SetPart]]
"""What for, in which family, what its name ends with: the rules, and what is in their sets."""


class HostRules:
    """Make it before the process takes connections. Its methods block, and are for one thread at a time."""

    def __init__(self, virtual: str, containers: str, port: int, *, is_direct: bool = False) -> None:
        """`virtual`, `containers`: the ranges of services' and of all containers' addresses. `port`: where the traffic
        process takes connections to them. `is_direct`: somebody keeps a kernel path; else an old one is removed."""
        self._virtual, self._containers, self._port = virtual, containers, port
        self._is_direct = is_direct
        self._bridge = ""
        """The link address of the tasks' bridge; empty while there is none."""
        self._are_bridges_filtered = self._writes_fences = False
        self._may_have_strays = True
        self._nftables = quickest_nftables()
        self._tables: dict[tuple[str, str], KernelTable] = {}
        self._wanted: DesiredRules | None = None
        self._generation = b""
        """Of the host's rules, before they were all found as they should be."""
        self._refused: dict[str, str] = {}
        """What of the tables the kernel does not take, and why."""
        self.problems: dict[str, str] = {}
        """What of it this host can't have, and why."""
        self.firewall_problem = ""
        """What a firewall of the host does to tasks that ask for names, or why that is not known."""
        self.is_forwarding_shut = False
        """Then tasks don't reach each other without this process."""

    def hold(self, wanted: DesiredRules) -> bool:
        """Make the kernel's rules those that are wanted. Whether somebody else had changed them."""
        if wanted.subnet and not _is_within(wanted.subnet, self._containers):
            wanted = wanted._replace(subnet="")  # the range is another one by now
        before, self._wanted = (self._wanted, self._bridge, self._are_bridges_filtered), wanted
        with suppress(OSError):  # the bridge has just gone with its last container
            self._are_bridges_filtered = are_bridges_filtered()
            self._bridge = wanted.subnet and link_address_on(wanted.subnet)
        found = b""  # then all are read the next time, too
        if (wanted, self._bridge, self._are_bridges_filtered) != before:
            self._generation = b""
        else:
            with suppress(OSError):
                found = generation()  # which waits for the kernel to clear up what was written before
        was_changed = False
        if not self._generation or self._generation != found:
            self._refused = {}
            was_changed = self._hold_tables(self._all(wanted))
            # What is written here makes another one: all are read once more.
            self._generation = b"" if self._refused else found
        self.problems = dict(self._refused)
        self._may_have_strays |= was_changed
        if self._may_have_strays and wanted.subnet and NAMES not in self._refused:
            try:
                self._delete_strays(wanted.subnet)
                self._may_have_strays = False
            except OSError as error:
                self.problems[STRAYS] = str(error)
        if wanted.subnet:
            try:
                if not answers_come_home():
                    lead_answers_home()
            except OSError as error:
                self.problems[SEEN] = str(error)
        return was_changed

    def _delete_strays(self, subnet: str) -> None:
        """Flows that began while the rules were missing lead nowhere, and the kernel keeps them as long as their
        clients go on sending (kubernetes/kubernetes#48370). Nobody looks after those of a former kernel path."""
        ranges = IPv4Network(self._virtual), IPv4Network(self._containers)
        with Conntrack() as conntrack:
            for flow in (*conntrack.tracked(UDP), *conntrack.tracked(TCP, with_answered=False)):
                asked = flow.asked.host
                is_ours = not _is_in(subnet, asked) and any(IPv4Address(asked) in each for each in ranges)
                is_stray = not self._is_direct if flow.mark == KERNEL_PATH else flow.asked == flow.answerer
                if is_ours and is_stray and (flow.protocol == UDP or not flow.is_answered):
                    conntrack.delete(flow)

    def _hold_tables(self, tables: Iterable[_Table]) -> bool:
        was_changed = False
        for what, family, name, text, parts in tables:
            try:
                was_changed |= self.table(family, name).hold(text, parts)
            except (CannotProgram, OSError) as error:
                if text:  # else there is nothing to be had
                    self._refused[what] = str(error)
        return was_changed

    def check_firewall(self) -> None:
        try:
            ruleset = self._nftables.ruleset()
        except CannotProgram as error:
            self.firewall_problem = f"what a firewall of this node does to tasks is not known: {error}"
            return
        subnet = (self._wanted.subnet if self._wanted is not None else "") or "10.88.0.0/16"
        self.firewall_problem = firewall_problem(ruleset, self._port, subnet)
        # The engine writes its exceptions with the first container.
        self.is_forwarding_shut = bool(self._bridge) and is_forwarding_shut(ruleset, subnet)

    def table(self, family: str, name: str) -> KernelTable:
        found = self._tables.get((family, name))
        if found is None:
            found = self._tables[family, name] = KernelTable(self._nftables, family, _table(self._port, name))
        return found

    def _all(self, wanted: DesiredRules) -> Iterator[_Table]:
        subnet, tasks, port = wanted.subnet, wanted.tasks, self._port if wanted.is_listening else 0
        if not subnet and not wanted.knows_all and self.table("ip", "_foreign").exists():
            return  # a process before this one knew the subnet
        names = rules(self._virtual, port, wanted.datagrams, self._containers, subnet)
        yield NAMES, "ip", "", names, NO_PARTS
        yield SEEN, "ip", "_foreign", foreign(subnet, self._containers) if subnet else "", NO_PARTS
        # Fences for some tasks are better than none: after a boot, the first ones run before all are known.
        self._writes_fences = self._writes_fences or wanted.knows_all or not self.table("ip", "_tasks").exists()
        if self._writes_fences:
            yield from self._apart(wanted, tasks)
        if self._writes_fences and wanted.egress is not None:
            yield EGRESS, "ip", "_egress", egress_rules(wanted.egress, subnet, tasks, port, wanted.datagrams), NO_PARTS
        if not self._is_direct:
            yield from ((NAMES, family, name, "", NO_PARTS) for family, name in (OUTBOUND, INBOUND))

    def _apart(self, wanted: DesiredRules, tasks: Mapping[str, NamedService]) -> Iterator[_Table]:
        subnet, others = wanted.subnet, set()
        if any(not _is_in(subnet, address) for address in tasks):  # the engine's own network, made before
            routes = ROUTES.read_text()
            others = {network_of(address, routes) for address in tasks if not _is_in(subnet, address)} - {None}
        ranges = [*filter(None, (self._virtual, self._containers))]
        ranges += fixed_addresses(wanted.egress) if wanted.egress is not None else []
        on_host = on_bridge = ""
        if subnet or others:
            fenced = partial(fences, subnet, [*filter(None, others)], tasks, wanted.callers, ranges=ranges)
            on_host = fenced(is_bridged=False)
            if not self._are_bridges_filtered:
                on_bridge = fenced(is_bridged=True) + (self._bridge and by_way_of_the_host(subnet, self._bridge))
        yield APART, "ip", "_tasks", on_host, NO_PARTS
        yield APART, "bridge", "", on_bridge, NO_PARTS


def remove_rules(port: int) -> None:
    """What an agent left behind that had names for its tasks, where this one has none. Blocks."""
    for family, name in TABLES:
        with suppress(CannotProgram):  # mostly it is not there; without nftables or privilege nobody wrote any
            Nftables().run(f"delete table {family} {_table(port, name)}")


def _table(port: int, name: str) -> str:
    return f"swarmlet_{port}{name}"


def _is_within(subnet: str, containers: str) -> bool:
    return bool(containers) and IPv4Network(subnet).subnet_of(IPv4Network(containers))


def _is_in(subnet: str, address: str) -> bool:
    """Subnets have 256 addresses."""
    return bool(subnet) and address.startswith(subnet.removesuffix("0/24"))
