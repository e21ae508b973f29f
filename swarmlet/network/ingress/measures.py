"""What the ingress counts of each route. Pure.

Time is counted until a response begins: how long it goes on is the client's matter, and an event stream's own.
"""

from bisect import bisect_left
from collections.abc import Iterable
from typing import NamedTuple

BOUNDS_S = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
"""Prometheus' own."""


class Measured(NamedTuple):
    """As another process is told."""

    host: str
    path: str
    service: str
    by_status: tuple[int, ...]
    """1xx, 2xx and so on."""
    by_time: tuple[int, ...]
    """As many as took no longer than each of `BOUNDS_S`, and than the one before; then the rest."""
    seconds: float


class Measures:
    __slots__ = ("by_status", "by_time", "seconds")

    def __init__(self) -> None:
        self.by_status, self.by_time, self.seconds = [0] * 5, [0] * (len(BOUNDS_S) + 1), 0.0

    def count(self, status: int, took_s: float) -> None:
        self.by_status[min(status // 100, 5) - 1] += 1  # some services say 999
        self.by_time[bisect_left(BOUNDS_S, took_s)] += 1
        self.seconds += took_s

    @property
    def told(self) -> tuple[tuple[int, ...], tuple[int, ...], float]:
        return tuple(self.by_status), tuple(self.by_time), self.seconds


def together(processes: Iterable[Iterable[Measured]]) -> list[Measured]:
    """What all processes of a host have served."""
    found: dict[tuple[str, str, str], Measured] = {}
    for each in (each for process in processes for each in process):
        known = found.get(each[:3])
        if known is not None:
            each = known._replace(  # noqa: PLW2901 - it is the same route
                by_status=_sums(known.by_status, each.by_status),
                by_time=_sums(known.by_time, each.by_time),
                seconds=known.seconds + each.seconds,
            )
        found[each[:3]] = each
    return list(found.values())


def _sums(one: tuple[int, ...], other: tuple[int, ...]) -> tuple[int, ...]:
    return tuple(map(int.__add__, one, other))
