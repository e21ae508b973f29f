"""The containers that may still use volumes, as the node loop reports them."""

from typing import NamedTuple

from swarmlet.model.ids import TaskId
from swarmlet.model.objects import Task


class ActiveContainer(NamedTuple):
    """A container on this node that runs, may be running, or is being created or started."""

    task_id: TaskId
    task: Task | None
    """None for an orphan (a container whose task is unknown), which must be assumed to mount any volume."""
    is_leaving: bool
    """Whether the container's task has been told to stop, or was deleted."""
