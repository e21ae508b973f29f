"""The socket on which a data plane process asks its agent to confirm writes: one query on each connection.

The control socket would not do, since workers and draining processes are not connected to the agent. The name is
abstract, because the two share no directory. Any user can reach such a socket, so each side checks the other's.
"""

import asyncio
import socket
import struct

from swarmlet.model.ids import NodeId

QUERY = "confirm"
"""The kind of the message with the volumes (`rules.GatedVolume`), and the age of the oldest request in seconds."""
RESULT = "confirmed"
"""The kind of the reply. It has the reason why the writes are not confirmed, or an empty text."""
TIMEOUT_S = 30.0
PEER_CREDENTIALS = struct.Struct("3i")
"""Linux's `struct ucred`: process id, user id and group id."""


def name_socket(node: NodeId) -> str:
    """Return the address of a node's socket."""
    return f"\0swarmlet-confirm-{node}"


async def connect(address: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connect to the socket. Raises `OSError`. uvloop itself would cut an abstract name at its first byte."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as client:
        client.connect(address)
        return await asyncio.open_unix_connection(sock=client.dup())


def read_peer_credentials(writer: asyncio.StreamWriter) -> tuple[int, int]:
    """Return the process id and the user id of the other end of a Unix socket (unix(7))."""
    peer_socket = writer.get_extra_info("socket")
    packed = peer_socket.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, PEER_CREDENTIALS.size)
    pid, uid, _ = PEER_CREDENTIALS.unpack(packed)
    return pid, uid
