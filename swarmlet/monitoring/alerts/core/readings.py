"""What a node makes of its own measurements: when a disk will be full, which tasks lack memory, how its clock is.

A disk's trend counts when less than `FORECAST_BELOW` of it is free and it has shrunk in each third of a window. The
slowest third gives the rate, so one large file is no trend. A short window may only look a short way ahead.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Collection, Container, Mapping
from itertools import pairwise
from math import ceil, inf
from statistics import median_high, median_low

from swarmlet.model.ids import TaskId

SAMPLE_EVERY_S = 2.0
WINDOWS = ((1.5, 60.0), (60.0, 3600.0), (600.0, inf))
"""A third of the window, and how far it may look ahead, in seconds."""
SAMPLES_MAX = 1000
FORECAST_BELOW, FULL_BELOW = 0.4, 0.03
MEMORY_PERCENT, MEMORY_OVER_PERCENT = 90, 85
CLOCK_OFF_S = 10.0


class DiskTrend:
    def __init__(self, horizon_s: float) -> None:
        self._horizon_s = horizon_s
        self._samples: deque[tuple[float, int]] = deque(maxlen=SAMPLES_MAX)

    def full_in_s(self, free_bytes: int, size_bytes: int, now: float) -> int | None:
        """Takes a sample. 0: it is nearly full. None: not within the horizon."""
        self._samples.append((now, free_bytes))
        if free_bytes >= FORECAST_BELOW * size_bytes:
            return None
        if free_bytes < FULL_BELOW * size_bytes:
            return 0
        for third_s, ahead_s in WINDOWS:
            rate = self._bytes_per_s(third_s)
            if free_bytes < rate * min(ahead_s, self._horizon_s):
                return ceil(free_bytes / rate)
        return None

    def _bytes_per_s(self, third_s: float) -> float:
        marks = [self._samples[-1]]
        for _ in range(3):
            place = bisect_right(self._samples, marks[-1][0] - third_s, key=lambda each: each[0])
            if not place:
                return 0.0
            marks.append(self._samples[place - 1])
        return min((earlier[1] - later[1]) / (later[0] - earlier[0]) for later, earlier in pairwise(marks))


def near_limit(
    used: Mapping[TaskId, int], limits: Mapping[TaskId, int], before: Container[TaskId]
) -> dict[TaskId, int]:
    """In percent. A task that was near its limit `before` has to fall well below the threshold."""
    percents = ((task, min(100, 100 * used.get(task, 0) // limit)) for task, limit in limits.items())
    return {
        task: each for task, each in percents if each >= (MEMORY_OVER_PERCENT if task in before else MEMORY_PERCENT)
    }


def clock_ahead_s(voters_ahead_s: Collection[float], voters: int) -> int:
    """Against the voters' median; 0 within `CLOCK_OFF_S`. Voters that gave no answer count as agreeing."""
    clocks = [*voters_ahead_s, *[0.0] * (max(voters, 1) - len(voters_ahead_s))]
    middle_s = min(median_low(clocks), median_high(clocks), key=abs)
    return -round(middle_s) if abs(middle_s) > CLOCK_OFF_S else 0
