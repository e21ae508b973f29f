"""A network's `ipam`, and the fixed addresses of its services (`ipv4_address`).

A fixed address is a further virtual address of its service, known to the tasks of that network. It lies in one of the
network's subnets, where the file declares any, and no two services of a network have the same. Decision record 0161.
"""

from collections.abc import Collection
from ipaddress import IPv4Address, IPv4Network, ip_address, ip_network

from swarmlet.errors import shown
from swarmlet.workloads.compose.keys import Fields, items, key, warned
from swarmlet.workloads.compose.marks import Node
from swarmlet.workloads.compose.reading import StackReading, refused
from swarmlet.workloads.compose.scalars import address, string

_NODES_CHOOSE = "no effect, each node gives its tasks addresses of its own"
_EXAMPLE = "172.20.0.2"


def _subnet(node: Node, reading: StackReading) -> IPv4Network | None:
    written = string(node)
    try:
        found = ip_network(written, strict=False)
    except ValueError:
        raise refused(node, f"{shown(written)} is no subnet, write one like 172.20.0.0/24") from None
    if not isinstance(found, IPv4Network):
        reading.warn(node, "has no effect, tasks speak IPv4 to each other")
        return None
    remedy = "a program that trusts callers by this subnet has to trust proxy.task_addresses (10.210.0.0/16)"
    reading.warn(node, f"services are called at their fixed addresses in it, but call from others: {remedy}")
    return found


class IpamPool(Fields):
    subnet = key(_subnet, None)
    ip_range = warned(f"has {_NODES_CHOOSE}")
    gateway = warned("has no effect, a task reaches its node by 'host-gateway' in extra_hosts")
    aux_addresses = warned(f"have {_NODES_CHOOSE}")


class Ipam(Fields):
    driver = warned(f"has {_NODES_CHOOSE}")
    config = items(IpamPool, nullable=True)
    options = warned(f"have {_NODES_CHOOSE}")

    @property
    def subnets(self) -> list[IPv4Network]:
        return [pool.subnet for pool in self.config if pool.subnet is not None]


def fixed_address(node: Node) -> str:
    found = ip_address(address(node, string(node), _EXAMPLE))
    if found.version != 4 or found.is_loopback or found.is_multicast or found.is_unspecified or found.is_reserved:
        raise refused(node, f"{found} is no IPv4 address that a service can have, write one like {_EXAMPLE}")
    return str(found)


def why_outside(fixed: str, subnets: Collection[IPv4Network]) -> str:
    """Empty where the address fits its network."""
    if not subnets or any(IPv4Address(fixed) in each for each in subnets):
        return ""
    return f"{fixed} is outside of the network's ipam, write an address of {' or '.join(map(str, subnets))}"
