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
"""The bytes per second that usage updates may cost each node, out of gossip's total budget of 5 kB/s."""
BURST_S = 10.0
"""Burst size, in seconds of budget."""
COARSE_S = 60.0
"""The minimum time between updates, unless an autoscaled task has changed or a new task has appeared."""
OVERHEAD_BYTES = 60
"""Size of a gossip record without its value."""
SENDS_PER_DIGIT = 4
"""Gossip retransmissions of an update per decimal digit of the node count (`GossipSettings`)."""
AUTOSCALED_CHANGE_MIN = 0.05
"""The relative change in an autoscaled task's usage that is worth publishing."""
DEFAULT_CHANGE_MIN = 0.25
"""The relative change in any other task's usage that is worth publishing."""
ABSOLUTE_CHANGES_MIN = (10, 1_024)
"""Changes below 10 millicores or 1 MiB are ignored."""


class GossipBudget:
    """A token bucket that limits the gossip bandwidth of one kind of metrics."""

    def __init__(self) -> None:
        self._allowance_bytes = BUDGET_BYTES_S * BURST_S
        self._counted_at: float | None = None

    def has_capacity(self, now: float) -> bool:
        """Refill the bucket and return whether an update may be sent."""
        refill_bytes = 0.0 if self._counted_at is None else (now - self._counted_at) * BUDGET_BYTES_S
        self._allowance_bytes = min(self._allowance_bytes + refill_bytes, BUDGET_BYTES_S * BURST_S)
        self._counted_at = now
        return self._allowance_bytes > 0

    def spend(self, record: FrozenModel, node_count: int) -> None:
        """Deduct the cost of gossiping a record to a cluster of `node_count` nodes."""
        # Each node retransmits the updates of all nodes, so the cost is counted as if every node sent such a record.
        self._allowance_bytes -= (len(encode(record)) + OVERHEAD_BYTES) * node_count * _retransmissions(node_count)


class UsagePublishThrottle:
    """Filter that lets only significant usage changes be published, within a bandwidth budget."""

    def __init__(self) -> None:
        self._published: NodeUsage | None = None
        self._published_at = -math.inf
        self._budget = GossipBudget()

    def should_publish(self, usage: NodeUsage, autoscaled_tasks: Set[TaskId], nodes: int, now: float) -> bool:
        """Return whether to publish this usage, and if so record it as published. `nodes` is the cluster size."""
        if not self._budget.has_capacity(now) or not self._is_significant(usage, autoscaled_tasks, now):
            return False
        self._budget.spend(usage, nodes)
        self._published = usage
        self._published_at = now
        return True

    def _is_significant(self, usage: NodeUsage, autoscaled_tasks: Set[TaskId], now: float) -> bool:
        """Return whether the usage differs enough from the last published usage to be worth gossiping."""
        published = self._published or NodeUsage()
        if usage == published:
            return False

        # The autoscaler depends on the usage of autoscaled tasks, so even a small change in one is published at once.
        tasks = usage.tasks.keys() | published.tasks.keys()
        measured_autoscaled_tasks = [task for task in tasks if task in autoscaled_tasks]
        if any(_has_task_changed(published, usage, task, AUTOSCALED_CHANGE_MIN) for task in measured_autoscaled_tasks):
            return True

        # Changes of other tasks wait for the minimum interval, unless a new task has appeared.
        was_published_recently = self._published is not None and now < self._published_at + COARSE_S
        has_new_tasks = any(task not in published.tasks for task in usage.tasks)
        if was_published_recently and not has_new_tasks:
            return False
        return any(_has_task_changed(published, usage, task, DEFAULT_CHANGE_MIN) for task in tasks)


def _has_task_changed(published: NodeUsage, usage: NodeUsage, task: TaskId, relative_change_min: float) -> bool:
    """Return whether a task has appeared or disappeared, or its usage, metrics or problem have changed enough."""
    before = published.tasks.get(task)
    after = usage.tasks.get(task)
    if before is None or after is None:
        return (before is None) != (after is None)  # the task has appeared or disappeared
    # Compare CPU and memory, each with its own absolute minimum.
    resources = zip(before, after, ABSOLUTE_CHANGES_MIN, strict=True)
    if any(_has_changed_enough(old, new, minimum, relative_change_min) for old, new, minimum in resources):
        return True
    if published.problems.get(task) != usage.problems.get(task):
        return True
    old_metrics = published.metrics.get(task, {})
    new_metrics = usage.metrics.get(task, {})
    if old_metrics.keys() != new_metrics.keys():
        return True
    return any(_has_changed_enough(old_metrics[key], new_metrics[key], 0.0, relative_change_min) for key in old_metrics)


def _has_changed_enough(before: float, after: float, absolute_change_min: float, relative_change_min: float) -> bool:
    return abs(after - before) > max(absolute_change_min, abs(before) * relative_change_min)


def _retransmissions(node_count: int) -> int:
    """Return how many times each node sends one gossip update in a cluster of this size."""
    return SENDS_PER_DIGIT * math.ceil(math.log10(node_count + 1))
