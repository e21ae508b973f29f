"""Horizontal autoscaling: set a service's replica count from its tasks' metrics. Does no I/O.

Each metric proposes a count (`propose_replicas`); the largest then passes through a stabilization window and a rate
limit (`stabilization`). Any node can call `assess_autoscaling` for the result and its reasons; the leader acts.

- The result is stored as the service's `replicas` and survives deploys (`replicas_after_deploy`). History is stored in
  `autoscaling/SERVICE`, so a new leader continues where the last one stopped.
- A count outside the bounds is clamped at once, regardless of metrics.
- Nothing scales down while a metric is missing. If all are missing, the current count is recommended, which restarts
  the scale-down window.
- A new recommendation is written at most every `WRITE_INTERVAL_MIN_S`.
- While a scale-down is pending, the history is also written every `HEARTBEAT_INTERVAL_S`. A long gap between these
  writes means that there was no leader, and restarts the scale-down window.
"""

import math
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence

from msgspec import Struct

from swarmlet.model.ids import NodeId, ServiceId, TaskId
from swarmlet.model.objects import DesiredTaskState, Service, Task
from swarmlet.model.observed import Liveness, ObservedState, Phase
from swarmlet.model.service.autoscale import (
    Autoscale,
    AutoscalerState,
    PrometheusMetric,
    ReplicaRecommendation,
    ScaleChange,
)
from swarmlet.model.spec import ServiceMode, ServiceSpec, get_autoscale_settings
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, build_write
from swarmlet.workloads.admission import AdmissionError, DesiredChange, Initiator, admit_change
from swarmlet.workloads.controllers.isolation import wrap_errors_as_service_fault
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.scaling.proposals import ReplicaProposal, ScaledTask, propose_replicas
from swarmlet.workloads.controllers.scaling.stabilization import (
    append_recommendation,
    apply_rate_limit,
    apply_stabilization_window,
    recent_scale_changes,
)

WRITE_INTERVAL_MIN_S = 5.0
"""The least time between writes of a new recommendation, so that not every node's metrics report causes a write."""
HEARTBEAT_INTERVAL_S = 30.0
"""How often the history is written while a scale-down is pending, to show that a leader is watching the metrics."""
CHANGES_KEPT_MAX = 20
"""How many scaling events are kept for display."""
REFUSAL_PREFIX = "refused: "
"""Marks the reason of a scaling event that admission control has refused."""
REASON_CHARS_MAX = 400
"""Length limit of a stored scaling reason."""


class AutoscaleAssessment(Struct, frozen=True):
    """The autoscaler's result for one service, with its reasons."""

    current: int
    """The service's present replica count."""
    proposals: tuple[ReplicaProposal, ...]
    """The replica count that each metric calls for."""
    recommended: int
    """The replica count from the metrics alone, within the bounds."""
    desired: int
    """The replica count after the stabilization window and the rate limit."""
    reasons: tuple[str, ...]
    """Why the count differs from what the metrics proposed; empty if it does not."""
    history: AutoscalerState
    """The updated autoscaling history."""
    needs_write: bool
    """Whether `history` should be stored now."""
    wake_at: float | None
    """When a timer may change the result."""

    @property
    def explanation(self) -> str:
        """A human-readable explanation of the result."""
        metric_explanations = [proposal.why for proposal in self.proposals if proposal.replicas is not None]
        return "; ".join([*metric_explanations, *self.reasons])[:REASON_CHARS_MAX]


def autoscale_scrape_targets(node: NodeId, state: ClusterState) -> dict[TaskId, tuple[PrometheusMetric, ...]]:
    """Return the node's tasks of autoscaled services, with the Prometheus metrics to scrape from each."""
    metrics_by_service = {}
    for id_, stored in state.services.items():
        scaling = get_autoscale_settings(stored.value.spec)
        if scaling is not None:
            metrics_by_service[id_] = scaling.metrics

    targets = {}
    for task in state.tasks_on(node):
        if task.service in metrics_by_service and not task.is_one_off:
            targets[task.id] = metrics_by_service[task.service]
    return targets


def replicas_after_deploy(new_spec: ServiceSpec, old_spec: ServiceSpec | None) -> int:
    """Return the replica count for a deploy: an autoscaled service keeps its count, clamped to the new bounds."""
    scaling = get_autoscale_settings(new_spec)
    if scaling is None:
        return new_spec.replicas
    if old_spec is None or old_spec.mode is not ServiceMode.REPLICATED:
        return scaling.clamp_replicas(new_spec.replicas)  # there is no count to keep
    return scaling.clamp_replicas(old_spec.replicas)


def assess_autoscaling(
    service: Service, tasks: Iterable[Task], history: AutoscalerState | None, observed: ObservedState, now: float
) -> AutoscaleAssessment:
    """Compute an autoscaled service's desired replica count from its metrics and its history."""
    scaling = get_autoscale_settings(service.spec)
    assert scaling is not None, f"{service.id} is not autoscaled"
    current = service.spec.replicas

    # Derive a recommendation from the metrics alone.
    scaled_tasks = list(_scaled_tasks(tasks, observed))
    proposals = propose_replicas(scaling, current, service.spec.template, scaled_tasks)
    recommended, reasons = _recommend_replicas(scaling, proposals, current)

    # Add it to the history of recommendations (`levels`), which the stabilization window looks at.
    old_history = history
    if old_history is None:
        first_recommendation = ReplicaRecommendation(since=now, replicas=current)
        old_history = AutoscalerState(service=service.id, levels=(first_recommendation,), seen_at=now)
    recommendations = _extend_recommendations(scaling, old_history, current, recommended, now)
    new_history = old_history.model_copy(update={"levels": recommendations, "seen_at": now})

    # A count outside the service's minimum and maximum is corrected at once. Any other change is limited first by the
    # stabilization window, and then by the rate limit.
    recheck_times: list[float] = []
    is_out_of_bounds = scaling.clamp_replicas(current) != current
    if is_out_of_bounds:
        recommended = scaling.clamp_replicas(current)
        desired = recommended
        reasons = [f"its bounds are {scaling.replicas_min} and {scaling.replicas_max}"]
    else:
        stabilized = apply_stabilization_window(scaling.stabilization_s, recommendations, current, recommended, now)
        past_changes = old_history.moves  # the recent changes of the replica count, with their times
        rate_limited = apply_rate_limit(past_changes, current, stabilized.replicas, now)
        desired = rate_limited.replicas
        for limit in (stabilized, rate_limited):
            if limit.reason:
                reasons.append(limit.reason)
            if limit.expires_at is not None:
                recheck_times.append(limit.expires_at)

    # Decide when the history must be stored, and when to assess the service again.
    is_first_assessment = history is None
    if is_first_assessment or desired != current:
        write_due_at = now
    else:
        is_scale_down_pending = recommended < current
        write_due_at = _history_write_due_at(old_history, new_history, is_scale_down_pending)
    recheck_times.append(write_due_at)
    future_times = [moment for moment in recheck_times if now < moment < math.inf]

    return AutoscaleAssessment(
        current=current,
        proposals=tuple(proposals),
        recommended=recommended,
        desired=desired,
        reasons=tuple(reasons),
        history=new_history,
        needs_write=now >= write_due_at,
        wake_at=min(future_times, default=None),
    )


def _extend_recommendations(
    scaling: Autoscale, history: AutoscalerState, current: int, recommended: int, now: float
) -> tuple[ReplicaRecommendation, ...]:
    """Return the past recommendations that are still within the stabilization window, followed by the new one."""
    recommendations = history.levels  # oldest first

    # While a scale-down is pending, the leader regularly writes the history as a heartbeat, and `seen_at` is the time
    # of the last write. A heartbeat counts as missed once it is a whole interval late.
    was_scale_down_pending = recommendations[-1].replicas < current
    has_missed_heartbeat = now > history.seen_at + 2 * HEARTBEAT_INTERVAL_S
    if was_scale_down_pending and has_missed_heartbeat:
        # No leader has watched the metrics for a while, so the load may have been high meanwhile. Assume that the
        # current count was needed during that gap, which restarts the scale-down window.
        recommendations = (*recommendations, ReplicaRecommendation(since=history.seen_at, replicas=current))

    return append_recommendation(recommendations, recommended, now, scaling.stabilization_s)


def _history_write_due_at(
    old_history: AutoscalerState, new_history: AutoscalerState, is_scale_down_pending: bool
) -> float:
    """Return when the history must be written even though the replica count is unchanged; infinity for never."""
    # `levels` holds the past recommendations, oldest first.
    stored_recommendation = old_history.levels[-1]
    new_recommendation = new_history.levels[-1]
    # A changed recommendation is stored, but not too soon after the previous one.
    if new_recommendation.replicas != stored_recommendation.replicas:
        return stored_recommendation.since + WRITE_INTERVAL_MIN_S
    # While a scale-down waits for its stabilization window, write the history regularly. These heartbeats prove to the
    # next leader that the metrics were watched, and stayed low, for the whole time.
    if is_scale_down_pending:
        return old_history.seen_at + HEARTBEAT_INTERVAL_S
    return math.inf


def _recommend_replicas(
    scaling: Autoscale, proposals: Sequence[ReplicaProposal], current: int
) -> tuple[int, list[str]]:
    """Return the largest count that any metric proposes, within the service's bounds, and notes that explain it."""
    counts = []
    reasons = []
    for proposal in proposals:
        if proposal.replicas is None:
            reasons.append(proposal.why)
        else:
            counts.append(proposal.replicas)
    if not counts:
        return current, [*reasons, "no metrics are available, so the replica count is unchanged"]

    # Do not scale down while a metric is unavailable, because that metric might need all current replicas.
    largest = max(counts)
    is_metric_missing = len(counts) < len(proposals)
    if is_metric_missing and largest < current:
        return current, [*reasons, "scale-down is suspended while a metric is unavailable"]

    bounded = scaling.clamp_replicas(largest)
    if bounded != largest:
        bound = "min" if bounded > largest else "max"
        reasons.append(f"{bound} is {bounded}")
    return bounded, reasons


def _scaled_tasks(tasks: Iterable[Task], observed: ObservedState) -> Iterator[ScaledTask]:
    """Yield the tasks that count for autoscaling, with their latest samples."""
    for task in tasks:
        if observed.liveness(task.node) is Liveness.DEAD:
            continue  # the node's last reports are stale, and the task's load has moved to the other tasks
        status = observed.status_of(task)
        has_exited = status is not None and status.phase is Phase.EXITED
        if task.desired is DesiredTaskState.RUN and not has_exited:
            is_ready = status is not None and status.ready
            yield ScaledTask(task.template, is_ready, observed.usage_of(task.node, task.id))


def autoscale_services(
    inputs: ReconcileInput, tasks_of: Callable[[ServiceId], Iterable[Task]], written_keys: Collection[str]
) -> tuple[list[Transaction], list[float]]:
    """Return the autoscaling transactions of all services, and the times to check again.

    A service whose key is in `written_keys` is already changed by this reconcile pass, and is left to the next one.
    """
    state = inputs.state
    transactions: list[Transaction] = []
    wake_times: list[float] = []
    for id_, versioned in sorted(state.services.items()):
        service = versioned.value
        if not get_autoscale_settings(service.spec) or service.is_stopped:
            continue
        # Also skip the services that this pass leaves unchanged because reconciling them has failed.
        if service.key in written_keys or id_ in inputs.quarantined:
            continue
        stored_history = state.autoscaling.get(id_)
        history = stored_history.value if stored_history else None
        with wrap_errors_as_service_fault(id_):
            assessment = assess_autoscaling(service, tasks_of(id_), history, inputs.observed, inputs.now)
            transaction = _build_transaction(state, versioned, stored_history, assessment, inputs.now)
        if transaction is not None:
            transactions.append(transaction)
        if assessment.wake_at is not None:
            wake_times.append(assessment.wake_at)
    return transactions, wake_times


def _build_transaction(
    state: ClusterState,
    service: Versioned[Service],
    stored_history: Versioned[AutoscalerState] | None,
    assessment: AutoscaleAssessment,
    now: float,
) -> Transaction | None:
    """Return the transaction that applies an assessment: a new replica count, only the updated history, or None."""
    id_ = service.value.id
    spec = service.value.spec
    history = assessment.history
    current = assessment.current
    desired = assessment.desired
    if desired == current:
        if not assessment.needs_write:
            return None
        reason = f"autoscaling of {id_}: {assessment.recommended} recommended"
        return build_write(history, stored_history, reason).with_preconditions(service.unchanged_precondition)

    # Admission control may refuse the new count. The refusal is then recorded as a scaling event that changes nothing,
    # unless the last event is the same refusal.
    summary = f"autoscaling of {id_} from {current} to {desired}"
    scaled_spec = spec.model_copy(update={"replicas": desired})
    try:
        admission = admit_change(state, DesiredChange({id_: scaled_spec}, scales=id_), Initiator.CLUSTER, now=now)
    except AdmissionError as refused:
        why = f"{REFUSAL_PREFIX}{refused}"[:REASON_CHARS_MAX]
        rejection = ScaleChange(at=now, before=current, after=current, why=why)
        is_already_recorded = bool(history.changes) and history.changes[-1].why == rejection.why
        if is_already_recorded:
            return None
        history = _with_scaling_event(history, rejection)
        history_write = build_write(history, stored_history, f"{summary} is refused: {refused}")
        return history_write.with_preconditions(service.unchanged_precondition)

    # Record the change twice: in `moves` for the rate limit, and in `changes` for display to users.
    added_replicas = desired - current
    all_moves = (*history.moves, (now, added_replicas))
    history = history.model_copy(update={"moves": recent_scale_changes(all_moves, now)})
    scaling_event = ScaleChange(at=now, before=current, after=desired, why=assessment.explanation)
    history = _with_scaling_event(history, scaling_event)

    # The new count and the history commit together, so the rate limit never misses a change.
    service_write = service.build_update(f"{summary}: {assessment.explanation}", spec=admission.change.services[id_])
    return service_write.merge(build_write(history, stored_history))


def _with_scaling_event(history: AutoscalerState, change: ScaleChange) -> AutoscalerState:
    """Return the history with one more scaling event, dropping the oldest events beyond the limit."""
    changes = (*history.changes, change)
    return history.model_copy(update={"changes": changes[-CHANGES_KEPT_MAX:]})
