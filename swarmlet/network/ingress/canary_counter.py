"""Counts the requests to the new tasks of rollouts that have a canary analysis, for any engine. Pure.

Rules:
- A status from 500 on is an error.
- A request whose client left before the response counts only if it was slow by then: a task that hangs has no others.
"""

from collections.abc import Mapping

from swarmlet.model.ids import TaskId

CLIENT_CLOSED, SERVER_ERROR = 499, 500

CountsByTask = Mapping[TaskId, tuple[int, int, int]]
"""Requests, errors, slow requests."""


class CanaryCounter:
    def __init__(self) -> None:
        self._limits_s: Mapping[TaskId, float] = {}
        self._counts: dict[TaskId, tuple[int, int, int]] = {}

    def poll(self, limits_s: Mapping[TaskId, float]) -> CountsByTask:
        """The counts since the last poll. `limits_s`: the tasks to count from now on, with their latency limit or 0."""
        counts, self._counts, self._limits_s = self._counts, {}, limits_s
        return counts

    def count(self, task: TaskId | None, status: int, took_s: float) -> None:
        if task is None or task not in self._limits_s:
            return
        is_slow = 0 < self._limits_s[task] < took_s
        if is_slow or status != CLIENT_CLOSED:
            requests, errors, slow = self._counts.get(task, (0, 0, 0))
            self._counts[task] = requests + 1, errors + (status >= SERVER_ERROR), slow + is_slow
