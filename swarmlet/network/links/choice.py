"""Which ways two nodes may use between their task subnets. Pure, and without the model's libraries.

Rules:
- Both nodes have `proxy.direct`, or there is no link.
- Packets go in clear only where each node trusts the other's address: by a route on one layer 2, else by VXLAN.
  All other pairs get WireGuard.
- Unknown is not absent: a peer of which the agent has not heard yet keeps its last offer.

Decision record 0157.
"""

from collections.abc import Iterable, Mapping
from enum import StrEnum
from functools import lru_cache
from ipaddress import ip_address, ip_network
from typing import Any, NamedTuple

from swarmlet.model.ids import NodeId


class LinkKind(StrEnum):
    ROUTE = "route"
    VXLAN = "vxlan"
    WIREGUARD = "wireguard"


class LinkEnd(NamedTuple):
    """Where a node is, and what it offers."""

    host: str
    agent_port: int
    is_direct: bool
    trusted: tuple[str, ...]

    @property
    def vxlan_port(self) -> int:
        return self.agent_port + 1

    @property
    def wireguard_port(self) -> int:
        return self.agent_port - 1


class LinkNode(NamedTuple):
    subnet: str
    end: LinkEnd | None
    """None: not heard of yet."""
    public_key: str


class LinkRoster(NamedTuple):
    """What an agent tells its traffic process."""

    nodes: dict[NodeId, LinkNode]
    """All that have a subnet and are not down, this one among them."""
    private_key: str = ""
    probe_keys: Mapping[str, bytes] = {}
    """One for each peer, by the address of its probes."""

    @classmethod
    def of(cls, plain: tuple[Any, ...]) -> "LinkRoster":
        nodes, private_key, probe_keys = plain
        found = {id_: LinkNode(subnet, end and LinkEnd(*end), key) for id_, (subnet, end, key) in nodes.items()}
        return cls(found, private_key, probe_keys)

    def followed_by(self, told: "LinkRoster", is_certain: bool) -> "LinkRoster":
        """An agent that is not certain may be reading yesterday's log: only the offers that it has heard count."""
        ends = {id_: node.end for each in (self, told) for id_, node in each.nodes.items() if node.end}
        roster = told if is_certain else self
        return roster._replace(nodes={id_: node._replace(end=ends.get(id_)) for id_, node in roster.nodes.items()})


class LinkReport(NamedTuple):
    """What a traffic process says of one peer."""

    kind: str = ""
    """Empty where no link is open."""
    mtu: int = 0
    why_closed: str = ""


@lru_cache(maxsize=4096)
def trusts(networks: tuple[str, ...], host: str) -> bool:
    return any(ip_address(host) in ip_network(each) for each in networks)


def is_clear(own: LinkEnd, peer: LinkEnd) -> bool:
    return trusts(own.trusted, peer.host) and trusts(peer.trusted, own.host)


def why_no_link(own: LinkEnd, peer: LinkEnd) -> str:
    """Empty where the two may try one."""
    if not (own.is_direct and peer.is_direct):
        return f"proxy.direct is off {'there' if own.is_direct else 'here'}"
    if ":" in own.host + peer.host:
        return "links need IPv4 between the hosts"
    if own.host == peer.host or peer.host.startswith("127."):
        return "both nodes are on one host"
    return ""


def kinds_between(own: LinkEnd, peer: LinkEnd, *, is_neighbour: bool) -> tuple[LinkKind, ...]:
    """The best one first."""
    if why_no_link(own, peer):
        return ()
    if not is_clear(own, peer):
        return (LinkKind.WIREGUARD,)
    return (LinkKind.ROUTE, LinkKind.VXLAN) if is_neighbour else (LinkKind.VXLAN,)


def why_silent(kinds: Iterable[LinkKind], peer: LinkEnd) -> str:
    needs = {
        LinkKind.ROUTE: "route",
        LinkKind.VXLAN: f"vxlan (UDP {peer.vxlan_port})",
        LinkKind.WIREGUARD: f"wireguard (UDP {peer.wireguard_port})",
    }
    return f"no probe passes by {' or '.join(needs[each] for each in kinds)}"
