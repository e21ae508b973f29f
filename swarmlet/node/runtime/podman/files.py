"""Configs and secrets on a node: a folder for each task, whose files are mounted read-only into its container.

The engine's own secrets were not taken: Podman mounts them writable, and keeps them on disk. Sealed ones come from
`runtime.secret_files`. This folder is for those that are stored in clear, while a node of an older release is left:
- `FOLDER/TASK/N`, N in the order of the template. Only the agent's user can enter FOLDER; a file has the owner and the
  permissions that it has in the container.
- Written before the container is made, removed with it: a container that ends and starts again finds them, also after
  its host was started anew. What an agent that was killed left behind goes at the next agent's first listing.
"""

import os
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from swarmlet.model.ids import TaskId
from swarmlet.model.service.container import FileMount
from swarmlet.node.runtime.interface import ContainerFailed, ContainerSpec, HostLacks
from swarmlet.node.runtime.lease_files import TaskFolders
from swarmlet.node.runtime.podman.container_spec import bound
from swarmlet.node.runtime.secret_files import path_of


class TaskFiles(TaskFolders):
    def mounts(self, spec: ContainerSpec) -> list[dict[str, Any]]:
        mounts = []
        # /run is often mounted `noexec`, which the kernel lets nobody lift from within a user namespace.
        may_lift_noexec = os.geteuid() == 0 and not spec.template.options.security.own_users
        for at, file in enumerate(spec.template.files):
            source = path_of(Path(spec.files_dir), file) if file.value else self.folder_of(spec.task) / str(at)
            mounts.append(bound(source, file.target))
            if file.value and file.mode & 0o111 and may_lift_noexec:
                mounts[-1]["options"].append("exec")
        return mounts

    def write(self, task: TaskId, files: Sequence[FileMount]) -> None:
        """Raises `HostLacks`, and `ContainerFailed` for an owner that only root can give.

        They name the target and never the content; some files may be there then.
        """
        self.remove(task)
        target = ""
        try:
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            folder = self.folder_of(task)
            folder.mkdir(mode=0o700)
            for at, file in enumerate(files):
                target = file.target
                if not file.value:
                    _write(folder / str(at), file)
        except OSError as error:
            raise HostLacks(f"the file for {target or self._folder} can't be written: {error.strerror}") from None

    def remove(self, task: TaskId) -> None:
        """Nothing to do for a task that has none."""
        if task:
            shutil.rmtree(self.folder_of(task), ignore_errors=True)


def _write(path: Path, file: FileMount) -> None:
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    with os.fdopen(fd, "wb") as opened:
        opened.write(file.content)
        if os.geteuid() == 0:
            os.fchown(fd, file.uid, file.gid)
        elif (file.uid, file.gid) != (0, 0):
            # Without root, the container's root is the agent's user, and other users are not his to give files to.
            raise ContainerFailed(f"only an agent run by root can give {file.target} an owner, leave out uid and gid")
        os.fchmod(fd, file.mode)
