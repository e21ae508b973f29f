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
    """Tasks whose stop will soon be certain, because their node is alive to report it or their lease will expire."""
    unreachable: tuple[TaskId, ...]
    """Tasks without a lease on an unreachable node. Whether they run is unknown until the node returns."""
    recheck_at: float | None = None
    """When the status may change without any event."""

    @property
    def is_fenced(self) -> bool:
        """Whether no task can be using the volumes."""
        return not self.pending and not self.unreachable


def check_fencing(inputs: ReconcileInput, volumes: Collection[Volume]) -> FencingStatus:
    """Return the tasks that may still be using the volumes, because there is no proof yet that they have stopped.

    The result stays valid only while a stored operation on the volumes keeps new tasks from starting (`blocks_tasks`).

    This cannot detect a task without a lease whose record was deleted while its node was unreachable. A volume move
    therefore relies on a confirmation from the source node instead.

    Args:
        inputs: The cluster's state. Its `leases` must be those that the current leader has granted. A task that must
            never run twice holds such a lease, and is killed on its node when the lease expires.
        volumes: The volumes as they are now. Tasks on a volume's former node are ignored, since they can
            only write to an outdated copy.
    """
    pending = _find_deleted_running_tasks(inputs, volumes)
    unreachable: list[TaskId] = []
    recheck_times: list[float] = []
    volume_names = [volume.name for volume in volumes]
    for task in tasks_using(inputs.state, volume_names):
        if not _mounts_any(task, volumes):
            continue
        stopped_at = _find_certain_stop_time(inputs, task)
        if stopped_at is not None:
            if stopped_at <= inputs.now:
                continue  # the task has certainly stopped
            recheck_times.append(stopped_at)  # its stop becomes certain later, as when its lease expires

        # The task may still be running. Only a report from its node or the end of its lease can prove otherwise.
        node = inputs.observed.nodes.get(task.node)
        is_node_alive = node is not None and node.liveness is Liveness.ALIVE
        if is_node_alive or task.template.needs_lease:
            pending.append(task.id)
        else:
            unreachable.append(task.id)
    return FencingStatus(tuple(pending), tuple(unreachable), recheck_at=min(recheck_times, default=None))


def _mounts_any(task: Task, volumes: Collection[Volume]) -> bool:
    """Return whether the task mounts one of the volumes, rather than an outdated copy or an earlier namesake."""
    mounted_ids = {ref.id for ref in task.volumes.values()}
    return any(volume.id in mounted_ids and volume.is_mountable_on(task.node) for volume in volumes)


def _find_certain_stop_time(inputs: ReconcileInput, task: Task) -> float | None:
    """Return the time from which the task is certain not to run, or None if there is no such time yet.

    The result is 0.0 if the task is known to have stopped, and may be in the future, as when a lease has yet to expire.
    """
    status = inputs.observed.status_of(task)
    is_exit_stored = task.final_exit_code is not None or task.outcome in (TaskOutcome.SUCCEEDED, TaskOutcome.FAILED)
    is_reported_exited = status is not None and status.phase is Phase.EXITED
    if is_exit_stored or is_reported_exited:
        return 0.0
    if task.desired is DesiredTaskState.RUN:
        # The task is not marked to stop, so its node may still start it or renew its lease.
        return None
    if status is not None and status.phase is Phase.STOPPED:
        return 0.0
    if task.template.needs_lease:
        return inputs.leases.expiry_of(task.id)  # it is killed on its node then, even if that is unreachable

    # A task that its node does not report counts as stopped after a delay, but only if the node is alive and its agent
    # is not so new (`is_new`) that some of its reports may still be missing.
    node = inputs.observed.nodes.get(task.node)
    is_reporting = node is not None and node.liveness is Liveness.ALIVE and node.facts and not node.facts.is_new
    if is_reporting and status is None:
        return task.stopped_at + inputs.settings.unknown_after_s
    return None


def _find_deleted_running_tasks(inputs: ReconcileInput, volumes: Collection[Volume]) -> list[TaskId]:
    """Return the tasks that still run on the volumes' nodes although their records were deleted.

    This happens when a lost node returns. Without a record their mounts are unknown, so each might use the volumes.
    """
    task_ids = []
    volume_nodes = {volume.node for volume in volumes}
    for node_id in sorted(volume_nodes):
        node = inputs.observed.nodes.get(node_id)
        if node is None or node.liveness is not Liveness.ALIVE:
            continue
        for status in node.tasks.values():
            is_running = status.phase not in (Phase.STOPPED, Phase.EXITED)
            if is_running and status.task not in inputs.state.tasks:
                task_ids.append(status.task)
    return task_ids
