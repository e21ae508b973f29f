"""The rules for any tool that copies data: the free space that it leaves to the services, its passes and progress."""

import asyncio
import os
import shutil
from collections.abc import AsyncIterable, AsyncIterator, Callable
from pathlib import Path

from swarmlet._util import strict_paths
from swarmlet.features.volumes.errors import NotEnoughSpace
from swarmlet.model.disk_space import DiskSpace, Fullness
from swarmlet.model.quantities import format_size
from swarmlet.model.volumes import compute_reserve_bytes

Progress = Callable[[int, int], None]
"""Receives the bytes transferred so far and the size of the source, which is 0 if it was not measured."""
# The copy made while tasks run is repeated until a pass is quick, so that little is left for the final one.
PASSES_MAX = 3
QUICK_PASS_S = 2.0
WATCH_INTERVAL_S = 0.05


def ignore_progress(_copied_bytes: int, _total_bytes: int) -> None:
    """Discard a progress report."""


async def count_bytes(chunks: AsyncIterable[bytes], progress: Progress) -> AsyncIterator[bytes]:
    """Pass on the chunks of a stream of unknown size, and report the progress."""
    copied_bytes = 0
    async for chunk in chunks:
        copied_bytes += len(chunk)
        progress(copied_bytes, 0)  # a total of 0 means unknown
        yield chunk
        await asyncio.sleep(0)  # a source that always has data would otherwise starve the event loop


def read_disk_space(path: Path) -> DiskSpace:
    """Return the bytes and the inodes of the file system that has a path. Blocks."""
    usage = shutil.disk_usage(path)
    status = os.statvfs(path)
    return DiskSpace(usage.free, usage.total, status.f_favail, status.f_files)


def check_space(directory: Path, needed_bytes: int = 0, reserve_count: int = 1) -> None:
    """Raise `NotEnoughSpace` unless a directory's file system has inodes, and bytes beyond its reserve. Blocks."""
    nearest_existing = next(path for path in (directory, *directory.parents) if strict_paths.exists(path))
    space = read_disk_space(nearest_existing)
    if space.inode_fullness is Fullness.FULL:
        raise NotEnoughSpace(f"{directory} has inodes for only {space.free_inodes:,} more files: delete some files")
    reserve_bytes = reserve_count * compute_reserve_bytes(space.capacity_bytes)
    if space.free_bytes - needed_bytes < reserve_bytes:
        need = f"{format_size(needed_bytes)} are needed, but " if needed_bytes > 0 else ""
        raise NotEnoughSpace(
            f"{need}{directory} has only {format_size(space.free_bytes)} free, of which {format_size(reserve_bytes)} "
            "are kept for the services: free some space"
        )


async def watch_space(directory: Path) -> None:
    """Raise `NotEnoughSpace` as soon as only the reserve is left. Run it concurrently with writes of unknown size."""
    while True:
        await asyncio.to_thread(check_space, directory)
        await asyncio.sleep(WATCH_INTERVAL_S)
