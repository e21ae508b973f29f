"""What the kernel is told of virtual addresses: a table of its own in nftables, which nobody else writes to.

Whatever a task, or the host itself, sends to a virtual address is taken to one port of this host, where the traffic
process finds out where it was meant to go. So is what a task sends to a container of another node. What it sends there
by another protocol is refused at once.

`generation` reuses the netlink helpers of `conntrack`: pyroute2 would be no shorter, and would add 10 MB to the proxy.
"""

import re
import socket
from collections.abc import Hashable, Iterable, Iterator
from ipaddress import IPv4Network
from typing import Protocol

from swarmlet._util.nftables import NETLINK_NETFILTER, CannotProgram, Nftables
from swarmlet.network.host.conntrack import (
    ANSWER_BYTES_MAX,
    MESSAGE_HEAD,
    NETFILTER_HEAD,
    REQUEST,
    attributes,
)
from swarmlet.network.host.host_networks import OWN

GET_GENERATION, GENERATION_ID = 10 << 8 | 16, 1
"""NFT_MSG_GETGEN of NFNL_SUBSYS_NFTABLES, and NFTA_GEN_ID"""


def name_server_of(virtual: str) -> str:
    """The address at which all tasks ask for names: the first one of the range, on each host its own."""
    return str(IPv4Network(virtual)[1])


def rules(virtual: str, port: int, datagrams: int, containers: str = "", subnet: str = "") -> str:
    """`virtual`: the range of addresses; `port`: where the traffic process takes connections and questions for names;
    `datagrams`: where all others; each 0 for nowhere. `containers`: the range of their addresses, `subnet`: this
    node's."""
    asked = f"ip daddr {name_server_of(virtual)} udp dport 53 redirect to :{port}" if port else ""
    streams = f"meta l4proto tcp redirect to :{port}" if port else ""
    sent = f"meta l4proto udp redirect to :{datagrams}" if datagrams else ""
    elsewhere = list(IPv4Network(containers).address_exclude(IPv4Network(subnet))) if subnet else []
    others = f"{{ {', '.join(map(str, elsewhere))} }}"
    # Several agents may share a host: each looks after its own containers.
    of_others = f"ip saddr {others} return" if elsewhere else ""
    return f"""
  chain redirected {{
    {asked}
    {streams}
    {sent}
  }}
  chain of_tasks {{
    jump redirected
    reject
  }}
  chain arriving {{
    type nat hook prerouting priority -110;
    fib daddr type local return
    {of_others}
    ip daddr {virtual} goto of_tasks
    {f"ip saddr {subnet} ip daddr {others} goto of_tasks" if elsewhere else ""}
  }}
  chain own {{
    type nat hook output priority -110;
    ip daddr {virtual} jump redirected
  }}
"""


def firewall_problem(ruleset: str, port: int, containers: str) -> str:
    """What a firewall of the host does to tasks that ask for names; empty where nothing speaks against it.

    Nobody can let something in that another table drops. Whether a rule makes an exception can't be told for certain:
    one that names the port, and no other addresses than the containers', is taken for it.
    """
    chains = re.findall(r"hook input [^;]*;\s*policy (\w+)", ruleset)
    if "drop" not in chains or all(_is_named(ruleset, each, containers) for each in (port, port + 1)):
        return ""
    return (
        "a firewall of this node drops what its tasks send to it: let in what they need for names, as "
        f"'ufw allow from {containers} to any port {port}' and the same for {port + 1} do"
    )


def _is_named(ruleset: str, port: int, containers: str) -> bool:
    """As a port, in a set of ports or in a range, by a rule that is for the containers."""
    for line in ruleset.splitlines():
        source = re.search(r"ip saddr (\d+\.\d+\.\d+\.\d+(?:/\d+)?)(?=\s)", line)
        if source is not None and not IPv4Network(containers).subnet_of(IPv4Network(source[1], strict=False)):
            continue
        for found in re.findall(r"dport (\{[^}]*\}|\S+)", line):
            for first, last in re.findall(r"(\d+)(?:-(\d+))?", found):
                if int(first) <= port <= int(last or first):
                    return True
    return False


def is_forwarding_shut(ruleset: str, subnet: str) -> bool:
    """Whether this host takes nothing from containers of its own to others, as far as its rules can be understood.

    Each table has its own say: what the engine's table accepts, a firewall's may still drop.
    """
    tables = re.split(r"^table (?=\w)", ruleset, flags=re.MULTILINE)
    return any(_shuts_forwarding(each, subnet) for each in tables if each.startswith(("ip ", "inet ")))


def _shuts_forwarding(table: str, subnet: str) -> bool:
    chains = dict(re.findall(r"^\tchain (\S+) \{(.*?)^\t\}", table, flags=re.MULTILINE | re.DOTALL))
    met = [name for name, text in chains.items() if re.search(r"hook forward [^;]*;\s*policy drop", text)]
    for name in met:  # it grows by the chains that these lead to
        met += {*re.findall(r"(?:jump|goto) ([\w-]+)", chains[name])} & chains.keys() - {*met}
    forwarding = "".join(chains[name] for name in met)
    if not met or f'"{OWN}' in forwarding:
        return False
    accepted = re.findall(r"ip saddr (\d+\.\d+\.\d+\.\d+(?:/\d+)?) [^\n]*accept", forwarding)
    return not any(IPv4Network(source, strict=False).overlaps(IPv4Network(subnet)) for source in accepted)


def generation() -> bytes:
    """Of all rules of this host: another one after each change, whoever made it (NFT_MSG_GETGEN). Raises `OSError`."""
    body = NETFILTER_HEAD.pack(socket.AF_UNSPEC, 0, 0)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER) as asking:
        asking.setblocking(False)  # the kernel answers before `send` returns
        asking.send(MESSAGE_HEAD.pack(MESSAGE_HEAD.size + len(body), GET_GENERATION, REQUEST, 0, 0) + body)
        said = asking.recv(ANSWER_BYTES_MAX)
    return attributes(said[MESSAGE_HEAD.size + NETFILTER_HEAD.size :]).get(GENERATION_ID, said)


class SetPart(Hashable, Protocol):
    """Of what is in a table's sets: comes and goes as a whole."""

    def elements(self) -> Iterable[tuple[str, str]]:
        """Names of sets, and what is in them; in a map also what it stands for, after a colon."""


NO_PARTS = frozenset[SetPart]()
EXPIRING = re.compile(r"\s*elements = \{[^}]* expires [^}]*\}")
"""What the kernel itself adds."""


class KernelTable:
    """A table of our own, which holds what was programmed last."""

    def __init__(self, nftables: Nftables, family: str, name: str) -> None:
        self._nftables, self._name = nftables, f"{family} {name}"
        self._rules: str | None = None
        """As they were written; None before the first time."""
        self._parts = NO_PARTS
        self._has_parts = False
        """It has, or has had: its elements may be thousands, and are not read back."""
        self._seen = ""
        """How the kernel shows the table when it is right; empty where there is none."""

    def hold(self, rules: str, parts: frozenset[SetPart] = NO_PARTS) -> bool:
        """Chains and sets; where there are none, there is no table. Other `parts` cost what is another in them. There
        is no moment without any. Whether somebody else had changed them.

        Raises `CannotProgram`, and all stays as it was.
        """
        with self._nftables.one_at_a_time:
            is_known = rules == self._rules and (self._has_parts or not parts)
            if is_known and (self._amend(parts) if parts != self._parts else self._is_right()):
                return False
            # `destroy` is not known to older releases.
            commands = [f"add table {self._name}", f"delete table {self._name}"]
            if rules:
                commands += [f"table {self._name} {{\n{rules}\n}}", *self._changes("add", _elements(parts))]
            self._nftables.run("\n".join(commands))
            self._rules, self._parts, self._has_parts = rules, parts, bool(parts)
            self._seen = self._shown()
        return is_known

    def exists(self) -> bool:
        """Whoever has written it."""
        return bool(self._shown())

    def listed(self, set_: str) -> str:
        """One of its sets, as nftables prints it; empty while somebody has removed the table."""
        try:
            return self._nftables.run(f"list set {self._name} {set_}")
        except CannotProgram:
            return ""

    def _is_right(self) -> bool:
        return self._shown() == self._seen and bool(self._seen) == bool(self._rules)

    def _amend(self, parts: frozenset[SetPart]) -> bool:
        """False: the table is not what it was."""
        before, after = _elements(self._parts - parts), _elements(parts - self._parts)
        changes = *self._changes("delete", before - after), *self._changes("add", after - before)
        try:
            self._nftables.run("\n".join(changes))
        except CannotProgram:
            return False
        self._parts = parts
        return True

    def _changes(self, verb: str, changed: Iterable[tuple[str, str]]) -> Iterator[str]:
        found: dict[str, list[str]] = {}
        for name, element in changed:
            found.setdefault(name, []).append(element)
        for name, elements in found.items():
            yield f"{verb} element {self._name} {name} {{ {', '.join(elements)} }}"

    def _shown(self) -> str:
        """Without parts and whatever else comes and goes."""
        try:
            if self._has_parts:
                return self._nftables.outline(self._name)
            return EXPIRING.sub("", self._nftables.run(f"list table {self._name}"))
        except CannotProgram:
            return ""


def _elements(parts: Iterable[SetPart]) -> set[tuple[str, str]]:
    return {each for part in parts for each in part.elements()}
