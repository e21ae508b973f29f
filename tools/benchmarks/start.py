"""Measure the start-up time of commands and of an agent, and an idle host's memory: `scripts/bench start`.

Whole processes are timed from outside, in alternation. The agent starts with the state of a single-node cluster, as
after an upgrade or reboot. Its very first start is reported without a target.
The memory is that of a single Podman host, so that no other agent shares its pages. The baseline is a Docker Swarm
manager, which runs on that host afterwards.
"""

import argparse
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

from benchmarks.docker_swarm import Daemon
from benchmarks.report import Row, finish, row
from lab.cluster import SWARMLET, Agent, Cluster, cluster, eventually
from lab.hosts import NamespaceHost
from lab.workspace import data_plane_pids

COMMAND_S_MAX = 0.3
IDLE_MIB_MAX, REST_S = 150, 15.0
AGENT_S_MAX = 0.7
ADDRESS = "127.0.0.42"
"""An address that no lab cluster uses."""


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/bench start", description=__doc__)
    parser.add_argument("--rounds", type=int, default=10)
    rounds = parser.parse_args().rounds
    version: list[float] = []
    status: list[float] = []
    started: list[float] = []
    with cluster(1, "process") as lab:
        (agent,) = lab.agents
        agent.host.address = ADDRESS
        agent.before_start(())
        first = _start_s(lab, agent)
        lab.wait_formed()
        for _ in range(rounds):
            version.append(
                _took_s(lambda: subprocess.run([str(SWARMLET), "--version"], check=True, capture_output=True))
            )
            status.append(_took_s(lambda: agent.cli("status")))
            agent.stop()
            started.append(_start_s(lab, agent))
    return finish(
        "start",
        [
            row("swarmlet --version", version, "s", at_most=COMMAND_S_MAX),
            row("swarmlet status", status, "s", at_most=COMMAND_S_MAX),
            row("agent, from start to first API response", started, "s", at_most=AGENT_S_MAX),
            row("the same at its first start", [first], "s"),
            *_measure_idle_host(),
        ],
    )


def _measure_idle_host() -> list[Row]:
    """Measure the memory of the agent, the data plane, the Podman service and their children, and then Docker's."""
    with cluster(1, "podman") as lab:
        lab.start()
        (agent,) = lab.agents
        time.sleep(REST_S)
        assert agent.process is not None and isinstance(agent.host, NamespaceHost)
        total_mib = _sum_pss_mib(agent.process.pid, agent.host.service_pid, *data_plane_pids(agent.data_directory))
        data_plane_mib = _sum_pss_mib(*data_plane_pids(agent.data_directory))
        podman_mib = _sum_pss_mib(agent.host.service_pid)
        swarm_mib = [_measure_idle_swarm_mib(agent.host)] if shutil.which("dockerd") else []
    name = "idle host, all swarmlet processes (PSS)"
    return [
        row(name, [total_mib], "MiB", peer="Docker Swarm", peer_samples=swarm_mib, at_most=IDLE_MIB_MAX),
        row("of that, the agent", [total_mib - data_plane_mib - podman_mib], "MiB"),
        row("of that, the data plane", [data_plane_mib], "MiB"),
        row("of that, the Podman service", [podman_mib], "MiB"),
    ]


def _measure_idle_swarm_mib(host: NamespaceHost) -> float:
    """Return the memory of dockerd and its containerd, as the only manager of a swarm."""
    daemon = Daemon(host)
    try:
        daemon.start()
        daemon.docker("swarm", "init", "--advertise-addr", host.address)
        time.sleep(REST_S)
        assert daemon.process is not None
        return _sum_pss_mib(daemon.process.pid)
    finally:
        daemon.stop()


def _sum_pss_mib(*roots: int) -> float:
    """Return the memory of some processes and their descendants."""
    pids: set[int] = set()
    for root in roots:
        pids.update(_list_process_tree(root))
    return sum(map(read_pss_mib, pids))


def _list_process_tree(pid: int) -> list[int]:
    children = " ".join(file.read_text() for file in Path(f"/proc/{pid}/task").glob("*/children"))
    return [pid, *(descendant for child in children.split() for descendant in _list_process_tree(int(child)))]


def read_pss_mib(pid: int) -> float:
    return int(re.findall(r"Pss: +(\d+)", Path(f"/proc/{pid}/smaps_rollup").read_text())[0]) / 1024


def _start_s(lab: Cluster, agent: Agent) -> float:
    def start() -> None:
        agent.start(lab.addresses)
        eventually("the API responds", lambda: agent.get("/v1/status?consistency=local"))

    return _took_s(start)


def _took_s(work: Callable[[], object]) -> float:
    began = time.monotonic()
    work()
    return time.monotonic() - began


if __name__ == "__main__":
    sys.exit(main())
