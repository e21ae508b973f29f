"""Idle timeouts for client TCP connections (`BalancingOptions.idle_s`).

The kernel tracks when a socket last sent and received data (tcp(7), TCP_INFO), so one timer per connection is enough
and forwarding has no overhead. Keepalive probes do not count as data.
"""

import asyncio
from collections.abc import Callable

from swarmlet.cluster.transport.sockets import HasDescriptor, measure_silence_s


class IdleTimer:
    """A timer that calls `on_idle` when a TCP connection has carried no data for `idle_s`."""

    def __init__(self, client: HasDescriptor, idle_s: float, on_idle: Callable[[], None]) -> None:
        self._client = client
        self._timeout_s = idle_s
        self._on_idle = on_idle
        self._timer = asyncio.get_running_loop().call_later(idle_s, self._check)

    def cancel(self) -> None:
        """Stop the timer. The owner must call this when the connection ends."""
        self._timer.cancel()

    def _check(self) -> None:
        """Call `on_idle` if the timeout has passed since the last data, or else wait for the remaining time."""
        if self._client.fileno() < 0:
            return  # closed, but the owner has not been notified yet
        remaining_s = self._timeout_s - measure_silence_s(self._client)
        if remaining_s > 0:
            self._timer = asyncio.get_running_loop().call_later(remaining_s, self._check)
        else:
            self._on_idle()
