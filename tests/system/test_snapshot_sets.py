"""Under writers that store a file on one host and then its row on another, no snapshot has a row without its file."""

import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from lab.cluster import Agent, Cluster, eventually
from lab.volumes import read_marker, volume_cluster, volumes_directory
from tests.system.databases import IDLE, WITHIN_S, Stack, a_stack, only_on

pytestmark = pytest.mark.full
# Each writer stores numbered files, and sends each number to its peer, which appends it to its rows.
WRITER = """
nc -ll -p 7000 -e sh -c 'cat >> /data/rows' &
while :; do
  while :; do
    n=$$((n + 1)); : > /data/file-$$n; echo $$n || exit; busybox usleep 2000
  done | nc $$PEER 7000
  n=$$(ls /data | busybox grep -c file-); sleep 0.2
done
"""
DEPLOYS = 3
POINTS = 5


@pytest.fixture(scope="module")
def hosts() -> Iterator[Cluster]:
    with volume_cluster(None) as lab:
        lab.start(timeout_s=WITHIN_S)
        yield lab


@pytest.fixture
def shop(hosts: Cluster, tmp_path: Path) -> Iterator[Stack]:
    yield from a_stack(hosts, tmp_path)


def read_snapshots(shop: Stack, agent: Agent, volume: str) -> dict[str, tuple[int, int]]:
    """Return the numbers of the last file and the last row in each of a volume's snapshots."""
    volume_id = shop.volume(volume).inspect()["id"]
    contents = {}
    for tree in read_marker(agent, volume_id)["trees"]:
        if tree["kind"] == "snapshot" and tree["is_complete"]:
            pool = volumes_directory(agent) / ("btrfs.pool" if tree["is_btrfs"] else "")
            script = f"cd {pool / volume_id / tree['directory']}/data; ls | grep -c file-; tail -n 1 rows"
            done = subprocess.run([*agent.host.enter_mounts(), "sh", "-c", script], check=False, capture_output=True)
            last_file, last_row, *_ = *map(int, done.stdout.split()), 0, 0
            contents[tree["name"]] = last_file, last_row
    return contents


@pytest.mark.parametrize("is_btrfs", [True, False], ids=["btrfs", "plain"])
def test_no_snapshot_or_point_has_a_row_without_its_file(shop: Stack, is_btrfs: bool) -> None:
    _, left_host, right_host = shop.cluster.agents
    declared = {"x-swarmlet": {"btrfs": True, "snapshot_interval": "2s"}} if is_btrfs else {}

    def build_writer(name: str, peer: str, agent: Agent) -> dict[str, Any]:
        keys = {"command": ["sh", "-c", WRITER], "environment": {"PEER": peer}, "volumes": [f"{name}:/data"]}
        return IDLE | keys | {"deploy": only_on(agent)}

    def deploy(version: int) -> None:
        # Only `release` changes, so the writers run through every snapshot.
        services = {
            "left": build_writer("left", "right", left_host),
            "right": build_writer("right", "left", right_host),
            "release": IDLE | {"environment": {"VERSION": str(version)}},
        }
        shop.deploy(services, left=declared, right=declared)

    def read_sets(prefix: str) -> list[tuple[tuple[int, int], tuple[int, int]]]:
        left, right = read_snapshots(shop, left_host, "left"), read_snapshots(shop, right_host, "right")
        return [(left[name], right[name]) for name in sorted(left.keys() & right.keys()) if name.startswith(prefix)]

    deploy(0)
    for service in ("left", "right"):
        shop.shell(service, "test -s /data/rows")
    for version in range(1, DEPLOYS + 1):
        deploy(version)
    if is_btrfs:
        eventually("there are points", lambda: len(read_sets("point-")) >= POINTS, WITHIN_S, 2)

    deploy_sets = read_sets("before-deployment-")
    assert len(set(deploy_sets)) == DEPLOYS, "each deploy has a snapshot, and the writers have gone on in between"
    assert all(left_row and right_row for (_, left_row), (_, right_row) in deploy_sets)
    torn_sets = {}
    for prefix in ("before-deployment-", "point-"):
        for (left_file, left_row), (right_file, right_row) in read_sets(prefix):
            if left_row > right_file or right_row > left_file:
                torn_sets[prefix, left_file, left_row] = right_file, right_row
    assert not torn_sets
