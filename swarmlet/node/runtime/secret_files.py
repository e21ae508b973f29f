"""Store tasks' secrets and configs as files on a tmpfs. They survive an agent restart but not a reboot.

- Files are at `FOLDER/TASK/files/TARGET`. `FOLDER/TASK/versions` lists their versions and is written last.
- Nothing is written without a tmpfs.
- For containers, only the agent's user can enter FOLDER, and each file has its in-container owner and mode. For plain
  processes, which open the host path themselves, each file is accessible only to the task's user.
- A new version is written to the same inode, because that is what a running container has mounted.

The calls are short and involve no disk I/O, so they run on the event loop.
"""

import json
import os
import stat
from collections.abc import Mapping
from pathlib import Path
from posixpath import normpath

from swarmlet._util.trees import remove_tree
from swarmlet.model.bundles import BundleEntry, InvalidBundle, unpack_bundle
from swarmlet.model.ids import NodeId, TaskId
from swarmlet.model.service.container import FileMount
from swarmlet.model.spec import FILE_NAME_PATTERN, TaskTemplate
from swarmlet.node.runtime.interface import ContainerFailed
from swarmlet.node.runtime.lease_files import TaskDirectories, replace_file
from swarmlet.node.runtime.process.command import resolve_uid_gid

MOUNTS = Path("/proc/self/mounts")
SHARED_MEMORY = Path("/dev/shm")  # nosec B108 # `_ensure_directory` takes no folder that somebody else has made


def secrets_tmpfs_dir(node: NodeId, for_processes: bool) -> Path:
    """Return the tmpfs directory for a node's secret files.

    The user's runtime directory is preferred, except for plain processes, whose users could not enter it.
    """
    runtime = Path("/run" if os.geteuid() == 0 else os.environ.get("XDG_RUNTIME_DIR") or f"/run/user/{os.geteuid()}")
    if not for_processes and runtime.is_dir() and runtime.stat().st_uid == os.geteuid() and is_on_tmpfs(runtime):
        return runtime / "swarmlet" / f"secrets-{node}"
    return SHARED_MEMORY / f"swarmlet-secrets-{node}"


def is_on_tmpfs(path: Path) -> bool:
    """Return whether a path is on a tmpfs or ramfs."""
    kinds = dict(line.split(" ")[1:3] for line in MOUNTS.read_text(errors="replace").splitlines())
    real = path.resolve()
    return next((kinds[str(directory)] for directory in (real, *real.parents) if str(directory) in kinds), "") in (
        "tmpfs",
        "ramfs",
    )


def secret_file_path(folder: Path, file: FileMount) -> Path:
    """Return the host path of a mounted file within `folder`."""
    return folder / normpath("/" + file.target).lstrip("/")


class SecretFiles(TaskDirectories):
    """The plaintext secret and config files of this node's tasks."""

    def __init__(self, folder: Path, for_processes: bool) -> None:
        super().__init__(folder)
        self._for_processes = for_processes

    def files_dir_for(self, task: TaskId) -> Path:
        """Return the directory that holds a task's files."""
        return self.directory_for(task) / "files"

    def tasks(self) -> set[TaskId]:
        """Return the tasks that have files."""
        return self.find_other_tasks(()) if self._is_own() else set()

    def versions(self, task: TaskId) -> dict[str, int] | None:
        """Return a task's file versions by value id, or None unless all its files were written."""
        try:
            return dict(json.loads((self.directory_for(task) / "versions").read_bytes())) if self._is_own() else None
        except FileNotFoundError:
            return None

    def record_versions(self, task: TaskId, versions: Mapping[str, int]) -> None:
        """Record which versions a task's files have."""
        replace_file(self.directory_for(task) / "versions", json.dumps(versions).encode(), 0o600)

    def write(self, task: TaskId, user: str, file: FileMount, content: bytes) -> None:
        """Write one file or directory in place. Raises `OSError`, or `ContainerFailed` if it cannot be written here."""
        if file.is_directory:
            self._write_directory(task, user, file, content)
            return
        owner, mode = self._owner_and_mode(user, file)
        path = secret_file_path(self.files_dir_for(task), file)
        self._ensure_directory(path.parent)
        if path.exists() and os.geteuid() != 0:
            path.chmod(mode | stat.S_IWUSR)
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
        with os.fdopen(fd, "wb") as opened:
            opened.write(content)
            opened.truncate()
            if owner is not None:
                os.fchown(fd, *owner)
            os.fchmod(fd, mode)

    def create_mount_points(self, task: TaskId, template: TaskTemplate) -> None:
        """Create the directories on which volumes are mounted inside a read-only configuration directory."""
        directories = tuple(f"{file.target}/" for file in template.files if file.is_directory)
        for mount in template.mounts:
            if mount.target.startswith(directories) and not FILE_NAME_PATTERN.search(mount.target):
                self._ensure_directory(self.files_dir_for(task) / normpath("/" + mount.target).lstrip("/"))

    def remove(self, task: TaskId) -> None:
        """Delete a task's files, if it has any."""
        if task and self._is_own():
            remove_tree(self.directory_for(task))

    def _write_directory(self, task: TaskId, user: str, directory: FileMount, archive: bytes) -> None:
        try:
            entries = unpack_bundle(archive)
        except InvalidBundle as error:
            raise ContainerFailed(f"cannot unpack {directory.target}: {error}; deploy the stack again") from None
        for entry in (BundleEntry("", None, directory.mode, directory.uid, directory.gid), *entries):
            access = {"mode": entry.mode, "uid": entry.uid, "gid": entry.gid}
            file = directory.model_copy(
                update={"target": f"{directory.target}/{entry.path}", "is_directory": False, **access}
            )
            if entry.content is not None:
                self.write(task, user, file, entry.content)
                continue
            path, (owner, mode) = secret_file_path(self.files_dir_for(task), file), self._owner_and_mode(user, file)
            self._ensure_directory(path)
            if owner is not None and not self._for_processes:  # a plain process could plant links in its directory
                os.chown(path, *owner)
            path.chmod(0o755 if self._for_processes else mode | stat.S_IRWXU)

    def _owner_and_mode(self, user: str, file: FileMount) -> tuple[tuple[int, int] | None, int]:
        if self._for_processes:
            return resolve_uid_gid(user), stat.S_IRUSR | file.mode & stat.S_IXUSR
        if os.geteuid() != 0 and (file.uid, file.gid) != (0, 0) and not file.path:
            raise ContainerFailed(
                f"only an agent running as root can set the owner of {file.target}: remove uid and gid"
            )
        return (file.uid, file.gid) if os.geteuid() == 0 else None, file.mode & 0o777

    def _ensure_directory(self, folder: Path) -> None:
        if not self._is_own():
            if not is_on_tmpfs(self._folder):
                raise OSError(f"{self._folder.parent} is not a tmpfs: mount one there")
            if not self._folder.parent.exists():
                _new_folder(self._folder.parent, 0o755)
            _new_folder(self._folder, 0o711 if self._for_processes else 0o700)
        for directory in (*reversed(folder.parents), folder):
            if not directory.exists():
                _new_folder(directory, 0o711)

    def _is_own(self) -> bool:
        """Return whether the directory is ours and private. Any user could create this name in /dev/shm."""
        try:
            info = self._folder.lstat()
        except OSError:
            return False
        return stat.S_ISDIR(info.st_mode) and info.st_uid == os.geteuid() and not info.st_mode & 0o066


def _new_folder(path: Path, mode: int) -> None:
    path.mkdir(mode)
    path.chmod(mode)  # regardless of the umask
