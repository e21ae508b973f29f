"""This host's network interfaces: reads and changes their addresses, and announces one to the neighbours.

A floating address is a /32 or /128 and deprecated, so the kernel does not choose it as a source (RFC 6724, rule 3). It
skips duplicate address detection, which takes a second and can disable it for good (kube-vip/kube-vip#523).

All functions block for a moment and raise `OSError`. Call them in a thread, because pyroute2 runs its own event loop.
They import it themselves, since most agents never need its 8 MiB.
Sources: rtnetlink(7), RFC 5227 §2.3 (gratuitous ARP), RFC 4861 §7.2.6 (unsolicited neighbor advertisement).
"""

import os
import socket
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import TYPE_CHECKING

from msgspec import Struct

if TYPE_CHECKING:
    from pyroute2 import IPRoute

FAMILIES = {4: socket.AF_INET, 6: socket.AF_INET6}
ETH_P_IP = 0x800
ETH_P_ARP = 0x806
ARPHRD_ETHER = 1
ARPOP_REQUEST = 1
NEIGHBOR_ADVERT = 136
NDP_OVERRIDE_FLAG = 0x20
NDP_TARGET_LINK_ADDRESS_OPTION = 2
NDP_HOPS = 255
LIFETIME_S = 3
"""The kernel removes the address of a dead agent after this long, or up to a second later."""

Ip = IPv4Address | IPv6Address


class InterfaceAddress(Struct, frozen=True):
    """An IP address that is assigned to one of this host's interfaces."""

    interface: int
    address: Ip
    prefix_bits: int
    is_floating: bool
    """Whether `add_address` created it."""

    def shares_subnet_with(self, other: Ip) -> bool:
        """Return whether `other` is a different address in the same subnet."""
        return other != self.address and other in ip_network((self.address, self.prefix_bits), strict=False)


def list_addresses(version: int) -> Iterator[InterfaceAddress]:
    """Yield this host's interface addresses of one IP version."""
    with _netlink() as kernel:
        messages = list(kernel.addr("dump", family=FAMILIES[version]))
    for message in messages:
        if message["family"] == FAMILIES[version]:  # a kernel without IPv6 returns all other families
            address = ip_address(message.get("IFA_LOCAL") or message.get("IFA_ADDRESS"))
            bits = message["prefixlen"]
            # A floating IP is recognized by its single-address prefix and its very short lifetime.
            is_floating = bits == address.max_prefixlen and message.get("IFA_CACHEINFO")["ifa_valid"] <= LIFETIME_S
            yield InterfaceAddress(message["index"], address, bits, is_floating)


def add_address(interface: int, address: Ip) -> None:
    """Add a floating IP to an interface, or renew its lifetime."""
    from pyroute2.netlink.rtnl.ifaddrmsg import IFA_F_NODAD, IFA_F_NOPREFIXROUTE

    with _netlink() as kernel:
        kernel.addr(
            "replace",
            index=interface,
            address=str(address),
            prefixlen=address.max_prefixlen,
            preferred_lft=0,  # deprecated, so that the kernel does not use it as a source address
            valid_lft=LIFETIME_S,
            flags=IFA_F_NODAD | IFA_F_NOPREFIXROUTE,
        )


def delete_address(interface: int, address: Ip) -> None:
    """Remove a floating IP from an interface."""
    with _netlink() as kernel:
        kernel.addr("delete", index=interface, address=str(address), prefixlen=address.max_prefixlen)


def has_layer2_link(interface: int) -> bool:
    """Return whether the interface is up, has a carrier and uses ARP."""
    from pyroute2.netlink.rtnl.ifinfmsg import IFF_NOARP, IFF_RUNNING

    with _netlink() as kernel:
        (link,) = kernel.link("get", index=interface)
    is_running = bool(link["flags"] & IFF_RUNNING)
    uses_arp = not link["flags"] & IFF_NOARP
    return is_running and uses_arp


def announce_address(interface: int, address: Ip) -> None:
    """Announce the address on an interface by gratuitous ARP or an unsolicited neighbor advertisement."""
    name = socket.if_indextoname(interface)
    with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as link:
        link.bind((name, 0))
        mac = link.getsockname()[4]  # the fifth field of a packet socket's address
        if isinstance(address, IPv4Address):
            # A gratuitous ARP request is a broadcast with the IP as both sender and target, and a zero target MAC.
            head = struct.pack("!HHBBH", ARPHRD_ETHER, ETH_P_IP, len(mac), len(address.packed), ARPOP_REQUEST)
            broadcast = name, ETH_P_ARP, 0, 0, b"\xff" * len(mac)
            link.sendto(head + mac + address.packed + bytes(len(mac)) + address.packed, broadcast)
            return
        # For IPv6, send a neighbor advertisement to all nodes on the link (ff02::1).
        with socket.socket(socket.AF_INET6, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.IPPROTO_ICMPV6) as icmp:
            icmp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, NDP_HOPS)
            icmp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_LOOP, 0)
            # Fields: type, flags, target IP, and the type and length (in 8 bytes) of the option that holds the MAC.
            advert = struct.pack(
                "!B3xB3x16sBB", NEIGHBOR_ADVERT, NDP_OVERRIDE_FLAG, address.packed, NDP_TARGET_LINK_ADDRESS_OPTION, 1
            )
            # Send from the floating IP, so that the firewall drops the packet if the lease has expired.
            icmp.bind((str(address), 0))
            icmp.sendto(advert + mac, ("ff02::1", 0, 0, interface))


@contextmanager
def _netlink() -> Iterator["IPRoute"]:
    from pyroute2 import IPRoute, NetlinkError

    try:
        with IPRoute(groups=0) as kernel:  # by default it subscribes to every change on the host
            yield kernel
    except NetlinkError as error:
        raise OSError(error.code, os.strerror(error.code)) from error
