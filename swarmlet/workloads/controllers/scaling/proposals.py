"""How many replicas each metric of an autoscaled service asks for, and why. Kubernetes' replica calculator.

Rules, for each metric:
- The ratio is what the ready tasks use together over what they would use on target; so many times their number is
  proposed, rounded up. A ratio within the tolerance of 1 proposes what there is.
- A ready task without a figure is assumed to use all that it reserves (at least its target) where fewer tasks would be
  proposed, and nothing where more would be. A task that is not ready is assumed to use nothing where more would be.
- Assumptions only ever dampen: where they turn the direction, what there is stays.
- A metric that no ready task has a figure of proposes nothing.

Source: kubernetes/kubernetes pkg/controller/podautoscaler/replica_calculator.go (calcPlainMetricReplicas).
"""

import math
from collections.abc import Sequence
from operator import attrgetter

from msgspec import Struct

from swarmlet.model.observed import TaskUsage
from swarmlet.model.service.autoscale import Autoscale
from swarmlet.model.spec import TaskTemplate

DIGITS = 6
"""A number of tasks is rounded up after so many: 3.0000000004 is three."""


class ScaledTask(Struct, frozen=True):
    """A task that counts: it is to run, and has not ended for good."""

    template: TaskTemplate
    ready: bool
    usage: TaskUsage | None
    """None where its node has said nothing that counts now."""


class ReplicaProposal(Struct, frozen=True):
    metric: str
    replicas: int | None
    """None: nothing can be said."""
    why: str


class _Part(Struct, frozen=True):
    """One task's part in an average."""

    ready: bool
    value: float | None
    target: float
    assumed: float
    """What it uses at least, where it has no figure and fewer tasks would be proposed."""


def proposals(
    scaling: Autoscale, current: int, template: TaskTemplate, tasks: Sequence[ScaledTask]
) -> list[ReplicaProposal]:
    """One for each metric, in the order declared. A slot without a task counts as a task that isn't ready."""
    unplaced = max(0, current - len(tasks))
    everyone = [*tasks, *(ScaledTask(template, ready=False, usage=None) for _ in range(unplaced))]
    found: list[ReplicaProposal] = []
    for name, percent, base, used in (
        ("cpu", scaling.cpu_percent, _cpu_base_milli, attrgetter("cpu_milli")),
        ("memory", scaling.memory_percent, _memory_base_bytes, attrgetter("memory_bytes")),
    ):
        share = percent / 100
        parts = [
            _Part(task.ready, used(task.usage) if task.usage else None, whole * share, whole * max(1.0, share))
            for task in everyone
            if (whole := base(task.template))  # else it is of an older revision, which nothing can be said of
        ]
        if percent:
            found.append(_propose(name, percent, " %", parts, current, scaling.tolerance))
    problem = next((task.usage.problem for task in tasks if task.usage is not None and task.usage.problem), "")
    for metric in scaling.metrics:
        key, target = metric.key, metric.target_average
        values = [task.usage.metrics.get(key) if task.usage else None for task in everyone]
        parts = [_Part(task.ready, value, target, target) for task, value in zip(everyone, values, strict=True)]
        found.append(_propose(metric.name, target, "", parts, current, scaling.tolerance, problem))
    return found


def _cpu_base_milli(template: TaskTemplate) -> float:
    """What percentages are of: the reservation, else the limit; 0 where neither is said."""
    return (template.reservations.cpus or template.limits.cpus) * 1000


def _memory_base_bytes(template: TaskTemplate) -> float:
    return template.reservations.memory_bytes or template.limits.memory_bytes


def _propose(
    metric: str, target: float, unit: str, parts: list[_Part], current: int, tolerance: float, problem: str = ""
) -> ReplicaProposal:
    """`problem`: why tasks have no figure, where that was said."""
    ready = [part for part in parts if part.ready]
    measured = [part for part in ready if part.value is not None]
    missing = [part for part in ready if part.value is None]
    unready = [part for part in parts if not part.ready]
    if not ready:
        return ReplicaProposal(metric, None, f"{metric}: no task is ready")
    if not measured:
        why = f": {problem}" if problem else " yet"
        return ReplicaProposal(metric, None, f"{metric}: no figure of any of {_count(len(ready), 'ready task')}{why}")
    ratio = _ratio([part.value or 0.0 for part in measured], measured)
    replicas = _dampened(ratio, measured, missing, unready, current, tolerance)
    average = f"{ratio * target:.4g}{unit}"
    text = f"{metric} {average} on average over {_count(len(measured), 'task')}, target {target:g}{unit}"
    others = [f"{len(missing)} without a figure"] * bool(missing) + [f"{len(unready)} not ready"] * bool(unready)
    if others:
        text += f" ({', '.join(others)})"
    return ReplicaProposal(metric, replicas, f"{text} -> {_count(replicas, 'replica')}")


def _dampened(
    ratio: float, measured: list[_Part], missing: list[_Part], unready: list[_Part], current: int, tolerance: float
) -> int:
    idle = unready if ratio > 1 else []
    if not missing and not idle:
        return current if abs(1 - ratio) <= tolerance else _ceil(ratio * len(measured))
    values = [part.value or 0.0 for part in measured]
    values += [part.assumed if ratio < 1 else 0.0 for part in missing]
    counted = [*measured, *missing, *idle]
    dampened = _ratio(values, counted)
    if abs(1 - dampened) <= tolerance or (ratio < 1) != (dampened < 1):
        return current
    replicas = _ceil(dampened * len(counted))
    turned = replicas > current if dampened < 1 else replicas < current
    return current if turned else replicas


def _ratio(values: Sequence[float], parts: Sequence[_Part]) -> float:
    return math.fsum(values) / math.fsum(part.target for part in parts)


def _ceil(number: float) -> int:
    return math.ceil(round(number, DIGITS))


def _count(number: int, what: str) -> str:
    return f"{number} {what}" + ("" if number == 1 else "s")
