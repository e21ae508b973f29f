"""Which networks this host is on, by its routes (/proc/net/route)."""

import fcntl
import socket
import struct
from collections.abc import Iterator
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path

CATCH_ALL_BITS = 8
ROUTES = Path("/proc/net/route")
BRIDGES_FILTERED = Path("/proc/sys/net/bridge/bridge-nf-call-iptables")
OWN = "sw-"
"""What the names of tasks' bridges begin with (`runtime.podman.networks`)."""
SIOCGIFHWADDR, IFREQ, LINK_ADDRESS = 0x8927, struct.Struct("16s24x"), slice(18, 24)
"""See netdevice(7)."""
LINK_METRICS = range(537_900_000, 537_900_000 + (1 << 16))
"""Of the routes to other nodes' tasks (`links`), by the agent's port. They are none of the host's own."""


def network_within(virtual: str, routes: str) -> str:
    """The first one that overlaps the range; empty where none is.

    A route to all of 10.0.0.0/8, or a wider one, says of no address that it is in use.
    """
    used = (found for link, found in _networks(routes) if found.prefixlen > CATCH_ALL_BITS and link[:3] != OWN)
    return str(next((each for each in used if each.overlaps(IPv4Network(virtual))), ""))


def network_of(address: str, routes: str) -> IPv4Network | None:
    """The one that an address is on; None where no route but the default one leads to it."""
    found = [each for _, each in _networks(routes) if each.prefixlen and IPv4Address(address) in each]
    return max(found, key=lambda each: each.prefixlen, default=None)


def are_bridges_filtered() -> bool:
    """Whether the host's rules for IPv4 see bridged packets, too (br_netfilter). Raises `OSError`."""
    return BRIDGES_FILTERED.exists() and BRIDGES_FILTERED.read_text().strip() == "1"


def link_address_on(subnet: str) -> str:
    """This host's own (MAC); empty while it has no link there. Blocks, and raises `OSError`."""
    link = _link_to(subnet, ROUTES.read_text())
    if not link:
        return ""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as kernel:
        return fcntl.ioctl(kernel, SIOCGIFHWADDR, IFREQ.pack(link.encode()))[LINK_ADDRESS].hex(":")


@lru_cache(maxsize=1)
def _link_to(subnet: str, routes: str) -> str:
    return next((link for link, found in _networks(routes) if str(found) == subnet), "")


def has_links(agent_port: int, routes: str) -> bool:
    """Whether a traffic process of that agent has left routes."""
    return f"\t{LINK_METRICS[agent_port]}\t" in routes


def _networks(routes: str) -> Iterator[tuple[str, IPv4Network]]:
    """With the names of the links."""
    for line in routes.splitlines()[1:]:
        link, destination, _, _, _, _, metric, mask, *_ = line.split()
        if int(metric) not in LINK_METRICS:
            yield link, IPv4Network((_address(destination), _address(mask)))


def _address(word: str) -> str:
    """As the kernel writes it there: the bytes the other way round."""
    return str(IPv4Address(int.from_bytes(bytes.fromhex(word), "little")))
