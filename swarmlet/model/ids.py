"""Names of things and where they answer, as types: an id of one kind cannot be handed over for another.

A node id is made at a node's first start and kept in its data directory; it is never an address and never
the node's name. A service's id is its stack's name and its own, joined by the first dot in it, since a stack's name has
none.
"""

import re
from functools import lru_cache
from ipaddress import ip_address
from random import Random
from typing import NamedTuple, NewType

NodeId = NewType("NodeId", str)
NO_NODE = NodeId("")
TaskId = NewType("TaskId", str)
StackName = NewType("StackName", str)
ServiceId = NewType("ServiceId", str)
RevisionHash = NewType("RevisionHash", str)
"""Names one immutable version of a service's task template (a prefix of its content's SHA-256)."""

API_PORT, PEER_PORT = 8420, 8421
"""Unless a node's configuration names others."""

NAME_PATTERN = r"^[a-z0-9]([a-z0-9_-]{0,61}[a-z0-9])?$"
"""What a stack or a node may be called: a DNS label, with `_` allowed as Compose does."""
SERVICE_NAME_PATTERN = r"^[A-Za-z0-9_][A-Za-z0-9._-]{0,62}$"
"""As Compose has it, but for names that begin with a dot or a dash, or are longer than a DNS label."""


def service_id(stack: StackName, service_name: str) -> ServiceId:
    return ServiceId(f"{stack}.{service_name}")


def new_node_id(rng: Random) -> NodeId:
    """A fresh node id: 16 hexadecimal digits (64 bits). Shells pass `random.SystemRandom()`."""
    return NodeId(f"{rng.getrandbits(64):016x}")


@lru_cache(maxsize=4096)
def is_ip_address(host: str) -> bool:
    """`ipaddress` alone takes any text as the zone of an IPv6 address; here it has to be an interface's name."""
    try:
        ip_address(host)
    except ValueError:
        return False
    zone = host.partition("%")[2]
    # For two dots in a row a connect raises `UnicodeError`, where everybody expects `OSError`.
    return ".." not in zone and re.fullmatch(r"[A-Za-z0-9_.-]{0,15}", zone) is not None


class Address(NamedTuple):
    """An IP address (never a host name) and a port."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"
