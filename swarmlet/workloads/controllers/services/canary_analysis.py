"""Canary analysis: judge a rollout's new tasks by the error rate and latency measured at the ingress. Pure.

- Each canary step, and each resume, starts a new window. The leader sums all nodes' counts for the current window only.
- A step neither passes nor fails below the minimum request count. Above it, it fails as soon as a limit is exceeded.
- Rollbacks, and services without a healthy revision to return to, are not analysed.
"""

from collections.abc import Iterable

from msgspec import Struct

from swarmlet.model.ids import ServiceId, TaskId
from swarmlet.model.objects import Service
from swarmlet.model.observed import CanaryCounts, ObservedNode
from swarmlet.model.revisions import Rollout, RolloutState
from swarmlet.model.service.rollout import CanaryAnalysis
from swarmlet.model.state import ClusterState

SLOW_PERCENT_MAX = 1.0
"""The latency limit applies at the 99th percentile, so this share of the requests may be slower."""


class CanaryVerdict(Struct, frozen=True):
    """The result of a canary analysis: passed, pending or failed."""

    blocking_reason: str = ""
    """Why the step may not complete, with the measurements; empty if it may."""
    has_failed: bool = False


class CanaryAnalysisRun(Struct, frozen=True):
    """The analysis of one canary step."""

    service: Service
    limits: CanaryAnalysis
    window: str
    """The name of the measurement period. Nodes label their request counts with it."""

    @classmethod
    def for_current_step(cls, state: ClusterState, service: Service, rollout: Rollout) -> "CanaryAnalysisRun | None":
        """Return the analysis of the rollout's current canary step, or None if none applies."""
        canary = service.spec.rollout.canary
        if canary is None or canary.analysis is None or rollout.step >= len(canary.steps):
            return None
        is_superseded = rollout.revision != service.revision  # another revision has been deployed since
        if rollout.rollback or rollout.state is RolloutState.DONE or is_superseded:
            return None
        if state.last_healthy_revision(service.id, service.revision) is None:
            return None  # there is no healthy revision to return to, as in a first deploy

        # Nodes count requests per named window, so changing the name resets the counts. The name includes the latency
        # limit, because a different limit changes which requests count as slow.
        # `failures_count_from` is 0 at first, and is set to the current time by each resume and each new step.
        counted_from = rollout.failures_count_from or rollout.started_at
        window = f"{rollout.step}/{counted_from:.3f}/{canary.analysis.latency_s_max:g}"
        return cls(service, canary.analysis, window)

    def new_tasks(self, state: ClusterState) -> list[TaskId]:
        """Return the ids of the canary tasks, which run the new revision."""
        tasks = state.tasks_of(self.service.id)
        return [stored.value.id for stored in tasks if stored.value.revision == self.service.revision]

    def verdict(self, nodes: Iterable[ObservedNode]) -> CanaryVerdict:
        """Sum the nodes' request counts for this window and compare them with the limits."""
        total = CanaryCounts(window=self.window)
        for node in nodes:
            counts = node.canaries.get(self.service.id)
            if counts is not None and counts.window == self.window:
                total = total.plus(counts.requests, counts.errors, counts.slow)
        return _evaluate(total, self.limits)


def active_canary_analyses(state: ClusterState) -> dict[ServiceId, CanaryAnalysisRun]:
    """Return the active canary analyses, for which the nodes must count requests."""
    analyses = {}
    for service_id, rollout in state.rollouts.items():
        if rollout.value.state is not RolloutState.RUNNING or service_id not in state.services:
            continue
        analysis = CanaryAnalysisRun.for_current_step(state, state.services[service_id].value, rollout.value)
        if analysis is not None:
            analyses[analysis.service.id] = analysis
    return analyses


def _evaluate(total: CanaryCounts, limits: CanaryAnalysis) -> CanaryVerdict:
    """Compare the canary's total request counts with the limits on errors and latency."""
    # With too few requests the verdict stays pending. Passing would promote an untested version, and failing would roll
    # back every deploy that is made while there is little traffic.
    if total.requests < limits.requests_min:
        return CanaryVerdict(
            f"the canary has received {total.requests} of the {limits.requests_min} requests that it needs"
        )

    # Each check has the number of bad requests, the allowed percentage of them, and the words for the message.
    checks = (
        (total.errors, limits.error_percent_max, "failed"),
        (total.slow, SLOW_PERCENT_MAX, f"took longer than {limits.latency_s_max:g} s"),
    )
    for bad_count, percent_max, symptom in checks:
        percent = 100 * bad_count / total.requests
        if percent > percent_max:
            figures = f"{percent:.3g} %, the limit is {percent_max:g} %"
            reason = f"{bad_count} of {total.requests} requests to the canary {symptom} ({figures})"
            return CanaryVerdict(reason, has_failed=True)
    return CanaryVerdict()  # the canary has passed
