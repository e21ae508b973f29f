"""Disk and network counters of containers."""

import os
from pathlib import Path

import pytest

from swarmlet.node.runtime.cgroups import PROC, UNIFIED
from swarmlet.node.runtime.io_counters import read_container_io

V1_FILE = "blkio.throttle.io_service_bytes_recursive"


@pytest.mark.parametrize(
    ("controller", "file", "entry"),
    [
        (UNIFIED, "io.stat", "{0} rbytes=4096 wbytes=512 rios=1 wios=1 dbytes=0 dios=0\n"),
        ("blkio", V1_FILE, "{0} Read 4096\n{0} Write 512\n{0} Sync 4608\n{0} Total 4608\n"),
    ],
)
def test_disk_io_counts_only_physical_disks(tmp_path: Path, controller: str, file: str, entry: str) -> None:
    disks, loop_device = [device.parent.name for device in Path("/sys/dev/block").glob("*/device")], "7:0"
    (tmp_path / file).write_text("".join(map(entry.format, [loop_device, *disks])))

    assert read_container_io({controller: tmp_path}, os.getpid(), PROC).disk == (4096 * len(disks), 512 * len(disks))


def test_uncounted_disk_io_and_the_hosts_traffic_are_unknown(tmp_path: Path) -> None:
    (tmp_path / V1_FILE).write_text("Total 0\n")

    io = read_container_io({"blkio": tmp_path}, os.getpid(), PROC)

    assert (io.disk, io.network) == (None, None)
