"""Probes of this host's IPv6 support. None of them sends a packet."""

import socket
from ipaddress import IPv6Address
from pathlib import Path

IPV6_SETTINGS = Path("/proc/sys/net/ipv6/conf")
"""The calling thread's settings, by interface. Absent if the kernel has no IPv6."""
OUTSIDE = ("2001:db8::1", 9)
"""A documentation address (RFC 3849), which only a default route covers."""
ADDRESSES = Path("/proc/net/if_inet6")
"""One line per address: the address in hex, interface index, prefix length, scope, flags and interface name."""
GLOBAL_SCOPE = "00"
IFA_F_TEMPORARY = 0x01


def list_ipv6_addresses() -> list[str]:
    """Return this host's IPv6 addresses, public ones first, except link-local and temporary ones. Blocks."""
    rows = map(str.split, ADDRESSES.read_text().splitlines()) if ADDRESSES.exists() else ()
    stable_addresses = set()
    for hex_address, _, _, scope, flags, _ in rows:
        if scope == GLOBAL_SCOPE and not int(flags, 16) & IFA_F_TEMPORARY:
            stable_addresses.add(IPv6Address(bytes.fromhex(hex_address)))
    # In numeric order, public addresses (2000::/3) come before unique local ones (fc00::/7).
    return [str(address) for address in sorted(stable_addresses)]


def find_ipv6_source() -> str:
    """Return the address that this host uses with its default IPv6 route, or "" if it has only a link-local one."""
    try:
        with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as probe:
            # Connecting a UDP socket sends nothing, but makes the kernel choose a route and a source address.
            probe.connect(OUTSIDE)
            source: str = probe.getsockname()[0]
    except OSError:
        return ""
    return "" if source.startswith(("fe80:", "::")) else source


def has_ipv6_route() -> bool:
    """Return whether this host can send to the IPv6 Internet."""
    return bool(find_ipv6_source())
