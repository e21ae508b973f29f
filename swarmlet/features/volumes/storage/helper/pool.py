"""The btrfs pool: a directory on an existing btrfs file system, or a loop file.

The loop file must stay fully allocated. If it had holes and the host's disk filled up, btrfs would get I/O errors and
turn read-only for all volumes (https://github.com/canonical/lxd/issues/12519). Discarding punches holes, so it is
turned off in mkfs, in the mount, and in the loop device, where it also stops `fstrim`.
"""

import fcntl
import os
import shutil
from contextlib import suppress
from pathlib import Path

from swarmlet._util import strict_paths
from swarmlet.features.volumes.storage.helper import IMAGE_NAME, POOL_NAME, Refused
from swarmlet.features.volumes.storage.helper.linux import (
    MS_NODEV,
    MS_NOSUID,
    bind,
    is_btrfs,
    is_host_root,
    run,
    sync_file_system,
)

HOST_RESERVE_BYTES = 64 << 20


def mount_pool(directory: Path, size_bytes: int, may_create: bool) -> str:
    """Mount the pool, grow it to `size_bytes`, and return "mounted".

    Return "absent" instead if there is no pool and `may_create` is false.
    """
    pool = directory / POOL_NAME
    image = directory / IMAGE_NAME
    if strict_paths.is_symlink(pool) or strict_paths.is_symlink(image):
        raise Refused(f"{pool} and {image} must not be symbolic links")
    if not is_host_root():
        if not may_create:
            return "absent"
        raise Refused("btrfs volumes need an agent that runs as root: remove 'replicas', 'btrfs' and 'size'")
    # Let one job at a time set up the pool. The lock ends with this process.
    fcntl.flock(os.open(directory, os.O_RDONLY), fcntl.LOCK_EX)
    pool.mkdir(exist_ok=True)
    # If the directory is on btrfs already, no loop file is needed. It is bind-mounted on itself with `nodev` if it
    # lacks that flag, so that a device file in a volume cannot be opened.
    if not strict_paths.exists(image) and is_btrfs(pool):
        if not os.statvfs(pool).f_flag & os.ST_NODEV:
            bind(pool, pool, MS_NODEV | MS_NOSUID)
        return "mounted"

    if not strict_paths.exists(image):
        if not may_create:
            return "absent"
        _create_image(image, size_bytes)
    if not strict_paths.is_mount(pool):
        run("mount", "-t", "btrfs", "-o", "loop,nodev,nosuid,noatime,nodiscard", image, pool)

    # Turn off discards on the loop device. They would punch holes into the image, which must stay allocated.
    device = run("findmnt", "--noheadings", "--nofsroot", "--output=SOURCE", "--mountpoint", pool).split()[-1]
    with suppress(OSError):
        Path("/sys/block", Path(device).name, "queue/discard_max_bytes").write_text("0")
    with suppress(Refused):  # avoids caching every page twice, where the host's file system supports it
        run("losetup", "--direct-io=on", device)
    # Grow the pool. A failure must leave the volumes usable, and `swarmlet doctor` reports a pool that is too small.
    with suppress(Refused, OSError):
        _allocate(image, max(size_bytes, image.stat().st_size))
        run("losetup", "--set-capacity", device)
        run("btrfs", "filesystem", "resize", "max", pool)
    return "mounted"


def _create_image(image: Path, size_bytes: int) -> None:
    """Create and format the pool's loop file under a temporary name, and then rename it into place."""
    staging = image.with_suffix(".new")
    staging.unlink(missing_ok=True)
    staging.touch(exist_ok=False)
    try:
        _allocate(staging, size_bytes)
        run("mkfs.btrfs", "--quiet", "--nodiscard", staging)
        sync_file_system(image.parent)
        staging.rename(image)
    finally:
        staging.unlink(missing_ok=True)
    sync_file_system(image.parent)


def _allocate(image: Path, size_bytes: int) -> None:
    """Allocate all blocks of the loop file up to a size. Raises `Refused` if the host's disk has no room."""
    # `st_blocks` counts the allocated units of 512 bytes.
    missing_bytes = size_bytes - image.stat().st_blocks * 512
    free_bytes = shutil.disk_usage(image.parent).free
    if missing_bytes > 0 and missing_bytes > free_bytes - HOST_RESERVE_BYTES:
        raise Refused(
            f"the pool for btrfs volumes needs {missing_bytes >> 20} MiB, but {image.parent} has "
            f"{free_bytes >> 20} MiB free: free some space, or lower volumes.pool_size"
        )
    run("fallocate", "--length", str(size_bytes), image)
