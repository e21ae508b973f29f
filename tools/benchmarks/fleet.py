"""Form a large cluster of real agents, deploy to it, and kill some hosts: `scripts/bench fleet`.

The agents use the process runtime. A hundred of them need 16 GB.
"""

import argparse
import json
import shutil
import sys
import time
from collections.abc import Callable
from functools import partial

from benchmarks import serf
from benchmarks.report import Row, finish, row
from lab.cluster import Agent, Cluster, cluster, eventually

SERVICES = 10
FORMED_S_MAX = 100.0
DEADLINE_S = 300.0
STACK = "fleet"
LOOK_EVERY_S = 0.5
"""A list of a thousand tasks costs its agent 20 ms."""


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/bench fleet", description=__doc__)
    parser.add_argument("--agents", type=int, default=50)
    parser.add_argument("--tasks", type=int, default=500, help=f"a multiple of {SERVICES}; 0 only forms the cluster")
    parser.add_argument("--losses", type=int, default=5, help="host failures, one after another")
    options = parser.parse_args()
    return finish("fleet", measure(options.agents, options.tasks, options.losses))


def measure(agents: int, tasks: int, losses: int) -> list[Row]:
    size = f"{agents} agents, {tasks:,} tasks"
    with cluster(agents, "process") as fleet:
        serf_s = [serf.time_forming_s(fleet.hosts, DEADLINE_S)] if shutil.which("serf") else []
        formed_s = _took_s(lambda: _form(fleet))
        name = f"all started and formed, {agents} agents"
        rows = [row(name, [formed_s], "s", peer="Serf", peer_samples=serf_s, at_most=FORMED_S_MAX)]
        if tasks:
            rows += _measure_tasks(fleet, tasks, losses, size)
        terms = {agent.name: agent.log_file.read_text(errors="replace").count("role=leader") for agent in fleet.agents}
        stalls = [line for line in fleet.stalls() if terms[line.partition(":")[0]]]
    for line in stalls:
        print(line)
    return [
        *rows,
        row(f"leaders elected, {size}", [sum(terms.values())], ""),
        row(f"event-loop stalls of over 100 ms in any leader, {size}", [len(stalls)], "", at_most=0),
    ]


def _measure_tasks(fleet: Cluster, tasks: int, losses: int, size: str) -> list[Row]:
    deployed_s = _took_s(lambda: _deploy(fleet, tasks))
    replaced_s = []
    for _ in range(losses):
        leader = fleet.leader()
        lost = next(agent for agent in fleet.alive()[3:] if agent is not leader)
        replaced_s.append(_took_s(partial(_lose, fleet, lost, tasks)))
        eventually("the stack converges", partial(_has_converged, fleet), DEADLINE_S, LOOK_EVERY_S)
    return [
        row(f"deployed and running, {size}", [deployed_s], "s"),
        row(f"host failure, tasks rescheduled, {size}", replaced_s, "s"),
        row(f"the slowest of these, {size}", [max(replaced_s)], "s"),
    ]


def _has_converged(fleet: Cluster) -> bool:
    return bool(fleet.agents[0].get(f"/v1/stacks/{STACK}")["state"] == "healthy")


def _form(fleet: Cluster) -> None:
    for agent in fleet.agents:
        agent.start(fleet.addresses[:3])
    fleet.wait_formed(DEADLINE_S)


def _deploy(fleet: Cluster, tasks: int) -> None:
    service = {
        "image": "swarmlet-demo:latest",
        "command": ["sleep", "86400"],
        "deploy": {"replicas": tasks // SERVICES},
    }
    fleet.deploy(STACK, json.dumps({"services": {f"idle{number}": service for number in range(SERVICES)}}))
    _wait_running(fleet, tasks, DEADLINE_S)


def _lose(fleet: Cluster, lost: Agent, tasks: int) -> None:
    lost.lose_host()
    _wait_running(fleet, tasks, DEADLINE_S, without=lost.name)


def _wait_running(fleet: Cluster, tasks: int, timeout_s: float, without: str = "") -> None:
    """Wait until the expected number of tasks run, none of them on the failed node."""

    def running() -> bool:
        found = [task for task in fleet.tasks() if task["phase"] == "running" and task["node"] != without]
        return len(found) == tasks

    eventually(f"{tasks} tasks run", running, timeout_s, LOOK_EVERY_S)


def _took_s(work: Callable[[], object]) -> float:
    began = time.monotonic()
    work()
    return time.monotonic() - began


if __name__ == "__main__":
    sys.exit(main())
