"""Sealed datagrams between agents over UDP: the ground that gossip stands on.

Rules:
- Nothing is queued here: what the socket's buffers don't take is dropped and counted, as UDP is allowed to.
- A packet that is not taken is counted by its reason and dropped without a log line: anyone may send us one.
- A port that answers "nobody listens" (ICMP port unreachable) is reported with its address. Linux tells it on the
  socket's error queue once IP_RECVERR is set (ip(7)); errors of earlier packets then also surface at the next send
  or receive, which is why both are tried again.
- The socket is watched through an epoll descriptor of its own: an error-queue entry raises POLLERR, which libuv (and
  so uvloop) takes for a broken descriptor and stops watching. A nested epoll only ever becomes readable.
"""

import asyncio
import errno
import select
import socket
import struct
from collections.abc import Callable
from typing import Final, Protocol, Self

from msgspec import Struct

from swarmlet.cluster.gossip.encryption.pair_seal import OVERHEAD_BYTES
from swarmlet.cluster.pki.seal import Opened
from swarmlet.cluster.transport.errors import CannotListen
from swarmlet.model.ids import Address, NodeId

DATAGRAM_SIZE_BYTES_MAX = 1400
"""On the wire, sealed: fits one Ethernet frame with IPv6 and common tunnels' headers, so nothing is fragmented."""
PAYLOAD_SIZE_BYTES_MAX = DATAGRAM_SIZE_BYTES_MAX - OVERHEAD_BYTES
BATCH_MAX = 16
"""Packets taken per wake-up; then the event loop gets its turn. What is left wakes us again."""
SOCKET_BUFFER_BYTES = 1 << 20
"""Asked of the kernel in both directions: a burst of 700 packets survives one slow turn of the loop."""

# Not in Python's socket module before 3.14; from linux/in.h, linux/in6.h and linux/errqueue.h.
IP_RECVERR: Final = 11
IPV6_RECVERR: Final = 25
ORIGIN_ICMP: Final = 2
ORIGIN_ICMP6: Final = 3
EXTENDED_ERROR = struct.Struct("=IBBBxII")
ANCILLARY_SIZE_BYTES = 512


class Sealing(Protocol):
    def datagrams(self, payload: bytes, address: Address, now: float) -> tuple[bytes, ...]: ...

    def open(self, sealed: bytes, address: Address, now: float) -> Opened: ...


class DatagramCounters(Struct):
    """Every packet ends in exactly one of these."""

    received: int = 0
    sent: int = 0
    dropped_oversized: int = 0
    """Longer than any agent sends."""
    dropped_malformed: int = 0
    """Not of the form that agents send."""
    dropped_foreign_version: int = 0
    """Of another version of that form."""
    dropped_foreign: int = 0
    """Not from a member of this cluster, or damaged on the way."""
    dropped_replayed: int = 0
    """Genuine, but taken before, or an answer to nothing that was asked."""
    dropped_unproven: int = 0
    """Genuine, but of a sender that first has to show that it lives now; it repeats them."""
    dropped_removed: int = 0
    """Of a node that was removed from the cluster."""
    dropped_throttled: int = 0
    """Handshakes that were not looked at, since too many have just failed."""
    handshakes: int = 0
    """Handshake messages, which carry no payload."""
    dropped_send_refused: int = 0
    """The kernel took it not: full buffer, no route, a firewall."""
    dropped_send_oversized: int = 0
    unreachable: int = 0
    """ICMP port unreachable came back."""


class DatagramEndpoint:
    """One UDP socket. Whoever hears of what comes sets `on_datagram` and `on_unreachable`; these must not block."""

    def __init__(self, listen: Address, sealer: Sealing) -> None:
        self._listen, self._sealer = listen, sealer
        self.on_datagram: Callable[[Address, bytes, NodeId | None], object] = lambda *_: None
        """With source, payload, and the sender if the seal proves one."""
        self.on_unreachable: Callable[[Address], object] = lambda _address: None
        self._socket: socket.socket | None = None
        self._watcher: select.epoll | None = None
        self.counters = DatagramCounters()

    @property
    def address(self) -> Address:
        """Where it really listens: `listen` with the port the system chose if that was 0."""
        assert self._socket is not None, "not started"
        host, port, *_ = self._socket.getsockname()
        return Address(host, port)

    async def __aenter__(self) -> Self:
        """Raises `CannotListen`."""
        assert self._socket is None, "started twice"
        self._socket = _open_socket(self._listen)
        self._watcher = select.epoll()
        self._watcher.register(self._socket.fileno(), select.EPOLLIN)
        asyncio.get_running_loop().add_reader(self._watcher.fileno(), self._on_readable)
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._socket is None or self._watcher is None:
            return
        asyncio.get_running_loop().remove_reader(self._watcher.fileno())
        self._watcher.close()
        self._socket.close()
        self._socket = self._watcher = None

    def send(self, address: Address, payload: bytes) -> bool:
        """False: dropped here, and counted. True says nothing about its arrival."""
        if self._socket is None:
            return False
        if len(payload) > PAYLOAD_SIZE_BYTES_MAX:
            self.counters.dropped_send_oversized += 1
            return False
        sealed = self._sealer.datagrams(payload, address, asyncio.get_running_loop().time())
        taken = [self._send(self._socket, address, each) for each in sealed]
        return all(taken)

    def _send(self, udp: socket.socket, address: Address, sealed: bytes) -> bool:
        """Tried twice: a failure may be the echo of an earlier packet."""
        for _ in range(2):
            try:
                udp.sendto(sealed, address)
            except OSError:
                continue
            self.counters.sent += 1
            return True
        self.counters.dropped_send_refused += 1
        return False

    def _on_readable(self) -> None:
        for _ in range(BATCH_MAX):
            # A callback may have closed us; it must not happen to a half-read batch either.
            if self._socket is None or not self._receive_one(self._socket):
                return

    def _receive_one(self, udp: socket.socket) -> bool:
        """False: nothing left to read for now."""
        try:
            sealed, source = udp.recvfrom(DATAGRAM_SIZE_BYTES_MAX + 1)
        except OSError as error:
            found = self._read_error_queue(udp)
            return found or error.errno not in (errno.EAGAIN, errno.EWOULDBLOCK)
        if len(sealed) > DATAGRAM_SIZE_BYTES_MAX:
            self.counters.dropped_oversized += 1
            return True
        sender = Address(source[0], source[1])
        opened = self._sealer.open(sealed, sender, asyncio.get_running_loop().time())
        self._count(opened)
        for answer in opened.answers:
            self._send(udp, opened.answers_to or sender, answer)
        if opened.payload is not None:
            self.on_datagram(sender, opened.payload, opened.sender)
        return True

    def _count(self, opened: Opened) -> None:
        """Each refusal has a counter of its name."""
        if opened.refusal is not None:
            counter = f"dropped_{opened.refusal}"
        else:
            counter = "handshakes" if opened.payload is None else "received"
        setattr(self.counters, counter, getattr(self.counters, counter) + 1)

    def _read_error_queue(self, udp: socket.socket) -> bool:
        try:
            _, ancillary, _, destination = udp.recvmsg(1, ANCILLARY_SIZE_BYTES, socket.MSG_ERRQUEUE)
        except OSError:
            return False
        if any(_says_port_unreachable(level, kind, data) for level, kind, data in ancillary) and destination:
            self.counters.unreachable += 1
            self.on_unreachable(Address(destination[0], destination[1]))
        return True


def _says_port_unreachable(level: int, kind: int, data: bytes) -> bool:
    if (level, kind) not in ((socket.IPPROTO_IP, IP_RECVERR), (socket.IPPROTO_IPV6, IPV6_RECVERR)):
        return False
    if len(data) < EXTENDED_ERROR.size:
        return False
    number, origin, *_ = EXTENDED_ERROR.unpack_from(data)
    # Refusals that this host made up itself (a firewall, no route) say nothing about the peer.
    return number == errno.ECONNREFUSED and origin in (ORIGIN_ICMP, ORIGIN_ICMP6)


def _open_socket(listen: Address) -> socket.socket:
    is_ipv6 = ":" in listen.host
    udp = socket.socket(socket.AF_INET6 if is_ipv6 else socket.AF_INET, socket.SOCK_DGRAM)
    try:
        udp.setblocking(False)
        for option in (socket.SO_RCVBUF, socket.SO_SNDBUF):
            udp.setsockopt(socket.SOL_SOCKET, option, SOCKET_BUFFER_BYTES)
        udp.setsockopt(*((socket.IPPROTO_IPV6, IPV6_RECVERR) if is_ipv6 else (socket.IPPROTO_IP, IP_RECVERR)), 1)
        udp.bind(listen)
    except OSError as error:
        udp.close()
        raise CannotListen(listen, error.strerror or str(error)) from error
    return udp
