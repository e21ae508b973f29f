"""Horizontal autoscaling: set a service's replica count from its tasks' metrics. Level-triggered and pure.

Each metric proposes a count (`propose_replicas`); the largest then passes through stabilization windows and rate
policies (`stabilization`). Any node can call `assess_autoscaling` for the result and its reasons; the leader acts.

- The result is stored as the service's `replicas` and survives deploys (`replicas_after_deploy`). History is stored in
  `autoscaling/SERVICE`, so a new leader continues where the last one stopped.
- A count outside the bounds is clamped at once, regardless of metrics.
- Nothing scales down while a metric is missing. If all are missing, the current count is recommended, which restarts
  the scale-down window.
- A recommendation is written at most every `SETTLE_S`. During the scale-down window `seen_at` is written every
  `HEARTBEAT_INTERVAL_S`; a longer gap (no leader) restarts the window.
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
    SelectPolicy,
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
    apply_rate_policies,
    apply_stabilization_window,
    recent_scale_changes,
)

SETTLE_S = 5.0
"""Equal to the nodes' measuring interval, since their reports do not arrive together."""
HEARTBEAT_INTERVAL_S = 30.0
CHANGES_KEPT_MAX = 20
REFUSED = "refused: "
"""Prefix of the reason for a rejected scaling change. Repeats are recorded only once."""
WHY_CHARS_MAX = 400
"""Length limit of a stored scaling reason."""


class AutoscaleAssessment(Struct, frozen=True):
    """The autoscaler's result for one service, with its reasons."""

    current: int
    proposals: tuple[ReplicaProposal, ...]
    recommended: int
    """The replica count from the metrics alone, within the bounds."""
    desired: int
    """The replica count after stabilization windows and rate policies."""
    reasons: tuple[str, ...]
    """Why the count differs from what the metrics proposed; empty if it does not."""
    record: AutoscalerState
    """The updated autoscaling history."""
    needs_write: bool
    wake_at: float | None
    """When a timer may change the result."""

    @property
    def explanation(self) -> str:
        """A human-readable explanation of the result."""
        deciding = [proposal.why for proposal in self.proposals if proposal.replicas is not None]
        return "; ".join([*deciding, *self.reasons])[:WHY_CHARS_MAX]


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


def replicas_after_deploy(desired: ServiceSpec, before: ServiceSpec | None) -> int:
    """Return the replica count for a deploy: an autoscaled service keeps its count, clamped to the new bounds."""
    scaling = get_autoscale_settings(desired)
    if scaling is None:
        return desired.replicas
    if before is None or before.mode is not ServiceMode.REPLICATED:
        return scaling.clamp_replicas(desired.replicas)  # there is no count to keep
    return scaling.clamp_replicas(before.replicas)


def assess_autoscaling(
    service: Service, tasks: Iterable[Task], record: AutoscalerState | None, observed: ObservedState, now: float
) -> AutoscaleAssessment:
    """Compute an autoscaled service's desired replica count from its metrics, windows and policies."""
    scaling = get_autoscale_settings(service.spec)
    assert scaling is not None, f"{service.id} is not autoscaled"
    current = service.spec.replicas

    # Derive a recommendation from the metrics alone.
    scaled_tasks = list(_scaled_tasks(tasks, observed))
    proposals = propose_replicas(scaling, current, service.spec.template, scaled_tasks)
    recommended, reasons = _recommend_replicas(scaling, proposals, current)

    # Add it to the history. A missed heartbeat means that no leader was watching. The recommendations since then
    # are unknown, so the scale-down window starts again.
    before = record or AutoscalerState(service=service.id, levels=(_level(now, current),), seen_at=now)
    levels = before.levels
    if levels[-1].high < current and now > before.seen_at + 2 * HEARTBEAT_INTERVAL_S:
        levels = (*levels, _level(before.seen_at, current))
    window_s = max(scaling.scale_up.stabilization_s, scaling.scale_down.stabilization_s)
    levels = append_recommendation(levels, recommended, now, window_s)
    after = before.model_copy(update={"levels": levels, "seen_at": now})

    # A count outside the bounds is corrected at once. Any other change passes the window, and then the policies.
    timers: list[float] = []
    if scaling.clamp_replicas(current) != current:
        desired = recommended = scaling.clamp_replicas(current)
        reasons = [f"its bounds are {scaling.replicas_min} and {scaling.replicas_max}"]
    else:
        stabilized = apply_stabilization_window(scaling, levels, current, recommended, now)
        rules = scaling.scale_up if stabilized.replicas > current else scaling.scale_down
        paced = apply_rate_policies(rules, before.moves, current, stabilized.replicas, now)
        desired = paced.replicas
        for limit in (stabilized, paced):
            if limit.reason:
                reasons.append(limit.reason)
            if limit.lifts_at is not None:
                timers.append(limit.lifts_at)

    if record is None or desired != current:
        write_due_at = now
    else:
        write_due_at = _history_due_at(scaling, before, after, wants_fewer=recommended < current)
    timers.append(write_due_at)
    future_timers = [moment for moment in timers if now < moment < math.inf]

    return AutoscaleAssessment(
        current=current,
        proposals=tuple(proposals),
        recommended=recommended,
        desired=desired,
        reasons=tuple(reasons),
        record=after,
        needs_write=now >= write_due_at,
        wake_at=min(future_timers, default=None),
    )


def _history_due_at(scaling: Autoscale, before: AutoscalerState, after: AutoscalerState, wants_fewer: bool) -> float:
    """Return when the history must be written even though the replica count is unchanged."""
    stored_level = before.levels[-1]
    current_level = after.levels[-1]
    if (stored_level.low, stored_level.high) != (current_level.low, current_level.high):
        return stored_level.since + SETTLE_S
    # The heartbeat shows a later leader that the scale-down window was watched without a gap.
    if wants_fewer and scaling.scale_down.select is not SelectPolicy.DISABLED:
        return before.seen_at + HEARTBEAT_INTERVAL_S
    return math.inf


def _level(since: float, replicas: int) -> ReplicaRecommendation:
    return ReplicaRecommendation(since=since, low=replicas, high=replicas)


def _recommend_replicas(
    scaling: Autoscale, proposals: Sequence[ReplicaProposal], current: int
) -> tuple[int, list[str]]:
    """Return the largest proposal within the bounds, and the reasons for any deviation."""
    counts = []
    reasons = []
    for proposal in proposals:
        if proposal.replicas is None:
            reasons.append(proposal.why)
        else:
            counts.append(proposal.replicas)
    if not counts:
        return current, [*reasons, "no metrics are available, so the replica count is unchanged"]

    # The missing metric might call for the present count.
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
            continue  # its last reports are stale, and its load has moved to the other tasks
        status = observed.status(task.node, task.id)
        has_exited = status is not None and status.phase is Phase.EXITED
        if task.desired is DesiredTaskState.RUN and not has_exited:
            is_ready = status is not None and status.ready
            yield ScaledTask(task.template, is_ready, observed.usage_of(task.node, task.id))


def autoscale_services(
    inputs: ReconcileInput, tasks_of: Callable[[ServiceId], Iterable[Task]], written: Collection[str]
) -> tuple[list[Transaction], list[float]]:
    """Return the autoscaling transactions of all services, and the times to check again.

    Services whose keys are in `written` are left to the next pass.
    """
    state = inputs.state
    transactions: list[Transaction] = []
    wake_times: list[float] = []
    for id_, versioned in sorted(state.services.items()):
        service = versioned.value
        if not get_autoscale_settings(service.spec) or service.is_stopped:
            continue
        if service.key in written or id_ in inputs.quarantined:
            continue
        stored_record = state.autoscaling.get(id_)
        record = stored_record.value if stored_record else None
        with wrap_errors_as_service_fault(id_):
            assessment = assess_autoscaling(service, tasks_of(id_), record, inputs.observed, inputs.now)
            transaction = _build_transaction(state, versioned, stored_record, assessment, inputs.now)
        if transaction is not None:
            transactions.append(transaction)
        if assessment.wake_at is not None:
            wake_times.append(assessment.wake_at)
    return transactions, wake_times


def _build_transaction(
    state: ClusterState,
    service: Versioned[Service],
    stored_record: Versioned[AutoscalerState] | None,
    assessment: AutoscaleAssessment,
    now: float,
) -> Transaction | None:
    """Return the write for a new replica count, or for a new recommendation once the last has settled."""
    id_ = service.value.id
    spec = service.value.spec
    record = assessment.record
    current = assessment.current
    desired = assessment.desired
    if desired == current:
        if not assessment.needs_write:
            return None
        reason = f"autoscaling of {id_}: {assessment.recommended} recommended"
        return build_write(record, stored_record, reason).with_preconditions(service.unchanged_precondition)

    # Admission applies to the autoscaler too. A refusal is recorded once, not in every pass.
    summary = f"autoscaling of {id_} from {current} to {desired}"
    scaled_spec = spec.model_copy(update={"replicas": desired})
    try:
        admission = admit_change(state, DesiredChange({id_: scaled_spec}, scales=id_), Initiator.CLUSTER, now=now)
    except AdmissionError as refused:
        why = f"{REFUSED}{refused}"[:WHY_CHARS_MAX]
        rejection = ScaleChange(at=now, before=current, after=current, why=why)
        if record.changes and record.changes[-1].why == rejection.why:
            return None
        record_write = build_write(_with_change(record, rejection), stored_record, f"{summary} is refused: {refused}")
        return record_write.with_preconditions(service.unchanged_precondition)

    # `moves` feeds the rate policies, while `changes` is the history that users see.
    scaling = get_autoscale_settings(spec)
    assert scaling is not None
    move = (now, desired - current)
    record = record.model_copy(update={"moves": recent_scale_changes(scaling, (*record.moves, move), now)})
    record = _with_change(record, ScaleChange(at=now, before=current, after=desired, why=assessment.explanation))
    service_write = service.build_update(f"{summary}: {assessment.explanation}", spec=admission.change.services[id_])
    return service_write.merge(build_write(record, stored_record))


def _with_change(record: AutoscalerState, change: ScaleChange) -> AutoscalerState:
    changes = (*record.changes, change)
    return record.model_copy(update={"changes": changes[-CHANGES_KEPT_MAX:]})
