"""Decide what a node does with its last known tasks when it has no leader to confirm them. Pure.

The last known state is committed, but may be old: the cluster may have replaced any task since. So a restarted node
resumes only the tasks that would have kept running during a network partition, and only if a second copy does no harm.
"""

from collections.abc import Iterable, Sequence

from swarmlet.model.ids import TaskId
from swarmlet.model.objects import DesiredTaskState, Task
from swarmlet.model.quantities import format_name_list
from swarmlet.model.state import ClusterState
from swarmlet.model.volumes import OperationKind
from swarmlet.workloads.controllers.dependencies import init_services


def find_restartable_tasks(state: ClusterState, tasks: Iterable[Task]) -> frozenset[TaskId]:
    """Return the tasks whose containers may be started again without a quorum."""
    init_service_ids = init_services(state)
    restartable = set()
    for task in tasks:
        # A job or init task may have finished just before a power cut, or may have been repeated on another node.
        runs_once = bool(task.run) or task.service in init_service_ids
        if not (runs_once or task.template.needs_lease or _may_have_stale_volume(state, task)):
            restartable.add(task.id)
    return frozenset(restartable)


def stop_for_removal(tasks: Iterable[Task]) -> list[Task]:
    """Return the tasks of a node that was removed from the cluster, marked to stop.

    The containers of stopped tasks stay on the node, whereas the containers of deleted tasks would be removed.
    """
    stop = {"desired": DesiredTaskState.STOP, "stop_reason": "its node was removed from the cluster"}
    return [task.model_copy(update=stop) for task in tasks]


def describe_waiting_tasks(tasks: Sequence[Task]) -> list[str]:
    """Return a problem that names the tasks which wait for a quorum, if there are any."""
    names = sorted(f"{task.service} ({task.id})" for task in tasks)
    return [f"tasks on this node wait for a quorum: {format_name_list(names)}"] if names else []


def _may_have_stale_volume(state: ClusterState, task: Task) -> bool:
    """Return whether the last known state shows an operation that may since have replaced a volume of the task."""
    volumes = (state.volumes[ref.name].value for ref in task.volumes.values() if ref.name in state.volumes)
    operations = filter(None, map(state.operation_of, volumes))
    return any(operation.kind is not OperationKind.SNAPSHOT for operation in operations)
