"""What a connection begins with where its other end is to hear who the client is. Pure.

HAProxy's PROXY protocol, version 2 (haproxy.org/download/2.8/doc/proxy-protocol.txt, section 2.2).
"""

import socket
import struct

from swarmlet.model.ids import Address

SIGNATURE = b"\r\n\r\n\0\r\nQUIT\n"
HEAD = struct.Struct("!12sBBH")
LOCAL, PROXIED = 0x20, 0x21
"""Version 2, and whose connection it is: the sender's own, or somebody else's."""
STREAM = 1
FAMILIES = {socket.AF_INET: 1 << 4, socket.AF_INET6: 2 << 4}
ADDRESS_BYTES = {socket.AF_INET: 4, socket.AF_INET6: 16}
PORTS = struct.Struct("!HH")
OWN = HEAD.pack(SIGNATURE, LOCAL, 0, 0)
"""For who has nobody to tell of."""


def header(client: Address, asked: Address) -> bytes:
    """`asked`: where the client has connected to, of the same family."""
    family = socket.AF_INET6 if ":" in client.host else socket.AF_INET
    addresses = b"".join(socket.inet_pton(family, each.host) for each in (client, asked))
    addresses += PORTS.pack(client.port, asked.port)
    return HEAD.pack(SIGNATURE, PROXIED, FAMILIES[family] | STREAM, len(addresses)) + addresses


def rest_bytes(head: bytes) -> int:
    """How much of a header follows its first `HEAD.size` bytes."""
    return int.from_bytes(head[-2:])


def parsed(whole: bytes) -> tuple[Address, Address]:
    """What `header` was made of. Raises `ValueError` for one that names no client by TCP."""
    for family, address_bytes in ADDRESS_BYTES.items():
        rest = struct.Struct(f"!{address_bytes}s{address_bytes}sHH")
        head = HEAD.pack(SIGNATURE, PROXIED, FAMILIES[family] | STREAM, rest.size)
        if whole.startswith(head) and len(whole) == HEAD.size + rest.size:
            client, asked, client_port, asked_port = rest.unpack_from(whole, HEAD.size)
            hosts = socket.inet_ntop(family, client), socket.inet_ntop(family, asked)
            return Address(hosts[0], client_port), Address(hosts[1], asked_port)
    raise ValueError("it is no header of the PROXY protocol that names a client")
