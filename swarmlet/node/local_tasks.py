"""The table of this node's tasks.

The task runner needs the volumes, which in turn must know the tasks that use them. So the table is built before both.
"""

from collections.abc import Collection

from swarmlet._util.waiting import ChangeSignal
from swarmlet.model.ids import TaskId, VolumeId
from swarmlet.model.objects import Task
from swarmlet.model.observed import Phase, TaskStatus
from swarmlet.model.volume_claims import writes_to
from swarmlet.node.active_containers import ActiveContainer
from swarmlet.node.tasks.runner import TaskRunner


class LocalTaskTable:
    """The runners and statuses of this node's tasks. Only the `NodeReconciler` writes to it."""

    def __init__(self) -> None:
        self.runners: dict[TaskId, TaskRunner] = {}
        self.statuses: dict[TaskId, TaskStatus] = {}
        self.lease_ends: dict[TaskId, float] = {}
        """The monotonic time at which each exclusive task's lease expires."""
        self.is_listed = False
        """Whether the engine has listed its containers. Until then, any container may exist."""
        self.tasks_released = ChangeSignal()
        """Signalled after the first listing, and when `local_tasks` loses an entry."""

    def mark_listed(self) -> None:
        """Record that every container of the engine has a runner."""
        self.is_listed = True
        self.tasks_released.notify()

    def may_have_mounted(self, volume: VolumeId) -> bool:
        """Return whether a container may be using a volume. A container whose task is unknown counts as using it."""
        for task_id, runner in self.runners.items():
            status = self.statuses.get(task_id)
            task = runner.task
            has_ended = status is not None and status.phase in (Phase.STOPPED, Phase.EXITED)
            may_use_volume = task is None or any(ref.id == volume for ref in task.volumes.values())
            if may_use_volume and not has_ended:
                return True
        # Before the engine's first listing, containers may exist that have no runner yet.
        return not self.is_listed

    def find_writers(self, volumes: Collection[VolumeId]) -> list[TaskRunner] | None:
        """Return the runners of the tasks that may write to any of the volumes, or None before the first listing.

        A container whose task is unknown counts as a writer of every volume.
        """
        if not self.is_listed:
            return None
        writers = []
        for _, runner in sorted(self.runners.items()):
            task = runner.task_state.task
            if task is None or any(writes_to(task, volume) for volume in volumes):
                writers.append(runner)
        return writers

    def lease_end(self, task: TaskId) -> float:
        """Return the monotonic time until which a task that needs a lease may run."""
        return self.lease_ends.get(task, 0.0)

    def local_tasks(self) -> list[Task]:
        """Return the assigned tasks, and the deleted ones whose container has not been removed yet."""
        tasks = (runner.task_state.task for runner in self.runners.values())
        return [task for task in tasks if task is not None]

    def active_containers(self) -> list[ActiveContainer] | None:
        """Return the containers that may use their mounts, or None before the first listing."""
        if not self.is_listed:
            return None
        states = (runner.task_state for runner in self.runners.values() if runner.task_state.is_active)
        return [ActiveContainer(state.task_id, state.task, is_leaving=not state.wants_to_run) for state in states]
