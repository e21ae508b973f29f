"""Stage host paths: open them without following links, and mount them at names that no task can change.

The engine mounts by name, so it is given the staged name. Kubernetes mounts a `subPath` in the same way
(https://kubernetes.io/blog/2018/04/04/fixing-subpath-volume-vulnerability/). Unlike there, a path is staged only while
the engine creates or starts the container, which then has its own mount:

- A lasting mount would let whoever deletes the volumes directory delete the host's files through it.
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

    # The helper kills a job's process group when the agent leaves. That ends a wait for a hung file system above, but
    # must not prevent the release, so the mounts are held from outside that group.
    if holder := os.fork():
        os._exit(os.waitpid(holder, 0)[1] != 0)
    os.setsid()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))

    home = directory / STAGING_NAME / owner
    try:
        _release(home)  # a holder may have been killed
        _mount_all(home, descriptors)
        _reply(None)
        os.read(0, 1)
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        _release(home)


def _reply(failure: PathFailure | None) -> None:
    os.write(1, json.dumps(failure).encode() + b"\n")


def _mount_all(home: Path, descriptors: dict[str, int]) -> None:
    home.mkdir(mode=0o700, parents=True)
    mount("tmpfs", home, MS_NOSUID | MS_NODEV, "tmpfs", "mode=700,size=64k")
    for name, descriptor in descriptors.items():
        mount_point = home / name
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            mount_point.mkdir()
        else:
            mount_point.touch()
        mount(f"/proc/self/fd/{descriptor}", mount_point, MS_BIND | MS_REC)


def _release(home: Path) -> None:
    if strict_paths.is_mount(home):
        # Otherwise the unmounting would propagate to the host's own mounts below the staged paths.
        mount("", home, MS_REC | MS_PRIVATE)
        call("umount2", os.fsencode(home), MNT_DETACH)
    with suppress(FileNotFoundError):
        home.rmdir()  # this also detaches the copies in other mount namespaces
