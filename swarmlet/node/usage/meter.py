"""Turn cumulative usage samples and scraped metrics into current values. No I/O.

- CPU time and counters become rates over the last `window_s` and need at least two samples. Gauges and memory use the
  latest sample.
- A CPU rate resets when the task becomes ready, so that startup work is not taken for load, and when its CPU time
  decreases, which indicates a restart.
- A counter that decreased was reset, so its new value is its growth. A new series has no growth yet, since its start is
  unknown.
"""

import math
from collections import deque
from collections.abc import Mapping, Set

from msgspec import Struct

from swarmlet.model.ids import TaskId
from swarmlet.node.runtime.interface import ContainerUsage

WINDOW_S = 15.0

TaskMetricKey = tuple[TaskId, str]
"""A task and the metric's key."""
Labels = tuple[tuple[str, str], ...]


class MetricReading(Struct, frozen=True):
    """The series of one metric in one scrape of a task."""

    counter: bool
    """Whether the metric is cumulative, so that its rate is used instead of its value."""
    series: Mapping[Labels, float]


class CounterRate:
    """The rate of increase of a cumulative value over a sliding window of at least two samples."""

    def __init__(self, window_s: float) -> None:
        self._window_s = window_s
        self._samples: deque[tuple[float, float]] = deque()
        """(timestamp, total) pairs."""

    @property
    def total(self) -> float | None:
        """The latest sample's value, or None if there is none."""
        return self._samples[-1][1] if self._samples else None

    def add(self, at: float, total: float) -> None:
        """Add a sample and drop those that have left the window."""
        self._samples.append((at, total))
        while len(self._samples) > 2:  # a rate needs two samples, however old they are
            oldest_at, _ = self._samples[0]
            if oldest_at >= at - self._window_s:
                break
            self._samples.popleft()

    def per_s(self) -> float | None:
        """Return the rate per second, or None until there are two samples with different timestamps."""
        if not self._samples:
            return None
        first_at, first_total = self._samples[0]
        last_at, last_total = self._samples[-1]
        return (last_total - first_total) / (last_at - first_at) if last_at > first_at else None


class UsageMeter:
    """Calculator of each task's current CPU and memory usage."""

    def __init__(self, window_s: float = WINDOW_S) -> None:
        self._window_s = window_s
        self._rates: dict[TaskId, CounterRate] = {}
        self._last_usage: Mapping[TaskId, ContainerUsage] = {}
        self._ready_tasks: Set[TaskId] = frozenset()

    def record_sample(self, usage_by_task: Mapping[TaskId, ContainerUsage], ready: Set[TaskId], now: float) -> None:
        """Record a sample of all running tasks, and forget tasks that are not in it."""
        rates: dict[TaskId, CounterRate] = {}
        for task, usage in usage_by_task.items():
            # The rate starts anew after a restart, which resets the CPU time. It also starts anew when the task becomes
            # ready, so that startup work is not taken for load.
            previous = self._last_usage.get(task)
            is_same_run = previous is not None and usage.cpu_s >= previous.cpu_s
            has_become_ready = task in ready and task not in self._ready_tasks
            rates[task] = self._rates[task] if is_same_run and not has_become_ready else CounterRate(self._window_s)
            rates[task].add(now, usage.cpu_s)
        self._rates = rates
        self._last_usage = usage_by_task
        self._ready_tasks = frozenset(ready)

    def current_usage(self) -> dict[TaskId, tuple[int, int]]:
        """Return (millicores, KiB) for each task that has enough samples."""
        usage = {}
        for task, rate in sorted(self._rates.items()):
            cores = rate.per_s()
            if cores is not None:
                usage[task] = (round(cores * 1000), self._last_usage[task].memory_bytes // 1024)
        return usage


class MetricMeter:
    """Calculator of current values for scraped Prometheus gauges and counters."""

    def __init__(self, window_s: float = WINDOW_S) -> None:
        self._window_s = window_s
        self._growth_rates: dict[TaskMetricKey, CounterRate] = {}
        """For each counter, the total growth of all its series since it was first scraped."""
        self._last_readings: Mapping[TaskMetricKey, MetricReading] = {}

    def record_scrape(self, readings: Mapping[TaskMetricKey, MetricReading], now: float) -> dict[TaskMetricKey, float]:
        """Record a scrape and return gauge values and counter rates. Metrics missing from it are forgotten."""
        values = {key: math.fsum(reading.series.values()) for key, reading in readings.items() if not reading.counter}
        rates: dict[TaskMetricKey, CounterRate] = {}
        for key, reading in readings.items():
            if not reading.counter:
                continue
            rate = self._growth_rates.get(key) or CounterRate(self._window_s)
            rates[key] = rate
            # A counter's first reading is its baseline, and shows no growth.
            previous_series = self._last_readings[key].series if key in self._growth_rates else reading.series
            rate.add(now, (rate.total or 0.0) + _growth(previous_series, reading.series))
            if (per_s := rate.per_s()) is not None:
                values[key] = per_s
        self._growth_rates = rates
        self._last_readings = readings
        return values


def _growth(before: Mapping[Labels, float], series: Mapping[Labels, float]) -> float:
    """Return the total increase of a counter's series between two scrapes. A new series contributes nothing."""
    current_and_previous = ((value, before.get(labels, value)) for labels, value in series.items())
    # A counter that has fallen was reset, so all of its value is growth.
    return sum(current - previous if current >= previous else current for current, previous in current_and_previous)
