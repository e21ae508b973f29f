"""Turns two consecutive readings of a node's counters into one sample. Pure.

Rates use monotonic time. A counter that is new or has decreased yields no value, since its growth is unknown.
"""

from collections import defaultdict
from collections.abc import Mapping
from operator import sub
from typing import NamedTuple

from msgspec import Struct, field

from swarmlet.dataplane.ingress.route_metrics import RouteMetrics, merge_route_metrics
from swarmlet.features.metrics.history.points import HOST, Metric, Point
from swarmlet.model.ids import TaskId
from swarmlet.node.runtime.interface import ContainerUsage

GAUGES = (Metric.MEMORY_BYTES, Metric.DISK_USED_BYTES)
DISK_IO = (Metric.DISK_READ_BYTES_PER_S, Metric.DISK_WRITE_BYTES_PER_S)
NETWORK_IO = (Metric.NETWORK_RECEIVE_BYTES_PER_S, Metric.NETWORK_TRANSMIT_BYTES_PER_S)


class Source(NamedTuple):
    """One gauge or counter. The instances of a subject's metric are summed."""

    subject: str
    metric: Metric
    instance: str = ""
    """Tells apart the parts that are summed: one process of a task, one volume or one device."""


class IngressReading(Struct, frozen=True):
    """The counters that a data plane process last reported, at a monotonic time."""

    at: float
    pid: int
    routes: tuple[RouteMetrics, ...]
    services: frozenset[str] = frozenset()
    """Services that have a route. A route has no counters until its first request."""


class Reading(Struct, frozen=True):
    """A node's gauges and counters at a monotonic time."""

    at: float = 0.0
    values: Mapping[Source, float] = field(default_factory=dict)
    ingress: IngressReading | None = None


def attribute_usage(
    usage_by_task: Mapping[TaskId, ContainerUsage], service_by_task: Mapping[TaskId, str]
) -> dict[Source, float]:
    """Attribute the usage of tasks to their services. A pod's traffic counts once, for its first service by name."""
    values: dict[Source, float] = {}
    counted_namespaces = set()
    measured_tasks = [(service, task) for task, service in service_by_task.items() if task in usage_by_task]
    for service, task in sorted(measured_tasks):
        usage = usage_by_task[task]
        # CPU seconds are a counter here. `compute_sample` turns them into a rate, which is the number of cores.
        measured = {Metric.CPU_CORES: usage.cpu_s, Metric.MEMORY_BYTES: usage.memory_bytes}
        if usage.io and usage.io.disk:
            measured.update(zip(DISK_IO, usage.io.disk, strict=True))
        if usage.io and usage.io.network and usage.io.network_namespace not in counted_namespaces:
            counted_namespaces.add(usage.io.network_namespace)
            measured.update(zip(NETWORK_IO, usage.io.network, strict=True))

        # The pid makes a restarted container a new instance, since its counters start again at zero.
        instance = f"{task}/{usage.io.pid}" if usage.io else task
        for metric, value in measured.items():
            values[Source(service, metric, instance)] = value
    return values


def compute_sample(before: Reading, after: Reading) -> dict[str, Point]:
    """Return the metrics of each subject for the time between two readings."""
    sample = defaultdict[str, Point](Point)
    for source, value in after.values.items():
        if source.metric in GAUGES:
            sample[source.subject].add(source.metric, value)
            continue
        # All other metrics are counters. A counter that is new or was reset gives no rate.
        earlier = before.values.get(source)
        if earlier is not None and value >= earlier:
            sample[source.subject].add(source.metric, (value - earlier) / (after.at - before.at))

    if before.ingress and after.ingress:
        for subject, point in _compute_requests(before.ingress, after.ingress).items():
            sample[subject].merge(point)
    return dict(sample)


def _compute_requests(before: IngressReading, after: IngressReading) -> dict[str, Point]:
    """Return the request rate, error rate and latencies per subject, or nothing if the data plane has restarted."""
    elapsed_s = after.at - before.at
    if after.pid != before.pid or elapsed_s <= 0:
        return {}
    points = defaultdict[str, Point](Point)
    subjects_with_reset: set[str] = set()

    def count(subject: str, requests: int, errors: int) -> None:
        points[subject].add(Metric.REQUESTS_PER_S, requests / elapsed_s)
        points[subject].add(Metric.ERRORS_PER_S, errors / elapsed_s)

    # A routed service without requests has a rate of zero, which differs from no measurement.
    for subject in (HOST, *after.services):
        count(subject, requests=0, errors=0)

    previous_counters = {
        (route.host, route.path, route.service): route for route in merge_route_metrics([before.routes])
    }
    for route in merge_route_metrics([after.routes]):
        # Count the requests since the previous reading, by status class and by latency bucket (`by_time`).
        if previous := previous_counters.get((route.host, route.path, route.service)):
            by_status = list(map(sub, route.by_status, previous.by_status))
            by_time = list(map(sub, route.by_time, previous.by_time))
        else:  # a new route, whose counters began at zero
            by_status = list(route.by_status)
            by_time = list(route.by_time)
        subjects = {HOST, route.service}  # a request counts for the whole node and for its service
        if min(*by_status, *by_time) < 0:
            # The counters were reset, not necessarily to zero: one of several worker processes may have exited.
            subjects_with_reset |= subjects
        for subject in subjects:
            count(subject, requests=sum(by_status), errors=by_status[-1])  # the last status class is 5xx
            points[subject].merge(Point(latency=by_time))
    return {subject: point for subject, point in points.items() if subject not in subjects_with_reset}
