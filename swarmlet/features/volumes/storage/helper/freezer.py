"""Freezing containers through their cgroups, so that they are thawed again even if the agent dies.

A freeze is held by a process that outlives the agent. It thaws when its input ends, when the deadline that the agent
keeps extending passes, and on SIGTERM. In case it is killed too, an empty file names each frozen cgroup, which the next
agent thaws. `podman pause` has no such deadline, and would need a working agent and engine to end.

Sources: kernel documentation admin-guide/cgroup-v1/freezer-subsystem.rst and admin-guide/cgroup-v2.rst.
"""

import os
import re
import select
import signal
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from urllib.parse import quote

from swarmlet._util import strict_paths
from swarmlet.features.volumes.storage.helper import FROZEN_NAME, Refused

CONTAINER_CGROUP_PATTERN = r"/sys/fs/cgroup/([\w@:-][\w@:.\\-]*/)*[\w-]*[0-9a-f]{64}(\.scope)?"
"""Matches a cgroup whose name has a container's id. No component may begin with a dot, which excludes `..`."""
POLL_S = 0.002


def hold_frozen(directory: Path, cgroups: Sequence[str], deadline: float) -> None:
    """Freeze cgroups, print a line, and thaw them when the input ends. Raises `Refused` if they were thawed earlier.

    Each line of input replaces `deadline`, which is a time of the monotonic clock.
    """
    # The helper kills a job's process group when the agent disconnects, which would leave the containers frozen. A
    # child in a new session therefore does the work, and this process only passes on its exit status.
    if child_pid := os.fork():
        _, wait_status = os.waitpid(child_pid, 0)
        os._exit(0 if wait_status == 0 else 1)
    os.setsid()
    # Turn SIGTERM into an exception, so that the `finally` block thaws the containers.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    paths = _resolve(cgroups)
    (directory / FROZEN_NAME).mkdir(exist_ok=True)
    try:
        for path in paths:
            # If this process is killed, the next agent finds this file and thaws the cgroup.
            _record_of(directory, path).touch()
        while True:
            running = [path for path in paths if not _freeze(path)]
            if not running:
                break
            if time.monotonic() >= deadline:
                raise Refused("a container did not freeze in time: check the disk")
            time.sleep(POLL_S)
        os.write(1, b"frozen\n")
        _wait_for_release(deadline)
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        thaw(directory, cgroups)


def thaw(directory: Path, cgroups: Sequence[str]) -> None:
    """Thaw the cgroups that still exist."""
    for path in _resolve(cgroups):
        with suppress(FileNotFoundError):
            # `freezer.state` belongs to cgroup v1, and `cgroup.freeze` to cgroup v2.
            if strict_paths.exists(path / "freezer.state"):
                (path / "freezer.state").write_text("THAWED")
            else:
                (path / "cgroup.freeze").write_text("0")
        _record_of(directory, path).unlink(missing_ok=True)


def _resolve(cgroups: Sequence[str]) -> list[Path]:
    """Return the paths of cgroups. Raises `Refused` if one is not a container's."""
    for cgroup in cgroups:
        if not re.fullmatch(CONTAINER_CGROUP_PATTERN, cgroup):
            raise Refused(f"{cgroup!r} is not the cgroup of a container")
    return [Path(cgroup) for cgroup in cgroups]


def _record_of(directory: Path, cgroup: Path) -> Path:
    """Return the path of the empty file that records a cgroup as frozen."""
    # The cgroup is encoded in the file's name, because an empty file can be created even on a full disk.
    return directory / FROZEN_NAME / quote(str(cgroup), safe="")


def _freeze(cgroup: Path) -> bool:
    """Ask the kernel to freeze a cgroup, and return whether none of its processes runs any more."""
    try:
        state = cgroup / "freezer.state"
        if strict_paths.exists(state):  # cgroup v1; the files further down belong to cgroup v2
            state.write_text("FROZEN")
            return state.read_text().strip() == "FROZEN"
        (cgroup / "cgroup.freeze").write_text("1")
        return "frozen 1" in (cgroup / "cgroup.events").read_text()
    except OSError:
        if strict_paths.exists(cgroup):
            raise
        return True  # the container has exited


def _wait_for_release(deadline: float) -> None:
    """Read new deadlines from standard input until it ends. Raises `Refused` if a deadline passes first."""
    stdin = 0
    while True:
        readable, _, _ = select.select([stdin], [], [], max(0.0, deadline - time.monotonic()))
        if not readable:
            raise Refused("the containers were thawed before the copy was finished")
        if not (lines := os.read(stdin, 4096).split()):
            return
        deadline = float(lines[-1])
