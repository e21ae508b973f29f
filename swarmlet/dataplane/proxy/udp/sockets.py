"""UDP sockets facing clients and tasks.

A reply must come from the address that the client sent to, or the client discards it. Each datagram is therefore
received with its destination address, which becomes the reply's source (ip(7), IP_PKTINFO; RFC 3542, §6).
"""

import asyncio
import socket
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from swarmlet.cluster.transport.errors import CannotListen
from swarmlet.model.ids import Address

DATAGRAM_BYTES_MAX = 65_535
READ_BATCH_SIZE = 32
"""Datagrams to read before yielding to the event loop."""
BUFFER_BYTES = 1 << 20
"""Size of the kernel's receive buffer."""
LINGER_S = 1.0
"""How long a socket can still send replies after it has handed its port to a successor process."""
# A socket stops receiving by connecting to the discard port, from which nothing is ever sent (RFC 863).
DISCARD_ADDRESS = ("127.0.0.1", 9)
DISCARD_ADDRESS_V6 = ("::1", 9)
IP_PKTINFO = 8
"""linux/in.h; Python has no name for it."""
ANCILLARY_BYTES = socket.CMSG_SPACE(20)
"""Room for a datagram's packet info. The IPv6 form is the larger one, with 20 bytes."""
IPV4_INFO = slice(4, 8)
"""Position of the local address in `struct in_pktinfo`."""
IPV6_ADDRESS = slice(0, 16)
MAPPED_IPV4_ADDRESS = slice(12, 16)
"""Positions in `struct in6_pktinfo`: the local address, and the IPv4 part of a mapped one (`::ffff:10.0.0.1`)."""


class DatagramOrigin(NamedTuple):
    """A UDP client's address, and the ancillary data needed to reply to it."""

    client: tuple[Any, ...]
    asked: tuple[tuple[int, int, bytes], ...]
    """The packet info, as (level, type, data), that makes a reply come from the address that the client sent to."""

    @property
    def destination_host(self) -> str:
        """The local address to which the datagram was sent. Valid only for IPv4 clients, on any kind of socket."""
        # The address is in the packet info, at a position that depends on the socket's family.
        level, _, info = self.asked[0]
        return socket.inet_ntoa(info[MAPPED_IPV4_ADDRESS if level == socket.IPPROTO_IPV6 else IPV4_INFO])


def bind_udp_socket(listen: Address, *, leaves_ipv4_free: bool = False, is_shared: bool = False) -> socket.socket:
    """Bind a UDP socket for a published port. Raises `CannotListen`.

    `is_shared` binds alongside the predecessor process. SO_REUSEPORT is otherwise off, because it would silently share
    the port with unrelated programs.
    """
    is_ipv6 = ":" in listen.host
    udp_socket = None
    try:
        udp_socket = socket.socket(socket.AF_INET6 if is_ipv6 else socket.AF_INET, socket.SOCK_DGRAM)
        udp_socket.setblocking(False)
        udp_socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)
        udp_socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, is_shared)
        if is_ipv6:
            udp_socket.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, leaves_ipv4_free)
            udp_socket.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
        else:
            udp_socket.setsockopt(socket.IPPROTO_IP, IP_PKTINFO, 1)
        udp_socket.bind(listen)
        # The option was needed only to bind. Clearing it keeps other programs from binding the port too.
        udp_socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 0)
    except OSError as error:
        if udp_socket is not None:
            udp_socket.close()
        raise CannotListen(listen, error.strerror or str(error)) from error
    return udp_socket


class UdpListenSocket:
    """A listening UDP socket that receives client datagrams and sends replies."""

    def __init__(
        self,
        udp_socket: socket.socket,
        on_datagram: Callable[[bytes, DatagramOrigin], None],
        on_closed: Callable[[], None],
    ) -> None:
        self._socket = udp_socket
        self._on_datagram = on_datagram
        self._on_closed = on_closed
        self._is_listening = True
        self._is_shared = False
        asyncio.get_running_loop().add_reader(udp_socket, self._on_readable)

    def send_reply(self, data: bytes, origin: DatagramOrigin) -> None:
        """Send a reply from the address that the client used. Raises `OSError`."""
        self._socket.sendmsg([data], origin.asked, 0, origin.client)

    def share_port(self) -> None:
        """Allow a successor process to bind the same port."""
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        self._is_shared = True

    def release_port(self) -> None:
        """Release the port. If it is shared, pending replies can still be sent for a short time."""
        if not self._is_shared:
            self.close()  # this also ends the listening
        if not self._is_listening:
            return
        self._is_listening = False
        loop = asyncio.get_running_loop()
        loop.remove_reader(self._socket)
        try:
            # A connected socket receives only from its peer, so all other traffic goes to the port's next owner.
            self._socket.connect(DISCARD_ADDRESS_V6 if self._socket.family is socket.AF_INET6 else DISCARD_ADDRESS)
        except OSError:  # the socket's address is no longer on this host
            self.close()
            return
        while self._on_readable():
            pass  # drain the datagrams that have already arrived
        loop.call_later(LINGER_S, self.close)

    @property
    def is_lingering(self) -> bool:
        """True if the port was released but still sends replies."""
        return not self._is_listening and self._socket.fileno() >= 0

    def close(self) -> None:
        """Close the socket immediately."""
        if self._socket.fileno() >= 0:
            if self._is_listening:
                asyncio.get_running_loop().remove_reader(self._socket)
            self._is_listening = False
            self._socket.close()
            self._on_closed()

    def _on_readable(self) -> bool:
        """Handle pending datagrams, and return whether there were any."""
        has_received = False
        for data, origin in _receive_batch(self._socket):
            self._on_datagram(data, origin)
            has_received = True
        return has_received


def _receive_batch(udp_socket: socket.socket) -> Iterator[tuple[bytes, DatagramOrigin]]:
    """Yield up to `READ_BATCH_SIZE` pending datagrams."""
    for _ in range(READ_BATCH_SIZE):
        try:
            data, ancillary, _, client = udp_socket.recvmsg(DATAGRAM_BYTES_MAX, ANCILLARY_BYTES)
        except BlockingIOError:
            return
        except OSError:
            continue  # ICMP error for an earlier reply
        yield data, DatagramOrigin(client, tuple(_reply_packet_info(*item) for item in ancillary))


def _reply_packet_info(level: int, kind: int, info: bytes) -> tuple[int, int, bytes]:
    """Build a reply's packet info without the interface, since the reply may leave through another one."""
    if level == socket.IPPROTO_IPV6:
        return level, kind, info[IPV6_ADDRESS] + bytes(4)  # source address, interface index
    return level, kind, bytes(4) + info[IPV4_INFO] + bytes(4)  # interface index, source address, unused field


class UdpTaskSocket:
    """A UDP socket to a task. There is one per client, so that the task can tell clients apart by port."""

    def __init__(
        self, connected: socket.socket, on_answer: Callable[[bytes], None], on_refused: Callable[[], None]
    ) -> None:
        """Start reading replies. `on_refused` is called if the task is not listening."""
        self._socket = connected
        self._on_answer = on_answer
        self._on_refused = on_refused
        asyncio.get_running_loop().add_reader(self._socket, self._on_readable)

    def send(self, data: bytes) -> None:
        """Send a datagram to the task, or drop it if the buffer is full."""
        try:
            self._socket.send(data)
        except BlockingIOError:
            return
        except OSError:
            self._on_refused()

    def close(self) -> None:
        """Stop reading and close the socket."""
        if self._socket.fileno() >= 0:
            asyncio.get_running_loop().remove_reader(self._socket)
            self._socket.close()

    def _on_readable(self) -> None:
        for _ in range(READ_BATCH_SIZE):
            if self._socket.fileno() < 0:
                return  # closed by the previous callback
            try:
                data = self._socket.recv(DATAGRAM_BYTES_MAX)
            except BlockingIOError:
                return
            except OSError:
                self._on_refused()
                return
            self._on_answer(data)
