"""Jobs on three hosts with real containers: completions, retries, deadline, schedule, a lost host, logs, cancelling."""

import json
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from lab.cluster import Agent, Cluster, eventually
from lab.hosts import NamespaceHost
from lab.workspace import run

pytestmark = [pytest.mark.full, pytest.mark.can_lose_power]

HEAD = """services:
  work:
    image: swarmlet-demo:latest
    pull_policy: never
    stop_grace_period: 1s
    init: false
"""


def start_missing(cluster: Cluster) -> None:
    for agent in cluster.agents:
        if agent not in cluster.alive():
            agent.start(cluster.addresses)
    cluster.wait_formed(30)


@pytest.fixture(autouse=True)
def restored(three_hosts: Cluster) -> Iterator[None]:
    start_missing(three_hosts)
    yield
    start_missing(three_hosts)  # a stopped agent cannot report that a removed task has exited
    for stack in three_hosts.alive()[0].get("/v1/stacks")["items"]:
        three_hosts.alive()[0].cli("rm", stack["name"], "--yes")


def deploy(
    agent: Agent,
    folder: Path,
    script: str,
    job: dict[str, Any],
    *,
    replicas: int = 1,
    restart: str = "on-failure",
    check: bool = True,
    detach: bool = False,
) -> Any:
    """A stack `batch` with a job `work` that runs a shell script."""
    compose = folder / "compose.yaml"
    command = json.dumps(["sh", "-c", script.replace("$", "$$")])
    keys = f"    command: {command}\n    restart: '{restart}'\n    deploy: {{replicas: {replicas}}}\n"
    compose.write_text(f"{HEAD}{keys}    x-swarmlet: {{job: {json.dumps(job)}}}\n")
    return agent.cli("deploy", *(["--detach"] if detach else []), "batch", "-f", str(compose), check=check)


def the_job(agent: Agent) -> dict[str, Any]:
    view: dict[str, Any] = agent.get("/v1/jobs/batch.work?consistency=linearizable")
    return view


def tasks_of(agent: Agent, run_id: str) -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = agent.get(f"/v1/runs/{run_id}")["tasks"]
    return found


def containers(cluster: Cluster) -> list[str]:
    """Return the job's running containers."""
    found: list[str] = []
    for agent in cluster.alive():
        assert isinstance(agent.host, NamespaceHost)
        found += run(*agent.host.podman(), "ps", "-q", "--filter", "label=io.swarmlet.service=batch.work").split()
    return found


@pytest.mark.cluster
def test_completions_are_reached_in_parallel_and_their_logs_outlive_them(three_hosts: Cluster, tmp_path: Path) -> None:
    agent, other, _ = three_hosts.agents

    done = deploy(agent, tmp_path, "echo did $SWARMLET_SLOT; sleep 2", {"parallelism": 3}, replicas=6)

    assert "healthy after" in done.stdout
    (finished,) = the_job(other)["runs"]
    assert (finished["state"], finished["succeeded"], finished["failed"]) == ("succeeded", 6, 0)
    assert finished["ended_at"] - finished["started_at"] >= 4, "two waves of three"
    assert {task["node"] for task in tasks_of(other, finished["id"])} == {agent.name for agent in three_hosts.agents}
    assert containers(three_hosts) == []
    lines = other.cli("job", "logs", "batch.work").stdout.splitlines()
    assert sorted(line.partition("  ")[2] for line in lines) == [f"did {slot}" for slot in range(1, 7)]
    assert finished["id"] in other.cli("job", "ls").stdout
    again = other.cli("job", "run", "--wait", "batch.work")
    assert "run 2" in again.stdout and "has succeeded" in again.stdout


@pytest.mark.cluster
def test_failed_completion_is_retried_until_the_run_fails(three_hosts: Cluster, tmp_path: Path) -> None:
    agent = three_hosts.agents[0]
    for failing_s in (6, 20, 60):  # on a busy machine, the first attempt may start too late to fail
        late = int(time.time()) + failing_s
        deploy(agent, tmp_path, f"[ $(date +%s) -ge {late} ]", {"backoff": "1s"}, restart="on-failure:7")
        runs = the_job(agent)["runs"]
        if any(finished["failed"] for finished in runs):
            break
    assert {finished["state"] for finished in runs} == {"succeeded"}
    assert any(finished["failed"] for finished in runs)

    failing = deploy(agent, tmp_path, "echo no >&2; exit 3", {"backoff": "100ms"}, restart="on-failure:1", check=False)
    assert failing.returncode == 1
    assert "completion 1 failed 2 times, most recently: exit status 3 on " in failing.stderr
    by_hand = agent.cli("job", "run", "--wait", "batch.work", check=False)
    assert by_hand.returncode == 1 and "exit status 3" in by_hand.stderr
    assert [line.partition("  ")[2] for line in agent.cli("job", "logs", "batch.work").stdout.splitlines()] == [
        "no"
    ] * 2


def test_a_run_is_stopped_at_its_deadline(three_hosts: Cluster, tmp_path: Path) -> None:
    failing = deploy(three_hosts.agents[0], tmp_path, "sleep 600", {"deadline": "3s"}, replicas=3, check=False)

    assert failing.returncode == 1 and "deadline: not finished after 3 s" in failing.stderr
    eventually("its tasks are stopped", lambda: containers(three_hosts) == [])


def test_cancelled_run_stops_all_its_containers(three_hosts: Cluster, tmp_path: Path) -> None:
    agent, other, _ = three_hosts.agents
    deploy(agent, tmp_path, "sleep 600", {}, replicas=2, detach=True)
    eventually("both run", lambda: len(containers(three_hosts)) == 2)
    busy = agent.cli("job", "run", "batch.work", check=False)
    assert busy.returncode == 1 and "its concurrency policy forbids another run" in busy.stderr

    other.cli("job", "cancel", "batch.work", "--yes")

    eventually("its tasks are stopped", lambda: containers(three_hosts) == [])
    (finished,) = the_job(agent)["runs"]
    assert (finished["state"], finished["reason"]) == ("cancelled", "cancelled on request")


def test_each_scheduled_time_runs_once_across_a_leader_change(three_hosts: Cluster, tmp_path: Path) -> None:
    leader = three_hosts.leader()
    other = next(agent for agent in three_hosts.agents if agent is not leader)
    done = deploy(leader, tmp_path, "echo tick", {"schedule": "*/5 * * * * *"})
    assert "healthy after" in done.stdout, "it is as declared although it has not run yet"

    def succeeded() -> list[float]:
        return [run["scheduled_at"] for run in the_job(other)["runs"] if run["state"] == "succeeded"]

    eventually("it has run", succeeded, 20)
    leader.kill()
    eventually("it has run three times", lambda: len(succeeded()) >= 3, 40)

    moments = [run["scheduled_at"] for run in the_job(other)["runs"]]
    assert len(moments) == len(set(moments)) and all(moment % 5 == 0 for moment in moments)
    job = the_job(other)
    spanned = (max(moments) - min(moments)) / 5 + 1
    assert len(moments) + job["missed"] + job["skipped"] >= spanned, "what was not run is stated"


@pytest.mark.parametrize(
    ("policy", "states"), [("replace", {"cancelled", "running"}), ("allow", {"running"}), ("forbid", {"running"})]
)
def test_concurrency_policy_applies_to_overlapping_runs(
    three_hosts: Cluster, tmp_path: Path, policy: str, states: set[str]
) -> None:
    agent = three_hosts.agents[1]
    job = {"schedule": "*/5 * * * * *", "concurrency": policy}
    deploy(agent, tmp_path, "trap 'exit 0' TERM; while :; do sleep 0.2; done", job)

    def shown() -> bool:
        runs, found = the_job(agent)["runs"], the_job(agent)
        two = len(runs) >= 2 or policy == "forbid"
        return two and found["skipped"] >= (policy == "forbid") and {run["state"] for run in runs} == states

    eventually(f"what {policy} says", shown, 40)
    if policy == "allow":
        # A run is running as soon as its task is placed.
        eventually("two run beside each other", lambda: len(containers(three_hosts)) >= 2)
    else:
        assert len(containers(three_hosts)) <= 1


def test_a_run_ends_although_its_leaders_host_is_lost(three_hosts: Cluster, tmp_path: Path) -> None:
    leader = three_hosts.leader()
    other = next(agent for agent in three_hosts.agents if agent is not leader)
    deploy(other, tmp_path, "sleep 8; echo done", {}, replicas=3, restart="no", detach=True)
    eventually("each host has its task", lambda: len(containers(three_hosts)) == 3)

    leader.lose_host()

    eventually("the run has succeeded", lambda: the_job(other)["runs"][0]["state"] == "succeeded", 40)
    (finished,) = the_job(other)["runs"]
    assert (finished["succeeded"], finished["failed"], finished["lost"]) == (3, 0, 1)
    leader.host.power_on()
