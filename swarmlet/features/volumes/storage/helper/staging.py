"""Stage host paths: open them without following links, and mount them at names that no task can change.

The engine mounts by name, so it is given the staged name. Kubernetes mounts a `subPath` in the same way
(https://kubernetes.io/blog/2018/04/04/fixing-subpath-volume-vulnerability/). Unlike there, a path is staged only while
the engine creates or starts the container, which then has its own mount:

- With a permanent mount, deleting the volumes directory would also delete the host's files through that mount.
- The mount points are on a tmpfs of their own. After its release or a reboot they do not exist, so a start without
  staging fails instead of mounting an empty directory.
"""

import json
import os
import re
import signal
import stat
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from swarmlet._util import strict_paths
from swarmlet._util.no_follow import open_host_path
from swarmlet.features.volumes.storage.helper import NAME_PATTERN, STAGING_NAME, Refused
from swarmlet.features.volumes.storage.helper.linux import (
    MS_BIND,
    MS_NODEV,
    MS_NOSUID,
    MS_PRIVATE,
    MS_REC,
    call,
    mount,
)

MNT_DETACH = 2


class PathRequest(NamedTuple):
    """A host path to stage."""

    name: str
    """The name of its mount point in the owner's directory."""
    path: str
    creates_directories: bool


class PathFailure(NamedTuple):
    """The reason why a path was not staged."""

    name: str
    errno: int
    link: str
    """The component that is a symbolic link, if `errno` is ELOOP."""


def hold_staged(directory: Path, owner: str, paths: Sequence[tuple[str, str, bool]]) -> None:
    """Stage paths in `STAGING_NAME/owner`, print a line, and release them when the input ends.

    The line is JSON: `null`, or a `PathFailure` if nothing was staged.

    Args:
        paths: The fields of a `PathRequest` for each path.
    """
    descriptors: dict[str, int] = {}
    for fields in paths:
        request = PathRequest(*fields)
        if not re.fullmatch(NAME_PATTERN, owner) or not re.fullmatch(NAME_PATTERN, request.name):
            raise Refused("the names of staged paths may not be paths")
        try:
            descriptors[request.name] = open_host_path(request.path, creates_directories=request.creates_directories)
        except OSError as error:
            _reply(PathFailure(request.name, error.errno or 0, str(error.filename)))
            return

    # The helper kills a job's process group when the agent disconnects. That is wanted above, where opening a path may
    # hang, but it must not prevent the unmounting. A child in a new session therefore holds the mounts.
    if child_pid := os.fork():
        _, wait_status = os.waitpid(child_pid, 0)
        os._exit(0 if wait_status == 0 else 1)
    os.setsid()
    # Turn SIGTERM into an exception, so that the `finally` block unmounts the paths.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))

    staging_directory = directory / STAGING_NAME / owner
    try:
        _release(staging_directory)  # an earlier job may have been killed before it unmounted
        _mount_all(staging_directory, descriptors)
        _reply(None)
        os.read(0, 1)  # blocks until the agent closes the input
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        _release(staging_directory)


def _reply(failure: PathFailure | None) -> None:
    os.write(1, json.dumps(failure).encode() + b"\n")


def _mount_all(staging_directory: Path, descriptors: dict[str, int]) -> None:
    """Mount a new tmpfs, and bind-mount each opened path in it under its name."""
    staging_directory.mkdir(mode=0o700, parents=True)
    mount("tmpfs", staging_directory, MS_NOSUID | MS_NODEV, "tmpfs", "mode=700,size=64k")
    for name, descriptor in descriptors.items():
        mount_point = staging_directory / name
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            mount_point.mkdir()
        else:
            mount_point.touch()
        mount(f"/proc/self/fd/{descriptor}", mount_point, MS_BIND | MS_REC)


def _release(staging_directory: Path) -> None:
    """Unmount and remove a staging directory, if it exists."""
    if strict_paths.is_mount(staging_directory):
        # Otherwise the unmounting would propagate to the host's own mounts below the staged paths.
        mount("", staging_directory, MS_REC | MS_PRIVATE)
        call("umount2", os.fsencode(staging_directory), MNT_DETACH)
    with suppress(FileNotFoundError):
        staging_directory.rmdir()  # this also detaches the copies in other mount namespaces
