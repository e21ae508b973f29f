"""Connections to tasks on this node, preserving the client's source IP where possible.

The socket binds to the client's address (ip(7), IP_TRANSPARENT), and `return_routes` routes the replies back to it. A
task that connects to itself sees the node's address, since it would drop packets from its own address as spoofed.

An IPv6 client is connected to the task's IPv6 address. If the task does not listen there, and for UDP, where that
cannot be known, the task sees the client's `pseudo_ipv4`.

A firewall may also drop such packets as spoofed. If tasks repeatedly respond to the node's address but not to client
addresses, source IP preservation is turned off for a while.
"""

import asyncio
import errno
import os
import socket
import struct
import time
from contextlib import ExitStack, suppress
from ipaddress import IPv4Network

import structlog

from swarmlet._util.ipv6 import has_ipv6_route
from swarmlet.dataplane.host.return_routes import has_return_route, task_ip_alias
from swarmlet.dataplane.protocol.callers import pseudo_ipv4, unmap_ipv4
from swarmlet.model.ids import Address
from swarmlet.model.task_addresses import task_ipv6

IP_BIND_ADDRESS_NO_PORT = 24
"""linux/in.h: defer the choice of the source port until `connect`."""
IPV6_TRANSPARENT = 75
TRANSPARENT_TIMEOUT_S = 1.5
"""The timeout for connecting from the client's address. A busy task may drop a SYN, which is resent after a second."""
FALLBACK_TIMEOUT_S = 0.05
"""The timeout for the retry from the node's address. Only an immediate success suggests a firewall."""
CONSECUTIVE_FALLBACKS_MAX = 3
"""After this many successful retries in a row, client addresses are not used for `FALLBACK_PERIOD_S`."""
FALLBACK_PERIOD_S = 300.0
RECENT_SUCCESS_S = 30.0
"""A source-preserving connection that succeeded this recently proves that no firewall is blocking them."""

log = structlog.get_logger()


class LocalTaskConnector:
    """Connector to tasks on this node that preserves the client's source IP."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._subnet_prefix = ""
        """Address prefix of the tasks that can see client IPs, or empty if none can."""
        self._has_ipv6 = False
        self._task_ip_range = range(0)
        """The cluster's task IP range, as integers."""
        self._preservation_disabled_until = 0.0
        """Until this time, connections come from the node's address, because a firewall seems to drop the others."""
        self._consecutive_fallbacks = 0
        self._answered_at = float("-inf")
        """When a source-preserving connection last succeeded."""

    def tick(self, subnet: str, containers: str) -> None:
        """Check whether source IPs can be preserved. Call periodically.

        `subnet` is this node's container subnet, and `containers` is the cluster's container range.
        """
        self._subnet_prefix = ""  # an empty prefix turns preservation off, unless the check below succeeds
        with suppress(OSError):  # the kernel cannot be queried right now
            is_enabled = time.monotonic() >= self._preservation_disabled_until
            if subnet and containers and is_enabled and has_return_route():
                self._subnet_prefix = subnet.removesuffix("0/24")  # `10.210.3.0/24` becomes `10.210.3.`
                network = IPv4Network(containers)
                self._task_ip_range = range(int(network[0]), int(network[-1]))
                self._has_ipv6 = has_ipv6_route() and has_return_route(socket.AF_INET6)

    async def connect(self, address: Address, protocol: asyncio.Protocol, client: str = "") -> None:
        """Connect a protocol to a local task from the address `client`. The caller sets the timeout.

        Raises `OSError`.
        """
        # If an IPv6 client cannot be connected over IPv6, it is connected over IPv4 like any other client.
        is_ipv6_client = ":" in client
        if is_ipv6_client and (sock := await self._connect_over_ipv6(address, client)) is not None:
            await attach_socket(sock, protocol)
            return
        sock = self._transparent_socket(client, address, socket.SOCK_STREAM)
        if sock is None:
            # Let the loop create the socket. If we closed our own after a cancelled connect, libuv could abort the
            # process when the descriptor number is reused immediately (libuv/libuv#5130).
            await self._loop.create_connection(lambda: protocol, address.host, address.port)
            return
        # Connect from the client's address. If that gets no response, try the node's address.
        try:
            async with asyncio.timeout(TRANSPARENT_TIMEOUT_S):
                await _connect_socket(sock, address)
            self._consecutive_fallbacks = 0
            self._answered_at = time.monotonic()
        except TimeoutError:
            sock.close()
            sock = await self._connect_as_node(address)
        except BaseException:
            sock.close()
            raise
        await attach_socket(sock, protocol)

    async def _connect_over_ipv6(self, address: Address, client: str) -> socket.socket | None:
        """Connect to a task's IPv6 address from the client's, or return None if the task does not accept at once."""
        if not self._has_ipv6 or not self._can_preserve(client, address):
            return None
        with suppress(OSError), ExitStack() as on_failure:
            sock = on_failure.enter_context(socket.socket(socket.AF_INET6, socket.SOCK_STREAM | socket.SOCK_NONBLOCK))
            sock.setsockopt(socket.IPPROTO_IPV6, IPV6_TRANSPARENT, 1)
            sock.setsockopt(socket.SOL_IP, IP_BIND_ADDRESS_NO_PORT, 1)
            sock.bind((client, 0))
            with suppress(TimeoutError):
                async with asyncio.timeout(FALLBACK_TIMEOUT_S):
                    await _connect_socket(sock, Address(task_ipv6(address.host), address.port))
            sock.getpeername()  # raises unless it is connected, which a stalled event loop may not have seen in time
            on_failure.pop_all()  # keeps the socket open
            return sock
        return None

    async def _connect_as_node(self, address: Address) -> socket.socket:
        """Retry from the node's address. An immediate success suggests a firewall, not a busy task.

        Raises `OSError`.
        """
        sock = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
        try:
            sock.setblocking(False)
            async with asyncio.timeout(FALLBACK_TIMEOUT_S):
                await _connect_socket(sock, address)
        except TimeoutError:
            sock.close()
            raise OSError(errno.ETIMEDOUT, "it does not respond to any source address") from None
        except BaseException:
            sock.close()
            raise

        # Only the node's address worked. If that happens repeatedly, stop using client addresses for a while.
        now = time.monotonic()
        # This fallback does not count if a client's address has worked recently, since that rules out a firewall.
        has_client_address_worked = now < self._answered_at + RECENT_SUCCESS_S
        if not has_client_address_worked:
            self._consecutive_fallbacks += 1
        if self._consecutive_fallbacks >= CONSECUTIVE_FALLBACKS_MAX and self._subnet_prefix:
            self._subnet_prefix = ""  # no task now qualifies for connections from a client's address
            self._preservation_disabled_until = now + FALLBACK_PERIOD_S
            self._consecutive_fallbacks = 0
            log.warning(
                "client_ip_not_preserved",
                task=str(address),
                reason="tasks don't respond to connections from the original client address",
            )
        return sock

    def open_udp_socket(self, address: Address, client: str = "") -> socket.socket:
        """Open a UDP socket connected to a task's port. Raises `OSError`."""
        family = _family(address)
        sock = self._transparent_socket(unmap_ipv4(client), address, socket.SOCK_DGRAM)
        if sock is None:
            sock = socket.socket(family, socket.SOCK_DGRAM)
        try:
            sock.setblocking(False)
            sock.connect(address)
        except OSError:
            sock.close()
            raise
        return sock

    def _can_preserve(self, client: str, address: Address) -> bool:
        """Return whether a connection to `address` can use the client's IP as its source."""
        is_task = bool(self._subnet_prefix) and address.host.startswith(self._subnet_prefix)
        # A task would drop packets from a loopback address or from its own address as spoofed.
        return is_task and client not in ("", "::1", address.host) and not client.startswith("127.")

    def _transparent_socket(self, client: str, address: Address, kind: socket.SocketKind) -> socket.socket | None:
        """Create a socket bound to the client's address, or return None if that is not possible."""
        if not self._can_preserve(client, address):
            return None
        client = pseudo_ipv4(client) if ":" in client else client
        sock = socket.socket(socket.AF_INET, kind)
        try:
            sock.setblocking(False)
            sock.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
            sock.setsockopt(socket.SOL_IP, IP_BIND_ADDRESS_NO_PORT, 1)
            # A task's IP is replaced by an alias that nftables translates back, so that this socket cannot collide with
            # the task's own connections through this host.
            is_task = int.from_bytes(socket.inet_aton(client)) in self._task_ip_range
            sock.bind((task_ip_alias(client) if is_task else client, 0))
        except OSError:
            sock.close()
            return None
        return sock


async def probe_port(address: Address) -> None:
    """Check that a local port is listening, without the program seeing a connection. The caller sets the timeout.

    The handshake's last ACK is delayed and replaced by a reset, as in HAProxy's checks. A complete connection would
    disturb programs that accept only one, such as an FTP data port. Raises `OSError`.
    """
    with socket.socket(_family(address), socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as sock:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 0)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))  # close with a reset
        with suppress(BlockingIOError):
            sock.connect(address)
        # The kernel holds the ACK back for only 200 ms, so avoid the event loop if the task has already responded.
        try:
            sock.getpeername()  # raises unless it is connected
        except OSError:
            await _wait_until_connected(sock)


async def attach_socket(connected: socket.socket, protocol: asyncio.Protocol) -> None:
    """Attach a connected socket to the event loop.

    If the connection ends inside `connection_made`, uvloop 0.23 closes the descriptor without telling the socket
    object. The garbage collector would then close that number again after another client has reused it.
    """
    transport, _ = await asyncio.get_running_loop().create_connection(lambda: protocol, sock=connected)
    if transport.is_closing():
        transport_socket = transport.get_extra_info("socket")
        is_descriptor_closed = transport_socket is None or transport_socket.fileno() < 0
        if is_descriptor_closed:
            connected.detach()  # makes the socket object forget the number, so that it is not closed twice


def _family(address: Address) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address.host else socket.AF_INET


async def _connect_socket(sock: socket.socket, address: Address) -> None:
    """Connect a non-blocking socket and wait for the result. Raises `OSError`."""
    with suppress(BlockingIOError):
        sock.connect(address)
    await _wait_until_connected(sock)


async def _wait_until_connected(sock: socket.socket) -> None:
    """Wait for a non-blocking `connect` to finish. Raises `OSError` if it has failed."""
    loop = asyncio.get_running_loop()
    writable = asyncio.Event()
    loop.add_writer(sock, writable.set)
    try:
        await writable.wait()
    finally:
        loop.remove_writer(sock)
    if error := sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
        raise OSError(error, os.strerror(error))
