"""The UDP socket over which agents exchange encrypted gossip datagrams.

- Nothing is queued: packets that don't fit the socket buffers are dropped and counted.
- Rejected packets are counted by reason but not logged, since anyone can send them.
- ICMP port unreachable errors are reported with their address. Linux delivers them on the socket's error queue once
  IP_RECVERR is set (ip(7)). Errors of earlier packets then also surface at the next send or receive, so both are
  retried.
- The socket is watched through a nested epoll descriptor, which only ever becomes readable. An error-queue entry raises
  POLLERR, on which libuv (and so uvloop) would stop watching the socket.
"""

import asyncio
import errno
import select
import socket
import struct
from collections.abc import Callable
from typing import Final, Self

from msgspec import Struct

from swarmlet.cluster.gossip.encryption.pairwise_cipher import OVERHEAD_BYTES, PairwiseCipher
from swarmlet.cluster.pki.datagram_security import DatagramDecryptResult
from swarmlet.cluster.transport.errors import CannotListen
from swarmlet.cluster.transport.listener import IPV4_MAPPED
from swarmlet.model.ids import Address, NodeId

DATAGRAM_SIZE_BYTES_MAX = 1400
"""Maximum encrypted size. Fits an Ethernet frame with IPv6 and common tunnel headers, unfragmented."""
PAYLOAD_SIZE_BYTES_MAX = DATAGRAM_SIZE_BYTES_MAX - OVERHEAD_BYTES
BATCH_MAX = 16
"""Packets read per wake-up before yielding to the event loop."""
SOCKET_BUFFER_BYTES = 1 << 20
"""Size of the send and receive buffers. A burst of 700 packets survives one slow loop iteration."""

# Not in Python's socket module before 3.14; from linux/in.h, linux/in6.h and linux/errqueue.h.
IP_RECVERR: Final = 11
IPV6_RECVERR: Final = 25
ORIGIN_ICMP: Final = 2
ORIGIN_ICMP6: Final = 3
EXTENDED_ERROR = struct.Struct("=IBBBxII")
"""The layout of the kernel's `struct sock_extended_err`, which starts with the errno and the error's origin."""
ANCILLARY_SIZE_BYTES = 512


class DatagramCounters(Struct):
    """UDP packet counts by outcome. Each packet is counted exactly once."""

    received: int = 0
    sent: int = 0
    dropped_oversized: int = 0
    """Packets above the size limit."""
    dropped_malformed: int = 0
    """Packets with an invalid format."""
    dropped_foreign_version: int = 0
    """Packets in an unsupported format version."""
    dropped_foreign: int = 0
    """Packets that failed authentication: from outside the cluster, or corrupted."""
    dropped_replayed: int = 0
    """Replayed packets and unsolicited resets."""
    dropped_unproven: int = 0
    """Packets that are too old, or whose session is unknown. The reply asks their sender to get new keys."""
    dropped_removed: int = 0
    """Packets from a node that was removed from the cluster."""
    resets: int = 0
    """Reports that a peer has lost its keys."""
    key_exchanges: int = 0
    """Keys that this node has fetched. These are not packets."""
    dropped_send_refused: int = 0
    """Sends that the kernel rejected: full buffer, no route or a firewall."""
    dropped_send_oversized: int = 0
    unreachable: int = 0
    """ICMP port unreachable errors received."""


class DatagramEndpoint:
    """An encrypted UDP socket with non-blocking `on_datagram` and `on_unreachable` callbacks."""

    def __init__(
        self,
        listen: Address,
        cipher: PairwiseCipher,
        on_datagram: Callable[[Address, bytes, NodeId | None], object],
        on_unreachable: Callable[[Address], object],
    ) -> None:
        """Create the endpoint. `on_datagram` gets the source, the payload and the authenticated sender, if any."""
        self._listen = listen
        self.cipher = cipher
        self._on_datagram = on_datagram
        self.on_unreachable = on_unreachable
        self._socket: socket.socket | None = None
        self._epoll: select.epoll | None = None
        self.counters = DatagramCounters()

    @property
    def address(self) -> Address:
        """The bound address, with the actual port if `listen` had port 0."""
        assert self._socket is not None, "not started"
        host, port, *_ = self._socket.getsockname()
        return Address(host, port)

    async def __aenter__(self) -> Self:
        """Bind the socket and start receiving. Raises `CannotListen`."""
        assert self._socket is None, "started twice"
        self._socket = _open_socket(self._listen)
        # Watch the socket through a nested epoll descriptor, since uvloop stops watching a socket on an ICMP error.
        self._epoll = select.epoll()
        self._epoll.register(self._socket.fileno(), select.EPOLLIN)
        asyncio.get_running_loop().add_reader(self._epoll.fileno(), self._on_readable)
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._socket is None or self._epoll is None:
            return
        asyncio.get_running_loop().remove_reader(self._epoll.fileno())
        self._epoll.close()
        self._socket.close()
        self._socket = self._epoll = None

    def send(self, address: Address, payload: bytes) -> bool:
        """Encrypt and send a payload. Return False if it was dropped locally; True does not imply delivery."""
        if self._socket is None:
            return False
        if len(payload) > PAYLOAD_SIZE_BYTES_MAX:
            self.counters.dropped_send_oversized += 1
            return False
        packet = self.cipher.encrypt(payload, address, asyncio.get_running_loop().time())
        # Without session keys there is no packet yet. The payload is sent once the keys have been fetched.
        return packet is None or self.send_packet(address, packet)

    def send_packet(self, address: Address, packet: bytes) -> bool:
        """Send an encrypted packet. Retry once, since Linux may report an earlier packet's ICMP error here."""
        if self._socket is None:
            return False
        # A dual-stack IPv6 socket addresses IPv4 hosts as `::ffff:a.b.c.d`.
        needs_ipv4_mapping = self._socket.family is socket.AF_INET6 and ":" not in address.host
        destination = (IPV4_MAPPED + address.host, address.port) if needs_ipv4_mapping else address
        for _ in range(2):
            try:
                self._socket.sendto(packet, destination)
            except OSError:
                continue
            self.counters.sent += 1
            return True
        self.counters.dropped_send_refused += 1
        return False

    def _on_readable(self) -> None:
        for _ in range(BATCH_MAX):
            # A callback may have closed the socket in the middle of the batch.
            if self._socket is None or not self._receive_one(self._socket):
                return

    def _receive_one(self, udp: socket.socket) -> bool:
        """Process one packet or socket error. Return False if there is nothing left to read."""
        try:
            # Read one byte more than the limit, to detect oversized packets.
            packet, source = udp.recvfrom(DATAGRAM_SIZE_BYTES_MAX + 1)
        except OSError as error:
            # Linux reports the ICMP error of an earlier send by failing this receive. More packets may still wait.
            had_queued_error = self._read_error_queue(udp)
            is_socket_empty = error.errno in (errno.EAGAIN, errno.EWOULDBLOCK)
            return had_queued_error or not is_socket_empty
        if len(packet) > DATAGRAM_SIZE_BYTES_MAX:
            self.counters.dropped_oversized += 1
            return True
        # Decryption yields a payload, a drop reason, or a reply that asks the sender to get new keys.
        sender = Address(source[0].removeprefix(IPV4_MAPPED), source[1])
        result = self.cipher.decrypt(packet, sender, asyncio.get_running_loop().time())
        self._count_packet(result)
        if result.reply is not None:
            self.send_packet(sender, result.reply)
        if result.payload is not None:
            self._on_datagram(sender, result.payload, result.sender)
        return True

    def _count_packet(self, result: DatagramDecryptResult) -> None:
        """Count a received packet. Each drop reason has a counter named after it."""
        if result.refusal is not None:
            counter = f"dropped_{result.refusal}"
        else:
            counter = "resets" if result.payload is None else "received"
        setattr(self.counters, counter, getattr(self.counters, counter) + 1)

    def _read_error_queue(self, udp: socket.socket) -> bool:
        """Take one entry from the socket's error queue, and report it if a peer's port is closed. False if empty."""
        try:
            _, ancillary, _, destination = udp.recvmsg(1, ANCILLARY_SIZE_BYTES, socket.MSG_ERRQUEUE)
        except OSError:
            return False
        if any(_is_port_unreachable(level, kind, data) for level, kind, data in ancillary) and destination:
            self.counters.unreachable += 1
            self.on_unreachable(Address(destination[0].removeprefix(IPV4_MAPPED), destination[1]))
        return True


def _is_port_unreachable(level: int, kind: int, data: bytes) -> bool:
    """Return whether a control message from the socket's error queue is an ICMP "port unreachable" error."""
    if (level, kind) not in ((socket.IPPROTO_IP, IP_RECVERR), (socket.IPPROTO_IPV6, IPV6_RECVERR)):
        return False
    if len(data) < EXTENDED_ERROR.size:
        return False
    error_number, origin, *_ = EXTENDED_ERROR.unpack_from(data)
    # Locally generated errors (a firewall, no route) say nothing about the peer.
    return error_number == errno.ECONNREFUSED and origin in (ORIGIN_ICMP, ORIGIN_ICMP6)


def _open_socket(listen: Address) -> socket.socket:
    """Bind a non-blocking UDP socket that receives ICMP errors. Raises `CannotListen`."""
    is_ipv6 = ":" in listen.host
    udp = socket.socket(socket.AF_INET6 if is_ipv6 else socket.AF_INET, socket.SOCK_DGRAM)
    try:
        udp.setblocking(False)
        for option in (socket.SO_RCVBUF, socket.SO_SNDBUF):
            udp.setsockopt(socket.SOL_SOCKET, option, SOCKET_BUFFER_BYTES)
        udp.setsockopt(socket.IPPROTO_IP, IP_RECVERR, 1)
        if is_ipv6:
            udp.setsockopt(socket.IPPROTO_IPV6, IPV6_RECVERR, 1)
            udp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        udp.bind(listen)
    except OSError as error:
        udp.close()
        raise CannotListen(listen, error.strerror or str(error)) from error
    return udp
