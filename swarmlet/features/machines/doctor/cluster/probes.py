"""Sending test tokens from a voter to hosts that are about to join, to check that the cluster can reach them.

The hosts record the tokens that arrive (`features.machines.ssh.probing`).
"""

import asyncio
import socket
from contextlib import suppress

from swarmlet.model.ids import Address

TIMEOUT_S = 6.0
DATAGRAMS = 3
"""How often a UDP token is sent, since datagrams may be lost."""
DATAGRAM_INTERVAL_S = 0.2


async def send_token(protocol: str, address: Address, token: str) -> bool:
    """Send a line over "tcp" or "udp", and return whether a TCP connection was accepted."""
    loop = asyncio.get_running_loop()
    line = f"{token}\n".encode()
    has_connected = False
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    kind = socket.SOCK_STREAM if protocol == "tcp" else socket.SOCK_DGRAM
    with suppress(OSError), socket.socket(family, kind) as sender:
        sender.setblocking(False)
        async with asyncio.timeout(TIMEOUT_S):
            await loop.sock_connect(sender, tuple(address))
            if protocol == "tcp":
                has_connected = True
                await loop.sock_sendall(sender, line)
                await loop.sock_recv(sender, 1)  # the host closes the connection once it has recorded the token
            else:
                for _ in range(DATAGRAMS):
                    sender.send(line)
                    await asyncio.sleep(DATAGRAM_INTERVAL_S)
    return has_connected
