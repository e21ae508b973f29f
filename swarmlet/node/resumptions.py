"""A record on disk of which resumption of each task has started its container. All methods block briefly.

A resumed task keeps its container, which has exited. A new agent must tell whether that exit came before the
resumption, so that the container is still to be started, or afterwards, so that the restart policy decides. A lost
record starts the container once more, whereas a wrong one could pass off an earlier run of a migration as a new one.
"""

import shutil
from contextlib import suppress

from swarmlet.model.ids import TaskId
from swarmlet.model.objects import Task
from swarmlet.node.runtime.lease_files import TaskDirectories, replace_file

RECORD_FILE = "started"


class StartedResumptions(TaskDirectories):
    """One small file for each task that has been resumed."""

    def is_start_owed(self, task: Task) -> bool:
        """Return whether the task was resumed, and its container has not been started since."""
        if not task.resumptions:
            return False
        try:
            return (self.directory_for(task.id) / RECORD_FILE).read_bytes() != b"%d" % task.resumptions
        except OSError:
            return True

    def record_start(self, task: Task) -> None:
        """Record that the task's container has been started."""
        if not task.resumptions:
            return
        with suppress(OSError):
            self.directory_for(task.id).mkdir(parents=True, exist_ok=True)
            replace_file(self.directory_for(task.id) / RECORD_FILE, b"%d" % task.resumptions, 0o600)

    def remove(self, task: TaskId) -> None:
        """Drop the record of a task that has left the node."""
        shutil.rmtree(self.directory_for(task), ignore_errors=True)
