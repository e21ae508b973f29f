"""The agent's side of links: what it tells its traffic process of the other nodes, and people of the ways. Pure.

Offers are gossiped facts, and subnets are agreed in the log. Keys don't travel: every node derives them from the
cluster's primary key, so a rotation of that key renews them. Decision record 0157.
"""

from base64 import b64encode
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import NamedTuple

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from swarmlet.model.ids import NodeId
from swarmlet.model.objects import NodeStatus
from swarmlet.model.observed import ObservedState
from swarmlet.model.state import ClusterState
from swarmlet.model.subnets import own_subnet
from swarmlet.security.keyring import ClusterKey
from swarmlet.traffic.links.choice import LinkEnd, LinkNode, LinkReport, LinkRoster, trusts

RELAYS = {True: "tls", False: "unencrypted relay", None: "relay"}
"""By whether they are encrypted."""


class WayToPeer(NamedTuple):
    way: str
    mtu: int | None
    why_not_direct: str


def roster_of(
    own: NodeId, range_: str, primary: Callable[[], ClusterKey], state: ClusterState, observed: ObservedState
) -> LinkRoster:
    """`range_`: of all tasks' addresses. A node whose agent restarts stays in it; one that is down does not."""
    key = primary()
    nodes = {
        id_: LinkNode(subnet, _end_of(observed, id_), _key_pair(key, id_)[1])
        for id_, node in state.nodes.items()
        if node.value.status is not NodeStatus.DOWN and (subnet := own_subnet(state, id_, range_))
    }
    return LinkRoster(nodes, _key_pair(key, own)[0], key.derive("link probes"))


def is_encrypted(observed: ObservedState, one: NodeId, other: NodeId) -> bool | None:
    """What tasks of two nodes say to each other, by link or by relay. None where the nodes have not told enough."""
    ends = {other: _end_of(observed, one), one: _end_of(observed, other)}
    for far, end in ends.items():
        if end and far in observed.nodes and not trusts(end.trusted, observed.nodes[far].address.host):
            return True
    return False if all(ends.values()) else None


def way_to(observed: ObservedState, own: NodeId, peer: NodeId, reports: Mapping[NodeId, LinkReport]) -> WayToPeer:
    """`reports`: of this node's traffic process."""
    end = _end_of(observed, own)
    kind, mtu, why = reports.get(peer, LinkReport(why_closed="no link is set up" if end and end.is_direct else ""))
    return WayToPeer(kind or RELAYS[is_encrypted(observed, own, peer)], mtu or None, why)


def _end_of(observed: ObservedState, id_: NodeId) -> LinkEnd | None:
    node = observed.nodes.get(id_)
    if node is None or node.facts is None or node.facts.link is None:
        return None
    return LinkEnd(*node.address, node.facts.link.is_direct, node.facts.link.unencrypted_networks)


@lru_cache(maxsize=4096)
def _key_pair(key: ClusterKey, node: NodeId) -> tuple[str, str]:
    """Private and public, as WireGuard writes them."""
    private = key.derive(f"wireguard of {node}")
    public = X25519PrivateKey.from_private_bytes(private).public_key().public_bytes_raw()
    return b64encode(private).decode(), b64encode(public).decode()
