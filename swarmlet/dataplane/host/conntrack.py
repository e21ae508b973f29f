"""A netlink client for the kernel's connection tracking table: look up, list and delete flows.

Each entry has an original and a reply tuple (include/uapi/linux/netfilter/nfnetlink_conntrack.h; see netlink(7) for the
format). All methods raise `OSError`.

pyroute2 does not suit the proxy, where `original_udp_destination` runs on the event loop for every datagram. Its
asyncio API fails on uvloop ("invalid family 16"), and its blocking API takes 2 ms instead of 0.04 ms. It also decodes a
dump 20 times more slowly while holding the GIL, and cannot combine the filters of `list_flows`.
"""

import os
import socket
import struct
from collections.abc import Iterator
from types import TracebackType
from typing import NamedTuple

from swarmlet._util.nftables import NETLINK_NETFILTER
from swarmlet.model.ids import Address

# Types of requests: the subsystem NFNL_SUBSYS_CTNETLINK in the high byte, and IPCTNL_MSG_CT_* in the low byte.
GET = 1 << 8 | 1
DELETE = 1 << 8 | 2
# Types of the messages that end a response (NLMSG_*).
ERROR = 2
DONE = 3
# Flags of a netlink message (NLM_F_*).
REQUEST = 1
ACKNOWLEDGED = 4
DUMP = 0x300
# Attributes of a conntrack entry (CTA_*).
TUPLE_ORIG = 1
TUPLE_REPLY = 2
STATUS = 3
ID = 12
FILTER = 25
STATUS_MASK = 26
# Attributes of a tuple (CTA_TUPLE_*), then those nested in `IP` (CTA_IP_*) and in `PROTOCOL` (CTA_PROTO_*).
IP = 1
PROTOCOL = 2
SOURCE = 1
DESTINATION = 2
NUMBER = 1
SOURCE_PORT = 2
DESTINATION_PORT = 3
# A dump filter's attribute that selects the fields to compare, and the bit in it for the protocol number.
ORIG_FLAGS = 1
BY_PROTOCOL = struct.pack("I", 1 << 3)
SEEN_REPLY = 1 << 1
"""The status bit of a flow that has had a reply (IPS_SEEN_REPLY)."""
MESSAGE_HEAD = struct.Struct("IHHII")
"""`struct nlmsghdr`: length, type, flags, sequence number and port ID."""
NETFILTER_HEAD = struct.Struct("BBH")
"""`struct nfgenmsg`: address family, version and resource ID."""
ATTRIBUTE = struct.Struct("HH")
"""`struct nlattr`: length and type."""
PORT = struct.Struct("!H")
ERROR_NUMBER = struct.Struct("i")
NESTED = 0x8000
"""The flag in the type of an attribute that contains further attributes (NLA_F_NESTED)."""
KIND_BITS = 0x3FFF
"""The bits of an attribute's type that are not flags (NLA_TYPE_MASK)."""
RESPONSE_BYTES_MAX = 8_192
PROTOCOL_NUMBERS = {"tcp": bytes([socket.IPPROTO_TCP]), "udp": bytes([socket.IPPROTO_UDP])}
NULL_ADDRESS = Address("0.0.0.0", 0)


class ConntrackEntry(NamedTuple):
    """One entry of the connection tracking table."""

    protocol: str
    client: Address
    asked: Address
    """The destination that the client sent to, before NAT."""
    translated_destination: Address
    """The destination after NAT."""
    is_answered: bool = False
    key: bytes = b""
    """Identifies this exact entry, and not a later one with the same addresses and ports."""


class Conntrack:
    """A netlink socket to the kernel's connection tracking table."""

    def __init__(self) -> None:
        """Open the socket. Raises `OSError` if conntrack is unavailable or permission is denied."""
        self._socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER)
        self._socket.setblocking(False)  # the kernel responds before `send` returns
        # A dummy lookup reveals now whether this process may use conntrack.
        try:
            self.original_udp_destination(NULL_ADDRESS, NULL_ADDRESS)
        except OSError:
            self.close()
            raise

    def close(self) -> None:
        """Close the netlink socket."""
        self._socket.close()

    def __enter__(self) -> "Conntrack":
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    def original_udp_destination(self, client: Address, arrived_at: Address) -> Address | None:
        """Return a UDP datagram's destination before NAT, or None if the flow is not tracked."""
        # The flow is looked up by its reply tuple, which leads from the translated destination back to the client.
        addresses = pack_attribute(SOURCE, socket.inet_aton(arrived_at.host))
        addresses += pack_attribute(DESTINATION, socket.inet_aton(client.host))
        ports = pack_attribute(SOURCE_PORT, PORT.pack(arrived_at.port))
        ports += pack_attribute(DESTINATION_PORT, PORT.pack(client.port))
        reply_tuple = pack_attribute(IP | NESTED, addresses) + _pack_protocol("udp", ports)
        try:
            entry = next(self._request(GET, 0, pack_attribute(TUPLE_REPLY | NESTED, reply_tuple)))
        except FileNotFoundError:
            return None
        _, original_destination = _parse_tuple(entry[TUPLE_ORIG])
        return original_destination

    def list_flows(self, protocol: str, *, with_answered: bool = True) -> list[ConntrackEntry]:
        """List the tracked flows of a protocol.

        Blocks while the kernel scans its whole table. Linux before 5.15 ignores some of the filters.
        """
        conditions = pack_attribute(TUPLE_ORIG | NESTED, _pack_protocol(protocol))
        conditions += pack_attribute(FILTER | NESTED, pack_attribute(ORIG_FLAGS, BY_PROTOCOL))
        if not with_answered:
            # Select the flows whose status, masked with SEEN_REPLY, is zero.
            conditions += pack_attribute(STATUS, bytes(4)) + pack_attribute(STATUS_MASK, SEEN_REPLY.to_bytes(4))

        # The protocol is checked again, because older kernels ignore the filter.
        flows = []
        for entry in self._request(GET, DUMP, conditions):
            original_tuple = parse_netlink_attributes(entry[TUPLE_ORIG])
            protocol_number = parse_netlink_attributes(original_tuple[PROTOCOL])[NUMBER]
            if protocol_number == PROTOCOL_NUMBERS[protocol]:
                flows.append(_parse_entry(protocol, entry))
        return flows

    def delete(self, flow: ConntrackEntry) -> bool:
        """Delete a flow. Returns False if it no longer exists."""
        assert flow.key, "without a key the kernel deletes every entry"
        try:
            list(self._request(DELETE, ACKNOWLEDGED, flow.key))
        except FileNotFoundError:
            return False
        return True

    def _request(self, kind: int, flags: int, payload: bytes) -> Iterator[dict[int, bytes]]:
        """Send a netlink request and yield the attributes of each entry in the response."""
        body = NETFILTER_HEAD.pack(socket.AF_INET, 0, 0) + payload
        self._socket.send(MESSAGE_HEAD.pack(MESSAGE_HEAD.size + len(body), kind, REQUEST | flags, 0, 0) + body)
        while True:
            response = self._socket.recv(RESPONSE_BYTES_MAX)
            offset = 0
            while offset < len(response):
                length, kind, *_ = MESSAGE_HEAD.unpack_from(response, offset)
                # Both types end the response. They carry a negative errno, or 0 for success.
                if kind in (ERROR, DONE):
                    if error_number := -ERROR_NUMBER.unpack_from(response, offset + MESSAGE_HEAD.size)[0]:
                        raise OSError(error_number, os.strerror(error_number))
                    return
                yield parse_netlink_attributes(
                    response[offset + MESSAGE_HEAD.size + NETFILTER_HEAD.size : offset + length]
                )
                offset += length


def _parse_entry(protocol: str, entry: dict[int, bytes]) -> ConntrackEntry:
    """Decode a conntrack entry from its netlink attributes."""
    client, destination = _parse_tuple(entry[TUPLE_ORIG])
    translated, _ = _parse_tuple(entry[TUPLE_REPLY])  # replies come from the destination after NAT
    is_answered = bool(int.from_bytes(entry[STATUS]) & SEEN_REPLY)
    key = pack_attribute(TUPLE_ORIG | NESTED, entry[TUPLE_ORIG]) + pack_attribute(ID, entry[ID])
    return ConntrackEntry(protocol, client, destination, translated, is_answered, key)


def _parse_tuple(packed: bytes) -> tuple[Address, Address]:
    """Decode the source and destination of a tuple."""
    parts = parse_netlink_attributes(packed)
    hosts = parse_netlink_attributes(parts[IP])
    ports = parse_netlink_attributes(parts[PROTOCOL])
    return (
        Address(socket.inet_ntoa(hosts[SOURCE]), int.from_bytes(ports[SOURCE_PORT])),
        Address(socket.inet_ntoa(hosts[DESTINATION]), int.from_bytes(ports[DESTINATION_PORT])),
    )


def _pack_protocol(name: str, ports: bytes = b"") -> bytes:
    """Encode the protocol part of a tuple. `ports` holds already encoded port attributes."""
    return pack_attribute(PROTOCOL | NESTED, pack_attribute(NUMBER, PROTOCOL_NUMBERS[name]) + ports)


def pack_attribute(kind: int, data: bytes) -> bytes:
    """Encode a netlink attribute."""
    length = ATTRIBUTE.size + len(data)
    return ATTRIBUTE.pack(length, kind) + data + bytes(-length % 4)  # padded to a multiple of four bytes


def parse_netlink_attributes(packed: bytes) -> dict[int, bytes]:
    """Parse netlink attributes into a mapping from type to payload."""
    by_type = {}
    offset = 0
    while offset < len(packed):
        length, kind = ATTRIBUTE.unpack_from(packed, offset)
        by_type[kind & KIND_BITS] = packed[offset + ATTRIBUTE.size : offset + length]
        offset += length + -length % 4  # attributes are padded to multiples of four bytes
    return by_type
