"""Store tasks' secrets and configs as files on a tmpfs. They survive an agent restart but not a reboot.

- Files are at `FOLDER/TASK/files/TARGET`. `FOLDER/TASK/versions` lists their versions and is written last.
- A bundle, which is a file or directory that a Compose file mounts by a relative path, is unpacked on disk
  (`features.volumes.bundle_cache`). The task has a symbolic link to it, `FOLDER/TASK/VALUE`.
- Nothing is written without a tmpfs.
- For containers, only the agent's user can enter FOLDER, and each file has its in-container owner and mode. For plain
  processes, which open the host path themselves, each file is accessible only to the task's user.
- A new version is written to the same inode, because that is what a running container has mounted.

The calls are short and involve no disk I/O, so they run on the event loop.
"""

import json
import os
import shutil
import stat
from collections.abc import Iterable, Mapping
from pathlib import Path
from posixpath import normpath

from swarmlet._util import strict_paths
from swarmlet._util.trees import remove_tree
from swarmlet.model.ids import NodeId, TaskId
from swarmlet.model.service.container import FileMount
from swarmlet.node.runtime.interface import ContainerFailed
from swarmlet.node.runtime.lease_files import TaskDirectories, replace_file
from swarmlet.node.runtime.process.command import resolve_uid_gid

TMPFS_RESERVE_BYTES = 16 << 20
"""Space that is left free on the tmpfs, because Podman and the host's own services use it too."""
_READ_WRITE_BY_OTHERS = stat.S_IRGRP | stat.S_IWGRP | stat.S_IROTH | stat.S_IWOTH
MOUNTS = Path("/proc/self/mounts")
SHARED_MEMORY = Path("/dev/shm")  # nosec B108 # `_ensure_directory` takes no folder that somebody else has made


def secrets_tmpfs_dir(node: NodeId, for_processes: bool) -> Path:
    """Return the tmpfs directory for a node's secret files.

    The user's runtime directory is preferred, except for plain processes, whose users could not enter it.
    """
    if os.geteuid() == 0:
        runtime_dir = Path("/run")
    else:
        runtime_dir = Path(os.environ.get("XDG_RUNTIME_DIR") or f"/run/user/{os.geteuid()}")
    if not for_processes and strict_paths.is_dir(runtime_dir):
        is_own = runtime_dir.stat().st_uid == os.geteuid()
        if is_own and is_on_tmpfs(runtime_dir):
            return runtime_dir / "swarmlet" / f"secrets-{node}"
    return SHARED_MEMORY / f"swarmlet-secrets-{node}"


def is_on_tmpfs(path: Path) -> bool:
    """Return whether a path is on a tmpfs or ramfs."""
    # Each line is "SOURCE MOUNT_POINT TYPE ...". The nearest mount point above the path decides.
    type_by_mount_point = dict(line.split(" ")[1:3] for line in MOUNTS.read_text(errors="replace").splitlines())
    real_path = path.resolve()
    for directory in (real_path, *real_path.parents):
        if str(directory) in type_by_mount_point:
            return type_by_mount_point[str(directory)] in ("tmpfs", "ramfs")
    return False


def secret_file_path(folder: Path, file: FileMount) -> Path:
    """Return the host path of a mounted file. `folder` is the task's `files` directory."""
    is_bundle = bool(file.path)
    if is_bundle:
        # A bundle (files of the Compose project) is reached through a link beside `folder`, named after the value's id.
        return folder.parent / file.value
    return _path_of_target(folder, file.target)


def _path_of_target(folder: Path, target: str) -> Path:
    """Map a path in the container to a path below `folder`. Normalizing keeps `..` from leaving the folder."""
    return folder / normpath("/" + target).lstrip("/")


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
        # With no task excluded, `find_other_tasks` returns all of them.
        return self.find_other_tasks(()) if self._is_folder_private() else set()

    def versions(self, task: TaskId) -> dict[str, int] | None:
        """Return a task's file versions by value id, or None unless all its files were written."""
        try:
            if not self._is_folder_private():
                return None
            return dict(json.loads((self.directory_for(task) / "versions").read_bytes()))
        except FileNotFoundError:
            return None

    def record_versions(self, task: TaskId, versions: Mapping[str, int]) -> None:
        """Record which versions a task's files have."""
        replace_file(self.directory_for(task) / "versions", json.dumps(versions).encode(), 0o600)

    def write(self, task: TaskId, user: str, file: FileMount, content: bytes) -> None:
        """Write one file in place. Raises `OSError`, or `ContainerFailed` if it cannot be written here."""
        owner, mode = self._owner_and_mode(user, file)
        path = secret_file_path(self.files_dir_for(task), file)
        self._ensure_directory(path.parent)
        if not strict_paths.exists(path) and shutil.disk_usage(path.parent).free < TMPFS_RESERVE_BYTES:
            raise OSError(f"{self._folder.parent} is nearly full")

        # Only root can overwrite a read-only file, so any other agent must make it writable first.
        if strict_paths.exists(path) and os.geteuid() != 0:
            path.chmod(mode | stat.S_IWUSR)
        # The file is overwritten, not replaced, because a container's bind mount would keep showing the old file.
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
        with os.fdopen(fd, "wb") as stream:
            stream.write(content)
            stream.truncate()
            if owner is not None:
                os.fchown(fd, *owner)
            os.fchmod(fd, mode)

    def link_bundles(self, task: TaskId, sources: Iterable[tuple[FileMount, Path]]) -> None:
        """Link a task to its unpacked bundles (mounts of relative paths). Call this after writing its other files.

        `sources` pairs each mount with the bundle's location on disk. Raises the same errors as `write`.
        """
        folder = self.files_dir_for(task)
        self._ensure_directory(folder)
        # Longer targets come first, so that a nested mount is never created through the link of an outer mount.
        for file, source in sorted(sources, key=lambda pair: len(pair[0].target), reverse=True):
            link = _path_of_target(folder, file.target) if self._for_processes else secret_file_path(folder, file)
            self._ensure_directory(link.parent)
            if strict_paths.is_symlink(link):
                continue
            if strict_paths.exists(link):  # a directory that was created for another mount below this target
                raise ContainerFailed(f"the process runtime cannot mount anything inside {file.target}")
            link.symlink_to(source)

    def remove(self, task: TaskId) -> None:
        """Delete a task's files, if it has any."""
        if task and self._is_folder_private():  # an empty id would name the folder of all tasks
            remove_tree(self.directory_for(task))

    def _owner_and_mode(self, user: str, file: FileMount) -> tuple[tuple[int, int] | None, int]:
        """Return the (uid, gid) and permissions for a file. An owner of None means the agent's own user."""
        if self._for_processes:
            # A plain process opens the file on the host, so only the task's user may read or execute it.
            return resolve_uid_gid(user), stat.S_IRUSR | (file.mode & stat.S_IXUSR)
        if os.geteuid() != 0 and (file.uid, file.gid) != (0, 0):
            raise ContainerFailed(
                f"only an agent running as root can set the owner of {file.target}: write 0 for uid and gid"
            )
        owner = (file.uid, file.gid) if os.geteuid() == 0 else None
        return owner, file.mode & 0o777

    def _ensure_directory(self, folder: Path) -> None:
        """Create a directory and its missing parents. Raises `OSError` unless the base folder is on a tmpfs."""
        if not self._is_folder_private():
            # The base folder is normally just missing. If someone else has created it, `_new_folder` raises.
            if not is_on_tmpfs(self._folder):
                raise OSError(f"{self._folder.parent} is not a tmpfs: mount one there")
            if not strict_paths.exists(self._folder.parent):
                _new_folder(self._folder.parent, 0o755)
            _new_folder(self._folder, 0o711 if self._for_processes else 0o700)
        for directory in (*reversed(folder.parents), folder):
            if not strict_paths.exists(directory):
                _new_folder(directory, 0o711)

    def _is_folder_private(self) -> bool:
        """Return whether the directory is ours and private. Any user could create this name in /dev/shm."""
        try:
            info = self._folder.lstat()
        except OSError:
            return False
        return stat.S_ISDIR(info.st_mode) and info.st_uid == os.geteuid() and not info.st_mode & _READ_WRITE_BY_OTHERS


def _new_folder(path: Path, mode: int) -> None:
    path.mkdir(mode)
    path.chmod(mode)  # regardless of the umask
