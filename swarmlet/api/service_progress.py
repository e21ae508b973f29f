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
from swarmlet.workloads.controllers.census import list_coming_machines
from swarmlet.workloads.controllers.convergence import awaits_volume_operation, sum_declared_waits_s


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
        steps[TaskStep.RUNNING]
        or list_coming_machines(snapshot.state, service.id)
        or awaits_volume_operation(snapshot.state, service)
    )
    return ServiceProgress(
        steps={step: steps[step] for step in TaskStep if steps[step]},
        pull=PullView(done_bytes=done_bytes, total_bytes=total_bytes) if pulls else None,
        quiet_s=None if has_open_ended_work else pull_s + sum_declared_waits_s(service.spec),
    )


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
