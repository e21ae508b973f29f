"""Socket options and TCP health checks for connections between agents (tcp(7)).

- TCP_NODELAY is always set, since frames are already coalesced per loop iteration.
- Keepalive detects a vanished peer on an idle connection within 3 s for RPC and 10 s for relays. A user's connection is
  never redialled, so two lost probes must not end it.
- TCP_USER_TIMEOUT detects unacknowledged data within 3 s, on RPC connections only. It also fires when the reader merely
  stalls, which is legitimate in a relay; there `is_connection_lost` tells the two cases apart.
"""

import asyncio
import errno
import select
import socket
import struct
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Protocol

import structlog

from swarmlet.cluster.transport.errors import CannotListen
from swarmlet.model.ids import NO_ADDRESS, Address

RPC_DEAD_PEER_TIMEOUT_S = 3
UNANSWERED_MAX_S = 10
"""How long a peer may leave TCP keepalives or retransmissions unacknowledged on a relay connection."""
TCP_NOTSENT_LOWAT = 25
"""From linux/tcp.h. Interpreters that were built against an old C library lack it."""
TCP_INFO = struct.Struct("=Bx2B4x48xI")
"""Fields of `struct tcp_info` (linux/tcp.h): tcpi_state, tcpi_retransmits, tcpi_probes, tcpi_last_ack_recv."""
MIN_RTT = struct.Struct("=148xI")
"""The field tcpi_min_rtt of `struct tcp_info`, in microseconds."""
SMOOTHED_RTT = struct.Struct("=68xI")
"""The field tcpi_rtt, in microseconds."""
CONGESTION_WINDOW = struct.Struct("=16xI60xI")
"""The fields tcpi_snd_mss and tcpi_snd_cwnd."""
LAST_DATA = struct.Struct("=44xI4xI")
"""The fields tcpi_last_data_sent and tcpi_last_data_recv, in milliseconds ago."""
TCP_CLOSE = 7
"""The value of tcpi_state for a closed connection."""
RESOURCE_ERRNOS = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM, errno.EADDRNOTAVAIL})
ACCEPT_BACKLOG = 1024
TCP_PROBES = 4
"""Connection attempts per probe. One success suffices; at 10 % loss all fail for one live host in a thousand."""
LAST_INPUT_BYTES_MAX = 256_000
"""The size of one read of the event loop."""
CHECKS_PER_ITERATION = 128
"""Connections checked per loop iteration, about a millisecond of work."""

log = structlog.get_logger()


def open_listener(listen: Address, backlog: int = ACCEPT_BACKLOG, *, leaves_ipv4_free: bool = False) -> socket.socket:
    """Create a non-blocking listening TCP socket. With `leaves_ipv4_free`, `::` binds IPv6 only.

    Raises:
        CannotListen: If binding fails or the process is out of file descriptors.
    """
    listener: socket.socket | None = None
    try:
        family = socket.AF_INET6 if ":" in listen.host else socket.AF_INET
        listener = socket.socket(family, socket.SOCK_STREAM)
        listener.setblocking(False)
        if listener.family is socket.AF_INET6:
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, leaves_ipv4_free)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind(listen)
        listener.listen(backlog)
    except (OSError, OverflowError) as error:
        if listener is not None:
            listener.close()
        raise CannotListen(listen, getattr(error, "strerror", None) or str(error)) from error
    return listener


class HasDescriptor(Protocol):
    """An object with a file descriptor."""

    def fileno(self) -> int:
        """Return the file descriptor."""


def tune_peer_socket(connected: HasDescriptor, *, is_rpc: bool) -> None:
    """Set the no-delay, keepalive and timeout options of a peer connection."""
    silent_max_s = RPC_DEAD_PEER_TIMEOUT_S if is_rpc else UNANSWERED_MAX_S
    with borrow_socket(connected) as connection:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        # Probe after 1 s of silence and then every second, so that the kernel gives up after `silent_max_s`.
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 1)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, silent_max_s - 1)
        if is_rpc:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, RPC_DEAD_PEER_TIMEOUT_S * 1000)


def limit_unsent_bytes(connected: HasDescriptor, bytes_min: int) -> None:
    """Limit the kernel's unsent data to one congestion window, but to no less than `bytes_min`."""
    with borrow_socket(connected) as connection:
        tcp_info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, CONGESTION_WINDOW.size)
        segment_bytes, segments = CONGESTION_WINDOW.unpack(tcp_info)
        connection.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, max(segments * segment_bytes, bytes_min))


def is_connection_lost(connected: HasDescriptor | None, unanswered_max_s: float = UNANSWERED_MAX_S) -> bool:
    """Return whether the remote end of a TCP connection is gone without the event loop having noticed.

    Either it reset a connection that is not being read, or it has not acknowledged retransmissions for a while, which
    TCP takes 15 minutes to give up on. A stalled reader still acknowledges and does not count.
    """
    if connected is None or connected.fileno() < 0:
        return False  # closed, with the callback still pending
    with borrow_socket(connected) as connection:
        tcp_info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCP_INFO.size)
    state, retransmits, probes, last_ack_ms = TCP_INFO.unpack(tcp_info)
    is_unanswered = bool(retransmits or probes) and last_ack_ms > unanswered_max_s * 1000
    # A cleanly ended connection is also in TCP_CLOSE, while its last bytes may still await a slow reader.
    return is_unanswered or (state == TCP_CLOSE and _has_failed(connected))


def min_round_trip_s(connected: HasDescriptor) -> float:
    """Return the kernel's minimum round-trip time, which busy processes don't inflate. Raises `OSError`."""
    return _read_duration_s(connected, MIN_RTT)


def smoothed_round_trip_s(connected: HasDescriptor) -> float:
    """Return the kernel's average of recent round-trip times, which includes queues. Raises `OSError`."""
    return _read_duration_s(connected, SMOOTHED_RTT)


def measure_silence_s(connected: HasDescriptor | None) -> float:
    """Return how long a TCP connection has carried no data in either direction, or 0 if that is unknown.

    The kernel sees a slow reader's progress long before its send buffer has room again.
    """
    if connected is None or connected.fileno() < 0:
        return 0.0
    try:
        with borrow_socket(connected) as connection:
            tcp_info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, LAST_DATA.size)
    except OSError:  # not TCP
        return 0.0
    return int(min(LAST_DATA.unpack(tcp_info))) / 1000


def _read_duration_s(connected: HasDescriptor, field: struct.Struct) -> float:
    """Read a duration in microseconds from the kernel's `tcp_info` of a socket, and return it in seconds."""
    with borrow_socket(connected) as connection:
        (microseconds,) = field.unpack(connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, field.size))
    return int(microseconds) / 1e6


def _has_failed(connected: HasDescriptor) -> bool:
    """Return whether the socket has a pending error, without clearing it as SO_ERROR would."""
    poller = select.poll()
    poller.register(connected, select.POLLERR)
    return any(events & select.POLLERR for _, events in poller.poll(0))


def has_unread_input(connected: HasDescriptor | None) -> bool:
    """Return whether the socket has data, an EOF or a reset that the event loop has not read yet."""
    if connected is None or connected.fileno() < 0:
        return False
    with borrow_socket(connected) as connection:
        try:
            connection.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
        except BlockingIOError:
            return False
        except OSError:
            pass  # the connection was reset
    return True


def read_last_input(transport: asyncio.BaseTransport | None) -> bytes:
    """Return the input that a failed TCP connection had received before its reset. Call it in `connection_lost`.

    The event loop stops reading at the first failed write, although the peer may have sent its reason for closing.
    """
    # The socket of an encrypted transport belongs to the TLS layer, which calls this function itself.
    if transport is None or transport.get_extra_info("ssl_object") is not None:
        return b""
    connected: HasDescriptor | None = transport.get_extra_info("socket")
    if connected is None or connected.fileno() < 0:
        return b""
    try:
        with borrow_socket(connected) as connection:
            return connection.recv(LAST_INPUT_BYTES_MAX, socket.MSG_DONTWAIT)
    except OSError:
        return b""


class CheckableConnection(Protocol):
    """A connection that can check whether its remote end is gone."""

    def abort_if_peer_gone(self) -> None:
        """Abort the connection if `is_connection_lost` is true for its socket."""


async def abort_lost_connections(connections: Iterable[CheckableConnection]) -> None:
    """Abort all connections whose remote end is gone, yielding to the event loop regularly."""
    for number, connection in enumerate(connections, 1):
        try:
            connection.abort_if_peer_gone()
        except Exception:
            # One failing check must not stop the others or crash the agent.
            log.exception("connection_setup_failed")
        if number % CHECKS_PER_ITERATION == 0:
            await asyncio.sleep(0)


def reset_on_close(connected: HasDescriptor) -> None:
    """Make closing this socket send a TCP reset, so that the other end sees an error instead of EOF."""
    with borrow_socket(connected) as connection:
        # The two fields mean: lingering enabled, with a timeout of 0 seconds.
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


def is_resource_exhaustion(error: BaseException | None) -> bool:
    """Return whether an error was caused by a local shortage of descriptors, memory or ports."""
    while error is not None:
        if isinstance(error, OSError) and error.errno in RESOURCE_ERRNOS:
            return True
        error = error.__cause__
    return False


def reject_connection(accepted: socket.socket) -> None:
    """Close an accepted connection immediately with a TCP reset."""
    with accepted:
        reset_on_close(accepted)


@contextmanager
def borrow_socket(connected: HasDescriptor) -> Iterator[socket.socket]:
    """Yield a socket object for the same descriptor, since a transport's socket may lack `setsockopt`.

    The descriptor is not duplicated, so this works when none are left.
    """
    connection = socket.socket(fileno=connected.fileno())
    try:
        yield connection
    finally:
        connection.detach()


async def accepts_connections(address: Address, within_s: float) -> bool:
    """Return whether a host accepts TCP connections at the address, even if its agent is stalled.

    A lost packet would cost TCP a second, so several staggered connections are tried. No data is sent.

    Raises:
        ConnectionRefusedError: If the port is closed.
        OSError: If this host lacks the resources to probe, which says nothing about the peer.
    """
    if address == NO_ADDRESS:
        return False
    probes = [
        asyncio.ensure_future(_connect_after(address, number * within_s / TCP_PROBES)) for number in range(TCP_PROBES)
    ]
    try:
        done, _ = await asyncio.wait(probes, timeout=within_s, return_when=asyncio.FIRST_COMPLETED)
        return any([probe.result() for probe in done])  # a list, so that any finished probe's error is raised
    finally:
        for probe in probes:
            probe.cancel()
        await asyncio.gather(*probes, return_exceptions=True)


async def _connect_after(address: Address, delay_s: float) -> bool:
    """Wait for a delay, then return whether a TCP connection to the address succeeds."""
    await asyncio.sleep(delay_s)
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    with socket.socket(family, socket.SOCK_STREAM) as connecting:
        connecting.setblocking(False)
        try:
            await asyncio.get_running_loop().sock_connect(connecting, address)
        except OSError as error:
            if isinstance(error, ConnectionRefusedError) or is_resource_exhaustion(error):
                raise
            return False  # no route: treated like a silent host
    return True
