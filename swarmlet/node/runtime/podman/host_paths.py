"""Create missing bind mount sources, as Docker does.

Only the engine checks whether a path exists, because a hung file system would block the agent.
"""

import errno
import os
from collections.abc import Iterable
from contextlib import suppress

import structlog

from swarmlet._util.no_follow import LinkFound, open_host_path
from swarmlet.model.spec import RUNTIME_DIRECTORY_PATTERN, Mount
from swarmlet.node.runtime.interface import ContainerFailed, VolumeUnavailable, raise_if_resources_exhausted

log = structlog.get_logger()


def find_missing_mount(mounts: Iterable[Mount], refusal: str) -> Mount | None:
    """Return the mount whose source the engine's error message reports as missing."""
    for mount in mounts:
        # The engine may have removed a slash at the end.
        if any(f"statfs {path}: no such file" in refusal for path in (mount.source, os.path.normpath(mount.source))):
            return mount
    return None


def describe_missing_source(source: str, target: str) -> str:
    """Return the message for a host path that does not exist and may not be created."""
    return f"the source {source} of the bind mount on {target} does not exist on this node: create it"


def describe_link(path: str) -> str:
    """Return the error message for a symbolic link in a host path whose links may not be followed."""
    remedy = "allow and mount the path that it points to, or a directory that contains both"
    return f"{path} is a symbolic link on this node, which a task could have created: {remedy}"


def restore_runtime_directories(sources: Iterable[str]) -> None:
    """Create the sources of an existing container's mounts that a reboot has removed from /run."""
    for source in filter(RUNTIME_DIRECTORY_PATTERN.match, sources):
        with suppress(OSError):  # it exists, or the engine will report that it is missing
            os.close(open_host_path(source, creates_directories=True))


def create_mount_source(mount: Mount, *, follows_links: bool = True) -> None:
    """Create a bind mount's source directory.

    Raises:
        VolumeUnavailable: If the path has a symbolic link that may not be followed.
        ContainerFailed: If the directory cannot be created.
        HostResourcesExhausted: If the disk is full.
    """
    try:
        path = os.path.realpath(mount.source) if follows_links else mount.source
        os.close(open_host_path(path, creates_directories=True))
    except LinkFound as link:
        raise VolumeUnavailable(describe_link(link.filename)) from None
    except OSError as error:
        message = f"{mount.source}, to be mounted on {mount.target}, can't be created on this node: {error.strerror}"
        raise_if_resources_exhausted(message)
        if error.errno == errno.EROFS:
            message += "; create it manually, the agent's systemd unit can't write to /etc, /usr or home directories"
        raise ContainerFailed(message) from None
    log.info("podman.bind_source_created", path=mount.source)
