"""Read-only mounts of a task's configs and secrets, which `runtime.secret_files` has written to a tmpfs.

Podman's own secrets are not used: it mounts them writable and keeps them on disk.
"""

import os
from pathlib import Path
from typing import Any

from swarmlet.node.runtime.interface import ContainerSpec
from swarmlet.node.runtime.podman.container_spec import read_only_bind_mount
from swarmlet.node.runtime.secret_files import secret_file_path


def file_mounts(spec: ContainerSpec) -> list[dict[str, Any]]:
    """Return a bind mount for each of the template's files."""
    mounts = []
    # The files are under /run, which is often mounted `noexec`. The kernel does not allow removing that flag from
    # within a user namespace.
    may_lift_noexec = os.geteuid() == 0 and not spec.template.options.security.private_userns
    for file in spec.template.files:
        source = secret_file_path(Path(spec.files_dir), file)
        # `file.path` is set for a mount of a relative path from the Compose project. Its source is a link to disk.
        mount = read_only_bind_mount(source.readlink() if file.path else source, file.target)
        if file.path:
            mount["options"] += ["nosuid", "nodev", "z"]
        may_be_executable = file.path or file.mode & 0o111
        if may_be_executable and may_lift_noexec:
            mount["options"].append("exec")
        mounts.append(mount)
    return mounts
