"""Measures a node's resource pressure (PSI) and free disk space.

A network file system may hang, so each measurement runs in its own daemon thread, and a hanging path is not queried
again until it responds. Sources: kernel documentation accounting/psi.rst; statvfs(3).
"""

import asyncio
import os
import re
import threading
import time
from collections.abc import Mapping
from concurrent.futures import Future
from contextlib import suppress
from itertools import islice
from pathlib import Path

from swarmlet.model.evidence import DiskSpace, NodePressure

PRESSURE_DIR = Path("/proc/pressure")
DISKS_MAX = 16
HANG_TIMEOUT_S = 0.8
"""A path counts as hanging after this time. A measurement waits at least this long, even with a shorter timeout."""


def read_node_pressure(folder: Path = PRESSURE_DIR) -> NodePressure:
    """Read the node's pressure stall information, which never blocks. Empty if the kernel lacks PSI."""
    percents = {}
    for resource in NodePressure.model_fields:
        with suppress(OSError):
            if match := re.match(r"some avg10=([\d.]+)", (folder / resource).read_text()):
                percents[resource] = float(match[1])
    return NodePressure(**percents)


class DiskMeter:
    """Reader of free disk space that tolerates hanging file systems."""

    def __init__(self) -> None:
        self._pending_since: dict[str, float] = {}
        """By path: when a `statvfs` call began that has not returned yet."""

    async def measure(self, paths: Mapping[str, str], timeout_s: float = HANG_TIMEOUT_S) -> tuple[DiskSpace, ...]:
        """Return the disk space at each host path, given by display name. Missing or hanging paths are omitted."""
        disks: list[DiskSpace] = []
        if paths:
            done: Future[None] = Future()
            # A running future cannot be cancelled, so the thread can still set its result after a timeout.
            done.set_running_or_notify_cancel()
            threading.Thread(target=self._measure, args=(paths, disks, done), daemon=True).start()
            with suppress(TimeoutError):
                await asyncio.wait_for(asyncio.wrap_future(done), max(timeout_s, HANG_TIMEOUT_S))
        return tuple(disks)

    def _measure(self, paths: Mapping[str, str], disks: list[DiskSpace], done: Future[None]) -> None:
        """Append the space of each path to `disks`, and then complete `done`. Runs in a thread, and may hang."""
        for name, path in islice(paths.items(), DISKS_MAX):
            now = time.monotonic()
            # Skip a path on which an earlier call is still hanging, or this thread would hang on it too.
            pending_since = self._pending_since.setdefault(path, now)
            is_hanging = now - pending_since >= HANG_TIMEOUT_S
            if not is_hanging:
                with suppress(OSError, ValueError):
                    disk = os.statvfs(path)
                    if disk.f_blocks:  # a virtual file system, such as /proc, has no size
                        disks.append(_to_disk_space(name, disk))
                self._pending_since.pop(path, None)
        done.set_result(None)


def _to_disk_space(name: str, disk: os.statvfs_result) -> DiskSpace:
    return DiskSpace(
        path=name,
        size_bytes=disk.f_blocks * disk.f_frsize,
        free_bytes=disk.f_bavail * disk.f_frsize,
        free_inodes=disk.f_favail if disk.f_files else None,
    )
