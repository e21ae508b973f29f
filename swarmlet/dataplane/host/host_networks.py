"""The host's attached networks, read from its routing table (/proc/net/route)."""

import fcntl
import socket
import struct
from collections.abc import Iterator
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path

from swarmlet.model.task_addresses import TASK_BRIDGE_PREFIX

CATCH_ALL_BITS = 8
ROUTES = Path("/proc/net/route")
BRIDGES_FILTERED = Path("/proc/sys/net/bridge/bridge-nf-call-iptables")
SIOCGIFHWADDR = 0x8927
"""The ioctl that reads an interface's MAC address; see netdevice(7)."""
IFREQ = struct.Struct("16s24x")
"""A `struct ifreq`: the interface's name, and space for the result."""
LINK_ADDRESS = slice(18, 24)
"""The position of the MAC address in the returned `struct ifreq`."""


def find_overlapping_network(service_ip_range: str, routes: str) -> str:
    """Return the first host network that overlaps the service IP range, or "". `routes` is /proc/net/route's text.

    Routes of /8 or wider are ignored, since they do not show that an address is in use.
    """
    for interface, network in _networks(routes):
        is_own_bridge = interface.startswith(TASK_BRIDGE_PREFIX)
        is_in_use = network.prefixlen > CATCH_ALL_BITS and not is_own_bridge
        if is_in_use and network.overlaps(IPv4Network(service_ip_range)):
            return str(network)
    return ""


def find_host_network(address: str, routes: str) -> IPv4Network | None:
    """Return the most specific routed network that contains an address, ignoring the default route."""
    matching = [network for _, network in _networks(routes) if network.prefixlen and IPv4Address(address) in network]
    return max(matching, key=lambda network: network.prefixlen, default=None)


def are_bridges_filtered() -> bool:
    """Return whether the host's IPv4 rules also see bridged packets (br_netfilter). Raises `OSError`."""
    return BRIDGES_FILTERED.exists() and BRIDGES_FILTERED.read_text().strip() == "1"


def read_mac_address(subnet: str) -> str:
    """Return the MAC address of the host's interface on a subnet, or "". Blocks, and raises `OSError`."""
    interface = _interface_for_subnet(subnet, ROUTES.read_text())
    if not interface:
        return ""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as kernel:
        return fcntl.ioctl(kernel, SIOCGIFHWADDR, IFREQ.pack(interface.encode()))[LINK_ADDRESS].hex(":")


@lru_cache(maxsize=1)
def _interface_for_subnet(subnet: str, routes: str) -> str:
    return next((interface for interface, network in _networks(routes) if str(network) == subnet), "")


def _networks(routes: str) -> Iterator[tuple[str, IPv4Network]]:
    """Yield (interface name, network) for each of the host's routes."""
    for line in routes.splitlines()[1:]:
        interface, destination, _, _, _, _, _, mask, *_ = line.split()
        yield interface, IPv4Network((_address(destination), _address(mask)))


def _address(text: str) -> str:
    """Decode an IPv4 address from the kernel's little-endian hex format."""
    return str(IPv4Address(int.from_bytes(bytes.fromhex(text), "little")))
