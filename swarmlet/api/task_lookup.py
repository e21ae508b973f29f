"""Finds the task that a request's path names."""

from swarmlet.api.call import Call
from swarmlet.api.problems import NotFound
from swarmlet.model.ids import TaskId
from swarmlet.model.objects import Task
from swarmlet.model.state import ClusterState


def task_from_path(call: Call, state: ClusterState) -> Task:
    """Return the task named in the request's path. Raises `NotFound`."""
    task = state.tasks.get(TaskId(call.path["task"]))
    if task is None:
        raise NotFound(f"no task has the id '{call.path['task']}': see 'swarmlet ps --all'")
    return task.value
