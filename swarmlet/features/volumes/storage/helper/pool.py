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
from swarmlet.features.volumes.storage.helper.linux import MS_NODEV, MS_NOSUID, bind, is_btrfs, run, sync_file_system

HOST_RESERVE_BYTES = 64 << 20


def mount_pool(directory: Path, size_bytes: int, may_create: bool) -> str:
    """Mount the pool and grow it to `size_bytes`. Return "mounted", or "absent" if there is none and none is wanted."""
    pool = directory / POOL_NAME
    image = directory / IMAGE_NAME
    if strict_paths.is_symlink(pool) or strict_paths.is_symlink(image):
        raise Refused(f"{pool} and {image} must not be symbolic links")
    if os.geteuid() != 0 or Path("/proc/self/uid_map").read_text().split()[2] != str(2**32 - 1):
        if not may_create:
            return "absent"
        raise Refused("btrfs volumes need an agent that runs as root: remove 'replicas', 'btrfs' and 'size'")
    fcntl.flock(os.open(directory, os.O_RDONLY), fcntl.LOCK_EX)
    pool.mkdir(exist_ok=True)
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

    device = run("findmnt", "--noheadings", "--nofsroot", "--output=SOURCE", "--mountpoint", pool).split()[-1]
    with suppress(OSError):
        Path("/sys/block", Path(device).name, "queue/discard_max_bytes").write_text("0")
    with suppress(Refused):  # avoids caching every page twice, where the host's file system supports it
        run("losetup", "--direct-io=on", device)
    with suppress(Refused, OSError):  # the volumes must stay usable; `swarmlet doctor` reports a pool that is too small
        _allocate(image, max(size_bytes, image.stat().st_size))
        run("losetup", "--set-capacity", device)
        run("btrfs", "filesystem", "resize", "max", pool)
    return "mounted"


def _create_image(image: Path, size_bytes: int) -> None:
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
    missing_bytes = size_bytes - image.stat().st_blocks * 512
    free_bytes = shutil.disk_usage(image.parent).free
    if missing_bytes > 0 and missing_bytes > free_bytes - HOST_RESERVE_BYTES:
        raise Refused(
            f"the pool for btrfs volumes needs {missing_bytes >> 20} MiB, but {image.parent} has "
            f"{free_bytes >> 20} MiB free: free some space, or lower volumes.pool_size"
        )
    run("fallocate", "--length", str(size_bytes), image)
