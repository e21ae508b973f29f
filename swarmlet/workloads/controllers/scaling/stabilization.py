"""The stabilization window and the rate limit between the recommended and the applied replica count.

- Each stored recommendation is valid until the next one begins. A new leader thus has the full history, and a write is
  needed only when the recommendation changes.
- If there are too many recommendations, those that end in the same slice of the window are merged, so one may count
  for an extra slice.
- Scaling down uses the highest recommendation in the window, and has no rate limit.
- Scaling up has no window. Per period, it may double the count or add `GROWTH_TASKS` tasks, whichever is more.

Source: kubernetes/kubernetes pkg/controller/podautoscaler/horizontal.go (stabilizeRecommendationWithBehaviors,
convertDesiredReplicasWithBehaviorRate), with its default behavior.
"""

import math
from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

from swarmlet.model.service.autoscale import ReplicaRecommendation

RECOMMENDATIONS_MAX = 64
"""How many past recommendations are stored per service."""
SLICES_PER_WINDOW = 60
"""A history that is too long is merged into one entry per time slice. This is a little below `RECOMMENDATIONS_MAX`."""
RATE_HISTORY_MAX = 128
"""How many past changes of the replica count are stored for the rate limit."""
GROWTH_PERIOD_S = 15.0
GROWTH_TASKS = 4

ReplicaChange = tuple[float, int]
"""The time of a change of the replica count, and the number of replicas added (negative if removed)."""


class LimitedReplicas(NamedTuple):
    """A replica count after the window or the rate limit has been applied to it."""

    replicas: int
    reason: str = ""
    """Why it differs from the wanted count; empty if it does not."""
    expires_at: float | None = None
    """When the limit may end, so that the count should be computed again."""


def append_recommendation(
    recommendations: Sequence[ReplicaRecommendation], replicas: int, now: float, window_s: float
) -> tuple[ReplicaRecommendation, ...]:
    """Append the recommended count to the history if it has changed, and drop entries older than the window."""
    history = list(recommendations)
    if not history or history[-1].replicas != replicas:
        history.append(ReplicaRecommendation(since=now, replicas=replicas))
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
    """Merge recommendations that ended in the same time slice. The current one is never merged."""
    merged: list[ReplicaRecommendation] = []
    previous_slice = None
    for recommendation, successor in pairwise(recommendations):
        end_slice = successor.since // slice_s  # a recommendation ends when its successor begins
        if end_slice == previous_slice:
            # The previous entry keeps the higher count, which is all that the window looks at.
            previous = merged[-1]
            highest = max(previous.replicas, recommendation.replicas)
            merged[-1] = ReplicaRecommendation(since=previous.since, replicas=highest)
        else:
            merged.append(recommendation)
        previous_slice = end_slice
    return [*merged, recommendations[-1]]


def apply_stabilization_window(
    window_s: float, recommendations: Sequence[ReplicaRecommendation], current: int, desired: int, now: float
) -> LimitedReplicas:
    """Limit a scale-down to the highest recommendation within the stabilization window.

    `recommendations` is oldest first and ends with the current one.
    """
    # For each count that was recommended within the window, find when it last applied. A recommendation applies until
    # the next one begins.
    last_recommended_at: dict[int, float] = {}
    for recommendation, successor in pairwise(recommendations):
        replaced_at = successor.since
        if replaced_at > now - window_s:
            count = recommendation.replicas
            last_recommended_at[count] = max(replaced_at, last_recommended_at.get(count, -math.inf))

    # An earlier recommendation may hold the current count, but never raises it.
    highest = max(last_recommended_at, default=desired)
    replicas = min(current, highest)
    if replicas <= desired:
        return LimitedReplicas(desired)

    # The limit ends when the recommendations that cause it leave the window.
    limiting_times = [ended_at for count, ended_at in last_recommended_at.items() if count >= replicas]
    reason = f"the highest recommendation of the last {window_s:g} s applies"
    return LimitedReplicas(replicas, reason, expires_at=max(limiting_times) + window_s)


def apply_rate_limit(past_changes: Sequence[ReplicaChange], current: int, desired: int, now: float) -> LimitedReplicas:
    """Limit a scale-up to the growth that one period allows, counted from the start of the period."""
    recent_changes = recent_scale_changes(past_changes, now)
    start_count = current - sum(delta for _, delta in recent_changes)
    ceiling = max(2 * start_count, start_count + GROWTH_TASKS, current)
    if desired <= ceiling:
        return LimitedReplicas(desired)

    # The limit may rise when the oldest change leaves the period. Without one, that is the change being made now.
    oldest_change_at = min((changed_at for changed_at, _ in recent_changes), default=now)
    reason = f"the rate limit allows no more than {ceiling} now"
    return LimitedReplicas(ceiling, reason, expires_at=oldest_change_at + GROWTH_PERIOD_S)


def recent_scale_changes(past_changes: Sequence[ReplicaChange], now: float) -> tuple[ReplicaChange, ...]:
    """Return the changes that lie within the period of the rate limit."""
    recent_changes = [(changed_at, delta) for changed_at, delta in past_changes if changed_at > now - GROWTH_PERIOD_S]
    return tuple(recent_changes[-RATE_HISTORY_MAX:])
