"""The message format that all netlink protocols share (netlink(7))."""

import os
import socket
import struct
from collections.abc import Iterator

# Types of the messages that end a response (NLMSG_*).
ERROR = 2
DONE = 3
# Flags of a netlink message (NLM_F_*).
REQUEST = 1
ACKNOWLEDGED = 4
DUMP = 0x300
MESSAGE_HEAD = struct.Struct("IHHII")
"""`struct nlmsghdr`: length, type, flags, sequence number and port ID."""
ATTRIBUTE = struct.Struct("HH")
"""`struct nlattr`: length and type."""
ERROR_NUMBER = struct.Struct("i")
NESTED = 0x8000
"""The flag in the type of an attribute that contains further attributes (NLA_F_NESTED)."""
KIND_BITS = 0x3FFF
"""The bits of an attribute's type that are not flags (NLA_TYPE_MASK)."""
RESPONSE_BYTES_MAX = 8_192


def send_netlink_request(netlink: socket.socket, kind: int, flags: int, body: bytes) -> Iterator[bytes]:
    """Send a request and yield the body of each message in the response. Raises `OSError`."""
    netlink.send(MESSAGE_HEAD.pack(MESSAGE_HEAD.size + len(body), kind, REQUEST | flags, 0, 0) + body)
    while True:
        response = netlink.recv(RESPONSE_BYTES_MAX)
        offset = 0
        while offset < len(response):
            length, kind, *_ = MESSAGE_HEAD.unpack_from(response, offset)
            # Both types end the response. They carry a negative errno, or 0 for success.
            if kind in (ERROR, DONE):
                if error_number := -ERROR_NUMBER.unpack_from(response, offset + MESSAGE_HEAD.size)[0]:
                    raise OSError(error_number, os.strerror(error_number))
                return
            yield response[offset + MESSAGE_HEAD.size : offset + length]
            offset += length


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
