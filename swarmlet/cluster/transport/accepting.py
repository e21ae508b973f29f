"""An accept loop that survives resource exhaustion.

- If `accept` fails (no descriptors, no memory), it is retried every `PAUSE_S` while clients wait in the kernel's
  backlog. The event loops' own servers would reset them all or log an error for each.
- At most `BATCH_MAX` connections are accepted per loop iteration, so that a flood does not starve other work.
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
"""Batch size where each connection costs a millisecond or more: a TLS handshake, an API request."""
LOG_INTERVAL_S = 10.0
TRANSIENT_ACCEPT_ERRORS = frozenset({errno.EAGAIN, errno.EWOULDBLOCK, errno.EINTR, errno.ECONNABORTED})

log = structlog.get_logger()


class Acceptor:
    """An accept loop on a listening socket.

    `on_accepted` receives each socket and its source address. It owns the socket and must not block.
    """

    def __init__(
        self, listener: socket.socket, on_accepted: Callable[[socket.socket, Any], None], batch_max: int = BATCH_MAX
    ) -> None:
        self._listener = listener
        self._batch_max = batch_max
        self._on_accepted = on_accepted
        self._loop = asyncio.get_running_loop()
        self._resume_timer: asyncio.TimerHandle | None = None
        self._logged_at = -LOG_INTERVAL_S
        self._resume()

    def close(self) -> None:
        """Close the listening socket. The kernel resets connections still in the backlog."""
        if self._resume_timer is not None:  # accepting is paused, so the reader is removed already
            self._resume_timer.cancel()
        elif self._listener.fileno() >= 0:  # the socket is still open
            self._loop.remove_reader(self._listener)
        self._listener.close()

    def _resume(self) -> None:
        self._resume_timer = None
        self._loop.add_reader(self._listener, self._accept_batch)

    def _accept_batch(self) -> None:
        """Accept up to one batch of waiting connections."""
        for _ in range(self._batch_max):
            try:
                accepted, source = self._listener.accept()
            except OSError as error:
                if error.errno not in TRANSIENT_ACCEPT_ERRORS:
                    self._back_off(error)
                return
            accepted.setblocking(False)
            self._on_accepted(accepted, source)
            if self._listener.fileno() < 0:  # the callback has closed the listener
                return

    def _back_off(self, error: OSError) -> None:
        """Stop accepting for `PAUSE_S` after an error such as running out of file descriptors."""
        self._loop.remove_reader(self._listener)
        self._resume_timer = self._loop.call_later(PAUSE_S, self._resume)
        if self._loop.time() - self._logged_at >= LOG_INTERVAL_S:
            self._logged_at = self._loop.time()
            log.warning("accept_failed", listener=self._listener.getsockname(), problem=error.strerror)


class ClosedWithoutData(OSError):
    """The client closed the connection without sending any data."""


async def peek_first_bytes(accepted: socket.socket, timeout_s: float) -> bytes:
    """Wait for the first bytes of a connection and return them without consuming them.

    Raises:
        ClosedWithoutData: If the client closes the connection first.
        TimeoutError: If nothing arrives in time.
    """
    async with asyncio.timeout(timeout_s):
        await _until_readable(accepted)
    data = accepted.recv(FIRST_BYTES_MAX, socket.MSG_PEEK)
    if not data:
        raise ClosedWithoutData
    return data


async def _until_readable(connection: socket.socket) -> None:
    """Wait until the socket has data or is closed."""
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    loop.add_reader(connection, readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(connection)
