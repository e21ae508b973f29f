"""A disk that loses its unsynced writes in a power cut, without a virtual machine.

It is an ext4 file system in a sparse file. The cut is ext4's shutdown ioctl, as in xfstests: nothing more reaches the
file, and the next mount replays the journal. This drops writes, but it neither tears nor reorders them.

The file's own page cache plays the part of the medium, so a sync need not reach this machine's disk (`nobarrier`).
"""

import errno
import fcntl
import os
import shutil
import struct
import sys
import time
from functools import cache
from pathlib import Path

from lab.workspace import RELEASE_DEADLINE_S, Workspace, run

EXT4_IOC_SHUTDOWN = 0x8004587D
WITHOUT_JOURNAL_FLUSH = struct.pack("I", 2)
"""EXT4_GOING_FLAGS_NOLOGFLUSH."""
FORMAT_OPTIONS = ("-q", "-m0", "-b4096", "-Jsize=16", "-Elazy_itable_init=1,lazy_journal_init=1,nodiscard")
PROBE_MIB, SYSTEM_MIB = 64, 32 * 1024


class LoopDisk:
    """A file system at `path`, which this machine sees. Mount namespaces that are created later see it too."""

    def __init__(self, workspace: Workspace, path: Path, size_mib: int, mode: int = 0o755) -> None:
        self.path = path
        image = workspace.path / f"{'-'.join(path.relative_to(workspace.path).parts)}.img"
        workspace.record("disk", path=str(path))
        run("mkfs.ext4", *FORMAT_OPTIONS, str(image), f"{size_mib}M")
        self._device = run("losetup", "--find", "--show", str(image)).strip()
        self.mount()
        (path / "lost+found").rmdir()
        path.chmod(mode)
        self.sync()

    def mount(self) -> None:
        self.path.mkdir(mode=0o700, exist_ok=True)
        run("mount", "-t", "ext4", "-o", "nobarrier,noinit_itable", self._device, str(self.path))

    def sync(self) -> None:
        """Write everything out, as Linux does after half a minute."""
        run("sync", "--file-system", str(self.path))

    def cut_power(self) -> None:
        """Drop all unsynced writes. Every access fails from now on, until `remount`."""
        descriptor = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            # On a bare mount point, the ioctl would shut down this machine's own file system.
            if os.fstat(descriptor).st_dev != Path(self._device).stat().st_rdev:
                raise RuntimeError(f"{self._device} is not mounted at {self.path}")
            fcntl.ioctl(descriptor, EXT4_IOC_SHUTDOWN, WITHOUT_JOURNAL_FLUSH)
        finally:
            os.close(descriptor)

    def unmount(self) -> None:
        """Unmount the disk, with all that is mounted below it, in every mount namespace."""
        run("umount", "--lazy", str(self.path))
        # Other hosts have copied the mount. Removing the mount point detaches those copies: see mount_namespaces(7).
        self.path.rmdir()

    def remount(self) -> None:
        """Mount the disk after `unmount`, once the last process has let go of the file system that lost power."""
        deadline = time.monotonic() + RELEASE_DEADLINE_S
        while self._is_in_use():
            if time.monotonic() > deadline:
                raise RuntimeError(f"a process still uses {self.path} ({self._device}) after the power cut")
            time.sleep(0.01)
        self.mount()

    def _is_in_use(self) -> bool:
        try:
            os.close(os.open(self._device, os.O_RDONLY | os.O_EXCL))
        except OSError as error:
            if error.errno != errno.EBUSY:
                raise
            return True
        return False


def create_system_disk(workspace: Workspace, path: Path) -> LoopDisk | None:
    """Create the disk for a host's files. Where that is impossible, print a warning and return None."""
    if reason := why_no_loop_disks():
        print(f"warning: {path} will lose nothing in a power cut: {reason}", file=sys.stderr)
        return None
    return LoopDisk(workspace, path, SYSTEM_MIB)


@cache
def why_no_loop_disks() -> str | None:
    """Return why power cuts cannot drop writes on this machine, or None if they can."""
    if os.geteuid() != 0:
        return "needs root for loop devices"
    if shutil.which("mkfs.ext4") is None:
        return "needs mkfs.ext4: apt-get install e2fsprogs"
    workspace = Workspace.create()
    try:
        LoopDisk(workspace, workspace.path / "probe", PROBE_MIB).cut_power()
    except (OSError, RuntimeError):
        return "this kernel cannot shut down ext4 on a loop device, so power cuts keep unsynced writes"
    finally:
        workspace.close()
    return None
