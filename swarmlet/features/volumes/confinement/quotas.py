"""The disk limits of stacks' copies. The kernel enforces them, and they can be raised and lowered while in use."""

import errno
import os
from dataclasses import dataclass
from pathlib import Path

from swarmlet._util import strict_paths
from swarmlet.features.volumes.core.confinement import QuotaUsage
from swarmlet.features.volumes.storage.disk import Disk
from swarmlet.features.volumes.storage.helper import CONFINED_IMAGE_NAME

BALLAST_NAME = "ballast.file"
FREE_INODES_SHARE_MIN = 0.01


@dataclass(frozen=True)
class FileSystemQuota:
    """The limit of a copy's own file system.

    A ballast file holds all blocks beyond the limit. They are never written, so they take no space on the host.
    """

    copy: str
    mount_point: Path

    def read(self) -> QuotaUsage:
        """Measure the usage. Blocks."""
        status = os.statvfs(self.mount_point)
        used_bytes = max(0, (status.f_blocks - status.f_bfree) * status.f_frsize - self._measure_ballast())
        return QuotaUsage(
            used_bytes=used_bytes,
            allocated_bytes=self.mount_point.with_name(CONFINED_IMAGE_NAME).stat().st_blocks * 512,
            limit_bytes=used_bytes + status.f_bavail * status.f_frsize,
            lacks_inodes=status.f_favail < FREE_INODES_SHARE_MIN * status.f_files,
        )

    async def set_limit(self, disk: Disk, limit_bytes: int) -> None:
        """Change the limit."""
        await disk.call(self._resize_ballast, limit_bytes)

    def lift(self) -> None:
        """Remove the limit. Blocks."""
        (self.mount_point / BALLAST_NAME).unlink(missing_ok=True)

    def _measure_ballast(self) -> int:
        ballast = self.mount_point / BALLAST_NAME
        return ballast.stat().st_size if strict_paths.exists(ballast) else 0

    def _resize_ballast(self, limit_bytes: int) -> None:
        with (self.mount_point / BALLAST_NAME).open("ab") as ballast:
            status = os.fstat(ballast.fileno())
            if status.st_dev == self.mount_point.parent.stat().st_dev:  # the ballast would fill the host's disk
                (self.mount_point / BALLAST_NAME).unlink()
                raise OSError(f"{self.mount_point} is not mounted")
            excess_bytes = self.read().limit_bytes - limit_bytes
            if excess_bytes <= 0:
                ballast.truncate(max(0, status.st_size + excess_bytes))
                os.fsync(ballast.fileno())  # ext4 reuses the blocks only after a commit
                return
            try:
                os.posix_fallocate(ballast.fileno(), status.st_size, excess_bytes)
            except OSError as error:
                if error.errno != errno.ENOSPC:  # the copy has written meanwhile, and the ballast has all the rest
                    raise


@dataclass(frozen=True)
class SubvolumeQuota:
    """The limit on the blocks that a copy's btrfs volume shares with no other: those that it has written or pins."""

    copy: str
    tree: str
    group: Path
    """The directory of its quota group in sysfs."""

    def read(self) -> QuotaUsage:
        """Measure the usage. Blocks."""
        allocated_bytes = self._read_number("exclusive")
        pending_bytes = sum(map(self._read_number, ("rsv_data", "rsv_meta_pertrans", "rsv_meta_prealloc")))
        return QuotaUsage(allocated_bytes + pending_bytes, allocated_bytes, self._read_number("max_exclusive"))

    async def set_limit(self, disk: Disk, limit_bytes: int) -> None:
        """Change the limit."""
        await disk.helper.run("limit-unshared", tree=self.tree, size_bytes=limit_bytes)

    def needs_recount(self) -> bool:
        """Return whether btrfs has stopped counting, as it does when a large snapshot is deleted. Blocks."""
        flag = self.group.with_name("inconsistent")  # since Linux 6.1, like that behaviour
        return strict_paths.exists(flag) and flag.read_text().strip() == "1"

    def _read_number(self, name: str) -> int:
        return int((self.group / name).read_text())


Quota = FileSystemQuota | SubvolumeQuota
