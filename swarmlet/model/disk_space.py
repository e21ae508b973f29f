"""The free bytes and inodes of a disk for volumes, and when it counts as full."""

from enum import IntEnum
from typing import NamedTuple

from swarmlet.model.quantities import format_size
from swarmlet.model.volumes import CopyReport

# A disk is (nearly) full if what is free is below both the share and the amount.
NEARLY_FULL_SHARE = 0.1
NEARLY_FULL_BYTES = 5 << 30
NEARLY_FULL_INODES = 100_000
FULL_SHARE = 0.02
FULL_BYTES = 256 << 20
FULL_INODES = 5_000


class Fullness(IntEnum):
    """How little room a disk has left."""

    ROOMY = 0
    NEARLY_FULL = 1
    FULL = 2


class DiskSpace(NamedTuple):
    """The free and total bytes and inodes of a file system."""

    free_bytes: int
    capacity_bytes: int
    free_inodes: int = 0
    capacity_inodes: int = 0
    """0 if the number is unknown or unlimited, as on btrfs."""

    @classmethod
    def from_report(cls, report: CopyReport) -> "DiskSpace | None":
        """Return the space that a copy's node has reported, or None if it has not read it yet."""
        if report.free_bytes is None or not report.capacity_bytes:
            return None
        return cls(report.free_bytes, report.capacity_bytes, report.free_inodes or 0, report.capacity_inodes or 0)

    @property
    def byte_fullness(self) -> Fullness:
        """The fullness by bytes alone."""
        return _rate(self.free_bytes, self.capacity_bytes, NEARLY_FULL_BYTES, FULL_BYTES)

    @property
    def inode_fullness(self) -> Fullness:
        """The fullness by inodes alone."""
        return _rate(self.free_inodes, self.capacity_inodes, NEARLY_FULL_INODES, FULL_INODES)

    @property
    def fullness(self) -> Fullness:
        """The fullness by the scarcer resource."""
        return max(self.byte_fullness, self.inode_fullness)

    @property
    def lacks_inodes(self) -> bool:
        """Whether inodes are scarcer than bytes."""
        return self.inode_fullness > self.byte_fullness

    @property
    def used_amount(self) -> int:
        """How much of the scarcer resource is used."""
        return self.capacity_inodes - self.free_inodes if self.lacks_inodes else self.capacity_bytes - self.free_bytes

    def find_share(self, report: CopyReport) -> int:
        """Return how much of the scarcer resource a copy took when it was last measured."""
        return (report.file_count if self.lacks_inodes else report.used_bytes) or 0

    def format_amount(self, amount: int) -> str:
        """Format an amount of the scarcer resource."""
        return f"{amount:,} files" if self.lacks_inodes else format_size(amount)

    def describe_rest(self) -> str:
        """Say what is left of the scarcer resource, as in `only 1 MiB of 1 GiB free`."""
        if self.lacks_inodes:
            return f"inodes for only {self.free_inodes:,} more files"
        return f"only {format_size(self.free_bytes)} of {format_size(self.capacity_bytes)} free"


def _rate(free: int, capacity: int, nearly_full_below: int, full_below: int) -> Fullness:
    if free < min(FULL_SHARE * capacity, full_below):
        return Fullness.FULL
    return Fullness.NEARLY_FULL if free < min(NEARLY_FULL_SHARE * capacity, nearly_full_below) else Fullness.ROOMY
