"""The addresses of this host at which other hosts may reach it."""

import array
import fcntl
import socket
import struct
from contextlib import suppress
from ipaddress import ip_address

from swarmlet._util.ipv6 import find_ipv6_source
from swarmlet.model.task_addresses import TASK_BRIDGE_PREFIX

SIOCGIFCONF = 0x8912
IFCONF = struct.Struct("iP")
IFREQ = struct.Struct("16s4x4s16x")
"""An interface's name and IPv4 address, on a 64-bit system. See netdevice(7)."""
INTERFACES_MAX = 256
INTERNAL_PREFIXES = (TASK_BRIDGE_PREFIX, "podman", "cni", "docker", "br-", "virbr", "lxcbr", "lxdbr")
"""Bridges for this host's own containers and virtual machines."""


def list_own_addresses(*, with_ipv6: bool) -> list[str]:
    """Return the IPv4 addresses of the host's outside interfaces, and the IPv6 address of its default route."""
    addresses = []
    buffer = array.array("B", bytes(IFREQ.size * INTERFACES_MAX))
    with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as kernel:
        buffer_address, _ = buffer.buffer_info()
        request = IFCONF.pack(len(buffer), buffer_address)
        size_bytes, _ = IFCONF.unpack(fcntl.ioctl(kernel, SIOCGIFCONF, request))
        for name, packed in IFREQ.iter_unpack(buffer[:size_bytes]):
            if not name.decode(errors="replace").startswith(INTERNAL_PREFIXES):
                addresses.append(ip_address(packed))
    if with_ipv6 and (source := find_ipv6_source()):
        addresses.append(ip_address(source))
    return [str(address) for address in addresses if not (address.is_loopback or address.is_link_local)]
