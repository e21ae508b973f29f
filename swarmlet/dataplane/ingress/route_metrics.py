"""Request metrics per ingress route. No I/O.

Latency is measured until the response starts, since its total duration depends on the client or on an event stream.
"""

from bisect import bisect_left
from collections.abc import Iterable
from typing import NamedTuple

LATENCY_BUCKETS_S = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
"""Prometheus's default histogram buckets."""


class RouteMetrics(NamedTuple):
    """A snapshot of one route's metrics, as sent to another process."""

    host: str
    path: str
    service: str
    by_status: tuple[int, ...]
    """Request counts by status class: 1xx, 2xx and so on."""
    by_time: tuple[int, ...]
    """Non-cumulative request counts for each bucket of `LATENCY_BUCKETS_S`, followed by the overflow bucket."""
    seconds: float
    """The sum of all requests' latencies."""
    certificate_problem: str = ""
    """The reason for the latest server error, if that was a task's certificate."""


class RouteCounters:
    """The status counters and latency histogram of one route."""

    __slots__ = ("by_status", "by_time", "certificate_problem", "seconds")

    def __init__(self) -> None:
        self.by_status = [0] * 5
        self.by_time = [0] * (len(LATENCY_BUCKETS_S) + 1)
        self.seconds = 0.0
        self.certificate_problem = ""

    def count(self, status: int, took_s: float, certificate_problem: str = "") -> None:
        """Record the status and latency of one request."""
        status_class = min(status // 100, 5)  # some services return 999
        self.by_status[status_class - 1] += 1
        self.by_time[bisect_left(LATENCY_BUCKETS_S, took_s)] += 1
        self.seconds += took_s
        if status >= 500:
            self.certificate_problem = certificate_problem

    @property
    def snapshot(self) -> tuple[tuple[int, ...], tuple[int, ...], float, str]:
        """The fields of `RouteMetrics` that follow the route's identity."""
        return tuple(self.by_status), tuple(self.by_time), self.seconds, self.certificate_problem


def merge_route_metrics(processes: Iterable[Iterable[RouteMetrics]]) -> list[RouteMetrics]:
    """Sum the route metrics of all data plane processes on a node."""
    totals: dict[tuple[str, str, str], RouteMetrics] = {}
    for process in processes:
        for metrics in process:
            route = metrics.host, metrics.path, metrics.service
            previous = totals.get(route)
            if previous is None:
                totals[route] = metrics
                continue
            totals[route] = previous._replace(
                by_status=_sums(previous.by_status, metrics.by_status),
                by_time=_sums(previous.by_time, metrics.by_time),
                seconds=previous.seconds + metrics.seconds,
                certificate_problem=previous.certificate_problem or metrics.certificate_problem,
            )
    return list(totals.values())


def _sums(left: tuple[int, ...], right: tuple[int, ...]) -> tuple[int, ...]:
    return tuple(map(int.__add__, left, right))
