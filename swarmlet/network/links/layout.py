"""What a host's kernel needs for its links: routes, and a table of nftables. Pure.

Two things keep tasks' packets off the default route, each where the other one was removed: an `unreachable` route for
the whole range, and a rule that lets them leave by their link's interface alone.

Rules of the table:
- A packet from another node's subnet comes in by that link's interface, and is for a task here, not for the host.
- A task's call leaves by a link only where the kernel path has admitted it.
- VXLAN has no authentication. Its port is for agreed peers alone, and no task may send there: masquerading would give
  the task its host's address.
- Probes are neither redirected to the traffic process nor masqueraded.
- TCP's MSS is clamped to the link's MTU. For datagrams the route has that MTU, so the sender's own host tells it.
"""

from collections.abc import Container, Hashable, Iterable, Iterator
from typing import NamedTuple

from swarmlet.network.host.conntrack import KERNEL_PATH
from swarmlet.network.host.host_networks import OWN
from swarmlet.network.links.choice import LinkEnd, LinkKind
from swarmlet.network.links.packets import TOS, probe_address
from swarmlet.network.links.probing import LinkPath

TCP_HEADS_BYTES = 40
SIDES = "saddr", "daddr"


class LinkDevices(NamedTuple):
    """Their names."""

    probes: str
    vxlan: str
    wireguard: str

    @classmethod
    def of(cls, agent_port: int) -> "LinkDevices":
        """That for probes is named like the tasks' bridge, so that a firewall's rules for `sw-*` judge both."""
        return cls(f"{OWN}probe{agent_port}", f"swvx{agent_port}", f"swwg{agent_port}")


class PlannedLink(NamedTuple):
    subnet: str
    end: LinkEnd
    public_key: str
    interfaces: dict[LinkKind, str]
    """Of all kinds that the pair may use. Packets may arrive by each: the two ends don't change at the same moment."""
    path: LinkPath


class LinkLayout(NamedTuple):
    containers: str
    """The range of all tasks' addresses."""
    subnet: str
    end: LinkEnd
    private_key: str
    links: tuple[PlannedLink, ...]

    @property
    def devices(self) -> LinkDevices:
        return LinkDevices.of(self.end.agent_port)

    def by(self, kind: LinkKind) -> list[PlannedLink]:
        return [link for link in self.links if kind in link.interfaces]


def mac_of(subnet: str) -> str:
    """Of a node's VXLAN device. It is given at creation, or udev would choose another (flannel-io/flannel#1155)."""
    return "0a:76:" + ":".join(f"{int(part):02x}" for part in probe_address(subnet).split("."))


def link_routes(layout: LinkLayout, without: Container[LinkKind]) -> Iterator[tuple[str, int, str]]:
    """Destination, type of service, and the route in the words of ip-route(8)."""
    own = probe_address(layout.subnet)
    yield layout.containers, 0, f"unreachable {layout.containers}"
    yield own, 0, f"{own} dev {layout.devices.probes}"
    for link in layout.links:
        far = probe_address(link.subnet)
        gateways = {LinkKind.ROUTE: f"via {link.end.host}", LinkKind.VXLAN: f"via {far} onlink"}
        for kind, interface in link.interfaces.items():
            if kind in without:
                continue
            hop = f"dev {interface} {gateways.get(kind, '')}"
            yield far, TOS[kind], f"{far} tos {TOS[kind]:#04x} {hop}"
            if kind is link.path.kind:
                yield link.subnet, 0, f"{link.subnet} {hop} mtu {link.path.mtu}"


def link_rules(layout: LinkLayout) -> str:
    containers, subnet, end, _, links = layout
    own, devices = probe_address(subnet), layout.devices
    interfaces = _sets((interface, link.subnet) for link in links for interface in link.interfaces.values())
    sizes = _sets((link.path.mtu - TCP_HEADS_BYTES, link.subnet) for link in links)
    vxlan_hosts = _sets((link.end.vxlan_port, link.end.host) for link in layout.by(LinkKind.VXLAN))
    is_foreign = f'iifname != "lo" ip saddr {containers} ip saddr != {subnet} ip daddr {subnet}'
    probes = f'iifname "{devices.probes}"', f"{is_foreign} ip daddr {own}"
    of_tasks = f"ip saddr {subnet} ip saddr != {own}"
    chains = {
        "arriving { type filter hook prerouting priority -300": [
            f'iifname "{OWN}*" ip saddr {subnet} accept',
            *(f'iifname "{name}" ip saddr {peers} ip daddr {subnet} accept' for name, peers in interfaces),
            f'iifname {{ "{devices.vxlan}", "{devices.wireguard}" }} drop',
            f"{is_foreign} drop",
        ],
        "probes { type nat hook prerouting priority -112": [f"{each} dnat to ip daddr" for each in probes],
        "leaving { type nat hook postrouting priority 88": [f"ip saddr {own} snat to ip saddr"],
        "entering { type filter hook input priority -5": [
            f"{is_foreign} ct state new drop",
            *(
                f'udp dport {end.vxlan_port} ip saddr {hosts} ip daddr {end.host} iifname != "{OWN}*" accept'
                for _, hosts in vxlan_hosts
            ),
            f"udp dport {end.vxlan_port} drop",
        ],
        "passing { type filter hook forward priority -5": [
            f"ip saddr {subnet} ip daddr {subnet} accept",
            *(f"udp dport {port} ip daddr {hosts} drop" for port, hosts in vxlan_hosts),
            *(
                f"tcp flags & syn == syn ip {side} {peers} tcp option maxseg size set {size}"
                for size, peers in sizes
                for side in SIDES
            ),
            f"{of_tasks} ip daddr {containers} ct direction original ct mark != {KERNEL_PATH:#x} drop",
            *(f'oifname "{name}" ip saddr {subnet} ip daddr {peers} accept' for name, peers in interfaces),
            *(f"ip daddr {peers} drop" for _, peers in interfaces),
            f"ip saddr {subnet} ip daddr {containers} drop",
        ],
    }
    return "\n".join(line for head, rules in chains.items() for line in (f"chain {head};", *rules, "}"))


def _sets(pairs: Iterable[tuple[Hashable, str]]) -> list[tuple[Hashable, str]]:
    """Each key once, with the set of its addresses."""
    found: dict[Hashable, set[str]] = {}
    for key, address in pairs:
        found.setdefault(key, set()).add(address)
    return [(key, f"{{ {', '.join(sorted(addresses))} }}") for key, addresses in found.items()]
