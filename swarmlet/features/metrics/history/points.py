"""The metrics of one time step, in a form that merges exactly across samples, services and nodes. Pure.

All nodes sample at the same multiples of `SAMPLE_S`. A point holds each metric's sum, and a bit for each sample in
which it was measured. Merging adds the sums and unites the bits, so a coarse step is the mean of the fine steps that
have a value: a gap does not count as zero, and a task that moves to another node does not count twice.
"""

from bisect import bisect_left
from enum import IntEnum
from itertools import accumulate
from operator import add, or_
from typing import Annotated

from msgspec import Meta, Struct, field

from swarmlet.dataplane.ingress.route_metrics import LATENCY_BUCKETS_S

SAMPLE_S = 15
RANGE_S_MAX = 7 * 86_400
RETENTION_S = {SAMPLE_S: 3_600, 300: 86_400, 900: RANGE_S_MAX}
"""The retention period by step length. A step may have at most 64 samples, one for each bit of `sample_bits`."""
HOST = ""
"""The subject of a whole host's metrics. All other subjects are service ids."""
BUCKETS = len(LATENCY_BUCKETS_S) + 1


class Metric(IntEnum):
    """A metric's position in a point. The names are those of the API's series."""

    CPU_CORES = 0
    MEMORY_BYTES = 1
    DISK_USED_BYTES = 2
    DISK_READ_BYTES_PER_S = 3
    DISK_WRITE_BYTES_PER_S = 4
    NETWORK_RECEIVE_BYTES_PER_S = 5
    NETWORK_TRANSMIT_BYTES_PER_S = 6
    REQUESTS_PER_S = 7
    ERRORS_PER_S = 8


METRICS = len(Metric)
_SCALES = {Metric.CPU_CORES: 1_000_000, Metric.REQUESTS_PER_S: 1_000 * SAMPLE_S, Metric.ERRORS_PER_S: 1_000 * SAMPLE_S}
"""The factors that turn fractional metrics into integers, which are smaller on disk and add without rounding.

With `1_000 * SAMPLE_S`, a rate per second is stored as thousandths of a request per sample.
"""
_Counts = list[Annotated[int, Meta(ge=0)]]
_PerMetric = Annotated[_Counts, Meta(min_length=METRICS, max_length=METRICS)]


class Point(Struct, array_like=True, gc=False):
    """The metrics of one time bucket (step), which consists of one or more samples taken `SAMPLE_S` apart."""

    sums: _PerMetric = field(default_factory=lambda: [0] * METRICS)
    """For each metric, the sum of its scaled values over the step's samples."""
    sample_bits: _PerMetric = field(default_factory=lambda: [0] * METRICS)
    """For each metric, a bit mask in which bit N is set if the step's sample N measured the metric."""
    latency: Annotated[_Counts, Meta(min_length=BUCKETS, max_length=BUCKETS)] = field(
        default_factory=lambda: [0] * BUCKETS
    )
    """The number of requests in each bucket of the ingress's histogram."""

    def add(self, metric: Metric, value: float) -> None:
        """Add a measurement to a point that has only one sample. `merge` builds longer steps from such points."""
        self.sums[metric] += round(value * _SCALES.get(metric, 1))
        self.sample_bits[metric] |= 1

    def merge(self, other: "Point", position: int = 0) -> None:
        """Add another point, which starts `position` samples into this step."""
        self.sums = list(map(add, self.sums, other.sums))
        self.sample_bits = list(map(or_, self.sample_bits, [bits << position for bits in other.sample_bits]))
        self.latency = list(map(add, self.latency, other.latency))

    def mean(self, metric: Metric) -> float | None:
        """Return a metric's mean over the samples that measured it, or None if none did."""
        samples = self.sample_bits[metric].bit_count()
        return round(self.sums[metric] / samples / _SCALES.get(metric, 1), 6) if samples else None

    def estimate_latency_s(self, quantile: float) -> float | None:
        """Interpolate a quantile as Prometheus's `histogram_quantile` does. Return None without requests."""
        totals = list(accumulate(self.latency))
        if not totals[-1]:
            return None
        rank = quantile * totals[-1]
        bucket = bisect_left(totals, rank)
        # The bucket's bounds. The overflow bucket has no upper bound, so the highest finite bound serves as both.
        lower, upper = (0.0, *LATENCY_BUCKETS_S, LATENCY_BUCKETS_S[-1])[bucket : bucket + 2]
        # Assume that the bucket's requests are spread evenly between its bounds.
        requests_above_rank = totals[bucket] - rank
        return round(upper - (upper - lower) * requests_above_rank / self.latency[bucket], 6)


def select_steps(range_s: int, now: float) -> range:
    """Return the start times of the finest steps that cover a range, up to the last sample completed at `now`."""
    step_s = next(step_s for step_s, retention_s in RETENTION_S.items() if range_s <= retention_s)
    # The sample that began within the last `SAMPLE_S` is still incomplete. Round the time before it down to a step.
    last_start = int(now - SAMPLE_S) // step_s * step_s
    earlier_step_count = (range_s - 1) // step_s
    return range(last_start - earlier_step_count * step_s, last_start + 1, step_s)
