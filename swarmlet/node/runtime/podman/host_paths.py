"""Create missing bind mount sources, as Docker does.

Only the engine checks whether a path exists, because a hung file system would block the agent.
"""

import errno
from collections.abc import Iterable
from pathlib import Path

import structlog

from swarmlet.model.spec import Mount
from swarmlet.node.runtime.interface import ContainerFailed, raise_if_resources_exhausted

log = structlog.get_logger()


def find_missing_mount(mounts: Iterable[Mount], refusal: str) -> Mount | None:
    """Return the mount whose source the engine's error message reports as missing."""
    return next((mount for mount in mounts if f"statfs {mount.source}: no such file" in refusal), None)


def create_mount_source(mount: Mount) -> None:
    """Create a bind mount's source directory. Raises `ContainerFailed` and `HostResourcesExhausted`."""
    source = Path(mount.source)
    try:
        missing = [directory for directory in (source, *source.parents) if not directory.exists()]
        for directory in reversed(missing):  # `parents=True` would recurse
            directory.mkdir(exist_ok=True)
            directory.chmod(0o755, follow_symlinks=False)  # override the agent's restrictive umask
    except OSError as error:
        message = f"{mount.source}, to be mounted on {mount.target}, can't be created on this node: {error.strerror}"
        raise_if_resources_exhausted(message)
        if error.errno == errno.EROFS:
            message += "; create it manually, the agent's systemd unit can't write to /etc, /usr or home directories"
        raise ContainerFailed(message) from None
    log.info("podman.bind_source_created", path=mount.source)
