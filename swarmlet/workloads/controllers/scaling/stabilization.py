"""Stabilization windows and rate limits between the recommended and the applied replica count.

- Each stored recommendation is valid until the next one begins. A new leader thus has the full history, and a write is
  needed only when the recommendation changes.
- If there are too many recommendations, those that end in the same slice of the window are merged, so one may count
  for an extra slice.
- Scaling down uses the highest recommendation in the `scale_down` window. Scaling up uses the lowest one in the
  `scale_up` window.
- A policy limits the change per period, in tasks or as a percentage of the count at the period's start.

Source: kubernetes/kubernetes pkg/controller/podautoscaler/horizontal.go (stabilizeRecommendationWithBehaviors,
convertDesiredReplicasWithBehaviorRate).
"""

import math
from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

from swarmlet.model.service.autoscale import Autoscale, ReplicaRecommendation, ScalePolicy, ScalingRules, SelectPolicy

RECOMMENDATIONS_MAX = 64
"""How many past recommendations are stored per service."""
SLICES_PER_WINDOW = 60
"""A history that is too long is merged into one entry per time slice. This is a little below `RECOMMENDATIONS_MAX`."""
RATE_HISTORY_MAX = 128
"""How many past changes of the replica count are stored for the rate policies."""

ReplicaChange = tuple[float, int]
"""The time of a change of the replica count, and the number of replicas added (negative if removed)."""


class LimitedReplicas(NamedTuple):
    """A replica count after a window or a policy has been applied to it."""

    replicas: int
    reason: str = ""
    """Why it differs from the wanted count; empty if it does not."""
    expires_at: float | None = None
    """When the limit may end, so that the count should be computed again."""


def append_recommendation(
    recommendations: Sequence[ReplicaRecommendation], replicas: int, now: float, window_s: float
) -> tuple[ReplicaRecommendation, ...]:
    """Append the recommended count to the history if it has changed, and drop entries older than the window.

    Each entry has a range from `low` to `high`, which is a single count unless several entries were merged.
    """
    history = list(recommendations)
    if not history or (history[-1].low, history[-1].high) != (replicas, replicas):
        history.append(ReplicaRecommendation(since=now, low=replicas, high=replicas))
    # An entry applies until the next one begins. So the oldest entry ended at the second entry's `since`, and is
    # dropped if that is before the window.
    window_start = now - window_s
    while len(history) > 1 and history[1].since <= window_start:
        del history[0]
    if len(history) > RECOMMENDATIONS_MAX:
        history = _merge_recommendations(history, window_s / SLICES_PER_WINDOW)
    # After merging, the history can still be too long only if the clock was set back.
    return tuple(history[-RECOMMENDATIONS_MAX:])


def _merge_recommendations(
    recommendations: Sequence[ReplicaRecommendation], slice_s: float
) -> list[ReplicaRecommendation]:
    """Merge recommendations that ended in the same time slice into one range. The current one is never merged."""
    merged: list[ReplicaRecommendation] = []
    previous_slice = None
    for recommendation, successor in pairwise(recommendations):
        end_slice = successor.since // slice_s  # a recommendation ends when its successor begins
        if end_slice == previous_slice:
            # Widen the previous entry, so that it keeps the extremes, which are all that a window looks at.
            previous = merged[-1]
            low = min(previous.low, recommendation.low)
            high = max(previous.high, recommendation.high)
            merged[-1] = ReplicaRecommendation(since=previous.since, low=low, high=high)
        else:
            merged.append(recommendation)
        previous_slice = end_slice
    return [*merged, recommendations[-1]]


def apply_stabilization_window(
    scaling: Autoscale, recommendations: Sequence[ReplicaRecommendation], current: int, desired: int, now: float
) -> LimitedReplicas:
    """Limit a change of the replica count to what all recommendations within the stabilization window support.

    `recommendations` is oldest first and ends with the current one.
    """
    is_scale_up = desired > current
    rules = scaling.scale_up if is_scale_up else scaling.scale_down
    window_s = rules.stabilization_s

    # For each count that was recommended within the window, find when it last applied. A recommendation applies until
    # the next one begins. It is a range if several were merged, and then its more cautious end counts.
    last_recommended_at: dict[int, float] = {}
    for recommendation, successor in pairwise(recommendations):
        replaced_at = successor.since
        if replaced_at > now - window_s:
            count = recommendation.low if is_scale_up else recommendation.high
            last_recommended_at[count] = max(replaced_at, last_recommended_at.get(count, -math.inf))

    # Use the most cautious count: the lowest for scaling up, the highest for scaling down. But never go past the
    # current count in the opposite direction. The limit ends when the recommendations that cause it leave the window.
    counts_in_window = [desired, *last_recommended_at.keys()]
    if is_scale_up:
        replicas = max(current, min(counts_in_window))
        limiting_times = [ended_at for count, ended_at in last_recommended_at.items() if count <= replicas]
    else:
        replicas = min(current, max(counts_in_window))
        limiting_times = [ended_at for count, ended_at in last_recommended_at.items() if count >= replicas]
    if replicas == desired:
        return LimitedReplicas(replicas)

    extreme = "lowest" if is_scale_up else "highest"
    reason = f"the {extreme} recommendation of the last {window_s:g} s applies"
    return LimitedReplicas(replicas, reason, expires_at=max(limiting_times) + window_s)


def apply_rate_policies(
    rules: ScalingRules, past_changes: Sequence[ReplicaChange], current: int, desired: int, now: float
) -> LimitedReplicas:
    """Apply the scaling rate policies to the wanted replica count."""
    if desired == current:
        return LimitedReplicas(current)
    is_scale_up = desired > current
    direction = "up" if is_scale_up else "down"
    if rules.select is SelectPolicy.DISABLED:
        return LimitedReplicas(current, f"scaling {direction} is disabled")
    if not rules.policies:
        return LimitedReplicas(desired)

    # Each policy yields the furthest count that it allows. `select: max` takes the policy that allows the largest
    # change, and `select: min` the smallest. The result never passes the current count in the opposite direction.
    limits = [_policy_limit(policy, past_changes, current, is_scale_up, now) for policy in rules.policies]
    selects_largest_change = rules.select is SelectPolicy.MAX
    if is_scale_up:
        ceiling = max(limits) if selects_largest_change else min(limits)
        replicas = min(desired, max(ceiling, current))
    else:
        floor = min(limits) if selects_largest_change else max(limits)
        replicas = max(desired, min(floor, current))
    if replicas == desired:
        return LimitedReplicas(replicas)

    reason = f"the scale-{direction} policies allow no more than {replicas} now"
    return LimitedReplicas(replicas, reason, expires_at=_next_period_end(rules.policies, past_changes, now))


def _next_period_end(policies: Sequence[ScalePolicy], past_changes: Sequence[ReplicaChange], now: float) -> float:
    """Return the next time at which a past change stops counting against a policy, which may allow further scaling."""
    period_ends = []
    for policy in policies:
        for changed_at, _ in past_changes:
            ends_at = changed_at + policy.period_s
            if ends_at > now:
                period_ends.append(ends_at)
    if period_ends:
        return min(period_ends)
    # No past change counts, so it is the change being made now that uses up the policies' allowance.
    return now + min(policy.period_s for policy in policies)


def _policy_limit(
    policy: ScalePolicy, past_changes: Sequence[ReplicaChange], current: int, is_scale_up: bool, now: float
) -> int:
    """Return the furthest replica count that a policy allows, counted from the start of its period."""
    change_in_period = sum(delta for changed_at, delta in past_changes if changed_at > now - policy.period_s)
    start_count = current - change_in_period  # the replica count at the start of the period
    if policy.tasks:  # a policy allows either a number of tasks or a percentage
        return start_count + policy.tasks if is_scale_up else start_count - policy.tasks
    # Round in the direction of the change. Otherwise a small percentage of a few replicas would allow no change.
    if is_scale_up:
        return math.ceil(start_count * (1 + policy.percent / 100))
    return int(start_count * (1 - policy.percent / 100))


def recent_scale_changes(
    scaling: Autoscale, past_changes: Sequence[ReplicaChange], now: float
) -> tuple[ReplicaChange, ...]:
    """Return the (timestamp, replica delta) changes that lie within the longest policy period."""
    policies = (*scaling.scale_up.policies, *scaling.scale_down.policies)
    longest_s = max((policy.period_s for policy in policies), default=0.0)
    recent_changes = [(changed_at, delta) for changed_at, delta in past_changes if changed_at > now - longest_s]
    return tuple(recent_changes[-RATE_HISTORY_MAX:])
