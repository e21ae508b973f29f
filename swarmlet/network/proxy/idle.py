"""Resets a client's TCP connection when no byte has passed it for a while (`Choice.idle_s`).

The kernel knows when a socket last sent and received data (tcp(7), TCP_INFO), so moving bytes costs nothing more: one
timer a connection asks it. Keepalive probes are no data.
"""

import asyncio
import socket
import struct
from collections.abc import Callable

from swarmlet.cluster.transport.sockets import HasDescriptor, borrowed

LAST_DATA = struct.Struct("=44xI4xI")
"""Of `struct tcp_info` (linux/tcp.h): tcpi_last_data_sent and tcpi_last_data_recv, in milliseconds before now."""


class IdleTimer:
    """Its owner cancels it when the connection ends."""

    def __init__(self, client: HasDescriptor, idle_s: float, on_idle: Callable[[], None]) -> None:
        self._client, self._idle_s, self._on_idle = client, idle_s, on_idle
        self._timer = asyncio.get_running_loop().call_later(idle_s, self._check)

    def cancel(self) -> None:
        self._timer.cancel()

    def _check(self) -> None:
        if self._client.fileno() < 0:
            return  # it is closed, and its end not told yet
        with borrowed(self._client) as connection:
            told = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, LAST_DATA.size)
        left_s = self._idle_s - min(LAST_DATA.unpack(told)) / 1000
        if left_s > 0:
            self._timer = asyncio.get_running_loop().call_later(left_s, self._check)
        else:
            self._on_idle()
