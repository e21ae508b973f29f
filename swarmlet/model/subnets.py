"""Lookup of a node's container subnet within the cluster's address range."""

from functools import lru_cache
from ipaddress import IPv4Address, IPv4Network

from swarmlet.model.ids import NodeId
from swarmlet.model.state import ClusterState


@lru_cache(maxsize=10_000)
def is_in_cidr(address: str, range_: str) -> bool:
    """Return whether an IPv4 address is in a CIDR range."""
    return IPv4Address(address) in IPv4Network(range_)


def get_node_subnet(state: ClusterState, node: NodeId, range_: str) -> str:
    """Return a node's container subnet, such as 10.210.7.0/24, or an empty string if it has none within `range_`."""
    subnet = state.subnet_of(node)
    return f"{subnet}/24" if subnet and range_ and is_in_cidr(subnet, range_) else ""
