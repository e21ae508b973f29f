"""The secrets and configs of a node's tasks, as files in memory (tmpfs). They outlast the agent, and no reboot.

Rules:
- `FOLDER/TASK/files/TARGET` is a file; `FOLDER/TASK/versions` says what the task has, and is written last.
- Without a tmpfs nothing is written.
- For containers only the agent's user can enter FOLDER, and a file has the owner and the mode that it has inside.
  A plain process has to walk there itself: then each file belongs to the task's user, and to nobody else.
- A new version goes into the same inode, which is what a running container has mounted.

The calls are short and wait for no disk, so they are made on the event loop.
"""

import json
import os
import shutil
import stat
from collections.abc import Mapping
from pathlib import Path
from posixpath import normpath

from swarmlet.model.ids import NodeId, TaskId
from swarmlet.model.service.container import FileMount
from swarmlet.node.runtime.interface import ContainerFailed
from swarmlet.node.runtime.lease_files import TaskFolders, replace_file
from swarmlet.node.runtime.process.command import account_of

MOUNTS = Path("/proc/self/mounts")
SHARED_MEMORY = Path("/dev/shm")  # nosec B108 # `_make` takes no folder that somebody else has made


def folder_in_memory(node: NodeId, for_processes: bool) -> Path:
    """In the user's runtime directory where that is a tmpfs, as it is under systemd.

    Plain processes of other users could not enter that.
    """
    runtime = Path("/run" if os.geteuid() == 0 else os.environ.get("XDG_RUNTIME_DIR") or f"/run/user/{os.geteuid()}")
    if not for_processes and runtime.is_dir() and runtime.stat().st_uid == os.geteuid() and is_in_memory(runtime):
        return runtime / "swarmlet" / f"secrets-{node}"
    return SHARED_MEMORY / f"swarmlet-secrets-{node}"


def is_in_memory(path: Path) -> bool:
    kinds = dict(line.split(" ")[1:3] for line in MOUNTS.read_text(errors="replace").splitlines())
    real = path.resolve()
    return next((kinds[str(each)] for each in (real, *real.parents) if str(each) in kinds), "") in ("tmpfs", "ramfs")


def path_of(folder: Path, file: FileMount) -> Path:
    return folder / normpath("/" + file.target).lstrip("/")


class SecretFiles(TaskFolders):
    def __init__(self, folder: Path, for_processes: bool) -> None:
        super().__init__(folder)
        self._for_processes = for_processes

    def files_of(self, task: TaskId) -> Path:
        return self.folder_of(task) / "files"

    def tasks(self) -> set[TaskId]:
        return self.beside(()) if self._is_own() else set()

    def versions(self, task: TaskId) -> dict[str, int] | None:
        """By the values' ids; None unless all its files are there."""
        try:
            return dict(json.loads((self.folder_of(task) / "versions").read_bytes())) if self._is_own() else None
        except FileNotFoundError:
            return None

    def note(self, task: TaskId, versions: Mapping[str, int]) -> None:
        replace_file(self.folder_of(task) / "versions", json.dumps(versions).encode(), 0o600)

    def write(self, task: TaskId, user: str, file: FileMount, content: bytes) -> None:
        """Raises `OSError`, and `ContainerFailed` for an owner that only root can give."""
        owner, mode = self._rights(user, file)
        path = path_of(self.files_of(task), file)
        self._make(path.parent)
        if path.exists() and os.geteuid() != 0:
            path.chmod(mode | stat.S_IWUSR)
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
        with os.fdopen(fd, "wb") as opened:
            opened.write(content)
            opened.truncate()
            if owner is not None:
                os.fchown(fd, *owner)
            os.fchmod(fd, mode)

    def remove(self, task: TaskId) -> None:
        """Nothing to do for a task that has none."""
        if task and self._is_own():
            shutil.rmtree(self.folder_of(task), ignore_errors=True)

    def _rights(self, user: str, file: FileMount) -> tuple[tuple[int, int] | None, int]:
        if self._for_processes:
            return account_of(user), stat.S_IRUSR | file.mode & stat.S_IXUSR
        if os.geteuid() != 0 and (file.uid, file.gid) != (0, 0):
            raise ContainerFailed(f"only an agent run by root can give {file.target} an owner, leave out uid and gid")
        return (file.uid, file.gid) if os.geteuid() == 0 else None, file.mode & 0o777

    def _make(self, folder: Path) -> None:
        if not self._is_own():
            if not is_in_memory(self._folder):
                raise OSError(f"{self._folder.parent} is no tmpfs: mount one there")
            if not self._folder.parent.exists():
                _new_folder(self._folder.parent, 0o755)
            _new_folder(self._folder, 0o711 if self._for_processes else 0o700)
        for each in (*reversed(folder.parents), folder):
            if not each.exists():
                _new_folder(each, 0o711)

    def _is_own(self) -> bool:
        """Everybody can make a folder or a link of this name in /dev/shm."""
        try:
            found = self._folder.lstat()
        except OSError:
            return False
        return stat.S_ISDIR(found.st_mode) and found.st_uid == os.geteuid() and not found.st_mode & 0o066


def _new_folder(path: Path, mode: int) -> None:
    path.mkdir(mode)
    path.chmod(mode)  # whatever the umask
