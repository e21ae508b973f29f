"""Lease files of exclusive tasks, read by the guards that kill a task whose lease has expired.

`FOLDER/TASK/until` holds the boot id and the expiry in hundredths of a second since boot, so a reboot invalidates the
lease. The clock includes time spent suspended. Files are replaced atomically.
"""

import os
import shutil
import time
from collections.abc import Collection
from pathlib import Path

from swarmlet.model.ids import TaskId

BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
EXPIRY_FILE = "until"
LEASES_DIR = "leases"
"""Subdirectory of the node's state directory."""


def boot_clock_s() -> float:
    """Return the seconds since boot, including suspend."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def _read_without_waiting(path: Path) -> bytes | None:
    """Return a file's content, or None if it is missing or if opening it would block.

    A task can take a kernel file lease (`F_SETLEASE` in fcntl(2)) on a mounted file, which would stall a blocking open.
    """
    try:
        with os.fdopen(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
            return file.read()
    except (FileNotFoundError, BlockingIOError):
        return None


def replace_file(path: Path, content: bytes, mode: int) -> None:
    """Replace a file atomically if its content differs.

    There is no fsync, because callers write these files again after a power cut.
    """
    if _read_without_waiting(path) == content:
        return
    temporary_path = path.with_name(f"{path.name}.new")
    temporary_path.write_bytes(content)
    temporary_path.chmod(mode)
    temporary_path.replace(path)


class TaskDirectories:
    """A directory with one subdirectory per task. All methods block briefly."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def directory_for(self, task: TaskId) -> Path:
        """Return the path of a task's directory."""
        return self._folder / task

    def find_other_tasks(self, tasks: Collection[TaskId]) -> set[TaskId]:
        """Return the tasks that have a directory but are not in `tasks`."""
        try:
            names = os.listdir(self._folder)  # noqa: PTH208  (names are wanted, not paths)
        except FileNotFoundError:
            return set()
        return {TaskId(name) for name in names} - set(tasks)

    def remove_all_except(self, tasks: Collection[TaskId]) -> None:
        """Delete the directories of all tasks that are not in `tasks`."""
        for task in self.find_other_tasks(tasks):
            shutil.rmtree(self.directory_for(task), ignore_errors=True)


class LeaseFiles(TaskDirectories):
    """The on-disk leases of this node's exclusive tasks."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self._boot_id = BOOT_ID.read_text().strip()

    def prepare(self, task: TaskId) -> None:
        """Create a task's lease directory, which marks its container as leased before the first lease is granted."""
        self.directory_for(task).mkdir(parents=True, exist_ok=True)
        self.directory_for(task).chmod(0o755)  # a container's user namespace must reach its ticket

    def write(self, task: TaskId, until_s: float) -> None:
        """Store a task's lease expiry, in seconds since boot."""
        self.prepare(task)
        replace_file(self.directory_for(task) / EXPIRY_FILE, f"{self._boot_id} {int(until_s * 100)}\n".encode(), 0o644)

    def read(self, task: TaskId) -> float:
        """Return a task's lease expiry in seconds since boot, or 0 if it has no lease from this boot."""
        try:
            content = _read_without_waiting(self.directory_for(task) / EXPIRY_FILE) or b""
            boot_id, until_centiseconds = content.decode().split()
        except (OSError, ValueError):
            return 0.0
        if boot_id != self._boot_id or not until_centiseconds.isdecimal():
            return 0.0
        return int(until_centiseconds) / 100

    def all(self) -> dict[TaskId, float]:
        """Return the expiry of every lease stored since this boot."""
        expiries = {}
        # With no task excluded, this visits every task that has a directory.
        for task in self.find_other_tasks(()):
            if expires_at := self.read(task):
                expiries[task] = expires_at
        return expiries
