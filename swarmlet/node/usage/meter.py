"""From what containers have used so far, and what they say of themselves, to what that is now. Pure.

Rules:
- Processor time and counters are rates over the last `window_s`, and over two samples at least: a task has figures from
  its second sample on. Gauges are as they were read.
- The rate begins anew when a task becomes ready, so that the work of starting up is never taken for load; and when its
  processor time falls, which means that it was started again.
- Memory is what the last sample said.
- A counter that fell began anew: what it says now is what it grew by. A series that appears grew by nothing yet, since
  nobody knows when it began.
"""

import math
from collections import deque
from collections.abc import Mapping, Set

from msgspec import Struct

from swarmlet.model.ids import TaskId
from swarmlet.node.runtime.interface import Used

WINDOW_S = 15.0

Name = tuple[TaskId, str]
"""A task and the metric's key."""
Labels = tuple[tuple[str, str], ...]


class MetricReading(Struct, frozen=True):
    """The series of one metric in one scrape of a task."""

    counter: bool
    series: Mapping[Labels, float]


class CounterRate:
    """How fast something grows that only its total is known of: over a window of samples, two at least."""

    def __init__(self, window_s: float) -> None:
        self._window_s = window_s
        self._samples: deque[tuple[float, float]] = deque()
        """Moment, and the total then."""

    @property
    def total(self) -> float | None:
        """What the last sample said; None before the first."""
        return self._samples[-1][1] if self._samples else None

    def add(self, at: float, total: float) -> None:
        self._samples.append((at, total))
        while len(self._samples) > 2 and self._samples[0][0] < at - self._window_s:
            self._samples.popleft()

    def per_s(self) -> float | None:
        """None until there are two samples of different moments."""
        if not self._samples:
            return None
        (first, before), (last, after) = self._samples[0], self._samples[-1]
        return (after - before) / (last - first) if last > first else None


class UsageMeter:
    def __init__(self, window_s: float = WINDOW_S) -> None:
        self._window_s = window_s
        self._rates: dict[TaskId, CounterRate] = {}
        self._used: Mapping[TaskId, Used] = {}
        self._ready: Set[TaskId] = frozenset()

    def take(self, used: Mapping[TaskId, Used], ready: Set[TaskId], now: float) -> None:
        """One sample of all that runs; what is not in it is forgotten."""
        rates: dict[TaskId, CounterRate] = {}
        for task, each in used.items():
            before = self._used.get(task)
            goes_on = before is not None and each.cpu_s >= before.cpu_s and (task in self._ready or task not in ready)
            rates[task] = self._rates[task] if goes_on else CounterRate(self._window_s)
            rates[task].add(now, each.cpu_s)
        self._rates, self._used, self._ready = rates, used, frozenset(ready)

    def figures(self) -> dict[TaskId, tuple[int, int]]:
        """Thousandths of a processor and KiB, of the tasks that have been measured for long enough."""
        rates = ((task, rate.per_s()) for task, rate in sorted(self._rates.items()))
        return {
            task: (round(rate * 1000), self._used[task].memory_bytes // 1024)
            for task, rate in rates
            if rate is not None
        }


class MetricMeter:
    def __init__(self, window_s: float = WINDOW_S) -> None:
        self._window_s = window_s
        self._grown: dict[Name, CounterRate] = {}
        """Of each counter, by how much all its series together have grown since it was first read."""
        self._read: Mapping[Name, MetricReading] = {}

    def take(self, readings: Mapping[Name, MetricReading], now: float) -> dict[Name, float]:
        """The values of what was read this time; what was not is forgotten."""
        values = {name: math.fsum(reading.series.values()) for name, reading in readings.items() if not reading.counter}
        grown: dict[Name, CounterRate] = {}
        for name, reading in readings.items():
            if reading.counter:
                rate = grown[name] = self._grown.get(name) or CounterRate(self._window_s)
                before = self._read[name].series if name in self._grown else reading.series
                rate.add(now, (rate.total or 0.0) + _growth(before, reading.series))
                if (per_s := rate.per_s()) is not None:
                    values[name] = per_s
        self._grown, self._read = grown, readings
        return values


def _growth(before: Mapping[Labels, float], series: Mapping[Labels, float]) -> float:
    pairs = ((value, before.get(labels, value)) for labels, value in series.items())
    return sum(value - last if value >= last else value for value, last in pairs)
