"""Compute the replica count that each autoscaling metric calls for, like Kubernetes' replica calculator.

- The usage ratio is the ready tasks' total usage over their total target. The proposal is that ratio times their
  number, rounded up. A ratio within the tolerance of 1 keeps the current count.
- A ready task without a sample is assumed to use its full reservation (at least its target) when scaling down, and
  nothing when scaling up. An unready task is assumed idle when scaling up.
- Assumptions only dampen: if they reverse the direction, the current count stays.
- A metric without any sample from a ready task proposes nothing.

Source: kubernetes/kubernetes pkg/controller/podautoscaler/replica_calculator.go (calcPlainMetricReplicas).
"""

import math
from collections.abc import Callable, Sequence
from operator import attrgetter

from msgspec import Struct, field

from swarmlet.model.observed import TaskUsage
from swarmlet.model.service.autoscale import Autoscale
from swarmlet.model.spec import TaskTemplate

TOLERANCE = 0.1
"""The relative deviation from the target that causes no scaling, as in Kubernetes."""
ROUNDING_DIGITS = 6
"""Decimal places kept before rounding up, so that 3.0000000004 gives 3."""


class ScaledTask(Struct, frozen=True):
    """A task that counts for autoscaling: desired to run and not exited."""

    template: TaskTemplate
    ready: bool
    usage: TaskUsage | None
    """None if its node has reported no current sample."""


class ReplicaProposal(Struct, frozen=True):
    """The replica count that one metric calls for, with an explanation."""

    metric: str
    replicas: int | None
    """None if the metric is unavailable."""
    why: str


class _TaskSample(Struct, frozen=True):
    """One task's contribution to a metric's average."""

    ready: bool
    value: float | None
    """The task's measured usage; None if there is no measurement."""
    target: float
    """The usage that the task should have, in the same unit as `value`."""
    assumed_value: float
    """The usage assumed for a missing sample when scaling down."""


class _SampleGroups(Struct, frozen=True):
    """A metric's samples, by what is known about their tasks."""

    measured: list[_TaskSample] = field(default_factory=list)
    """Ready tasks with a value."""
    missing: list[_TaskSample] = field(default_factory=list)
    """Ready tasks without a value."""
    unready: list[_TaskSample] = field(default_factory=list)


def propose_replicas(
    scaling: Autoscale, current: int, template: TaskTemplate, tasks: Sequence[ScaledTask]
) -> list[ReplicaProposal]:
    """Return one replica proposal per metric, in declared order. A replica without a task counts as an unready task."""
    unplaced_count = max(0, current - len(tasks))
    placeholder = ScaledTask(template, ready=False, usage=None)
    all_tasks = list(tasks) + [placeholder] * unplaced_count

    # The targets of CPU and memory are percentages of each task's reservation, or else of its limit.
    proposals: list[ReplicaProposal] = []
    if scaling.cpu_percent:
        samples = _sample_resource(all_tasks, scaling.cpu_percent, _cpu_base_milli, attrgetter("cpu_milli"))
        proposals.append(_propose("cpu", scaling.cpu_percent, " %", samples, current))
    if scaling.memory_percent:
        samples = _sample_resource(all_tasks, scaling.memory_percent, _memory_base_bytes, attrgetter("memory_bytes"))
        proposals.append(_propose("memory", scaling.memory_percent, " %", samples, current))

    # A custom metric has the same absolute target for every task.
    scrape_problem = _find_scrape_problem(tasks)
    for metric in scaling.metrics:
        key = metric.key
        target = metric.target_average
        samples = []
        for task in all_tasks:
            value = task.usage.metrics.get(key) if task.usage else None
            samples.append(_TaskSample(task.ready, value, target, assumed_value=target))
        proposals.append(_propose(metric.name, target, "", samples, current, scrape_problem))
    return proposals


def _sample_resource(
    tasks: Sequence[ScaledTask],
    percent: float,
    read_base: Callable[[TaskTemplate], float],
    read_usage: Callable[[TaskUsage], float | None],
) -> list[_TaskSample]:
    """Return each task's usage of CPU or memory, together with its target.

    The target is `percent` of the task's base amount, which is its reservation, or else its limit.
    """
    share = percent / 100
    samples = []
    for task in tasks:
        base = read_base(task.template)
        if not base:
            continue  # an older revision without a reservation or limit
        value = read_usage(task.usage) if task.usage else None
        # A task without a measurement is assumed to use its whole base amount, or its target if that is higher.
        samples.append(_TaskSample(task.ready, value, target=base * share, assumed_value=base * max(1.0, share)))
    return samples


def _find_scrape_problem(tasks: Sequence[ScaledTask]) -> str:
    """Return the first error that a node reported when scraping the tasks' custom metrics; empty if none."""
    for task in tasks:
        if task.usage is not None and task.usage.problem:
            return task.usage.problem
    return ""


def _cpu_base_milli(template: TaskTemplate) -> float:
    """Return the base of CPU percentages: the reservation, else the limit, else 0."""
    return (template.reservations.cpus or template.limits.cpus) * 1000


def _memory_base_bytes(template: TaskTemplate) -> float:
    return template.reservations.memory_bytes or template.limits.memory_bytes


def _propose(
    metric: str, target: float, unit: str, samples: list[_TaskSample], current: int, problem: str = ""
) -> ReplicaProposal:
    """Compute the replica count that one metric calls for.

    `metric`, `target`, `unit` and `problem`, the reported reason for missing samples, are used only in the explanation.
    The `current` count is kept if the usage differs from its target by no more than `TOLERANCE`.
    """
    groups = _SampleGroups()
    for sample in samples:
        if not sample.ready:
            groups.unready.append(sample)
        elif sample.value is None:
            groups.missing.append(sample)
        else:
            groups.measured.append(sample)

    # Without any measurement of a ready task, the metric proposes no count.
    if not groups.measured and not groups.missing:
        return ReplicaProposal(metric, None, f"{metric}: no task is ready")
    if not groups.measured:
        ready_tasks = _format_count(len(groups.missing), "ready task")
        cause = f": {problem}" if problem else " yet"
        return ReplicaProposal(metric, None, f"{metric}: no samples from any of {ready_tasks}{cause}")

    # A ratio above 1 means that the measured tasks use more than their target.
    measured_values = [sample.value or 0.0 for sample in groups.measured]
    ratio = _usage_ratio(measured_values, groups.measured)
    replicas = _replicas_for_ratio(ratio, groups, current)

    # Explain the result to the user.
    measured_tasks = _format_count(len(groups.measured), "task")
    explanation = f"{metric} {ratio * target:.4g}{unit} on average over {measured_tasks}, target {target:g}{unit}"
    caveats = []
    if groups.missing:
        caveats.append(f"{len(groups.missing)} without a sample")
    if groups.unready:
        caveats.append(f"{len(groups.unready)} not ready")
    if caveats:
        explanation += f" ({', '.join(caveats)})"
    return ReplicaProposal(metric, replicas, f"{explanation} -> {_format_count(replicas, 'replica')}")


def _replicas_for_ratio(ratio: float, groups: _SampleGroups, current: int) -> int:
    """Return the replica count for a ratio of usage to target, allowing for tasks that were not measured."""
    # Unready tasks matter only when scaling up, because they will soon take over part of the load.
    unready_samples = groups.unready if ratio > 1 else []
    if not groups.missing and not unready_samples:
        if abs(1 - ratio) <= TOLERANCE:
            return current
        return _ceil(ratio * len(groups.measured))

    # Compute the ratio again, with assumptions that work against the change. When scaling down, tasks without a sample
    # count as busy. When scaling up, they and the unready tasks count as idle, so they add no value.
    is_scale_down = ratio < 1
    values = [sample.value or 0.0 for sample in groups.measured]
    if is_scale_down:
        values += [sample.assumed_value for sample in groups.missing]
    counted_samples = groups.measured + groups.missing + unready_samples
    adjusted_ratio = _usage_ratio(values, counted_samples)

    # The assumptions may cancel the change, but must not reverse it.
    is_within_tolerance = abs(1 - adjusted_ratio) <= TOLERANCE
    has_reversed_direction = is_scale_down != (adjusted_ratio < 1)
    if is_within_tolerance or has_reversed_direction:
        return current
    # The number of tasks can differ from `current`, as during a rollout. That must not reverse the change either.
    replicas = _ceil(adjusted_ratio * len(counted_samples))
    return min(replicas, current) if is_scale_down else max(replicas, current)


def _usage_ratio(values: Sequence[float], samples: Sequence[_TaskSample]) -> float:
    """Return the total of the values over the total of the samples' targets."""
    return math.fsum(values) / math.fsum(sample.target for sample in samples)


def _ceil(number: float) -> int:
    """Round up to a whole number, ignoring floating-point noise."""
    return math.ceil(round(number, ROUNDING_DIGITS))


def _format_count(number: int, noun: str) -> str:
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"
