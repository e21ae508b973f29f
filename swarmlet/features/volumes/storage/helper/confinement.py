"""The kernel's limits for a copy of a stack: a file system of its own, and a cgroup that all copies share.

Unlike the pool's, this loop file is sparse, so a copy takes no space that it does not use. If the host's disk filled up
nevertheless, only the copy would be damaged.
"""

import errno
import fcntl
import os
import re
import shutil
from contextlib import suppress
from pathlib import Path

from swarmlet._util import strict_paths
from swarmlet.features.volumes.storage.helper import (
    CONFINED_IMAGE_NAME,
    CONFINED_MOUNT_NAME,
    CONFINED_NAME,
    NAME_PATTERN,
    Refused,
)
from swarmlet.features.volumes.storage.helper.linux import is_host_root, run

CGROUPS = Path("/sys/fs/cgroup")
IMAGE_BYTES_MAX = 8 << 40
"""Half of the largest file on ext4."""
MKFS_OPTIONS = (
    *("-q", "-T", "default", "-m", "0"),
    # These keep an empty file system at a few megabytes.
    *("-O", "sparse_super2,^resize_inode", "-J", "size=16", "-E", "lazy_itable_init=1,lazy_journal_init=1,nodiscard"),
)
CPU_PERCENT = 10
"""The CPU weight of all copies, relative to one container. At the kernel's minimum, a busy node would starve them."""
PIDS_MAX = 8192


def mount_disk(directory: Path, copy: str, may_create: bool) -> str:
    """Mount a copy's file system, and return "mounted". Return "absent" if it has none, and may or can not get one."""
    home = _resolve(directory, copy)
    image = home / CONFINED_IMAGE_NAME
    mount_point = home / CONFINED_MOUNT_NAME
    if not strict_paths.exists(home):
        return "absent"
    fcntl.flock(os.open(home, os.O_RDONLY), fcntl.LOCK_EX)
    if not strict_paths.exists(image):
        if not (may_create and is_host_root() and _has_loop_devices()):
            return "absent"
        _create_image(image)
    mount_point.mkdir(exist_ok=True)
    if not strict_paths.is_mount(mount_point):
        # `discard` returns the space of deleted files to the host.
        run("mount", "-t", "ext4", "-o", "loop,nodev,nosuid,noatime,discard,noinit_itable", image, mount_point)
        device = run("findmnt", "--noheadings", "--output=SOURCE", "--mountpoint", mount_point).split()[-1]
        with suppress(Refused):  # avoids caching every page twice, where the host's file system supports it
            run("losetup", "--direct-io=on", device)
    return "mounted"


def remove_disk(directory: Path, copy: str) -> None:
    """Delete a copy's file system, if it has one."""
    home = _resolve(directory, copy)
    image = home / CONFINED_IMAGE_NAME
    mount_point = home / CONFINED_MOUNT_NAME
    fcntl.flock(os.open(home, os.O_RDONLY), fcntl.LOCK_EX)
    if strict_paths.is_mount(mount_point):
        run("umount", "--lazy", mount_point)
    with suppress(FileNotFoundError):
        mount_point.rmdir()  # this also detaches it in other mount namespaces
    with suppress(FileNotFoundError):
        descriptor = os.open(image, os.O_WRONLY | os.O_NOFOLLOW)
        image.unlink()
        os.ftruncate(descriptor, 0)  # frees the space even if a process still has a file open in it


def limit_cgroup(_directory: Path, node: str, memory_bytes: int, is_systemd: bool) -> str:
    """Set the limits of the cgroup for a node's copies, and return the name by which Podman knows it.

    It is a sibling of production's containers, since weights apply only among siblings.
    """
    if not re.fullmatch(NAME_PATTERN, node):
        raise Refused(f"{node!r} is not the id of a node")
    name = f"swarmlet_copies_{node.replace('-', '_')}"  # in a slice's name, a dash begins another level
    if not is_systemd:
        write_cgroup_limits(CGROUPS, f"libpod_parent/{name}", int(memory_bytes))
        return f"/libpod_parent/{name}"
    unit = f"machine-{name}.slice"
    limits = (f"MemoryMax={int(memory_bytes)}", "MemorySwapMax=0", f"TasksMax={PIDS_MAX}")
    run("systemctl", "set-property", "--runtime", unit, *limits, f"CPUWeight={CPU_PERCENT}", "IOWeight=1")
    return unit


def write_cgroup_limits(root: Path, group: str, memory_bytes: int) -> None:
    """Create a cgroup of version 1 or 2, and set those of its limits that the kernel has."""
    is_unified = strict_paths.exists(root / "cgroup.controllers")
    if is_unified:
        limits = {"memory.max": memory_bytes, "memory.swap.max": 0, "cpu.weight": CPU_PERCENT}
        limits |= {"pids.max": PIDS_MAX, "io.weight": 1, "io.bfq.weight": 1}
        (root / group).mkdir(parents=True, exist_ok=True)
        controllers = {"cpu", "io", "memory", "pids"}.intersection((root / "cgroup.controllers").read_text().split())
        for parent in reversed(Path(group).parents):
            (root / parent / "cgroup.subtree_control").write_text(" ".join(f"+{name}" for name in sorted(controllers)))
    else:
        limits = {"memory.limit_in_bytes": memory_bytes, "memory.swappiness": 0}
        limits |= {"cpu.shares": 1024 * CPU_PERCENT // 100, "pids.max": PIDS_MAX, "blkio.bfq.weight": 1}

    for name, value in limits.items():
        hierarchy = root if is_unified else root / name.partition(".")[0]
        if strict_paths.exists(hierarchy):
            (hierarchy / group).mkdir(parents=True, exist_ok=True)
        if not strict_paths.exists(hierarchy / group / name):
            continue
        try:
            (hierarchy / group / name).write_text(str(value))
        except OSError as error:
            if error.errno != errno.EBUSY:  # version 1 keeps the earlier limit if more than the new one is in use
                raise


def _resolve(directory: Path, copy: str) -> Path:
    """Return the directory with a copy's loop file and its mount point."""
    if not re.fullmatch(NAME_PATTERN, copy):
        raise Refused(f"{copy!r} is not the id of a copy")
    home = directory / CONFINED_NAME / copy
    for path in (home / CONFINED_IMAGE_NAME, home / CONFINED_MOUNT_NAME):
        if path.resolve() != path:
            raise Refused(f"{path} leads through a symbolic link")
    return home


def _has_loop_devices() -> bool:
    """Return whether the loop driver answers. Its device file may exist without it, or be forbidden in a container."""
    try:
        os.close(os.open("/dev/loop-control", os.O_RDWR))
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.ENODEV, errno.ENXIO, errno.EPERM):
            return False
        raise
    return True


def _create_image(image: Path) -> None:
    """Create a file system as large as the host's under a temporary name, and then rename it into place."""
    staging = image.with_suffix(".new")
    staging.unlink(missing_ok=True)
    with staging.open("xb") as file:
        file.truncate(min(shutil.disk_usage(image.parent).total, IMAGE_BYTES_MAX))
    run("mkfs.ext4", *MKFS_OPTIONS, staging)  # syncs the file
    staging.rename(image)
    for parent in image.parents[:3]:
        os.fsync(os.open(parent, os.O_RDONLY))
