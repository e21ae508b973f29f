"""A port's latest failed connections, for diagnosis. Pure.

Successful connections record nothing. Each failure stores the load balancer's count of them instead.
"""

from collections import deque
from typing import NamedTuple

from swarmlet.dataplane.protocol.port_stats import PortFailures

FAILURES_KEPT = 20
FAILURE_AGE_MAX_S = 300.0
"""A copy of `model.evidence.RECENT_WORK_S`, because the data plane does not import the model."""


class _Failure(NamedTuple):
    at: float
    is_reset: bool
    connections: int
    """How many clients the port had had when this failure occurred, whether they were connected or not."""


class FailureLog:
    """A sliding window over a port's failures. `connected` is always the total of its established connections."""

    def __init__(self) -> None:
        self._failures: deque[_Failure] = deque(maxlen=FAILURES_KEPT)
        self._unserved_count = 0

    def record(self, now: float, connected: int, *, is_reset: bool = False) -> None:
        """Record a client that was not connected to a task, or a connection that the task reset."""
        if not is_reset:  # a connection that was reset is already counted in `connected`
            self._unserved_count += 1
        self._failures.append(_Failure(now, is_reset, connected + self._unserved_count))

    def summarize(self, now: float, connected: int) -> PortFailures:
        """Return the recent failures."""
        recent = [failure for failure in self._failures if now - failure.at <= FAILURE_AGE_MAX_S]
        if not recent:
            return PortFailures()

        resets = sum(failure.is_reset for failure in recent)
        total = connected + self._unserved_count
        connections_since = total - recent[-1].connections
        # Count the connections from the oldest recent failure on. Concurrent failures may have stored the same count,
        # so the result is at least the number of failures plus the connections after them.
        connections = max(total - recent[0].connections + 1, len(recent) + connections_since)
        return PortFailures(len(recent) - resets, resets, connections, connections_since, recent[-1].at)
