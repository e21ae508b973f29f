"""The soak's invariants. Some must always hold, and the rest once the faults have stopped for a while.

Each check returns descriptions of the problems that it finds.
"""

import json
import re
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

from lab.cluster import Agent, Cluster, fetch_body
from lab.hosts import NamespaceHost
from lab.workspace import data_plane_pids, run
from soaking.workload import STACK
from swarmlet.dataplane.launch import OUTPUT_FILE_NAME

TASK_LABEL = "io.swarmlet.task"
TCP_ESTABLISHED = "01"
PROBES_MAX = 20
"""The limit on concurrent probes on one host, which allows a few per task."""
THAW_MOMENT_S = 1.0
UPTIME_STEP_S = 0.01
RUN_EVERY_S_MAX = 25.0
GROWTH_MAX = {
    "descriptors": 40,
    "descriptors with relays": 40 + 64,  # 16 idle relays to and from each of two peers
    "connections of peers": 16 + 32,  # an agent sometimes gets the idle relays of both peers
    "threads": 12,
    "MiB": 40,
    "asyncio tasks": 100,
    "task records": 100,
    "containers": 50,
    "exec sessions": 20,
}
"""Allowed growth since the first fault-free period.

It leaves room for a host that runs all tasks, for records of finished tasks, and for Python's allocator. A leak per
probe, request or task exceeds it within minutes.
"""


def unrest(cluster: Cluster) -> list[str]:
    """Report differences from the desired state on any host."""
    found = [f"{agent.name}'s agent does not run" for agent in cluster.agents if agent not in cluster.alive()]
    if found:
        return found
    # Query every agent: after a brief outage, its peers do not know that it is still starting.
    found += [
        f"{node['name']} is {node['status']} to {agent.name}"
        for agent in cluster.agents
        for node in agent.get("/v1/nodes")["items"]
        if node["status"] != "up"
    ]
    stack = cluster.agents[0].get(f"/v1/stacks/{STACK}")
    found += [
        f"{service['name']} is {service['state']}: {service.get('problem')}"
        for service in stack["services"]
        if service["state"] not in ("healthy", "running")
    ]
    closer_looks = (_containers, _remains, _probes, _ports)
    return found or [problem for look in closer_looks for problem in look(cluster)]


def _containers(cluster: Cluster) -> Iterator[str]:
    """Check that each host runs exactly its desired containers."""
    tasks = [task for task in cluster.tasks() if task["desired"] == "run" and task["phase"] == "running"]
    # A run of the job ends by itself within a second, often between the two listings; `missed_runs` judges it.
    brief = {task["id"] for task in tasks if task["service"] == f"{STACK}.tidy"}
    for agent in cluster.agents:
        expected = {task["id"] for task in tasks if task["node"] == agent.name}
        running = _tasks_of_containers(agent)
        yield from (f"task {task} runs on {agent.name} but is not in the desired state" for task in running - expected)
        yield from (f"task {task} should run on {agent.name} and does not" for task in expected - running - brief)


def _remains(cluster: Cluster) -> Iterator[str]:
    """Check that an exited container is kept, for its log, no longer than its task."""
    for agent in cluster.agents:
        # List the containers first, so that the task of a newly created one is known by the second listing.
        there = _tasks_of_containers(agent, "--all")
        known = {task["id"] for task in cluster.tasks(agent=agent, everything=True)}
        yield from (f"task {task} is gone and its container is still on {agent.name}" for task in there - known)


def _tasks_of_containers(agent: Agent, *options: str) -> set[str]:
    """Return the tasks of the containers that `podman ps` lists with `options`."""
    assert isinstance(agent.host, NamespaceHost)
    listed = json.loads(run(*agent.host.podman(), "ps", *options, "--format", "json") or "[]")
    return {row["Labels"][TASK_LABEL] for row in listed if TASK_LABEL in (row.get("Labels") or {})}


def _probes(cluster: Cluster) -> Iterator[str]:
    """Check that probe processes do not accumulate in containers."""
    commands = [path.read_bytes() for path in Path("/proc").glob("[0-9]*/cmdline") if path.exists()]
    for agent in cluster.agents:
        mine = [
            arguments
            for arguments in commands
            if b"--exec-attach" in arguments and bytes(agent.host.directory) in arguments
        ]
        if len(mine) > PROBES_MAX:
            yield f"{len(mine)} probes are under way on {agent.name}"


def _ports(cluster: Cluster) -> Iterator[str]:
    for agent in cluster.agents:
        try:
            fetch_body(agent.host.address)
        except Exception as error:  # noqa: BLE001 - whatever keeps it from answering is what is told
            yield f"port 8080 of {agent.name} does not answer: {error!r}"


def missed_runs(cluster: Cluster) -> list[str]:
    """Check that a temporarily wrong clock has neither delayed a schedule nor consumed its future runs."""
    last, now = cluster.agents[0].get(f"/v1/jobs/{STACK}.tidy")["last"], time.time()
    is_recent = last is not None and now - RUN_EVERY_S_MAX < last["created_at"] <= now
    return [] if is_recent else [f"the last run of a job that is due every 20 s: {last}"]


def exclusive_overlaps(beats: Path, thaws: Sequence[float]) -> list[str]:
    """Return the overlapping runs of the exclusive service, from the tasks' own heartbeats.

    When its host resumes, a task may get a CPU before its guard. The heartbeats of that moment do not count.
    """
    lives = []
    for file in beats.iterdir():
        moments = [float(line) for line in file.read_text().splitlines() if line]
        while len(moments) > 1 and any(0 <= moments[-1] - thaw + UPTIME_STEP_S <= THAW_MOMENT_S for thaw in thaws):
            moments.pop()
        if moments:
            lives.append((moments[0], moments[-1], file.name))
    lives.sort()
    return [
        f"{one} ran until {ended:.1f} s, {other} from {began:.1f} s on"
        for (_, ended, one), (began, _, other) in pairwise(lives)
        if began <= ended
    ]


def data_plane_crashes(cluster: Cluster) -> list[str]:
    """Return data plane crashes, which a restart within a second would otherwise hide. Kills are not logged."""
    found = []
    for agent in cluster.agents:
        for output in (
            path for at in ("", "dataplane/") for path in agent.data_directory.glob(f"{at}{OUTPUT_FILE_NAME}*")
        ):
            with suppress(FileNotFoundError):  # the next process has just put it aside
                if printed := output.read_text(errors="replace"):
                    found.append(f"{agent.name}: {printed}")
    return found


def amounts(cluster: Cluster) -> dict[tuple[str, str], int]:
    """Return the quantities that must not grow, by owner and by unit in `GROWTH_MAX`."""
    found = {("the cluster", "task records"): len(cluster.tasks(everything=True))}
    for agent in cluster.agents:
        assert agent.process is not None
        (tasks,) = re.findall(r"^swarmlet_asyncio_tasks (\d+)", agent.get("/metrics"), re.MULTILINE)
        owners = {"agent": of_agent(agent.process.pid) | {"asyncio tasks": int(tasks)}, "engine": _of_engine(agent)}
        if len(pids := data_plane_pids(agent.data_directory)) == 1:  # else one is about to end
            owners["data plane"] = has = _of_process(pids[0])
            has["descriptors with relays"] = has.pop("descriptors")
        found |= {(f"{agent.name}'s {who}", unit): n for who, has in owners.items() for unit, n in has.items()}
    return found


def of_agent(pid: int, peer_port: int = 8421) -> dict[str, int]:
    """Measure an agent. Peer connections count separately, since the agent gets relays that its data plane refused."""
    has = _of_process(pid)
    rows = (line.split() for line in Path(f"/proc/{pid}/net/tcp").read_text().splitlines()[1:])
    of_peers = sum(  # proc_net_tcp(5); one that is not accepted yet, or closed already, has no inode
        local.endswith(f":{peer_port:04X}") and state == TCP_ESTABLISHED and inode != "0"
        for _, local, _, state, _, _, _, _, _, inode, *_ in rows
    )
    return has | {"descriptors": has["descriptors"] - of_peers, "connections of peers": of_peers}


def _of_process(pid: int) -> dict[str, int]:
    status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    return {
        "descriptors": len(list(Path(f"/proc/{pid}/fd").iterdir())),
        "threads": int(status["Threads"]),
        "MiB": int(status["VmRSS"].split()[0]) // 1024,
    }


def _of_engine(agent: Agent) -> dict[str, int]:
    """Measure an engine, including its stopped containers."""
    assert isinstance(agent.host, NamespaceHost)
    podman = agent.host.podman()
    containers = run(*podman, "ps", "--all", "--quiet").split()
    # A container removed meanwhile fails the command, which still reports the others.
    sessions = run(*podman, "container", "inspect", "--format", "{{len .ExecIDs}}", *containers, check=False)
    return {"containers": len(containers), "exec sessions": sum(map(int, sessions.split()))}
