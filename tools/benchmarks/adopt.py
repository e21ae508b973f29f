"""Measure the downtime of adopting a project from Docker under writes: `scripts/bench adopt`."""

import os
import random
import sys
import time
from itertools import pairwise

from benchmarks.report import Row, finish, row
from benchmarks.three_hosts import options
from benchmarks.undo import CREATE_ORDERS, UPLOAD_BYTES
from benchmarks.volumes import ROWS_PER_MB
from lab.adoption import DockerNode, docker_node

DOWNTIME_BAR_S = 20.0


def add_data(node: DockerNode, upload_mb: int, database_mb: int) -> None:
    """Add uploads, and a large table that every write changes, so that the last pass must compare all of it."""
    directory = node.directory / "uploads/photos"
    directory.mkdir()
    content = random.randbytes(UPLOAD_BYTES)
    for number in range(upload_mb * 10**6 // UPLOAD_BYTES):
        (directory / f"{number}.jpg").write_bytes(number.to_bytes(8) + content)
    for statement in (CREATE_ORDERS.format(row_count=database_mb * ROWS_PER_MB), "CHECKPOINT"):
        node.engine.docker("exec", "shop-web-1", "psql", "--command", statement)


def main() -> int:
    given = options("adopt", __doc__, upload_megabytes=500, database_megabytes=500)
    with docker_node() as node:
        add_data(node, given.upload_megabytes, given.database_megabytes)
        began = time.monotonic()
        with node.writing():
            node.cli("adopt", "--yes")
        duration_s = time.monotonic() - began
        load = os.getloadavg()[0]
        node.check_only_server("swarmlet")
    times = sorted(at for _, at in node.acknowledged.values() if at > began)
    downtime_s = max(later - earlier for earlier, later in pairwise(times))

    what = f"{given.upload_megabytes} MB of uploads and a {given.database_megabytes} MB database"
    rows = [
        row(f"{what}, longest time without an acknowledged write", [downtime_s], "s", at_most=DOWNTIME_BAR_S),
        row(f"{what}, whole command", [duration_s], "s"),
        Row("load average at the end", round(load, 1), ""),
    ]
    return finish("adopt", rows)


if __name__ == "__main__":
    sys.exit(main())
