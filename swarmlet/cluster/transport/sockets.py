"""How the TCP sockets between agents are set up.

Rules (tcp(7)):
- TCP_NODELAY everywhere: frames are already gathered per turn of the event loop.
- Keepalive finds an idle connection whose other end vanished: one for rpc within 3 s, a relay within 10 s. Nobody
  dials a user's connection again, so two lost probes must not end it.
- TCP_USER_TIMEOUT finds one with unacknowledged data within 3 s, on rpc connections only: it also ends a
  connection whose reader takes nothing for that long, which is a fault in rpc and legitimate in a relay. There
  `is_lost` tells the two apart.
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
from swarmlet.model.ids import Address

LOSS_NOTICED_S = 3
UNANSWERED_MAX_S = 10
TCP_INFO = struct.Struct("=Bx2B4x48xI")
"""Of `struct tcp_info` (linux/tcp.h): tcpi_state, tcpi_retransmits, tcpi_probes, tcpi_last_ack_recv."""
MIN_RTT = struct.Struct("=148xI")
"""Of the same: tcpi_min_rtt, in microseconds."""
TCP_CLOSE = 7
LACKING_HERE = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM, errno.EADDRNOTAVAIL})
ACCEPT_BACKLOG = 1024
TCP_PROBES = 4
"""One is enough: at 10 % loss, one living host in a thousand seems to take none."""
LOOKS_A_TURN = 128
"""A millisecond of the event loop's time."""

log = structlog.get_logger()


def open_listener(listen: Address, backlog: int = ACCEPT_BACKLOG, *, leaves_ipv4_free: bool = False) -> socket.socket:
    """`leaves_ipv4_free`: `::` then means all IPv6 addresses alone.

    Raises `CannotListen`, also when this process has no descriptor left for it.
    """
    listener: socket.socket | None = None
    try:
        listener = socket.socket(socket.AF_INET6 if ":" in listen.host else socket.AF_INET, socket.SOCK_STREAM)
        listener.setblocking(False)
        if leaves_ipv4_free and listener.family is socket.AF_INET6:
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind(listen)
        listener.listen(backlog)
    except (OSError, OverflowError) as error:
        if listener is not None:
            listener.close()
        raise CannotListen(listen, getattr(error, "strerror", None) or str(error)) from error
    return listener


class HasDescriptor(Protocol):
    def fileno(self) -> int: ...


def tune_peer_socket(connected: HasDescriptor, *, is_rpc: bool) -> None:
    silent_max_s = LOSS_NOTICED_S if is_rpc else UNANSWERED_MAX_S
    with borrowed(connected) as connection:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 1)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, silent_max_s - 1)
        if is_rpc:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, LOSS_NOTICED_S * 1000)


def is_lost(connected: HasDescriptor | None, unanswered_max_s: float = UNANSWERED_MAX_S) -> bool:
    """Whether the other end is gone, and nobody was told.

    It has reset a connection that is not read at present (event loops watch only what they read), or its kernel has not
    said a word for a while to what was sent again and again, for which TCP itself takes a quarter of an hour. A reader
    that takes nothing still answers, so it is none of these.
    """
    if connected is None or connected.fileno() < 0:
        return False  # it is closed, and its end not told yet
    with borrowed(connected) as connection:
        told = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCP_INFO.size)
    state, retransmits, probes, last_answer_ms = TCP_INFO.unpack(told)
    is_unanswered = bool(retransmits or probes) and last_answer_ms > unanswered_max_s * 1000
    # A connection that both have ended is closed, too, while its last bytes may still wait for a slow reader.
    return is_unanswered or (state == TCP_CLOSE and _has_failed(connected))


def least_round_trip_s(connected: HasDescriptor) -> float:
    """As the kernel has measured it, so busy processes don't lengthen it. Raises `OSError`."""
    with borrowed(connected) as connection:
        (microseconds,) = MIN_RTT.unpack(connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, MIN_RTT.size))
    return int(microseconds) / 1e6


def _has_failed(connected: HasDescriptor) -> bool:
    """Asking for SO_ERROR would clear it."""
    failure = select.poll()
    failure.register(connected, select.POLLERR)
    return any(events & select.POLLERR for _, events in failure.poll(0))


def is_told_more(connected: HasDescriptor | None) -> bool:
    """Whether something has come that the event loop has not read yet, if only the end."""
    if connected is None or connected.fileno() < 0:
        return False
    with borrowed(connected) as connection:
        try:
            connection.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
        except BlockingIOError:
            return False
        except OSError:
            pass  # it was reset
    return True


class MayBeLost(Protocol):
    def end_if_lost(self) -> None:
        """End it if `is_lost` is true of it."""


async def end_lost(connections: Iterable[MayBeLost]) -> None:
    """Look at all of them, however many there are, while everything else goes on."""
    for number, connection in enumerate(connections, 1):
        try:
            connection.end_if_lost()
        except Exception:
            # One connection that can't be looked at must not end the others, and the agent with them.
            log.exception("connection_not_looked_at")
        if number % LOOKS_A_TURN == 0:
            await asyncio.sleep(0)


def reset_on_close(connected: HasDescriptor) -> None:
    """Make the next close of this socket a reset, so that the other end sees a failure and not an end."""
    with borrowed(connected) as connection:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


def lacks_resources(error: BaseException | None) -> bool:
    """Whether something failed for want of descriptors, memory or ports on this very host."""
    while error is not None:
        if isinstance(error, OSError) and error.errno in LACKING_HERE:
            return True
        error = error.__cause__
    return False


def refuse(accepted: socket.socket) -> None:
    """Close at once, so that the other end sees that it is not served."""
    with accepted:
        reset_on_close(accepted)


@contextmanager
def borrowed(connected: HasDescriptor) -> Iterator[socket.socket]:
    """A socket object for the same descriptor: what a transport hands out need not have `setsockopt`.

    No new descriptor is made: closing must work when there are none left.
    """
    connection = socket.socket(fileno=connected.fileno())
    try:
        yield connection
    finally:
        connection.detach()


async def takes_connections(address: Address, within_s: float) -> bool:
    """Whether a peer's host takes a connection at all, whatever its agent does. Returns as soon as it is known.

    The kernel takes connections for a process that stands still; a host that is lost takes none. A lost packet would
    cost TCP a second, so several connections are tried within the time there is; nothing is said on any of them.
    Raises `ConnectionRefusedError` where the host says that nobody listens, and other `OSError`s where this very host
    lacks what it takes to probe: that says nothing about the other one.
    """
    probes = [
        asyncio.ensure_future(_connect_after(address, number * within_s / TCP_PROBES)) for number in range(TCP_PROBES)
    ]
    try:
        done, _ = await asyncio.wait(probes, timeout=within_s, return_when=asyncio.FIRST_COMPLETED)
        return any([probe.result() for probe in done])
    finally:
        for probe in probes:
            probe.cancel()
        await asyncio.gather(*probes, return_exceptions=True)


async def _connect_after(address: Address, after_s: float) -> bool:
    await asyncio.sleep(after_s)
    with socket.socket(socket.AF_INET6 if ":" in address.host else socket.AF_INET, socket.SOCK_STREAM) as connecting:
        connecting.setblocking(False)
        try:
            await asyncio.get_running_loop().sock_connect(connecting, address)
        except OSError as error:
            if isinstance(error, ConnectionRefusedError) or lacks_resources(error):
                raise
            return False  # no way to it: as silent as a lost host
    return True
