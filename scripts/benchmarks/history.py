"""Measure what the metrics history costs a node with 100 tasks: `scripts/bench history`.

This is the worst case: each task is a service of its own, with a volume and a busy ingress route. The database is
filled with seven days of random values. Then this process does the agent's work for each sample, on real containers,
and reports its own CPU time, which hardly depends on the machine's load.
"""

import argparse
import json
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from random import Random

from benchmarks.report import finish, row
from lab.cluster import cluster
from lab.hosts import NamespaceHost
from lab.workspace import run
from swarmlet.model.ids import TaskId
from swarmlet.monitoring.history.database import HISTORY_FILE, HistoryDatabase
from swarmlet.monitoring.history.host import read_host
from swarmlet.monitoring.history.points import BUCKETS, HOST, METRICS, RANGE_S_MAX, SAMPLE_S, Point, select_steps
from swarmlet.monitoring.history.rates import IngressReading, Reading, attribute_usage, compute_sample
from swarmlet.network.ingress.route_metrics import RouteMetrics
from swarmlet.node.runtime.cgroups import CgroupReader

SERVICES = [f"production.service-{number}" for number in range(100)]
CPU_PERCENT_MAX, SIZE_MB_MAX = 1.0, 20.0
ROUNDS = 40
SAMPLE_MAXIMA = (2e6, 4e9, 1e11, 1e7, 1e7, 1e7, 1e7, 3e6, 3e4)
"""The upper bound of each metric's random values, in stored units."""


def main() -> int:
    argparse.ArgumentParser(prog="scripts/bench history", description=__doc__).parse_args()
    with tempfile.TemporaryDirectory() as directory:
        file = Path(directory) / HISTORY_FILE
        database, now = HistoryDatabase(file), int(time.time()) // 3_600 * 3_600
        fill_week(database, now)
        rows = [row("file after seven days", [file.stat().st_size / 1e6], "MB", at_most=SIZE_MB_MAX)]
        for name, subject in (("a service", SERVICES[0]), ("a stack of 100 services", "production")):
            began = time.process_time()
            database.read(subject, select_steps(RANGE_S_MAX, now))
            rows.append(row(f"CPU time to read seven days of {name}", [(time.process_time() - began) * 1000], "ms"))
        with cluster(1, "podman") as made:
            made.start()
            idle = {"image": "swarmlet-demo:latest", "command": ["sleep", "3600"], "stop_signal": "SIGKILL"}
            made.deploy("idle", json.dumps({"services": {"idle": idle | {"deploy": {"replicas": len(SERVICES)}}}}))
            made.wait_converged("idle", 400)
            (host,) = made.hosts
            assert isinstance(host, NamespaceHost)
            pids = {entry["Id"]: entry["Pid"] for entry in json.loads(run(*host.podman(), "ps", "--format", "json"))}
            percents = [cpu_s / SAMPLE_S * 100 for cpu_s in time_samples(database, pids, now)]
    return finish(
        "history", [row("share of a core to sample and store", percents, "%", at_most=CPU_PERCENT_MAX), *rows]
    )


def fill_week(database: HistoryDatabase, now: int) -> None:
    """Write seven days. To save time, samples before the last hour are written in sums of five minutes."""
    random, at = Random(1), now - RANGE_S_MAX

    def generate_point(samples: int) -> Point:
        sums = [int(random.random() * maximum * samples) for maximum in SAMPLE_MAXIMA]
        latency = [random.randrange(2_000 * samples) >> bucket for bucket in range(BUCKETS)]
        return Point(sums, [2**samples - 1] * METRICS, latency)

    while at < now:
        samples = 20 if at < now - 3_600 else 1
        database.append(at, {subject: generate_point(samples) for subject in (HOST, *SERVICES)})
        at += samples * SAMPLE_S


def time_samples(database: HistoryDatabase, pids: dict[TaskId, int], now: int) -> Iterator[float]:
    """Yield the CPU seconds that each sample of the containers takes, from reading cgroups to the commit."""
    cgroups, before, services = CgroupReader(), Reading(), dict(zip(pids, SERVICES, strict=True))
    for number in range(ROUNDS):
        routes = tuple(RouteMetrics(name, "/", name, (number,) * 5, (number,) * BUCKETS, 1) for name in SERVICES)
        began = time.process_time()
        used = {id_: usage for id_, pid in pids.items() if (usage := cgroups.read_usage(pid, id_, with_io=True))}
        values = attribute_usage(used, services) | read_host(Path("/"))
        after = Reading(time.monotonic(), values, IngressReading(time.monotonic(), 1, routes, frozenset(SERVICES)))
        database.append(now + number * SAMPLE_S, compute_sample(before, after))
        yield time.process_time() - began
        assert sum(bool(usage.io and usage.io.network) for usage in used.values()) == len(SERVICES)
        before = after


if __name__ == "__main__":
    sys.exit(main())
