"""Measure the time, the space and the pause that the snapshot adds to a deploy: `scripts/bench undo`."""

import json
import random
import sys
import time
from itertools import count
from pathlib import Path
from typing import NamedTuple

from benchmarks.report import Row, finish, row
from benchmarks.three_hosts import options, slowest_row
from benchmarks.volumes import COPY_TIMEOUT_S, ROWS_PER_MB
from lab import image, public_images
from lab.cluster import Cluster
from lab.ledger import DATA, Ledger
from lab.volumes import Volume, volume_cluster, volumes_directory
from lab.workspace import run

ADDED_TIME_BAR_S, ADDED_SPACE_BAR_MB, PAUSE_BAR_S = 10.0, 700.0, 1.0
SMALL_ADDED_TIME_BAR_S = 2.0
SMALL_UPLOADS_MB = 10
"""A new PostgreSQL has the other 40 MB."""
UPLOAD_BYTES = 500_000
UPLOADS_PER_DIRECTORY = 100
CREATE_ORDERS = """
    CREATE TABLE orders AS SELECT n, repeat(md5(n::text), 30) AS note FROM generate_series(1, {row_count}) AS n;
    ALTER TABLE orders ADD PRIMARY KEY (n);
    CREATE FUNCTION update_order() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        UPDATE orders SET note = reverse(note) WHERE n = (SELECT random(1, {row_count}));
        RETURN NULL;
    END $$;
    CREATE TRIGGER activity AFTER INSERT ON ledger EXECUTE FUNCTION update_order()
"""
"""Every commit changes the large table, so that no snapshot can share its file with the previous one."""


class Cost(NamedTuple):
    """The measurements of one deploy."""

    duration_s: float
    added_mb: float
    pause_s: float


class SavedFile(NamedTuple):
    """The identity of a snapshot's file. An inode's number alone can be reused."""

    inode: str
    modified_at: str
    size_bytes: int


class Shop:
    """PostgreSQL and an idle application with uploads, on plain volumes of one host."""

    def __init__(self, lab: Cluster, stack: str, port: int, *, has_snapshots: bool = True) -> None:
        self.ledger = Ledger(lab, port)
        self._lab = lab
        self._stack = stack
        self._home = lab.agents[2]
        self._volume_options = {} if has_snapshots else {"x-swarmlet": {"snapshot": False}}
        self._versions = count(1)
        self.deploy()
        self.ledger.create()

    def deploy(self, *arguments: str) -> float:
        """Deploy the application's next version, and return the seconds that the command took."""
        placement = {"placement": {"constraints": [f"node.hostname=={self._home.name}"]}}
        app = {
            "image": image.NAME,
            "pull_policy": "never",
            "command": ["counter"],
            "environment": {"VERSION": str(next(self._versions))},
            "volumes": ["uploads:/uploads"],
            "deploy": placement,
        }
        services = {"app": app, "db": self.ledger.service(f"db:{DATA}", deploy=placement)}
        volumes = {"db": self._volume_options, "uploads": self._volume_options}
        file = self._lab.workspace.path / f"{self._stack}.yaml"
        file.write_text(json.dumps({"services": services, "volumes": volumes}))

        began = time.monotonic()
        self._lab.agents[0].cli("deploy", self._stack, "--file", str(file), *arguments, timeout_s=COPY_TIMEOUT_S)
        return time.monotonic() - began

    def add_uploads(self, size_mb: int) -> None:
        root = self._find_data("uploads")
        content = random.randbytes(UPLOAD_BYTES)
        for number in range(size_mb * 10**6 // UPLOAD_BYTES):
            directory = root / str(number // UPLOADS_PER_DIRECTORY)
            directory.mkdir(exist_ok=True)
            (directory / f"{number}.jpg").write_bytes(number.to_bytes(8) + content)

    def flush(self) -> None:
        """Write the set-up's data to the disk, so that no deploy pays for it."""
        self.ledger.query("CHECKPOINT")
        run("sync", "--file-system", str(volumes_directory(self._home)), timeout_s=COPY_TIMEOUT_S)

    def measure_deploy(self, *arguments: str) -> Cost:
        """Deploy the next version. The ledger's clients must be writing."""
        earlier_files = self._list_saved_files()
        began_at = self.ledger.wait_for_commit()
        duration_s = self.deploy(*arguments)
        self.ledger.wait_for_commit()
        pause_s = self.ledger.longest_outage_s(began_at)
        # The change of the disk's free space would be too low if the deploy has also dropped an old snapshot.
        new_files = self._list_saved_files() - earlier_files
        return Cost(duration_s, sum(file.size_bytes for file in new_files) / 1e6, pause_s)

    def _list_saved_files(self) -> set[SavedFile]:
        """Return the files beside the live data of the stack's volumes. All hard links to a file are one entry."""
        files = set()
        for name in ("db", "uploads"):
            data = self._find_data(name)
            # `data` is a symbolic link to the live tree, which lies beside the snapshots.
            search = ("find", str(data.parent.resolve()), "-path", str(data.resolve()), "-prune", "-o", "-type", "f")
            # An old snapshot may be deleted during the search.
            listing = run(*search, "-printf", r"%i %T@ %s\n", check=False, timeout_s=COPY_TIMEOUT_S)
            for line in listing.splitlines():
                inode, modified_at, size_bytes = line.split()
                files.add(SavedFile(inode, modified_at, int(size_bytes)))
        return files

    def _find_data(self, name: str) -> Path:
        volume = Volume(self._lab, f"{self._stack}_{name}").inspect()
        return volumes_directory(self._home) / str(volume["id"]) / "data"


def measure_large_stack(lab: Cluster, upload_mb: int, database_mb: int, rounds: int) -> list[Row]:
    shop = Shop(lab, "large", 6001)
    shop.add_uploads(upload_mb)
    shop.ledger.query(CREATE_ORDERS.format(row_count=database_mb * ROWS_PER_MB))
    shop.flush()
    costs, added_s = [], []
    with shop.ledger.writing():
        # On a slow disk, the first copy would otherwise be held as a risk.
        first = shop.measure_deploy("--snapshot")
        for _ in range(rounds):
            baseline_s = shop.deploy("--no-snapshot")
            costs.append(shop.measure_deploy())
            added_s.append(costs[-1].duration_s - baseline_s)
    shop.ledger.verify()
    assert all(cost.added_mb > 0 for cost in costs), "a deploy has taken no snapshot"

    what = f"{upload_mb} MB of uploads and a {database_mb} MB database"
    return [
        row(f"{what}, first snapshot, added time", [first.duration_s - baseline_s], "s"),
        row(f"{what}, first snapshot, added space", [first.added_mb], "MB"),
        row(f"{what}, first snapshot, pause", [first.pause_s], "s"),
        row(f"{what}, later snapshots, added time", added_s, "s", at_most=ADDED_TIME_BAR_S),
        row(
            f"{what}, later snapshots, added space", [cost.added_mb for cost in costs], "MB", at_most=ADDED_SPACE_BAR_MB
        ),
        slowest_row(f"{what}, later snapshots, pause", [cost.pause_s for cost in costs], PAUSE_BAR_S),
    ]


def measure_small_stack(lab: Cluster, rounds: int) -> Row:
    protected, unprotected = Shop(lab, "small", 6002), Shop(lab, "unprotected", 6003, has_snapshots=False)
    for shop in (protected, unprotected):
        shop.add_uploads(SMALL_UPLOADS_MB)
        shop.flush()
    added_s = [protected.deploy() - unprotected.deploy() for _ in range(rounds)]
    lab.remove_stacks()
    return row("50 MB of data, added time", added_s, "s", at_most=SMALL_ADDED_TIME_BAR_S)


def main() -> int:
    given = options("undo", __doc__, rounds=3, upload_megabytes=5000, database_megabytes=500)
    with volume_cluster(public_images.store()) as lab:
        lab.start()
        # The small stack comes first, while the disk is still quiet.
        small_row = measure_small_stack(lab, given.rounds)
        rows = measure_large_stack(lab, given.upload_megabytes, given.database_megabytes, given.rounds)
    return finish("undo", [*rows, small_row])


if __name__ == "__main__":
    sys.exit(main())
