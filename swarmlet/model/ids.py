"""Distinct types for IDs, names and network addresses.

A node ID is generated at first start and kept in the data directory; it is independent of the node's name and address.
A service ID is `STACK.SERVICE`. Stack names contain no dots, so the first dot is the separator.
"""

import re
from functools import lru_cache
from ipaddress import ip_address, ip_network
from random import Random
from typing import NamedTuple, NewType

NodeId = NewType("NodeId", str)
NO_NODE = NodeId("")
TaskId = NewType("TaskId", str)
StackName = NewType("StackName", str)
ServiceId = NewType("ServiceId", str)
VolumeId = NewType("VolumeId", str)
RevisionHash = NewType("RevisionHash", str)
"""Names one immutable version of a service's task template (a prefix of its content's SHA-256)."""


# Default ports.
API_PORT = 8420
PEER_PORT = 8421

HIDDEN_PATH = "/(hidden)"
"""Stands for the path of a URL that may be a credential."""

PRIVATE_NETWORKS = (
    "10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "127.0.0.0/8", "169.254.0.0/16",
    "fc00::/7", "fe80::/10", "::1/128",
)  # fmt: skip

NAME_PATTERN = r"^[a-z0-9]([a-z0-9_-]{0,61}[a-z0-9])?$"
"""Valid stack and node names: a DNS label, with `_` allowed as in Compose."""
NAME_CHARACTERS_MAX = 63
SERVICE_NAME_PATTERN = r"^[A-Za-z0-9_][A-Za-z0-9._-]{0,62}$"
"""Compose service names, except those that start with a dot or dash or are longer than a DNS label."""
METADATA_NETWORKS = (
    "169.254.0.0/16", "100.100.100.200/32", "168.63.129.16/32", "192.0.0.192/32",
    "fd00:ec2::/64", "fd20:ce::254/128", "fd00:c1::a9fe:a9fe/128", "fd00:a9fe:a9fe::1/128", "fd00:42::42/128",
)  # fmt: skip
"""Where clouds serve instance metadata and credentials.

In IPv4: link-local, Alibaba, Azure and Oracle. In IPv6: AWS, Google, Oracle, Akamai and Scaleway.
"""
_PARSED_PRIVATE_NETWORKS = tuple(map(ip_network, PRIVATE_NETWORKS))
_PARSED_METADATA_NETWORKS = tuple(map(ip_network, METADATA_NETWORKS))


def is_metadata_address(host: str) -> bool:
    """Return whether a string is an IP address in `METADATA_NETWORKS`."""
    address = ip_address(host) if is_ip_address(host) else None
    return address is not None and any(address in network for network in _PARSED_METADATA_NETWORKS)


def is_private_address(host: str) -> bool:
    """Return whether an IP address is in `PRIVATE_NETWORKS`, and so means nothing in other networks."""
    address = ip_address(host)
    return any(address in network for network in _PARSED_PRIVATE_NETWORKS)


def describe_peer_ports(port: int = PEER_PORT) -> str:
    """Name all ports that other nodes connect to, given the port of a node's address."""
    return f"TCP {port}, TCP {port + 1} and UDP {port}"


def service_id(stack: StackName, service_name: str) -> ServiceId:
    """Build the `STACK.SERVICE` ID of a service."""
    return ServiceId(f"{stack}.{service_name}")


def new_node_id(rng: Random) -> NodeId:
    """Generate a node ID of 16 hexadecimal digits. Production code passes `random.SystemRandom()`."""
    return NodeId(f"{rng.getrandbits(64):016x}")


@lru_cache(maxsize=4096)
def stack_of(service: ServiceId) -> StackName:
    """Return the stack that a service belongs to."""
    return StackName(service.partition(".")[0])


def is_ip_address(host: str) -> bool:
    """Return whether a string is an IP address.

    Unlike `ipaddress`, this requires an IPv6 zone to be a valid interface name.
    """
    try:
        ip_address(host)
    except ValueError:
        return False
    zone = host.partition("%")[2]
    # With two consecutive dots, connect() raises `UnicodeError` instead of the `OSError` that callers expect.
    return ".." not in zone and re.fullmatch(r"[A-Za-z0-9_.-]{0,15}", zone) is not None


class Address(NamedTuple):
    """An IP address (never a host name) and a port."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


NO_ADDRESS = Address("", 0)
"""A placeholder for the address of a node to which no connection can be made."""


def is_peer_address(address: Address) -> bool:
    """Return whether an address that another node reports is a valid IP address and peer port.

    Port 65535 is invalid, because the data plane listens on the next higher port.
    """
    return is_ip_address(address.host) and 0 < address.port < 65_535
