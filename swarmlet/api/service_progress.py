"""Describes how far the tasks of a changing service have come, for the commands that wait for it."""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.schema.services import PullView, TaskStep
from swarmlet.model.objects import Service, Task
from swarmlet.model.observed import Phase, TaskStatus
from swarmlet.model.spec import ServiceSpec
from swarmlet.node.settings import NodeSettings
from swarmlet.workloads.admission.volumes import find_volumes_named


class ServiceProgress(NamedTuple):
    """The fields of a `ServiceView` that show a deploy's progress."""

    steps: Mapping[TaskStep, int] = {}
    pull: PullView | None = None
    quiet_s: float | None = 0.0
    """How long a healthy rollout may show no change. None during work that has a time limit of its own."""


def describe_progress(snapshot: ClusterSnapshot, service: Service, running: Sequence[Task]) -> ServiceProgress:
    """Return the progress of a service that has not converged."""
    statuses = [snapshot.task_status(task) for task in running if task.revision == service.revision]
    steps = Counter(_find_step(status, service.spec) for status in statuses)

    # Sum up the image pulls in progress on the tasks' nodes.
    pulls = []
    for node_id in {task.node for task in running}:
        node = snapshot.observed.nodes.get(node_id)
        pull = node.find_pull(service.spec.template.image) if node else None
        if pull and not pull.has_ended:
            pulls.append(pull)
    done_bytes = sum(pull.done_bytes for pull in pulls)
    total_bytes = sum(pull.total_bytes for pull in pulls)

    # Podman reports no progress while it unpacks layers, so a pull may be silent for as long as the node allows.
    is_pulling = bool(pulls) or steps[TaskStep.PULLING] > 0
    pull_s = NodeSettings().image_silence_s if is_pulling else 0.0
    # A running job, a booting machine or a volume operation can take any time without visible progress.
    has_open_ended_work = (
        steps[TaskStep.RUNNING] or snapshot.find_coming_machines(service.id) or _awaits_data(snapshot, service)
    )
    return ServiceProgress(
        steps={step: steps[step] for step in TaskStep if steps[step]},
        pull=PullView(done_bytes=done_bytes, total_bytes=total_bytes) if pulls else None,
        quiet_s=None if has_open_ended_work else pull_s + _sum_declared_waits_s(service.spec),
    )


def _awaits_data(snapshot: ClusterSnapshot, service: Service) -> bool:
    """Return whether an operation, such as a move or a restore, is in progress on one of the service's volumes."""
    for mount in service.spec.template.mounts:
        if not mount.source:
            continue
        volumes = find_volumes_named(snapshot.state, mount.source)
        if any(map(snapshot.state.operation_of, volumes)):
            return True
    return False


def _find_step(status: TaskStatus | None, spec: ServiceSpec) -> TaskStep | None:
    """Return the startup step that a task is in, or None if it has passed all steps or has ended."""
    if status is None or status.phase is Phase.PENDING:
        return TaskStep.WAITING
    if status.phase is Phase.RUNNING and spec.job:
        return TaskStep.RUNNING
    if status.ready:
        return TaskStep.OBSERVING if status.in_observation else None
    if status.phase is Phase.RUNNING:
        return TaskStep.CHECKING
    steps = {Phase.PULLING: TaskStep.PULLING, Phase.STARTING: TaskStep.STARTING, Phase.BACKOFF: TaskStep.RESTARTING}
    return steps.get(status.phase)


def _sum_declared_waits_s(spec: ServiceSpec) -> float:
    """Sum the delays that a service configures for a rollout: health checks, canary hold, monitoring and stopping."""
    template = spec.template
    update = spec.rollout.update
    canary = spec.rollout.canary
    # A task may become healthy only at the last retry after its start period.
    start_s = 0.0
    for check in (template.health_check, template.readiness):
        if check is not None:
            start_s += check.start_period_s + check.retries * check.interval_s
    hold_s = canary.hold_s if canary and canary.hold_s else 0.0
    return start_s + hold_s + update.delay_s + update.batch_monitor_s + template.drain_s + template.stop_grace_period_s
