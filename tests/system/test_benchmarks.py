"""A tiny run of every benchmark, so that none breaks unnoticed. The figures and targets mean nothing at this size."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from lab.cluster import ROOT

pytestmark = [pytest.mark.full, pytest.mark.root, pytest.mark.alone, pytest.mark.parts(9)]

TINY_OPTIONS = {
    "adopt": "--upload-megabytes 5 --database-megabytes 5",
    "boot": "--rounds 1 --stacks 2",
    "confirm": "--rounds 1 --seconds 1 --failovers 1",
    "deploy": "--rounds 1 --tasks-at-rest 1 --no-peer",
    "deploys": "--deploys 40",
    "diagnose": "three-replicas",
    "edit": "--rounds 1",
    "logs": "--lines 1000 --rounds 1",
    "failover": "--replicas 2 --rate 20",
    "first_deploy": "",
    "fleet": "--agents 5 --tasks 10 --losses 1",
    "images": "--rounds 1 --megabytes 5",
    "registry": "--rounds 1 --megabytes 2",
    "ingress": "--rounds 1 --seconds 1",
    "machines": "--rounds 1 --hosts 1",
    "proxy": "--rounds 1 --seconds 1",
    "safety": "--rounds 1 --files 100",
    "start": "--rounds 1",
    "sweep": "--rounds 1 --stacks 1 --files 10 --log-lines 100 --deployments 2 --backups 1",
    "syncs": "--rounds 1 --megabytes 5",
    "rehearsal": "--rounds 1 --database-megabytes 10",
    "undo": "--rounds 1 --upload-megabytes 20 --database-megabytes 10",
    "volumes": "--rounds 1 --megabytes 10 --files 1000 --btrfs-megabytes 10",
}
BENCHMARKS = sorted(path.stem for path in (ROOT / "tools/benchmarks").glob("*.py") if "__main__" in path.read_text())


@pytest.mark.parametrize("name", BENCHMARKS)
def test_benchmark_runs_to_its_end(name: str, tmp_path: Path) -> None:
    assert name in TINY_OPTIONS, "add the options of a tiny run"
    environment = os.environ | {"PYTHONPATH": f"{ROOT}/tools:{ROOT}", "SWARMLET_BENCHMARK_RESULTS": str(tmp_path)}
    command = [sys.executable, "-m", f"benchmarks.{name}", *TINY_OPTIONS[name].split()]

    result = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)

    # A missed target gives status 1, like a crash, but only after the results are written.
    assert result.returncode == 0 or (tmp_path / f"{name}.json").exists(), result.stdout + result.stderr
