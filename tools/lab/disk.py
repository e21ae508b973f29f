"""A dedicated disk for an agent's data directory, or for another `path` on its host, small enough to fill."""

import contextlib
import os
import shutil
from pathlib import Path

from lab.cluster import Agent
from lab.loop_disk import LoopDisk
from lab.workspace import run

FILLER = "filler"
CHUNK = bytes(1024 * 1024)


def mount(agent: Agent, size_mib: int, path: Path | None = None) -> None:
    """Mount the disk. Call this before the agent's first start."""
    path = path or agent.data_directory
    host = agent.host
    if host.disks:  # a tmpfs would keep its unsynced writes
        host.disks.append(LoopDisk(host.workspace, path, size_mib, mode=0o700))
    else:
        path.mkdir(mode=0o700)
        host.workspace.record("mount", path=str(path))
        run("mount", "-t", "tmpfs", "-o", f"size={size_mib}m,mode=0700", "tmpfs", str(path))
    # The engine needs programs on this mount, but the host copied the mount table when it started.
    host.halt()
    host.power_on()


def fill(agent: Agent, path: Path | None = None) -> None:
    with contextlib.suppress(OSError), ((path or agent.data_directory) / FILLER).open("ab", buffering=0) as filler:
        while filler.write(CHUNK):
            pass


def leave_free(agent: Agent, free_mib: int, path: Path | None = None) -> None:
    """Fill the disk until that much space is left."""
    path = path or agent.data_directory
    with (path / FILLER).open("xb") as filler:
        os.posix_fallocate(filler.fileno(), 0, shutil.disk_usage(path).free - free_mib * len(CHUNK))


def free(agent: Agent, path: Path | None = None) -> None:
    ((path or agent.data_directory) / FILLER).unlink(missing_ok=True)
