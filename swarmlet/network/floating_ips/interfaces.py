"""This host's network interfaces: reads and changes their addresses, and announces one to the neighbours.

A floating address is a /32 or /128 and deprecated, so the kernel does not choose it as a source (RFC 6724, rule 3). It
skips duplicate address detection, which takes a second and can disable it for good (kube-vip/kube-vip#523).

All functions block for a moment, and raise `OSError`. Sources: rtnetlink(7), netdevice(7), RFC 5227 §2.3 (gratuitous
ARP), RFC 4861 §7.2.6 (unsolicited neighbor advertisement).
"""

import fcntl
import os
import socket
import struct
from collections.abc import Iterator
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network

from msgspec import Struct

from swarmlet.network.host.conntrack import ATTRIBUTE, ERROR, ERROR_NUMBER, MESSAGE_HEAD, REQUEST, attributes

RTM_NEWADDR, RTM_DELADDR, RTM_GETADDR, NLMSG_DONE = 20, 21, 22, 3
NLM_F_ACK, NLM_F_REPLACE, NLM_F_DUMP, NLM_F_CREATE = 0x4, 0x100, 0x300, 0x400
IFA_ADDRESS, IFA_LOCAL, IFA_CACHEINFO, IFA_FLAGS = 1, 2, 6, 8
IFA_F_NODAD, IFA_F_NOPREFIXROUTE = 0x2, 0x200
SIOCGIFFLAGS, IFF_RUNNING, IFF_NOARP = 0x8913, 0x40, 0x80
IFADDRMSG, CACHEINFO, IFREQ = (struct.Struct(each) for each in ("BBBBI", "II8x", "16sH22x"))
FAMILIES = {4: socket.AF_INET, 6: socket.AF_INET6}
ETH_P_IP, ETH_P_ARP, ARPHRD_ETHER, ARPOP_REQUEST = 0x800, 0x806, 1, 1
NEIGHBOR_ADVERT, OVERRIDE, TARGET_LINK_ADDRESS, NDP_HOPS = 136, 0x20, 2, 255
ANSWER_BYTES_MAX, ANSWER_WITHIN_S = 65_536, 1.0
LIFETIME_S = 3
"""The kernel removes the address of a dead agent after this long, or up to a second later."""

Ip = IPv4Address | IPv6Address


class InterfaceAddress(Struct, frozen=True):
    interface: int
    address: Ip
    prefix_bits: int
    is_floating: bool
    """`add_address` has made it."""

    def is_neighbour_of(self, other: Ip) -> bool:
        return other != self.address and other in ip_network((self.address, self.prefix_bits), strict=False)


def addresses(version: int) -> Iterator[InterfaceAddress]:
    for body in _exchange(RTM_GETADDR, NLM_F_DUMP, IFADDRMSG.pack(FAMILIES[version], 0, 0, 0, 0)):
        family, bits, _, _, interface = IFADDRMSG.unpack_from(body)
        if family == FAMILIES[version]:  # a kernel without IPv6 answers with all other families
            found = attributes(body[IFADDRMSG.size :])
            address = ip_address(found.get(IFA_LOCAL) or found[IFA_ADDRESS])
            _, valid_s = CACHEINFO.unpack(found[IFA_CACHEINFO])
            yield InterfaceAddress(interface, address, bits, bits == address.max_prefixlen and valid_s <= LIFETIME_S)


def add_address(interface: int, address: Ip) -> None:
    """Or renew its lifetime."""
    lifetimes = _attribute(IFA_CACHEINFO, CACHEINFO.pack(0, LIFETIME_S))
    flags = _attribute(IFA_FLAGS, struct.pack("I", IFA_F_NODAD | IFA_F_NOPREFIXROUTE))
    _exchange(RTM_NEWADDR, NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE, _message(interface, address) + lifetimes + flags)


def delete_address(interface: int, address: Ip) -> None:
    _exchange(RTM_DELADDR, NLM_F_ACK, _message(interface, address))


def reaches_neighbours(interface: int) -> bool:
    """Whether it is up, has a carrier, and speaks ARP."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as asking:
        request = IFREQ.pack(os.fsencode(socket.if_indextoname(interface)), 0)
        flags: int = IFREQ.unpack(fcntl.ioctl(asking, SIOCGIFFLAGS, request))[1]
    return flags & (IFF_RUNNING | IFF_NOARP) == IFF_RUNNING


def announce(interface: int, address: Ip) -> None:
    """Tell all neighbours that the address is at this interface now."""
    name = socket.if_indextoname(interface)
    with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as link:
        link.bind((name, 0))
        mac = link.getsockname()[4]
        if isinstance(address, IPv4Address):
            head = struct.pack("!HHBBH", ARPHRD_ETHER, ETH_P_IP, len(mac), len(address.packed), ARPOP_REQUEST)
            everybody = name, ETH_P_ARP, 0, 0, b"\xff" * len(mac)
            link.sendto(head + mac + address.packed + bytes(len(mac)) + address.packed, everybody)
            return
        with socket.socket(socket.AF_INET6, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.IPPROTO_ICMPV6) as icmp:
            icmp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, NDP_HOPS)
            icmp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_LOOP, 0)
            advert = struct.pack("!B3xB3x16sBB", NEIGHBOR_ADVERT, OVERRIDE, address.packed, TARGET_LINK_ADDRESS, 1)
            icmp.bind((str(address), 0))  # so the fence applies
            icmp.sendto(advert + mac, ("ff02::1", 0, 0, interface))


def _message(interface: int, address: Ip) -> bytes:
    head = IFADDRMSG.pack(FAMILIES[address.version], address.max_prefixlen, 0, 0, interface)
    return head + _attribute(IFA_LOCAL, address.packed) + _attribute(IFA_ADDRESS, address.packed)


def _attribute(kind: int, aligned: bytes) -> bytes:
    return ATTRIBUTE.pack(ATTRIBUTE.size + len(aligned), kind) + aligned


def _exchange(kind: int, flags: int, body: bytes) -> list[bytes]:
    """The kernel's answers, up to its acknowledgement or the end of its list."""
    answers: list[bytes] = []
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as kernel:
        kernel.settimeout(ANSWER_WITHIN_S)
        kernel.send(MESSAGE_HEAD.pack(MESSAGE_HEAD.size + len(body), kind, REQUEST | flags, 0, 0) + body)
        unread = b""
        while True:
            unread = unread or kernel.recv(ANSWER_BYTES_MAX)
            size_bytes, answer_kind, *_ = MESSAGE_HEAD.unpack_from(unread)
            answer, unread = unread[MESSAGE_HEAD.size : size_bytes], unread[size_bytes:]
            if answer_kind in (ERROR, NLMSG_DONE):
                if number := -ERROR_NUMBER.unpack_from(answer)[0]:
                    raise OSError(number, os.strerror(number))
                return answers
            answers.append(answer)
