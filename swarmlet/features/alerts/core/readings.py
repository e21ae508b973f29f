"""Interprets a node's measurements: when a disk will be full, which tasks are short of memory, and clock skew.

A disk forecast requires that little space is free, and that free space shrank in each of three consecutive periods. The
slowest period gives the rate, so writing one large file is not a trend. Short periods forecast only a short time ahead.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Collection, Container, Mapping
from math import ceil, inf
from statistics import median_high, median_low

from swarmlet.model.ids import TaskId

SAMPLE_EVERY_S = 2.0
WINDOWS = ((1.5, 60.0), (60.0, 3600.0), (600.0, inf))
"""(period, lookahead) in seconds. A disk that has filled in each of three periods is extrapolated up to `lookahead`."""
SAMPLES_MAX = 1000
FORECAST_BELOW_FREE_FRACTION = 0.4
FULL_BELOW_FREE_FRACTION = 0.03
MEMORY_PERCENT = 90
MEMORY_RECOVERY_PERCENT = 85
CLOCK_SKEW_THRESHOLD_S = 10.0


class DiskFullForecast:
    """Forecaster of when a disk will be full, from samples of its free space."""

    def __init__(self, horizon_s: float) -> None:
        self.horizon_s = horizon_s
        self._samples: deque[tuple[float, int]] = deque(maxlen=SAMPLES_MAX)

    def forecast_full_in_s(self, free_bytes: int, size_bytes: int, now: float) -> int | None:
        """Record a sample and return the seconds until the disk is full.

        The result is 0 if the disk is nearly full, and None if it will not fill within the horizon.
        """
        self._samples.append((now, free_bytes))
        if free_bytes >= FORECAST_BELOW_FREE_FRACTION * size_bytes:
            return None
        if free_bytes < FULL_BELOW_FREE_FRACTION * size_bytes:
            return 0
        for period_s, lookahead_s in WINDOWS:
            rate = self._slowest_fill_rate(period_s)
            if free_bytes < rate * min(lookahead_s, self.horizon_s):
                return ceil(free_bytes / rate)
        return None

    def _slowest_fill_rate(self, period_s: float) -> float:
        """Return the lowest fill rate, in bytes per second, of the last three periods, or 0 without enough samples."""
        rates = []
        later_at, later_bytes = self._samples[-1]
        for _ in range(3):
            index = bisect_right(self._samples, later_at - period_s, key=lambda sample: sample[0])
            if index == 0:
                return 0.0  # no sample is a whole period older
            earlier_at, earlier_bytes = self._samples[index - 1]
            rates.append((earlier_bytes - later_bytes) / (later_at - earlier_at))
            later_at = earlier_at
            later_bytes = earlier_bytes
        return min(rates)


def tasks_near_memory_limit(
    used: Mapping[TaskId, int], limits: Mapping[TaskId, int], already_near_limit: Container[TaskId]
) -> dict[TaskId, int]:
    """Return the memory usage in percent of each task that is near its limit.

    Tasks in `already_near_limit` stay listed until they fall below a lower threshold.
    """
    percents = {}
    for task, limit in limits.items():
        percent = min(100, 100 * used.get(task, 0) // limit)
        threshold = MEMORY_RECOVERY_PERCENT if task in already_near_limit else MEMORY_PERCENT
        if percent >= threshold:
            percents[task] = percent
    return percents


def estimate_clock_skew_s(voters_ahead_s: Collection[float], voter_count: int) -> int:
    """Return this clock's lead over the voters' median in seconds, or 0 within `CLOCK_SKEW_THRESHOLD_S`.

    Voters that did not respond count as agreeing with this clock.
    """
    # At least one voter is assumed, because an empty list has no median.
    silent_voter_count = max(voter_count, 1) - len(voters_ahead_s)
    offsets_s = list(voters_ahead_s) + [0.0] * silent_voter_count
    # With an even number of voters, take the middle value that is closer to this clock.
    median_s = min(median_low(offsets_s), median_high(offsets_s), key=abs)
    # The offsets say how far the voters are ahead of this clock, so this clock's lead has the opposite sign.
    return -round(median_s) if abs(median_s) > CLOCK_SKEW_THRESHOLD_S else 0
