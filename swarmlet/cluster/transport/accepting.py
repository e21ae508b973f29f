"""Takes connections from a listening socket, whatever the process runs out of.

Rules:
- When the system refuses to accept (no descriptors, no memory), it is tried again every `PAUSE_S`; whoever dials waits
  in the kernel's backlog until then. The event loops' own servers reset them all instead, or log an error for each.
- A turn of the event loop takes `BATCH_MAX` connections at most, so that a flood leaves time for everything else.
"""

import asyncio
import errno
import socket
from collections.abc import Callable
from typing import Any

import structlog

PAUSE_S = 0.1
FIRST_BYTES_MAX = 1_024
BATCH_MAX = 64
COSTLY_BATCH_MAX = 4
"""Where each connection takes a millisecond or more: a handshake of TLS, a request to the API."""
LOG_INTERVAL_S = 10.0
NOBODY_THERE = frozenset({errno.EAGAIN, errno.EWOULDBLOCK, errno.EINTR, errno.ECONNABORTED})

log = structlog.get_logger()


class Acceptor:
    """`on_accepted` gets each connection and where it comes from; it owns the socket and must not block."""

    def __init__(
        self, listener: socket.socket, on_accepted: Callable[[socket.socket, Any], None], batch_max: int = BATCH_MAX
    ) -> None:
        self._listener, self._batch_max = listener, batch_max
        self._on_accepted = on_accepted
        self._loop = asyncio.get_running_loop()
        self._pause: asyncio.TimerHandle | None = None
        self._logged_at = -LOG_INTERVAL_S
        self._resume()

    def close(self) -> None:
        """Whoever is in the backlog is reset by the kernel."""
        if self._pause is not None:
            self._pause.cancel()
        elif self._listener.fileno() >= 0:
            self._loop.remove_reader(self._listener)
        self._listener.close()

    def _resume(self) -> None:
        self._pause = None
        self._loop.add_reader(self._listener, self._accept_some)

    def _accept_some(self) -> None:
        for _ in range(self._batch_max):
            try:
                accepted, source = self._listener.accept()
            except OSError as error:
                if error.errno not in NOBODY_THERE:
                    self._rest(error)
                return
            accepted.setblocking(False)
            self._on_accepted(accepted, source)
            if self._listener.fileno() < 0:
                return

    def _rest(self, error: OSError) -> None:
        self._loop.remove_reader(self._listener)
        self._pause = self._loop.call_later(PAUSE_S, self._resume)
        if self._loop.time() - self._logged_at >= LOG_INTERVAL_S:
            self._logged_at = self._loop.time()
            log.warning("accept_failed", listener=self._listener.getsockname(), problem=error.strerror)


class NothingSaid(OSError):
    """The other end closed the connection before it said a byte."""


async def first_bytes(accepted: socket.socket, timeout_s: float) -> bytes:
    """As soon as some have come; they are left there to be read. Raises `NothingSaid`, or `TimeoutError` when nothing
    comes."""
    async with asyncio.timeout(timeout_s):
        await _until_readable(accepted)
    said = accepted.recv(FIRST_BYTES_MAX, socket.MSG_PEEK)
    if not said:
        raise NothingSaid
    return said


async def _until_readable(connection: socket.socket) -> None:
    """Or until the other end has gone."""
    loop, readable = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(connection, readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(connection)
