"""Encoding of PROXY protocol headers, which pass the client's address to a backend.

Version 2 (haproxy.org/download/2.8/doc/proxy-protocol.txt, section 2.2).
"""

import socket
import struct

from swarmlet.model.ids import Address

SIGNATURE = b"\r\n\r\n\0\r\nQUIT\n"
HEAD = struct.Struct("!12sBBH")
"""Signature, version and command, address family and transport, and the length of the addresses that follow."""
LOCAL = 0x20
"""Version 2 with the command for the sender's own connection."""
PROXIED = 0x21
"""Version 2 with the command for a connection that is proxied for a client."""
STREAM = 1
"""The transport code for TCP. It shares a byte with the address family, which takes the upper four bits."""
FAMILIES = {socket.AF_INET: 1 << 4, socket.AF_INET6: 2 << 4}
PORTS = struct.Struct("!HH")
LOCAL_HEADER = HEAD.pack(SIGNATURE, LOCAL, 0, 0)
"""The header for a connection that is not proxied for any client."""


def encode_proxy_header(client: Address, destination: Address) -> bytes:
    """Build the PROXY header for a client and the address that it connected to, both of the same family."""
    family = socket.AF_INET6 if ":" in client.host else socket.AF_INET
    addresses = b"".join(socket.inet_pton(family, address.host) for address in (client, destination))
    addresses += PORTS.pack(client.port, destination.port)
    return HEAD.pack(SIGNATURE, PROXIED, FAMILIES[family] | STREAM, len(addresses)) + addresses
