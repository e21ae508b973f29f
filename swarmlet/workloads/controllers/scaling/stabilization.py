"""Stabilization windows and rate limits between the recommended and the applied replica count.

- Recommendations are stored as levels, each valid until the next begins. A new leader thus has the full history, and a
  write is needed only when the recommendation changes.
- If there are too many levels, those that end in the same slice of the window are merged, so a recommendation may count
  for one extra slice.
- Scaling down uses the highest level in the `scale_down` window; scaling up, the lowest in the `scale_up` window.
- A policy limits the change per period, in tasks or as a percentage of the count at the period's start.

Source: kubernetes/kubernetes pkg/controller/podautoscaler/horizontal.go (stabilizeRecommendationWithBehaviors,
convertDesiredReplicasWithBehaviorRate).
"""

import math
from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

from swarmlet.model.service.autoscale import Autoscale, ReplicaRecommendation, ScalePolicy, ScalingRules, SelectPolicy

LEVELS_MAX = 64
SLICES = 60
"""Slices per window. With the partial first slice and the current level, they fit in `LEVELS_MAX`."""
MOVES_MAX = 128


class LimitedReplicas(NamedTuple):
    """A replica count after a window or a policy has been applied to it."""

    replicas: int
    reason: str = ""
    """Why it differs from the wanted count; empty if it does not."""
    lifts_at: float | None = None
    """When the limit may lift."""


def append_recommendation(
    levels: Sequence[ReplicaRecommendation], replicas: int, now: float, window_s: float
) -> tuple[ReplicaRecommendation, ...]:
    """Append the current recommendation to the history and drop levels older than the window."""
    history = list(levels)
    if not history or (history[-1].low, history[-1].high) != (replicas, replicas):
        history.append(ReplicaRecommendation(since=now, low=replicas, high=replicas))
    # A level lasts until the next begins, so it has left the window only when its successor began before that.
    while len(history) > 1 and history[1].since <= now - window_s:
        del history[0]
    if len(history) > LEVELS_MAX:
        history = _merge_levels(history, window_s / SLICES)
    return tuple(history[-LEVELS_MAX:])  # exceeded only if the clock was set back


def _merge_levels(levels: Sequence[ReplicaRecommendation], slice_s: float) -> list[ReplicaRecommendation]:
    """Merge the levels that ended in the same time slice. The current level is kept as it is."""
    merged: list[ReplicaRecommendation] = []
    previous_slice = None
    for level, successor in pairwise(levels):
        end_slice = successor.since // slice_s
        if end_slice == previous_slice:
            span = merged[-1]
            low = min(span.low, level.low)
            high = max(span.high, level.high)
            merged[-1] = ReplicaRecommendation(since=span.since, low=low, high=high)
        else:
            merged.append(level)
        previous_slice = end_slice
    return [*merged, levels[-1]]


def apply_stabilization_window(
    scaling: Autoscale, levels: Sequence[ReplicaRecommendation], current: int, desired: int, now: float
) -> LimitedReplicas:
    """Apply the stabilization window to the wanted count. `levels` ends with the current recommendation."""
    is_up = desired > current
    rules = scaling.scale_up if is_up else scaling.scale_down
    window_s = rules.stabilization_s

    # Find the most cautious recommendation in the window: the lowest for scaling up, the highest for scaling down.
    # A level lasts until its successor begins.
    last_ends: dict[int, float] = {}  # for each recommended count, when it last applied
    for level, successor in pairwise(levels):
        if successor.since > now - window_s:
            count = level.low if is_up else level.high
            last_ends[count] = max(successor.since, last_ends.get(count, -math.inf))

    # The window only slows a change down. It never reverses it.
    if is_up:
        replicas = max(current, min([desired, *last_ends]))
        limiting_ends = [ended_at for count, ended_at in last_ends.items() if count <= replicas]
    else:
        replicas = min(current, max([desired, *last_ends]))
        limiting_ends = [ended_at for count, ended_at in last_ends.items() if count >= replicas]
    if replicas == desired:
        return LimitedReplicas(replicas)

    extreme = "lowest" if is_up else "highest"
    reason = f"the {extreme} recommendation of the last {window_s:g} s applies"
    return LimitedReplicas(replicas, reason, lifts_at=max(limiting_ends) + window_s)


def apply_rate_policies(
    rules: ScalingRules, moves: Sequence[tuple[float, int]], current: int, desired: int, now: float
) -> LimitedReplicas:
    """Apply the scaling rate policies to the wanted replica count."""
    if desired == current:
        return LimitedReplicas(current)
    is_up = desired > current
    direction = "up" if is_up else "down"
    if rules.select is SelectPolicy.DISABLED:
        return LimitedReplicas(current, f"scaling {direction} is disabled")
    if not rules.policies:
        return LimitedReplicas(desired)

    # `select: max` takes the policy that allows the largest change. A policy never reverses the direction.
    limits = [_policy_limit(policy, moves, current, is_up, now) for policy in rules.policies]
    selects_largest_change = rules.select is SelectPolicy.MAX
    if is_up:
        ceiling = max(limits) if selects_largest_change else min(limits)
        replicas = min(desired, max(ceiling, current))
    else:
        floor = min(limits) if selects_largest_change else max(limits)
        replicas = max(desired, min(floor, current))
    if replicas == desired:
        return LimitedReplicas(replicas)

    reason = f"the scale-{direction} policies allow no more than {replicas} now"
    return LimitedReplicas(replicas, reason, lifts_at=_next_period_end(rules.policies, moves, now))


def _next_period_end(policies: Sequence[ScalePolicy], moves: Sequence[tuple[float, int]], now: float) -> float:
    """Return when a change next leaves a policy's period, which may allow a further change."""
    period_ends = []
    for policy in policies:
        for moved_at, _ in moves:
            ends_at = moved_at + policy.period_s
            if ends_at > now:
                period_ends.append(ends_at)
    if period_ends:
        return min(period_ends)
    # The present change exhausts the policy, so its period starts now.
    return now + min(policy.period_s for policy in policies)


def _policy_limit(
    policy: ScalePolicy, moves: Sequence[tuple[float, int]], current: int, is_up: bool, now: float
) -> int:
    """Return the furthest replica count that a policy allows, counted from the start of its period."""
    change_in_period = sum(change for moved_at, change in moves if moved_at > now - policy.period_s)
    start_count = current - change_in_period
    if policy.tasks:
        return start_count + policy.tasks if is_up else start_count - policy.tasks
    # Percentages round away from the start, so that a small service can change at all.
    if is_up:
        return math.ceil(start_count * (1 + policy.percent / 100))
    return int(start_count * (1 - policy.percent / 100))


def recent_scale_changes(
    scaling: Autoscale, moves: Sequence[tuple[float, int]], now: float
) -> tuple[tuple[float, int], ...]:
    """Return the (timestamp, replica delta) changes that lie within the longest policy period."""
    policies = (*scaling.scale_up.policies, *scaling.scale_down.policies)
    longest_s = max((policy.period_s for policy in policies), default=0.0)
    recent_moves = [(moved_at, change) for moved_at, change in moves if moved_at > now - longest_s]
    return tuple(recent_moves[-MOVES_MAX:])
