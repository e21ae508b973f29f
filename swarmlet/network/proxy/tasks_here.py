"""Connects to tasks on this node, as their clients where it can: then a task sees who calls, and not this node.

The kernel lets a socket have a foreign address (ip(7), IP_TRANSPARENT); `names.answers_home` brings the answers here.
A task that gets to itself sees this node: it would take its own address for a forged one.

A firewall may still take such packets for forged ones. Where a task again and again answers this node at once, and its
clients not at all, all tasks see this node for a while.
"""

import asyncio
import errno
import os
import socket
import time
from contextlib import suppress
from ipaddress import IPv4Network

import structlog

from swarmlet.model.ids import Address
from swarmlet.network.host.return_routes import alias_of, answers_come_home
from swarmlet.network.protocol.callers import plain

IP_BIND_ADDRESS_NO_PORT = 24
"""linux/in.h: any port, chosen for the very connection."""
ANSWERED_WITHIN_S, AT_ONCE_S = 1.5, 0.05
"""It is on this host, but may have many clients at once: these are asked for again by the kernel after a second."""
IN_A_ROW_MAX, AS_NODE_S = 3, 300.0
PROVEN_S = 30.0
"""Where a task answered a client so lately, no firewall is in the way, however many others it lets wait."""

log = structlog.get_logger()


class TasksHere:
    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._own = ""
        """What the addresses begin with of tasks that can see their clients; empty: none do."""
        self._tasks = range(0)
        """The addresses of all tasks, as numbers."""
        self._as_node_until, self._in_a_row = 0.0, 0
        self._answered_at = float("-inf")
        """A client, by its own address."""

    def tick(self, subnet: str, containers: str) -> None:
        """To be called now and then. `subnet`: of this node's containers; `containers`: the range of all."""
        self._own = ""
        with suppress(OSError):  # the kernel can't be asked now
            if subnet and containers and time.monotonic() >= self._as_node_until and answers_come_home():
                self._own = subnet.removesuffix("0/24")
                network = IPv4Network(containers)
                self._tasks = range(int(network[0]), int(network[-1]))

    async def connect(self, address: Address, protocol: asyncio.Protocol, client: str = "") -> None:
        """Has no deadline of its own. Raises `OSError`."""
        made = self._socket_of(client, address, socket.SOCK_STREAM)
        if made is None:
            # The loop makes the socket itself: one of ours, whose connection is called off and which we close under it,
            # can make libuv abort the process when the descriptor's number is taken again at once (libuv/libuv#5130).
            await self._loop.create_connection(lambda: protocol, address.host, address.port)
            return
        try:
            async with asyncio.timeout(ANSWERED_WITHIN_S):
                await _connected(made, address)
            self._in_a_row, self._answered_at = 0, time.monotonic()
        except TimeoutError:
            made.close()
            made = await self._connect_as_node(address)
        except BaseException:
            made.close()
            raise
        await hand_over(made, protocol)

    async def _connect_as_node(self, address: Address) -> socket.socket:
        """A task that answers this node at once, and its client not at all, is no busy one. Raises `OSError`."""
        made = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
        try:
            made.setblocking(False)
            async with asyncio.timeout(AT_ONCE_S):
                await _connected(made, address)
        except TimeoutError:
            made.close()
            raise OSError(errno.ETIMEDOUT, "it answers nobody") from None
        except BaseException:
            made.close()
            raise
        now = time.monotonic()
        self._in_a_row += now >= self._answered_at + PROVEN_S
        if self._in_a_row >= IN_A_ROW_MAX and self._own:
            self._own, self._as_node_until, self._in_a_row = "", now + AS_NODE_S, 0
            log.warning("tasks_see_this_node", task=str(address), why="they don't answer their clients' own addresses")
        return made

    def datagrams(self, address: Address, client: str = "") -> socket.socket:
        """To one port of a task. Raises `OSError`."""
        family = _family(address)
        made = self._socket_of(plain(client), address, socket.SOCK_DGRAM) or socket.socket(family, socket.SOCK_DGRAM)
        try:
            made.setblocking(False)
            made.connect(address)
        except OSError:
            made.close()
            raise
        return made

    def _socket_of(self, client: str, address: Address, kind: socket.SocketKind) -> socket.socket | None:
        """None where the task can't see this client."""
        own = self._own
        if (
            not own
            or not client
            or not address.host.startswith(own)
            or client == address.host
            or client.startswith("127.")
            or ":" in client
        ):
            return None
        made = socket.socket(socket.AF_INET, kind)
        try:
            made.setblocking(False)
            made.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
            made.setsockopt(socket.SOL_IP, IP_BIND_ADDRESS_NO_PORT, 1)
            is_task = int.from_bytes(socket.inet_aton(client)) in self._tasks
            made.bind((alias_of(client) if is_task else client, 0))
        except OSError:
            made.close()
            return None
        return made


async def hand_over(connected: socket.socket, protocol: asyncio.Protocol) -> None:
    """Gives a socket to the event loop.

    Where the connection ends within `connection_made`, uvloop 0.23 closes the descriptor and does not tell the socket.
    The garbage collector would close that number again, when it is another client's.
    """
    transport, _ = await asyncio.get_running_loop().create_connection(lambda: protocol, sock=connected)
    if transport.is_closing() and ((held := transport.get_extra_info("socket")) is None or held.fileno() < 0):
        connected.detach()


def _family(address: Address) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address.host else socket.AF_INET


async def _connected(made: socket.socket, address: Address) -> None:
    """Raises `OSError`."""
    with suppress(BlockingIOError):
        made.connect(address)
    loop, writable = asyncio.get_running_loop(), asyncio.Event()
    loop.add_writer(made, writable.set)
    try:
        await writable.wait()
    finally:
        loop.remove_writer(made)
    if error := made.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
        raise OSError(error, os.strerror(error))
