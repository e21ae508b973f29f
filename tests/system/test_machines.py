"""Whole-host faults on a follower and on the leader: a wrong clock, a full disk and a cloned host."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab import disk
from lab.cluster import Agent, Cluster, cluster, eventually, fetch_body
from lab.register import grow_log
from soaking import machines
from soaking.faults import CLOCK_STEPS_S
from tests.system.one_service import APP, PORT, deploy, restore

pytestmark = [
    pytest.mark.full,
    pytest.mark.skipif(
        shutil.which("cc") is None, reason="a host's own clock is built by: scripts/setup gcc libc6-dev"
    ),
]
CHECKED = """
services:
  web:
    image: swarmlet-demo:latest
    pull_policy: never
    command: {command}
    stop_grace_period: 1s
    healthcheck: {{test: [CMD, wget, -qO-, "http://127.0.0.1:8080/"], interval: 1s, start_period: 60s}}
    deploy: {{update_config: {{order: start-first}}}}
"""


@pytest.fixture(scope="module")
def hosts() -> Iterator[Cluster]:
    with cluster(3, "podman") as lab:
        for agent in lab.agents:
            machines.prepare(agent)
        lab.start()
        yield lab


@pytest.fixture
def running(hosts: Cluster, tmp_path: Path) -> Iterator[set[str]]:
    """The IDs of a service's tasks, one per host."""
    deploy(hosts.agents[0], tmp_path, command=["web"], ports=[f"{PORT}:8080"], deploy={"replicas": 3})
    yield {task["id"] for task in hosts.tasks(APP)}
    restore(hosts)


def in_role(hosts: Cluster, role: str) -> tuple[Agent, Agent]:
    """Return an agent with this Raft role, and another agent."""
    leader = hosts.leader()
    follower = next(agent for agent in hosts.agents if agent is not leader)
    return (leader, follower) if role == "leader" else (follower, leader)


def scale_and_check(hosts: Cluster, agent: Agent, running: set[str]) -> None:
    """Scale up by one task, and check that running tasks are untouched and every host responds."""
    more = len(hosts.tasks(APP, agent)) + 1
    eventually("a change is taken", lambda: agent.request("PATCH", f"/v1/services/{APP}", {"replicas": more}), 30)
    eventually("all serve", lambda: [task["ready"] for task in hosts.tasks(APP, agent)] == [True] * more, 60)
    assert {(task, 0) for task in running} <= {(task["id"], task["restarts"]) for task in hosts.tasks(APP, agent)}
    assert all(fetch_body(address, PORT) for address in hosts.addresses)


@pytest.mark.parametrize("role", ["follower", "leader"])
def test_clock_jumps_of_an_hour_and_two_years_do_not_affect_tasks(hosts: Cluster, running: set[str], role: str) -> None:
    wrong, other = in_role(hosts, role)
    try:
        for ahead_s in CLOCK_STEPS_S:
            machines.set_clock(wrong, ahead_s)
            scale_and_check(hosts, other, running)
    finally:
        machines.set_clock(wrong, 0)

    scale_and_check(hosts, wrong, running)


@pytest.mark.usefixtures("running")
def test_rollout_continues_when_most_clocks_jump_ahead(hosts: Cluster, tmp_path: Path) -> None:
    leader, follower = in_role(hosts, "leader")
    file = tmp_path / "slow.yaml"
    file.write_text(CHECKED.format(command="[web]"))
    leader.cli("deploy", "slow", "-f", str(file))
    file.write_text(CHECKED.format(command="[sh, -c, 'sleep 8; exec web']"))
    leader.cli("deploy", "--detach", "slow", "-f", str(file))
    eventually("a new task is made", lambda: len(hosts.tasks("slow.web")) == 2)
    try:
        for agent in (follower, leader):
            machines.set_clock(agent, max(CLOCK_STEPS_S))

        assert "healthy" in leader.cli("deploy", "slow", "-f", str(file)).stdout
    finally:
        for agent in (follower, leader):
            machines.set_clock(agent, 0)
        leader.cli("rm", "slow", "--yes", "--force")


def test_cluster_survives_a_full_disk_on_a_follower_and_on_the_leader(hosts: Cluster, running: set[str]) -> None:
    for role in ("follower", "leader"):
        full, other = in_role(hosts, role)

        def is_reported(full: Agent = full, other: Agent = other) -> bool:
            return "the disk is full" in str(other.get(f"/v1/nodes/{full.name}")["problems"])

        def is_noticed(other: Agent = other) -> bool:
            """Write to the log first, because it has some preallocated space left."""
            grow_log(other)
            return is_reported()

        disk.fill(full)
        try:
            eventually(f"it is told of the {role}", is_noticed, 60)
            scale_and_check(hosts, other, running)
        finally:
            disk.free(full)

        eventually("nothing is said any more", lambda: not is_reported(), 60)
        hosts.wait_formed(30)
        scale_and_check(hosts, full, running)


def test_clone_of_a_running_node_exits_with_the_reason(hosts: Cluster, running: set[str], tmp_path: Path) -> None:
    original, other = hosts.agents[:2]
    copy = tmp_path / "data"
    shutil.copytree(original.data_directory, copy, ignore=shutil.ignore_patterns("*.sock"))
    other.stop()

    other.start(hosts.addresses, "--set", f"data_dir={copy}", "--set", f"name={original.name}")

    assert other.process is not None and other.process.wait(timeout=30) == 1
    assert f"{copy} is a copy of its data directory" in other.log_file.read_text()
    other.start(hosts.addresses)
    hosts.wait_formed(30)
    scale_and_check(hosts, original, running)
