"""The kernel's table of connections: where a datagram was meant to go, which flows there are, and the end of one.

The table knows each conversation by what it looks like on the way there and on the way back
(include/uapi/linux/netfilter/nfnetlink_conntrack.h; the format is netlink(7)'s). All methods raise `OSError`.

This is written by hand because pyroute2 does not fit the proxy. `meant` runs on the event loop for each datagram:
pyroute2's asyncio API fails on uvloop ("invalid family 16"), and its blocking API takes 2 ms against 0.04 ms. It also
decodes a dump 20 times more slowly while holding the interpreter, and cannot combine the filters of `tracked`.
"""

import os
import socket
import struct
from collections.abc import Iterator
from types import TracebackType
from typing import NamedTuple

from swarmlet._util.nftables import NETLINK_NETFILTER
from swarmlet.model.ids import Address

KERNEL_PATH = 0x5379
"""The mark of connections that were admitted to the kernel path (`traffic.kernel_path`)."""

GET, DELETE, ERROR, DONE = 1 << 8 | 1, 1 << 8 | 2, 2, 3
"""IPCTNL_MSG_CT_GET and _DELETE of NFNL_SUBSYS_CTNETLINK; NLMSG_ERROR and _DONE"""
REQUEST, ACKNOWLEDGED, DUMP = 1, 4, 0x300
TUPLE_ORIG, TUPLE_REPLY, STATUS, MARK, ID, FILTER, STATUS_MASK = 1, 2, 3, 8, 12, 25, 26
IP, PROTOCOL = 1, 2
"""Parts of a tuple, whose own parts are:"""
SOURCE, DESTINATION = 1, 2
NUMBER, SOURCE_PORT, DESTINATION_PORT = 1, 2, 3
ORIG_FLAGS, BY_PROTOCOL = 1, struct.pack("I", 1 << 3)
"""Of a filter."""
SEEN_REPLY = 1 << 1
MESSAGE_HEAD, NETFILTER_HEAD, ATTRIBUTE, PORT = (struct.Struct(each) for each in ("IHHII", "BBH", "HH", "!H"))
ERROR_NUMBER = struct.Struct("i")
NESTED, KIND_BITS = 0x8000, 0x3FFF
ANSWER_BYTES_MAX = 8_192
NUMBERS = {"tcp": bytes([socket.IPPROTO_TCP]), "udp": bytes([socket.IPPROTO_UDP])}
NOBODY = Address("0.0.0.0", 0)


class Tracked(NamedTuple):
    """One entry of the table."""

    protocol: str
    client: Address
    asked: Address
    answerer: Address
    """Where the kernel sends what is meant for `asked`."""
    is_answered: bool = False
    mark: int = 0
    key: bytes = b""
    """Names this very entry, and no later one between the same ports."""


class Conntrack:
    def __init__(self) -> None:
        """Raises `OSError` where the kernel has no such table, or this process may not ask it."""
        self._socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER)
        self._socket.setblocking(False)  # the kernel answers before `send` returns
        try:
            self.meant(NOBODY, NOBODY)
        except OSError:
            self.close()
            raise

    def close(self) -> None:
        self._socket.close()

    def __enter__(self) -> "Conntrack":
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.close()

    def meant(self, client: Address, arrived_at: Address) -> Address | None:
        """Where the client of a datagram has sent it; None where the kernel knows of no such conversation."""
        addresses = _attribute(SOURCE, socket.inet_aton(arrived_at.host)) + _attribute(
            DESTINATION, socket.inet_aton(client.host)
        )
        ports = _attribute(SOURCE_PORT, PORT.pack(arrived_at.port)) + _attribute(
            DESTINATION_PORT, PORT.pack(client.port)
        )
        back = _attribute(IP | NESTED, addresses) + _protocol("udp", ports)
        try:
            found = next(self._ask(GET, 0, _attribute(TUPLE_REPLY | NESTED, back)))
        except FileNotFoundError:
            return None
        return _ends(found[TUPLE_ORIG])[1]

    def tracked(self, protocol: str, *, mark: int | None = None, with_answered: bool = True) -> list[Tracked]:
        """Blocks while the kernel walks its whole table. Before Linux 5.15 it passes over some of the conditions."""
        conditions = _attribute(TUPLE_ORIG | NESTED, _protocol(protocol))
        conditions += _attribute(FILTER | NESTED, _attribute(ORIG_FLAGS, BY_PROTOCOL))
        if mark is not None:
            conditions += _attribute(MARK, mark.to_bytes(4))
        if not with_answered:
            conditions += _attribute(STATUS, bytes(4)) + _attribute(STATUS_MASK, SEEN_REPLY.to_bytes(4))
        return [
            _tracked(protocol, each)
            for each in self._ask(GET, DUMP, conditions)
            if attributes(attributes(each[TUPLE_ORIG])[PROTOCOL])[NUMBER] == NUMBERS[protocol]
        ]

    def delete(self, flow: Tracked) -> bool:
        """False: it has ended meanwhile."""
        assert flow.key, "without a key the kernel deletes every entry"
        try:
            list(self._ask(DELETE, ACKNOWLEDGED, flow.key))
        except FileNotFoundError:
            return False
        return True

    def _ask(self, kind: int, flags: int, asked: bytes) -> Iterator[dict[int, bytes]]:
        """The attributes of each entry in the answer."""
        body = NETFILTER_HEAD.pack(socket.AF_INET, 0, 0) + asked
        self._socket.send(MESSAGE_HEAD.pack(MESSAGE_HEAD.size + len(body), kind, REQUEST | flags, 0, 0) + body)
        while True:
            said, at = self._socket.recv(ANSWER_BYTES_MAX), 0
            while at < len(said):
                length, kind, *_ = MESSAGE_HEAD.unpack_from(said, at)
                if kind in (ERROR, DONE):
                    if number := -ERROR_NUMBER.unpack_from(said, at + MESSAGE_HEAD.size)[0]:
                        raise OSError(number, os.strerror(number))
                    return
                yield attributes(said[at + MESSAGE_HEAD.size + NETFILTER_HEAD.size : at + length])
                at += length


def _tracked(protocol: str, entry: dict[int, bytes]) -> Tracked:
    (client, asked), (answerer, _) = _ends(entry[TUPLE_ORIG]), _ends(entry[TUPLE_REPLY])
    is_answered = bool(int.from_bytes(entry[STATUS]) & SEEN_REPLY)
    key = _attribute(TUPLE_ORIG | NESTED, entry[TUPLE_ORIG]) + _attribute(ID, entry[ID])
    return Tracked(protocol, client, asked, answerer, is_answered, int.from_bytes(entry.get(MARK, b"")), key)


def _ends(packed: bytes) -> tuple[Address, Address]:
    """Source and destination of a tuple."""
    parts = attributes(packed)
    hosts, ports = attributes(parts[IP]), attributes(parts[PROTOCOL])
    return (
        Address(socket.inet_ntoa(hosts[SOURCE]), int.from_bytes(ports[SOURCE_PORT])),
        Address(socket.inet_ntoa(hosts[DESTINATION]), int.from_bytes(ports[DESTINATION_PORT])),
    )


def _protocol(name: str, ports: bytes = b"") -> bytes:
    return _attribute(PROTOCOL | NESTED, _attribute(NUMBER, NUMBERS[name]) + ports)


def _attribute(kind: int, data: bytes) -> bytes:
    length = ATTRIBUTE.size + len(data)
    return ATTRIBUTE.pack(length, kind) + data + bytes(-length % 4)


def attributes(packed: bytes) -> dict[int, bytes]:
    found, at = {}, 0
    while at < len(packed):
        length, kind = ATTRIBUTE.unpack_from(packed, at)
        found[kind & KIND_BITS] = packed[at + ATTRIBUTE.size : at + length]
        at += length + -length % 4
    return found
