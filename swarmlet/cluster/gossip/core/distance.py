"""The distance to a peer: the network's round-trip time, without the delays of busy agents, queues and jitter.

- Those delays only ever add to a sample, so the estimate is the minimum of the recent samples.
- A starved agent may never respond promptly, but its samples are scattered, while those of a long path lie close
  together. So one sample can lower the distance, and raising it takes several that agree.
- Small changes are ignored, because the distance is gossiped and routes depend on it.
"""

from collections import deque

from swarmlet.model.observed import DISTANT_MS

SAMPLES_KEPT = 32
# To raise the distance, at least this many samples, and this share of all samples, must be close to the shortest one.
AGREEING_SAMPLES_MIN = 5
AGREEING_SHARE_MIN = 0.5
TOLERANCE = 1.3
"""Round-trip times that differ by less than this factor count as equal."""


class DistanceEstimator:
    """A filter that turns one peer's round-trip samples into a stable distance."""

    __slots__ = ("_samples_ms", "distance_ms")

    def __init__(self) -> None:
        self._samples_ms: deque[float] = deque(maxlen=SAMPLES_KEPT)
        self.distance_ms = 0
        """0 if the peer is nearer than `DISTANT_MS`, or not yet known to be farther."""

    def add_sample(self, round_trip_s: float) -> None:
        """Update the distance with a round-trip time sample."""
        self._samples_ms.append(round_trip_s * 1000)
        shortest_ms = min(self._samples_ms)
        agreeing_count = sum(sample_ms <= shortest_ms * TOLERANCE for sample_ms in self._samples_ms)
        is_confirmed = agreeing_count >= max(AGREEING_SAMPLES_MIN, AGREEING_SHARE_MIN * len(self._samples_ms))

        # Delays only lengthen a sample, so one short sample proves nearness, but a greater distance needs many.
        is_nearer = shortest_ms * TOLERANCE < self.distance_ms
        is_farther = is_confirmed and shortest_ms > self.distance_ms * TOLERANCE
        if is_nearer or is_farther:
            self.distance_ms = int(shortest_ms) if shortest_ms >= DISTANT_MS else 0
