"""Which containers of one host may talk to each other directly: those whose services share a network. Pure.

Containers of a host have addresses on a bridge, where packets can pass between them without meeting the host's own
rules. So these are rules of the bridge, and of the way through the host (`answers_home` sends most packets there). In
the node's subnet, which is the tasks' alone, a container that is not known (yet) reaches nobody and is reached by
nobody. Names and published ports lead through the host itself, and are not concerned.

Whoever is in internal networks alone gets no further than to other tasks, and to its host only where that leads to
them. Its container's link tells what it is, so that this holds before anybody knows whose task is there.

A service that names its callers takes new connections from these alone. A bridge knows no connections of datagrams: one
is an answer where it goes the way back of a question that has just been let through.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from ipaddress import IPv4Address, IPv4Network

from swarmlet.model.ids import ServiceId
from swarmlet.network.host.conntrack import KERNEL_PATH
from swarmlet.network.protocol.callers import is_one
from swarmlet.network.protocol.directory import Directory, NamedService
from swarmlet.network.protocol.table import AllowedCaller

SHUT_IN_LINKS = "0a:73"
"""What the links' own addresses (MAC) begin with of containers that are made for internal networks alone."""
PROBES = "ip saddr & 0.0.0.255 == 0.0.0.0"
"""Links are probed between the first addresses of two subnets, which no task has (`links.packets`)."""
ASKED = """\
set asked {
type ipv4_addr . inet_service . ipv4_addr . inet_service;
flags dynamic,timeout;
timeout 30s;
size 65535;
}"""
"""The ways on which answers are expected, for as long as the kernel expects them elsewhere."""


def fences(
    subnet: str,
    others: Iterable[IPv4Network],
    tasks: Mapping[str, NamedService],
    callers: Mapping[ServiceId, tuple[AllowedCaller, ...]],
    *,
    ranges: Collection[str] = (),
    is_bridged: bool,
) -> str:
    """For a table of nftables, of the bridge family or of that of IPv4. At least one network is given.

    `subnet`: the tasks' own network; `others`: where they are among other containers. `tasks`: by their addresses.
    `callers`: of the services that name them. `ranges`: of addresses that lead to tasks by way of this host.
    """
    members: dict[str, list[str]] = {}
    for address, service in sorted(tasks.items()):
        for network in service.networks:
            members.setdefault(network, []).append(address)
    together = [found for _, found in sorted(members.items()) if len(found) > 1]
    here = any_of([*([subnet] if subnet else []), *map(str, sorted(others))])
    choosy = sorted(address for address, service in tasks.items() if service.id in callers)
    return "\n".join(
        [
            named_set("tasks", "ipv4_addr", sorted(tasks)),
            *(named_set(f"network{number}", "ipv4_addr", found) for number, found in enumerate(together)),
            *(_on_bridge(here, choosy) if is_bridged else _on_host(here, tasks, ranges)),
            *(line for id_, named in sorted(callers.items()) for line in _narrowed(id_, named, tasks)),
            *(f"ip saddr @network{number} ip daddr @network{number} goto let_in" for number in range(len(together))),
            *([f"{PROBES} ip daddr {subnet.partition('/')[0]} accept"] if subnet else []),
            *([f"ip saddr {subnet} drop", f"ip daddr {subnet} drop"] if subnet else []),
            "ip saddr @tasks drop",
            "ip daddr @tasks drop",
            "}",
        ]
    )


def _on_bridge(here: str, choosy: Collection[str]) -> Iterator[str]:
    """How the chain begins. `choosy`: tasks whose services name their callers, and so let no answer in otherwise."""
    yield ASKED
    yield "chain let_in {"
    if choosy:
        way_back = "ip daddr . udp dport . ip saddr . udp sport"
        yield f"ip protocol udp ip saddr {any_of(choosy)} update @asked {{ {way_back} }}"
    yield "accept\n}"
    yield "chain passing {\ntype filter hook forward priority -200;"
    yield f"ip saddr != {here} accept"
    yield f"ip daddr != {here} accept"
    yield "ip saddr . udp sport . ip daddr . udp dport @asked accept"


def _on_host(here: str, tasks: Mapping[str, NamedService], ranges: Collection[str]) -> Iterator[str]:
    """Likewise."""
    shut_in = sorted(address for address, service in tasks.items() if service.isolated)
    yield "chain shut_in {"
    if shut_in:
        yield f"ip saddr {any_of(shut_in)} drop"
    links = f"{SHUT_IN_LINKS}:00:00:00:00-{SHUT_IN_LINKS}:ff:ff:ff:ff"
    # Of this host's containers alone: a neighbour's or the router's link may begin like that by chance.
    yield f"ether saddr {links} ip saddr {here} ip saddr != @tasks drop\n}}"
    yield "chain entering {\ntype filter hook input priority -200;"
    yield "ct state established,related accept"
    if ranges:
        yield f"ct status dnat ct original ip daddr {any_of(ranges)} accept"
    yield "jump shut_in\n}"
    yield "chain let_in { accept; }"
    yield "chain passing {\ntype filter hook forward priority -200;"
    yield f"ct mark {KERNEL_PATH:#x} accept"
    # Each packet of a calling task is judged: a flow must not outlast its permission, or reach an address's next owner.
    yield "ct direction reply accept"
    yield "ct state related accept"
    yield f"ip saddr != {here} ct state established accept"
    yield f"ip daddr != {here} jump shut_in"
    yield f"ip daddr != {here} accept"


def _narrowed(id_: ServiceId, callers: Iterable[AllowedCaller], tasks: Mapping[str, NamedService]) -> Iterator[str]:
    """Of a service that names its callers."""
    called = {address: service for address, service in tasks.items() if service.id == id_}
    if not called:
        return
    to = f"ip daddr {any_of(sorted(called))}"
    service = next(iter(called.values()))
    for caller in callers:
        known = sorted(
            address
            for address, client in tasks.items()
            if Directory.may_reach(client, service) and is_one(caller, IPv4Address(address), client)
        )
        if known:
            ports = f"th dport {any_of(map(str, caller.ports))}" if caller.ports else ""
            yield f"{to} ip saddr {any_of(known)} {ports} goto let_in"
    yield f"{to} tcp flags & (syn | ack) == syn drop"
    yield f"{to} ip protocol != tcp drop"


def named_set(name: str, kind: str, elements: Collection[str]) -> str:
    """Its declaration in a table of nftables. `kind`: the type of its elements."""
    listed = f"elements = {any_of(elements)}" if elements else ""
    return f"set {name} {{\ntype {kind};\n{listed}\n}}"


def any_of(elements: Iterable[str]) -> str:
    """An anonymous set of nftables."""
    return f"{{ {', '.join(elements)} }}"
