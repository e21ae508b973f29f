"""List the TCP sockets of the calling thread's network namespace with sock_diag(7).

Every agent asks this every few seconds. pyroute2 would add 8 MB to each of them, and starts an event loop per query.
"""

import socket
import struct
from ipaddress import IPv4Address, IPv6Address
from typing import NamedTuple

from swarmlet._util.netlink import DUMP, parse_netlink_attributes, send_netlink_request

NETLINK_SOCK_DIAG = 4
SOCK_DIAG_BY_FAMILY = 20
INET_DIAG_INFO = 2
QUERY = struct.Struct("=BBBxI48x")
"""`struct inet_diag_req_v2`: address family, protocol, requested attributes and states."""
SOCKET = struct.Struct("=4x2s2x16s40xII")
"""The parts of `struct inet_diag_msg` that are used: local port, local address, owner and inode."""
TCP_INFO = struct.Struct("=44xI4xI")
"""The parts of `struct tcp_info` that are used: `tcpi_last_data_sent` and `tcpi_last_data_recv`."""


class LastData(NamedTuple):
    """How long ago a connection last carried data in each direction."""

    sent_ago_ms: int
    received_ago_ms: int


class TcpSocket(NamedTuple):
    """A TCP socket, with its local port and address."""

    port: int
    inode: int
    address: IPv4Address | IPv6Address
    uid: int
    last_data: LastData | None


def list_tcp_sockets(state: int) -> list[TcpSocket]:
    """List the IPv4 and IPv6 sockets in one TCP state. Blocks. Raises `OSError`, as on a kernel without sock_diag."""
    sockets = []
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_SOCK_DIAG) as netlink:
        netlink.setblocking(False)  # the kernel responds before `send` returns
        for family in (socket.AF_INET, socket.AF_INET6):
            query = QUERY.pack(family, socket.IPPROTO_TCP, 1 << (INET_DIAG_INFO - 1), 1 << state)
            messages = send_netlink_request(netlink, SOCK_DIAG_BY_FAMILY, DUMP, query)
            sockets += [_parse_socket(family, message) for message in messages]
    return sockets


def _parse_socket(family: socket.AddressFamily, message: bytes) -> TcpSocket:
    port, packed_address, uid, inode = SOCKET.unpack_from(message)
    address = IPv4Address(packed_address[:4]) if family is socket.AF_INET else IPv6Address(packed_address)
    info = parse_netlink_attributes(message[SOCKET.size :]).get(INET_DIAG_INFO)
    last_data = LastData(*TCP_INFO.unpack_from(info)) if info else None
    return TcpSocket(int.from_bytes(port), inode, address, uid, last_data)
