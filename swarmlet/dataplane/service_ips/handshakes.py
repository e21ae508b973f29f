"""Holds a task's TCP handshake with a service IP or remote task until it is known whether a task listens there.

The proxy's socket would complete every handshake, so a closed port would look open to `nc -z` and to failover logic.
Instead, nftables copies the SYN to this process (nfnetlink_log) and drops it. After the port check, the SYN is sent
again through a raw socket with a packet mark that tells nftables to redirect it to the proxy or to reset it.

- An accepted SYN lets the same client reach the same port without a check for `kernel.ACCEPTED_MS`.
- A SYN that is lost, or dropped at a limit, is retransmitted by the client.
- The raw socket can only send. It is opened before privileges are dropped, and successors inherit both sockets.
"""

import asyncio
import socket
import struct
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress

import structlog

from swarmlet._util.nftables import NETLINK_NETFILTER
from swarmlet._util.shares import SharedLimit
from swarmlet._util.task_scope import TaskScope
from swarmlet.dataplane.dns.server import UNKNOWN_STACK, DiscoveryState
from swarmlet.dataplane.host.conntrack import (
    ACKNOWLEDGED,
    ERROR,
    ERROR_NUMBER,
    MESSAGE_HEAD,
    NETFILTER_HEAD,
    REQUEST,
    RESPONSE_BYTES_MAX,
    pack_attribute,
    parse_netlink_attributes,
)
from swarmlet.dataplane.service_ips.kernel import ACCEPT_MARK, BLOCKED_PREFIX, REFUSE_MARK
from swarmlet.model.ids import Address, stack_of

# The keys of the two sockets among the listeners that a successor inherits.
RAW_SOCKET = Address("raw", 0)
LOG_SOCKET = Address("nflog", 0)
CHECKS_MAX = 1_024
SYNS_PER_CHECK_MAX = 512
READ_BATCH_SIZE = 64
LOG_BUFFER_BYTES = 8 << 20
"""The kernel charges about 8 kB for each logged packet."""
# From linux/netfilter/nfnetlink_log.h. A message type has the subsystem in its high byte, which is 4 for the log.
LOG_PACKET = 4 << 8
LOG_CONFIG = 4 << 8 | 1
CONFIG_COMMAND = 1
CONFIG_MODE = 2
BIND = 1
COPY_PACKET = 2
PAYLOAD = 9
PREFIX = 10
SO_RCVBUFFORCE = 33
"""The socket option that sets a receive buffer beyond the system's limit (socket(7))."""
SYN_BYTES_MAX = 120
"""The largest IPv4 header plus the largest TCP header. Data in a SYN is dropped, and TCP sends it again."""

CheckPort = Callable[[Address, str], Awaitable[bool]]
"""Returns whether a destination accepts a connection from the task with a given IP."""

log = structlog.get_logger()


def open_raw_socket() -> socket.socket:
    """Open the socket that sends held SYNs. Raises `OSError` without CAP_NET_RAW."""
    return socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW)


class HandshakeGate:
    """The holder of tasks' SYN packets, which accepts or refuses each after a policy check and a port check."""

    def __init__(
        self, discovery: DiscoveryState, group: int, check_port: CheckPort, inherited: Mapping[Address, socket.socket]
    ) -> None:
        """Create the gate for the nfnetlink_log group `group`."""
        self._discovery = discovery
        self._group = group
        self._check_port = check_port
        self.sockets = dict(inherited)
        self.is_open = False
        self._problem = ""
        self._scope = TaskScope("handshakes")
        self._pending_syns: dict[tuple[str, Address], dict[bytes, bytes]] = {}
        """The SYNs that wait for a check, by client IP and destination, and then by client port."""
        self._check_slots = SharedLimit(CHECKS_MAX)

    def open(self) -> None:
        """Start receiving SYNs, if the host allows it. Otherwise the proxy accepts connections to closed ports."""
        if self.is_open:
            return
        try:
            if RAW_SOCKET not in self.sockets:
                self.sockets[RAW_SOCKET] = open_raw_socket()
            if LOG_SOCKET not in self.sockets:
                self.sockets[LOG_SOCKET] = _bind_log_group(self._group)
        except OSError as error:
            if str(error) != self._problem:
                log.warning("closed_ports_accept_connections", problem=str(error), hint="run 'swarmlet doctor'")
            self._problem = str(error)
            return
        for opened in self.sockets.values():
            opened.setblocking(False)
        asyncio.get_running_loop().add_reader(self.sockets[LOG_SOCKET], self._on_readable)
        self.is_open = True

    def stop_listening(self) -> None:
        """Close the sockets. Waiting clients retransmit their SYNs to the successor."""
        if self.is_open:
            asyncio.get_running_loop().remove_reader(self.sockets[LOG_SOCKET])
        self.is_open = False
        while self.sockets:
            _, opened = self.sockets.popitem()
            opened.close()

    async def close(self) -> None:
        """Stop listening and cancel all checks."""
        self.stop_listening()
        await self._scope.close()

    def _on_readable(self) -> None:
        """Read the packets that nftables has logged, and hold each SYN among them."""
        for _ in range(READ_BATCH_SIZE):
            try:
                messages = self.sockets[LOG_SOCKET].recv(RESPONSE_BYTES_MAX)
            except OSError:  # the socket is empty, or has overflowed
                return
            while messages:
                length, kind, *_ = MESSAGE_HEAD.unpack_from(messages)
                if kind == LOG_PACKET:
                    body = messages[MESSAGE_HEAD.size + NETFILTER_HEAD.size : length]
                    self._on_packet(parse_netlink_attributes(body))
                messages = messages[length + -length % 4 :]  # messages are padded to multiples of four bytes

    def _on_packet(self, attributes: Mapping[int, bytes]) -> None:
        """Hold a logged SYN, or only count it if an isolated task has sent it to the outside."""
        syn = extract_syn(attributes.get(PAYLOAD, b""))
        if syn is None:
            return
        # `extract_syn` has removed all IP options, so the TCP header starts at byte 20.
        source = socket.inet_ntoa(syn[12:16])
        destination_port = int.from_bytes(syn[22:24])
        destination = Address(socket.inet_ntoa(syn[16:20]), destination_port)
        if not attributes.get(PREFIX, b"").startswith(BLOCKED_PREFIX.encode()):
            self._hold(syn, source, destination)
        elif (client := self._discovery.directory.service_of_task_ip(source)) is not None and client.isolated:
            self._discovery.notes.record_blocked(client.id, str(destination))

    def _hold(self, syn: bytes, source: str, destination: Address) -> None:
        """Keep a SYN until its destination has been checked, and start that check unless it is already running."""
        if (source, destination) not in self._pending_syns:
            client = self._discovery.directory.service_of_task_ip(source)
            stack = UNKNOWN_STACK if client is None else stack_of(client.id)
            if not self._check_slots.has_room(stack):
                return  # drop the SYN, which the client will retransmit
            self._check_slots.take(stack)
            self._pending_syns[source, destination] = {}
            self._scope.spawn(self._check_and_release(source, destination, stack))

        # A retransmitted SYN has the same client port, and replaces the first.
        syns_by_client_port = self._pending_syns[source, destination]
        if len(syns_by_client_port) < SYNS_PER_CHECK_MAX:
            client_port = syn[20:22]
            syns_by_client_port[client_port] = syn

    async def _check_and_release(self, source: str, destination: Address, stack: str) -> None:
        """Check the network policy and the port, then accept or refuse all SYNs that have waited for this check."""
        try:
            client = await self._discovery.wait_for_client_service(source)
            admitted = None if client is None else self._discovery.admit_connection(destination, source, client)
            is_accepted = admitted is not None and await self._check_port(admitted, source)
        finally:
            syns_by_client_port = self._pending_syns.pop((source, destination))
            self._check_slots.give_back(stack)
        if self.is_open:
            self._release(syns_by_client_port.values(), ACCEPT_MARK if is_accepted else REFUSE_MARK)

    def _release(self, syns: Collection[bytes], mark: int) -> None:
        """Send held SYNs again, with the packet mark that tells nftables to accept or refuse them."""
        ancillary_data = [(socket.SOL_SOCKET, socket.SO_MARK, struct.pack("I", mark))]
        for syn in syns:
            with suppress(OSError):  # the kernel reports a refused SYN as not permitted
                # This address only routes the packet to the loopback interface. The SYN keeps its own IP header.
                self.sockets[RAW_SOCKET].sendmsg([syn], ancillary_data, 0, ("127.0.0.1", 0))


def extract_syn(packet: bytes) -> bytes | None:
    """Return a logged SYN without IP options and data, ready for a raw socket, or None if it is malformed.

    The TCP checksum is computed here (RFC 1071), because a container leaves that to the network device.
    """
    if not packet:
        return None
    # Both headers state their length in 32-bit words, and have at least 20 bytes.
    ip_header_words = packet[0] & 0xF  # the IPv4 field IHL
    ip_header_bytes = max(ip_header_words * 4, 20)
    segment = packet[ip_header_bytes:]
    if len(segment) < 20:
        return None
    tcp_header_words = segment[12] >> 4  # the TCP field "data offset"
    tcp_header_bytes = tcp_header_words * 4
    if not 20 <= tcp_header_bytes <= len(segment):
        return None

    # The checksum is at bytes 16 and 17 of the TCP header. It also covers the IP addresses, the protocol and the length
    # (RFC 9293, 3.1). A number modulo 0xFFFF equals the one's complement sum of its 16-bit words.
    addresses = packet[12:20]
    before_checksum = segment[:16]
    after_checksum = segment[18:tcp_header_bytes]
    total = int.from_bytes(addresses + before_checksum + after_checksum) + socket.IPPROTO_TCP + tcp_header_bytes
    checksum = (-total % 0xFFFF).to_bytes(2)

    # 0x45 is IP version 4 with a header of five words.
    return b"\x45" + packet[1:20] + before_checksum + checksum + after_checksum


def _bind_log_group(group: int) -> socket.socket:
    """Open a socket that receives the packets logged to a group. Raises `OSError`."""
    # The request has netfilter's header (family, version, group), then binds and asks for each packet's first bytes.
    body = struct.pack("!BBH", socket.AF_INET, 0, group) + pack_attribute(CONFIG_COMMAND, bytes([BIND]))
    body += pack_attribute(CONFIG_MODE, struct.pack("!IBx", SYN_BYTES_MAX, COPY_PACKET))
    netlink = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, NETLINK_NETFILTER)
    try:
        with suppress(PermissionError):  # in a user namespace
            netlink.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, LOG_BUFFER_BYTES)
        netlink.send(MESSAGE_HEAD.pack(MESSAGE_HEAD.size + len(body), LOG_CONFIG, REQUEST | ACKNOWLEDGED, 0, 0) + body)
        response = netlink.recv(RESPONSE_BYTES_MAX)
        _length, kind, *_ = MESSAGE_HEAD.unpack_from(response)
        # The acknowledgement has the type ERROR, with a negative errno or 0 for success. A logged packet may be first.
        if kind == ERROR:
            error_number = -ERROR_NUMBER.unpack_from(response, MESSAGE_HEAD.size)[0]
            if error_number:
                raise OSError(error_number, f"can't bind nfnetlink_log group {group}")
    except OSError:
        netlink.close()
        raise
    return netlink
