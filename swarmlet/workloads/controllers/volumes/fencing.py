"""Decide whether the tasks that mount volumes have provably stopped, before an operation touches their data.

A task has stopped if its node has reported that, or if its lease has expired (see `model.exclusive`). The loss of its
node proves nothing: the task may still be running behind a network partition.
"""

from collections.abc import Collection

from msgspec import Struct

from swarmlet.model.ids import TaskId
from swarmlet.model.objects import DesiredTaskState, Task
from swarmlet.model.observed import Liveness, Phase
from swarmlet.model.service.job import TaskOutcome
from swarmlet.model.volume_claims import tasks_using
from swarmlet.model.volumes import Volume
from swarmlet.workloads.controllers.outcome import ReconcileInput


class FencingStatus(Struct, frozen=True):
    """The tasks that may still have some volumes mounted."""

    pending: tuple[TaskId, ...]
    """Tasks that will provably stop soon: their node is alive, or their lease is running out."""
    unreachable: tuple[TaskId, ...]
    """Tasks without a lease on a node that is not alive. Nothing will be known about them until it returns."""
    recheck_at: float | None = None
    """When the status may change without any event."""

    @property
    def is_fenced(self) -> bool:
        """Whether no task can be using the volumes."""
        return not self.pending and not self.unreachable


def check_fencing(inputs: ReconcileInput, volumes: Collection[Volume]) -> FencingStatus:
    """Return whether all tasks that mount the volumes are stopped or fenced.

    The result stays valid only if an operation on the volumes `blocks_tasks` in `inputs.state`. A task without a
    lease is missed if it was deleted while its node was lost, so a move relies on its source's confirmation instead.

    Args:
        inputs: Its `leases` must come from the current leader's lease table.
        volumes: The volumes as they are now. Tasks on an earlier primary are ignored, since their copy is stale.
    """
    pending = _unassigned_tasks(inputs, volumes)
    unreachable: list[TaskId] = []
    recheck_times: list[float] = []
    volume_names = [volume.name for volume in volumes]
    for task in tasks_using(inputs.state, volume_names):
        if not _mounts_any(task, volumes):
            continue
        stopped_at = _stopped_at(inputs, task)
        if stopped_at is not None:
            if stopped_at <= inputs.now:
                continue
            recheck_times.append(stopped_at)

        # The task may still be running. Only a report from its node or the end of its lease can prove otherwise.
        node = inputs.observed.nodes.get(task.node)
        is_node_alive = node is not None and node.liveness is Liveness.ALIVE
        if is_node_alive or task.template.needs_lease:
            pending.append(task.id)
        else:
            unreachable.append(task.id)
    return FencingStatus(tuple(pending), tuple(unreachable), recheck_at=min(recheck_times, default=None))


def _mounts_any(task: Task, volumes: Collection[Volume]) -> bool:
    """Return whether the task mounts one of these very volumes, and not a stale copy or a former one of that name."""
    mounted_ids = {ref.id for ref in task.volumes.values()}
    return any(volume.id in mounted_ids and volume.is_mountable_on(task.node) for volume in volumes)


def _stopped_at(inputs: ReconcileInput, task: Task) -> float | None:
    """Return the time from which a task is known not to run, which may be in the future; None if there is none yet."""
    status = inputs.observed.status(task.node, task.id)
    has_exited = task.final_exit_code is not None or task.outcome in (TaskOutcome.SUCCEEDED, TaskOutcome.FAILED)
    if has_exited or (status is not None and status.phase is Phase.EXITED):
        return 0.0
    if task.desired is DesiredTaskState.RUN:
        # Its node may still start it and renew its lease, so no time is final.
        return None
    if status is not None and status.phase is Phase.STOPPED:
        return 0.0
    if task.template.needs_lease:
        return inputs.leases.expiry_of(task.id)

    # A missing status is evidence only if the node is alive and has had time to report its tasks.
    node = inputs.observed.nodes.get(task.node)
    is_reporting = node is not None and node.liveness is Liveness.ALIVE and node.facts and not node.facts.is_new
    if is_reporting and status is None:
        return task.stopped_at + inputs.settings.unknown_after_s
    return None


def _unassigned_tasks(inputs: ReconcileInput, volumes: Collection[Volume]) -> list[TaskId]:
    """Return the tasks that a returning primary still runs although they were deleted. Their mounts are unknown."""
    task_ids = []
    primaries = {volume.node for volume in volumes}
    for node_id in sorted(primaries):
        node = inputs.observed.nodes.get(node_id)
        if node is None or node.liveness is not Liveness.ALIVE:
            continue
        for status in node.tasks.values():
            is_running = status.phase not in (Phase.STOPPED, Phase.EXITED)
            if is_running and status.task not in inputs.state.tasks:
                task_ids.append(status.task)
    return task_ids
