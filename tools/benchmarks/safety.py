"""Measure what a snapshot and a rehearsal add to a deploy, without data and with many files: `scripts/bench safety`.

One host with the default settings serves a volume. Each deploy changes one variable.
"""

import json
import os
import sys
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count
from pathlib import Path
from threading import Event
from typing import NamedTuple

from benchmarks.report import Row, finish, ratio_row, row
from benchmarks.three_hosts import options
from lab import image
from lab.cluster import Cluster, cluster
from lab.volumes import Volume, volumes_directory
from lab.workspace import run

REHEARSAL_RATIO_BAR = 2.0
ADDED_TIME_RATIO_BAR = 1.3
DOWNTIME_RATIO_BAR = 1.6
REHEARSAL_CPU_BAR_S = 40.0
FILES_PER_DIRECTORY = 500
PORT = 8090
PROBE_PAUSE_S = 0.05
COMMAND_TIMEOUT_S = 1800.0


class Cost(NamedTuple):
    """The measurements of one deploy."""

    duration_s: float
    downtime_s: float
    cpu_s: float
    """Of the whole machine, with the CLI and the prober."""


class Site:
    """A web server with one volume."""

    def __init__(self, lab: Cluster) -> None:
        self._lab = lab
        self._agent = lab.agents[0]
        self._versions = count(1)
        self.deploy()
        self.data = volumes_directory(self._agent) / Volume(lab, "site_files").inspect()["id"] / "data"

    def deploy(self, *arguments: str) -> None:
        web = {
            "image": image.NAME,
            "pull_policy": "never",
            "init": True,
            "command": ["web"],
            "environment": {"VERSION": str(next(self._versions))},
            "ports": [f"{PORT}:8080"],
            "volumes": ["files:/www/files"],
            "x-swarmlet": {"health": {"http": {"port": 8080, "path": "/"}}},
        }
        file = self._lab.workspace.path / "site.yaml"
        file.write_text(json.dumps({"services": {"web": web}, "volumes": {"files": {}}}))
        done = self._agent.cli("deploy", "site", "--file", str(file), *arguments, timeout_s=COMMAND_TIMEOUT_S)
        if "--rehearse" in arguments and "PASSED" not in done.stdout + done.stderr:
            raise RuntimeError(f"the rehearsal has not passed: {done.stdout}{done.stderr}")

    def measure_deploy(self, *arguments: str) -> Cost:
        has_ended = Event()
        with ThreadPoolExecutor(1) as prober:
            downtime = prober.submit(self._probe, has_ended)
            began_cpu_s = _read_busy_s()
            began_at = time.monotonic()
            try:
                self.deploy(*arguments)
            finally:
                has_ended.set()
            cost = Cost(time.monotonic() - began_at, downtime.result(), _read_busy_s() - began_cpu_s)
        print(f"deploy {' '.join(arguments)}: {cost}", flush=True)
        return cost

    def add_files(self, file_count: int) -> None:
        for number in range(file_count):
            directory = self.data / str(number // FILES_PER_DIRECTORY)
            directory.mkdir(exist_ok=True)
            (directory / f"{number}.txt").write_text(f"{number}\n")
        run("sync", "--file-system", str(self.data), timeout_s=COMMAND_TIMEOUT_S)

    def time_linked_copy(self, number: int) -> float:
        """Return how long `cp -al` takes. It copies a snapshot, since a new link would change a live file's ctime."""
        snapshots = [path for path in self.data.parent.glob("*/data") if path.resolve() != self.data.resolve()]
        source = max(snapshots, key=lambda path: path.parent.stat().st_mtime)
        target = self.data.parent.parent.with_name(f"linked-{number}")
        began_at = time.monotonic()
        run("cp", "-al", str(source), str(target), timeout_s=COMMAND_TIMEOUT_S)
        return time.monotonic() - began_at

    def _probe(self, has_ended: Event) -> float:
        """Return the longest time between two responses."""
        served_at = time.monotonic()
        longest_s = 0.0
        while not has_ended.wait(PROBE_PAUSE_S):
            with suppress(OSError), urllib.request.urlopen(f"http://{self._agent.host.address}:{PORT}/", timeout=2):
                longest_s = max(longest_s, time.monotonic() - served_at)
                served_at = time.monotonic()
        return max(longest_s, time.monotonic() - served_at)


def _read_busy_s() -> float:
    user, nice, system, _idle, _iowait, interrupts, soft_interrupts, *_ = Path("/proc/stat").read_text().split()[1:]
    return sum(map(int, (user, nice, system, interrupts, soft_interrupts))) / os.sysconf("SC_CLK_TCK")


def measure_tiny_stack(site: Site, rounds: int) -> list[Row]:
    site.add_files(1)
    deploys_s = []
    rehearsals_s = []
    for _ in range(rounds):
        deploys_s.append(site.measure_deploy().duration_s)
        rehearsals_s.append(site.measure_deploy("--rehearse").duration_s)
    return [
        row("a tiny stack's rehearsal", rehearsals_s, "s", peer="its deploy", peer_samples=deploys_s),
        ratio_row("a tiny stack's rehearsal, vs. its deploy", rehearsals_s, "", deploys_s, REHEARSAL_RATIO_BAR),
    ]


def measure_many_files(site: Site, rounds: int, file_count: int) -> list[Row]:
    site.add_files(file_count)
    site.measure_deploy("--snapshot")  # the first snapshot copies every file
    defaults = []
    baselines = []
    added_s = []
    linking_s = []
    for number in range(rounds):
        defaults.append(site.measure_deploy())
        baselines.append(site.measure_deploy("--no-snapshot"))
        added_s.append(defaults[-1].duration_s - baselines[-1].duration_s)
        linking_s.append(site.time_linked_copy(number))
    rehearsal = site.measure_deploy("--rehearse")

    what = f"{file_count:,} unchanged files"
    downtimes_s = [cost.downtime_s for cost in defaults]
    baseline_downtimes_s = [cost.downtime_s for cost in baselines]
    return [
        row(f"{what}, time that the snapshot adds", added_s, "s", peer="cp -al", peer_samples=linking_s),
        ratio_row(f"{what}, added time, vs. cp -al", added_s, "", linking_s, ADDED_TIME_RATIO_BAR),
        row(f"{what}, downtime", downtimes_s, "s", peer="--no-snapshot", peer_samples=baseline_downtimes_s),
        ratio_row(f"{what}, downtime, vs. --no-snapshot", downtimes_s, "", baseline_downtimes_s, DOWNTIME_RATIO_BAR),
        row(f"{what}, a rehearsal", [rehearsal.duration_s], "s"),
        row(f"{what}, CPU time of a rehearsal", [rehearsal.cpu_s], "s", at_most=REHEARSAL_CPU_BAR_S),
    ]


def main() -> int:
    given = options("safety", __doc__, rounds=3, files=200_000)
    with cluster(1, "podman") as lab:
        lab.use_default_observation()
        lab.start()
        site = Site(lab)
        rows = measure_tiny_stack(site, given.rounds) + measure_many_files(site, given.rounds, given.files)
    return finish("safety", rows)


if __name__ == "__main__":
    sys.exit(main())
