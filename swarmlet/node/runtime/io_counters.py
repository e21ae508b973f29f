"""Read a container's disk and network counters from cgroups and /proc. All functions block.

Sources: kernel documentation admin-guide/cgroup-v1/blkio-controller.rst, admin-guide/cgroup-v2.rst; proc_net(5).
"""

import os
import re
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path

from swarmlet.node.runtime.interface import ByteTotals, ContainerIo

_DISK_V1 = re.compile(r"^(\d+:\d+) Read (\d+)\n\1 Write (\d+)", re.MULTILINE)
_DISK_V2 = re.compile(r"(\d+:\d+) rbytes=(\d+) wbytes=(\d+)")


def read_container_io(cgroup_dirs: Mapping[str, Path], pid: int, proc: Path) -> ContainerIo:
    """Read the counters of the container whose main process is `pid`. `cgroup_dirs` has its cgroups by controller."""
    disk = None
    network = None
    namespace = 0
    with suppress(OSError, KeyError):
        disk = _read_disk_totals(cgroup_dirs)
    with suppress(OSError, ValueError, IndexError):
        process = proc / str(pid)
        namespace = (process / "ns/net").stat().st_ino
        # A container in the host's network namespace has no counters of its own.
        if namespace != (proc / "self/ns/net").stat().st_ino:
            network = _sum_totals([totals for name, totals in read_interfaces(process).items() if name != "lo"])
    return ContainerIo(pid, disk, network, namespace)


def read_interfaces(process: Path) -> dict[str, ByteTotals]:
    """Return the traffic of each interface in the network namespace of a process, given by its directory in /proc."""
    totals = {}
    # After two header lines, each row has a name, eight receive counters and eight transmit counters.
    for line in (process / "net/dev").read_text().splitlines()[2:]:
        fields = line.replace(":", " ").split()
        totals[fields[0]] = ByteTotals(read=int(fields[1]), written=int(fields[9]))
    return totals


def is_physical_disk(device: str) -> bool:
    """Return whether MAJOR:MINOR is a whole disk. Partitions, LVM, RAID and loop devices would count I/O twice."""
    # Lenient check: it only selects the disks whose traffic is measured.
    return os.access(f"/sys/dev/block/{device}/device", os.F_OK)


def _read_disk_totals(cgroup_dirs: Mapping[str, Path]) -> ByteTotals | None:
    """Sum a container's I/O over the physical disks, from cgroup v1's `blkio` or else from cgroup v2."""
    if "blkio" in cgroup_dirs:
        rows = _DISK_V1.findall((cgroup_dirs["blkio"] / "blkio.throttle.io_service_bytes_recursive").read_text())
        if not rows:
            return None  # recent kernels count only on disks that have an I/O limit
    else:
        # The empty controller name stands for the cgroup v2 hierarchy.
        rows = _DISK_V2.findall((cgroup_dirs[""] / "io.stat").read_text())
    return _sum_totals([ByteTotals(int(read), int(written)) for disk, read, written in rows if is_physical_disk(disk)])


def _sum_totals(devices: Collection[ByteTotals]) -> ByteTotals:
    return ByteTotals(sum(device.read for device in devices), sum(device.written for device in devices))
