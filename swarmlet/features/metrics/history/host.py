"""Reads a whole host's gauges and counters. Sources: proc(5); kernel documentation admin-guide/iostats.rst."""

import os
import re
import shutil
from contextlib import suppress
from pathlib import Path

from msgspec import Struct

from swarmlet.features.metrics.history.points import HOST, Metric, Point
from swarmlet.features.metrics.history.rates import DISK_IO, NETWORK_IO, Source
from swarmlet.node.runtime.cgroups import PROC
from swarmlet.node.runtime.io_counters import is_physical_disk, read_interfaces

SECTOR_BYTES = 512


class HostUsage(Struct, frozen=True):
    """A host's load against its capacity. None stands for a value that was not measured."""

    cpu_cores: float | None = None
    memory_bytes: float | None = None
    disk_used_bytes: float | None = None
    disk_size_bytes: float | None = None
    """Used and available space. That omits the blocks reserved for root, so a full disk is at 100 %, as in df(1)."""


def describe_host_usage(sample: Point, data_dir: Path) -> HostUsage:
    """Return a sample of the host together with the size of its disk. It blocks."""
    used_bytes = None
    size_bytes = None
    with suppress(OSError):
        _, used_bytes, free_bytes = shutil.disk_usage(data_dir)
        size_bytes = used_bytes + free_bytes
    return HostUsage(sample.mean(Metric.CPU_CORES), sample.mean(Metric.MEMORY_BYTES), used_bytes, size_bytes)


def read_host(data_dir: Path) -> dict[Source, float]:
    """Return the host's metrics, omitting unreadable ones. It blocks."""
    values: dict[Source, float] = {}
    skip_if_unreadable = suppress(OSError, ValueError, LookupError)

    with skip_if_unreadable:
        # The first line is "cpu" followed by the ticks that all CPUs have spent in each mode.
        cpu_ticks = (PROC / "stat").read_text().split(None, 8)[1:8]
        user, nice, system, _idle, _iowait, irq, softirq = map(int, cpu_ticks)
        values[Source(HOST, Metric.CPU_CORES)] = (user + nice + system + irq + softirq) / os.sysconf("SC_CLK_TCK")

    with skip_if_unreadable:
        kib = dict(re.findall(r"(Mem\w+): +(\d+)", (PROC / "meminfo").read_text()))
        values[Source(HOST, Metric.MEMORY_BYTES)] = max(0, int(kib["MemTotal"]) - int(kib["MemAvailable"])) * 1024

    with skip_if_unreadable:
        values[Source(HOST, Metric.DISK_USED_BYTES)] = shutil.disk_usage(data_dir).used

    with skip_if_unreadable:
        for line in (PROC / "diskstats").read_text().splitlines():
            major, minor, name, *counts = line.split()
            if is_physical_disk(f"{major}:{minor}"):
                sectors_read = counts[2]
                sectors_written = counts[6]
                for metric, sectors in zip(DISK_IO, (sectors_read, sectors_written), strict=True):
                    values[Source(HOST, metric, name)] = int(sectors) * SECTOR_BYTES

    with skip_if_unreadable:
        for name, totals in read_interfaces(PROC / "self").items():
            # Count only hardware interfaces, since bridges, bonds and tunnels would count packets twice. In a system
            # container the uplink has no hardware device, so it is recognized by its name.
            if re.fullmatch(r"eth\d+", name) or os.access(f"/sys/class/net/{name}/device", os.F_OK):
                for metric, total in zip(NETWORK_IO, totals, strict=True):
                    values[Source(HOST, metric, name)] = total
    return values
