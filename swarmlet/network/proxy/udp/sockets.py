"""Sockets for datagrams: where clients are listened to, and towards a task.

Who asks at one of a host's addresses has to be answered from that very one, or takes the answer for a stranger's. So
each datagram comes with the address that it was sent to, which goes out with the answer (ip(7), IP_PKTINFO; RFC 3542,
§6).
"""

import asyncio
import socket
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from swarmlet.cluster.transport.errors import CannotListen
from swarmlet.model.ids import Address

DATAGRAM_BYTES_MAX = 65_535
AT_ONCE = 32
"""Datagrams, before others have their turn."""
BUFFER_BYTES = 1 << 20
"""In the kernel, where they wait for this process."""
LET_GO_S = 1.0
NOBODY, NOBODY_V6 = ("127.0.0.1", 9), ("::1", 9)
"""The discard port, from which nothing is sent (RFC 863)."""
IP_PKTINFO = 8
"""linux/in.h; Python has no name for it."""
ANCILLARY_BYTES = socket.CMSG_SPACE(20)
IPV4_INFO = slice(4, 8)
"""The address to answer from, in `struct in_pktinfo`."""
IPV6_ADDRESS = slice(0, 16)


class Origin(NamedTuple):
    """Whom an answer goes to, and what it has to be sent with."""

    client: tuple[Any, ...]
    asked: tuple[tuple[int, int, bytes], ...]

    @property
    def asked_host(self) -> str:
        """This host's address that it was sent to. By IPv4 alone."""
        return socket.inet_ntoa(self.asked[0][2][IPV4_INFO])


def open_published(listen: Address, *, leaves_ipv4_free: bool = False, is_shared: bool = False) -> socket.socket:
    """`is_shared`: by the process before this one. Whoever always shares does so with any other program that does, and
    nobody notices. Raises `CannotListen`."""
    is_ipv6 = ":" in listen.host
    opened = None
    try:
        opened = socket.socket(socket.AF_INET6 if is_ipv6 else socket.AF_INET, socket.SOCK_DGRAM)
        opened.setblocking(False)
        opened.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)
        opened.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, is_shared)
        if is_ipv6:
            opened.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, leaves_ipv4_free)
            opened.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
        else:
            opened.setsockopt(socket.IPPROTO_IP, IP_PKTINFO, 1)
        opened.bind(listen)
        opened.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 0)
    except OSError as error:
        if opened is not None:
            opened.close()
        raise CannotListen(listen, error.strerror or str(error)) from error
    return opened


class ClientSocket:
    """Where clients are listened to, until it is let go."""

    def __init__(
        self, opened: socket.socket, on_datagram: Callable[[bytes, Origin], None], on_closed: Callable[[], None]
    ) -> None:
        self._opened, self._on_datagram, self._on_closed = opened, on_datagram, on_closed
        self._listens, self._is_shared = True, False
        asyncio.get_running_loop().add_reader(opened, self._on_readable)

    def answer(self, data: bytes, origin: Origin) -> None:
        """Raises `OSError`."""
        self._opened.sendmsg([data], origin.asked, 0, origin.client)

    def share(self) -> None:
        """With the process that is to succeed this one."""
        self._opened.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        self._is_shared = True

    def let_go(self) -> None:
        """Somebody else may have the port. Where it is shared, answers that are under way still leave for a moment."""
        if not self._is_shared:
            self.close()
        if not self._listens:
            return
        self._listens = False
        loop = asyncio.get_running_loop()
        loop.remove_reader(self._opened)
        try:
            # A socket with a peer gets what that one sends alone: all others' goes to whoever opens the port next.
            self._opened.connect(NOBODY_V6 if self._opened.family is socket.AF_INET6 else NOBODY)
        except OSError:  # its address has left this host
            self.close()
            return
        while self._on_readable():
            pass  # what has arrived before
        loop.call_later(LET_GO_S, self.close)

    @property
    def lingers(self) -> bool:
        """It was let go, and still answers."""
        return not self._listens and self._opened.fileno() >= 0

    def close(self) -> None:
        if self._opened.fileno() >= 0:
            if self._listens:
                asyncio.get_running_loop().remove_reader(self._opened)
            self._listens = False
            self._opened.close()
            self._on_closed()

    def _on_readable(self) -> bool:
        """Whether there was anything."""
        is_any = False
        for data, origin in _received(self._opened):
            self._on_datagram(data, origin)
            is_any = True
        return is_any


def _received(opened: socket.socket) -> Iterator[tuple[bytes, Origin]]:
    """What waits, `AT_ONCE` at most."""
    for _ in range(AT_ONCE):
        try:
            data, ancillary, _, client = opened.recvmsg(DATAGRAM_BYTES_MAX, ANCILLARY_BYTES)
        except BlockingIOError:
            return
        except OSError:
            continue  # what an earlier answer met on its way
        yield data, Origin(client, tuple(_answered_from(*each) for each in ancillary))


def _answered_from(level: int, kind: int, info: bytes) -> tuple[int, int, bytes]:
    """Without the interface: the answer may leave by another."""
    if level == socket.IPPROTO_IPV6:
        return level, kind, info[IPV6_ADDRESS] + bytes(4)
    return level, kind, bytes(4) + info[IPV4_INFO] + bytes(4)


class TaskSocket:
    """One client's, so that the task tells clients apart by their ports."""

    def __init__(
        self, connected: socket.socket, on_answer: Callable[[bytes], None], on_refused: Callable[[], None]
    ) -> None:
        """`on_refused`: nobody listens there."""
        self._socket, self._on_answer, self._on_refused = connected, on_answer, on_refused
        asyncio.get_running_loop().add_reader(self._socket, self._on_readable)

    def send(self, data: bytes) -> None:
        """What the task does not read in time is lost, as on any network."""
        try:
            self._socket.send(data)
        except BlockingIOError:
            return
        except OSError:
            self._on_refused()

    def close(self) -> None:
        if self._socket.fileno() >= 0:
            asyncio.get_running_loop().remove_reader(self._socket)
            self._socket.close()

    def _on_readable(self) -> None:
        for _ in range(AT_ONCE):
            if self._socket.fileno() < 0:
                return  # closed by what came of the last one
            try:
                data = self._socket.recv(DATAGRAM_BYTES_MAX)
            except BlockingIOError:
                return
            except OSError:
                self._on_refused()
                return
            self._on_answer(data)
