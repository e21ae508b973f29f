"""Decide when a node's usage has changed enough to gossip. No I/O.

Each update passes through every node several times, so small changes are suppressed.

- Significant changes are 5 % for autoscaled tasks and 25 % for others, a task or metric appearing or disappearing, and
  a different problem.
- Updates for tasks that are not autoscaled wait until `COARSE_S` after the previous update.
- All nodes' updates together may cost each node `BUDGET_BYTES_S`. A node that has used its share waits; one that has
  been quiet publishes at once.
"""

import math
from collections.abc import Set

from swarmlet.model.frozen import FrozenModel, encode
from swarmlet.model.ids import TaskId
from swarmlet.model.observed import NodeUsage

BUDGET_BYTES_S = 1_000.0
"""Per node, out of gossip's total budget of 5 kB/s."""
BURST_S = 10.0
"""Burst size, in seconds of budget."""
COARSE_S = 60.0
OVERHEAD_BYTES = 60
"""Size of a gossip record without its value."""
SENDS_PER_DIGIT = 4
"""Gossip retransmissions of an update per decimal digit of the node count (`GossipSettings`)."""
FINE = 0.05
COARSE = 0.25
FLOORS = (10, 1_024)
"""Changes below 10 millicores or 1 MiB are ignored."""


class GossipBudget:
    """A token bucket that limits the gossip bandwidth of one kind of metrics."""

    def __init__(self) -> None:
        self._allowance_bytes = BUDGET_BYTES_S * BURST_S
        self._counted_at: float | None = None

    def has_capacity(self, now: float) -> bool:
        """Refill the bucket and return whether an update may be sent."""
        earned = 0.0 if self._counted_at is None else (now - self._counted_at) * BUDGET_BYTES_S
        self._allowance_bytes = min(self._allowance_bytes + earned, BUDGET_BYTES_S * BURST_S)
        self._counted_at = now
        return self._allowance_bytes > 0

    def spend(self, record: FrozenModel, nodes: int) -> None:
        """Deduct the cost of gossiping a record to a cluster of `nodes` nodes."""
        self._allowance_bytes -= (len(encode(record)) + OVERHEAD_BYTES) * nodes * _retransmissions(nodes)


class UsagePublishThrottle:
    """Filter that lets only significant usage changes be published, within a bandwidth budget."""

    def __init__(self) -> None:
        self._published: NodeUsage | None = None
        self._published_at = -math.inf
        self._budget = GossipBudget()

    def should_publish(self, usage: NodeUsage, scaled: Set[TaskId], nodes: int, now: float) -> bool:
        """Return whether to publish this usage, and if so record it as published. `nodes` is the cluster size."""
        if not self._budget.has_capacity(now) or not self._is_significant(usage, scaled, now):
            return False
        self._budget.spend(usage, nodes)
        self._published = usage
        self._published_at = now
        return True

    def _is_significant(self, usage: NodeUsage, scaled: Set[TaskId], now: float) -> bool:
        published = self._published or NodeUsage()
        if usage == published:
            return False

        # Autoscaling depends on its tasks' usage, so smaller changes count for them.
        tasks = usage.tasks.keys() | published.tasks.keys()
        if any(_differs(published, usage, task, FINE) for task in tasks if task in scaled):
            return True

        was_published_recently = self._published is not None and now < self._published_at + COARSE_S
        has_new_tasks = not usage.tasks.keys() <= published.tasks.keys()
        if was_published_recently and not has_new_tasks:
            return False
        return any(_differs(published, usage, task, COARSE) for task in tasks)


def _differs(published: NodeUsage, usage: NodeUsage, task: TaskId, share: float) -> bool:
    before = published.tasks.get(task)
    after = usage.tasks.get(task)
    if before is None or after is None:
        return before is not after
    if any(_moved(*pair, share) for pair in zip(before, after, FLOORS, strict=True)):
        return True
    if published.problems.get(task) != usage.problems.get(task):
        return True
    old_metrics = published.metrics.get(task, {})
    new_metrics = usage.metrics.get(task, {})
    if old_metrics.keys() != new_metrics.keys():
        return True
    return any(_moved(old_metrics[key], new_metrics[key], 0.0, share) for key in old_metrics)


def _moved(before: float, after: float, floor: float, share: float) -> bool:
    return abs(after - before) > max(floor, abs(before) * share)


def _retransmissions(nodes: int) -> int:
    return SENDS_PER_DIGIT * math.ceil(math.log10(nodes + 1))
