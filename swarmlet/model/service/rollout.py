"""Rollout settings: how a service is updated from one revision to the next.

A *revision* is one version of a service, numbered from 1 in rollout order. A *rollout* deploys a revision. A service
has at most one, and the last one is kept. `revisions.Rollout` stores all that a new leader needs to continue it; task
readiness and failures come from observed state.
"""

import math
from enum import StrEnum
from typing import Annotated

from pydantic import Field

from swarmlet.model.frozen import FrozenModel

Seconds = Annotated[float, Field(ge=0)]
Percent = Annotated[int, Field(ge=1, le=100)]

CANARY_STEPS_MAX = 20


class UpdateOrder(StrEnum):
    """The order in which old and new tasks are stopped and started during an update."""

    START_FIRST = "start-first"
    """A new task starts beside the old one, which stops when the new one is ready."""
    STOP_FIRST = "stop-first"
    """The old task stops before its replacement starts."""


class FailureAction(StrEnum):
    """The action taken when a rollout fails."""

    ROLLBACK = "rollback"
    PAUSE = "pause"
    CONTINUE = "continue"
    """Keep waiting indefinitely. The rollout is not abandoned and no healthy task is stopped."""


class UpdatePolicy(FrozenModel):
    """The pace and failure handling of a rolling update."""

    order: UpdateOrder = UpdateOrder.START_FIRST
    parallelism: int | None = Field(default=None, ge=0)
    """Number of replicas updated at a time. None means a third (at least one); 0 means all."""
    delay_s: Seconds = 0.0
    """Pause after one replica is updated before the next one starts."""
    monitor_s: Seconds | None = None
    """How long a new task must be continuously ready before it replaces the old one.

    None uses the nodes' default observation window, which does not hold up the next batch.
    """
    failure_ratio_max: float = Field(default=0.0, ge=0, le=1)
    """Fraction of tasks that may fail without failing the rollout."""
    failure_action: FailureAction = FailureAction.ROLLBACK

    @property
    def batch_monitor_s(self) -> float:
        """How long a batch of new tasks must be ready before the rollout moves on: `monitor_s`, or 0 if it is None."""
        return self.monitor_s or 0.0

    def max_parallel_updates(self, desired: int) -> int:
        """Return how many of `desired` replicas may be updated at the same time."""
        if self.parallelism is None:
            return max(1, math.ceil(desired / 3))
        updates_all_at_once = self.parallelism == 0
        return max(1, desired) if updates_all_at_once else self.parallelism


class CanaryAnalysis(FrozenModel):
    """Limits for the requests that the ingress sends to the new tasks during a canary step."""

    error_percent_max: float = Field(default=1.0, ge=0, le=100)
    latency_s_max: Seconds = 0.0
    """Maximum time until a response begins, at the 99th percentile. 0 means no limit."""
    requests_min: int = Field(default=100, ge=1)
    """With fewer requests a step neither passes nor fails."""


class Canary(FrozenModel):
    """Settings for a canary rollout, which updates increasing percentages of the tasks before the rest."""

    steps: tuple[Percent, ...] = Field(max_length=CANARY_STEPS_MAX)
    """Percentages in ascending order."""
    hold_s: Seconds | None = None
    """How long each step is monitored. None waits for a manual resume."""
    analysis: CanaryAnalysis | None = None


class RolloutPolicy(FrozenModel):
    """A service's update, rollback, canary and blue-green settings."""

    update: UpdatePolicy = UpdatePolicy()
    rollback: UpdatePolicy | None = None
    """None uses the update policy."""
    canary: Canary | None = None
    blue_green: bool = False
    """All new tasks start beside all old ones; traffic switches when all of them are ready, then the old ones stop."""
    failure_grace_period_s: Seconds = 10.0
    """Grace period, after the start period, during which a new task's failures do not fail the rollout."""
    deadline_s: float = Field(default=600.0, gt=0)
    """A new task that is not ready after this time counts as failed."""

    def effective_update_policy(self, is_rollback: bool) -> UpdatePolicy:
        """Return the effective policy for an update or rollback. A failed rollback pauses instead of rolling back."""
        policy = self.rollback if is_rollback and self.rollback is not None else self.update
        changes: dict[str, object] = {}
        if is_rollback and policy.failure_action is FailureAction.ROLLBACK:
            changes["failure_action"] = FailureAction.PAUSE
        if self.blue_green:
            changes["order"] = UpdateOrder.START_FIRST
        return policy.model_copy(update=changes)

    def with_stop_first_order(self) -> "RolloutPolicy":
        """Return a copy that uses stop-first order for both updates and rollbacks."""
        stop_first = {"order": UpdateOrder.STOP_FIRST}
        rollback = self.rollback.model_copy(update=stop_first) if self.rollback else None
        return self.model_copy(update={"update": self.update.model_copy(update=stop_first), "rollback": rollback})


def compute_max_surge(policy: RolloutPolicy, desired: int, *, is_rollback: bool = False) -> int:
    """Return the maximum number of tasks above the desired count during a rollout."""
    update_policy = policy.effective_update_policy(is_rollback)
    if policy.blue_green:
        return max(1, desired)
    return update_policy.max_parallel_updates(desired) if update_policy.order is UpdateOrder.START_FIRST else 0
