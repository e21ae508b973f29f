"""Request counts for the new tasks of rollouts with canary analysis. No I/O.

- A status of 500 or above is an error.
- A request whose client disconnected before the response counts only if it was already slow, because a hung task
  produces no other requests.
"""

from collections.abc import Mapping

from swarmlet.model.ids import TaskId

CLIENT_CLOSED = 499
SERVER_ERROR = 500

CountsByTask = Mapping[TaskId, tuple[int, int, int]]
"""Requests, errors, slow requests."""


class CanaryCounter:
    """Per-task counts of requests, errors and slow requests for canary analysis."""

    def __init__(self) -> None:
        self._limits_s: Mapping[TaskId, float] = {}
        self._counts: dict[TaskId, tuple[int, int, int]] = {}

    def poll(self, limits_s: Mapping[TaskId, float]) -> CountsByTask:
        """Return and reset the counts since the last poll.

        `limits_s` maps the tasks to count from now on to their latency limit, or 0 for none.
        """
        counts = self._counts
        self._counts = {}
        self._limits_s = limits_s
        return counts

    def count(self, task: TaskId | None, status: int, took_s: float) -> None:
        """Count one request if a canary task handled it."""
        if task is None or task not in self._limits_s:
            return
        is_slow = 0 < self._limits_s[task] < took_s
        if is_slow or status != CLIENT_CLOSED:
            requests, errors, slow = self._counts.get(task, (0, 0, 0))
            is_error = status >= SERVER_ERROR
            self._counts[task] = requests + 1, errors + is_error, slow + is_slow
