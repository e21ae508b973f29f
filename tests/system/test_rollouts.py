"""Rollouts on three hosts: zero downtime under load, rollback, canary, blue-green and stop-first."""

import os
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from lab.cluster import Cluster, eventually, fetch_body
from tests.system.one_service import in_container

pytestmark = [pytest.mark.full, pytest.mark.shared_cluster]

WEB = "roll.web"
RATE = int(os.environ.get("SWARMLET_TEST_RATE", "200"))
"""Requests per second. The hosts and the load generator share one machine's CPUs; use 500 if it has enough."""
PARALLELISM = int(os.environ.get("SWARMLET_TEST_PARALLELISM", "3"))
SERVICE = """
services:
  web:
    image: swarmlet-demo:latest
    pull_policy: never
    command: [sh, -c, '{command}']
    environment: {{VERSION: "{version}"}}
    ports: ["8080:8080"]
    stop_grace_period: 5s
    deploy: {{replicas: {replicas}, {deploy}}}
    x-swarmlet: {{{extension}}}
"""
SERVE = "busybox mkdir -p /tmp/w; echo $$SWARMLET_TASK $$VERSION >/tmp/w/index.html; exec httpd -f -p 8080 -h /tmp/w"


@pytest.fixture(autouse=True)
def cleared(three_hosts: Cluster) -> Iterator[None]:
    yield
    three_hosts.agents[0].cli("rm", "roll", "--yes", check=False)


class Roll:
    """The stack `roll`, deployed by the command as a user would."""

    def __init__(self, cluster: Cluster, directory: Path, replicas: int, deploy: str = "", extension: str = "") -> None:
        self.cluster, self.file = cluster, directory / "compose.yaml"
        self.replicas, self.options, self.extension = replicas, deploy, extension

    def deploy(self, version: str, command: str = SERVE, *arguments: str) -> subprocess.CompletedProcess[str]:
        self.file.write_text(
            SERVICE.format(
                version=version, command=command, replicas=self.replicas, deploy=self.options, extension=self.extension
            )
        )
        return self.cluster.agents[0].cli("deploy", *arguments, "roll", "-f", str(self.file), check=False)

    def service(self) -> dict[str, Any]:
        found: dict[str, Any] = self.cluster.agents[0].get(f"/v1/services/{WEB}")
        return found

    def outcomes(self) -> list[str]:
        items = self.cluster.agents[0].get(f"/v1/services/{WEB}/history?consistency=linearizable")["items"]
        return [item["outcome"] for item in reversed(items)]

    def versions(self, requests: int = 30) -> set[str]:
        """Which versions answer, on any host."""
        addresses = [host.address for host in self.cluster.hosts]
        return {fetch_body(addresses[number % 3]).split()[1] for number in range(requests)}

    def wait_only(self, version: str) -> None:
        """Wait until only this version responds. Other nodes' proxies briefly lag behind the CLI's agent."""
        eventually(f"version {version} alone answers", lambda: self.versions() == {version}, 5)


@pytest.mark.alone
def test_thirty_replicas_are_updated_under_load_without_a_failed_request(three_hosts: Cluster, tmp_path: Path) -> None:
    pace = f"update_config: {{order: start-first, parallelism: {PARALLELISM}, failure_action: rollback}}"
    roll = Roll(three_hosts, tmp_path, replicas=30, deploy=pace)
    assert roll.deploy("1").returncode == 0

    with three_hosts.under_load(RATE) as load:
        eventually("the load has begun", lambda: roll.versions() == {"1"})
        done = roll.deploy("2")

    assert done.returncode == 0, done.stderr
    assert load["failed"] == 0, load["failures"]
    assert load["answered"] == load["sent"]
    assert load["rate"] >= 0.5 * RATE, "there was load while it rolled"
    roll.wait_only("2")
    assert roll.outcomes() == ["healthy", "healthy"]


@pytest.mark.cluster
@pytest.mark.alone
def test_a_version_that_fails_is_rolled_back_and_its_deploy_says_so(three_hosts: Cluster, tmp_path: Path) -> None:
    roll = Roll(three_hosts, tmp_path, replicas=6, extension="rollout: {failure_grace_period: 3s}")
    roll.deploy("1")
    before = {task["id"] for task in three_hosts.tasks(WEB)}

    with three_hosts.under_load(50) as load:
        done = roll.deploy("2", "echo cannot start; exit 7")
        eventually("the old version is whole again", lambda: roll.service()["state"] == "healthy", 30)

    assert done.returncode == 1
    assert "deployment 2 of roll was rolled back" in done.stderr
    assert "status 7" in done.stderr
    assert {task["id"] for task in three_hosts.tasks(WEB)} == before, "what served all along was never touched"
    assert (load["failed"], list(load["words"])) == (0, ["1"])
    assert roll.outcomes() == ["healthy", "failed", "healthy"]


@pytest.mark.cluster
def test_canary_holds_at_its_step_until_resumed_and_can_be_rolled_back(three_hosts: Cluster, tmp_path: Path) -> None:
    roll = Roll(three_hosts, tmp_path, replicas=6, extension="rollout: {canary: {steps: [30%]}}")
    agent = three_hosts.agents[1]
    roll.deploy("1")

    done = roll.deploy("2")
    assert done.returncode == 1
    assert "30 % of its tasks are updated and ready, waiting to be resumed" in done.stderr
    eventually("two are replaced", lambda: (roll.service()["updated"], roll.service()["outdated"]) == (2, 4))
    assert roll.versions(60) == {"1", "2"}

    assert "6 of 6 ready" in agent.cli("service", "resume", WEB).stdout
    roll.wait_only("2")

    output = agent.cli("rollback", WEB, "--to", "1").stdout
    assert "back to deployment 1" in output
    roll.wait_only("1")
    assert "healthy" in agent.cli("history", "roll").stdout


def test_rollout_can_be_paused_resumed_and_aborted(three_hosts: Cluster, tmp_path: Path) -> None:
    pace = "update_config: {order: start-first, parallelism: 1, delay: 2s, failure_action: rollback}"
    roll = Roll(three_hosts, tmp_path, replicas=6, deploy=pace)
    agent, other, _ = three_hosts.agents
    roll.deploy("1")
    roll.deploy("2", SERVE, "--detach")
    eventually("it has begun", lambda: 0 < roll.service()["outdated"] < 6, 30)

    agent.cli("service", "pause", WEB)
    # Six: an old task is stopped only a moment after its successor is ready.
    eventually("who was on the way is there", lambda: [t["ready"] for t in three_hosts.tasks(WEB)] == [True] * 6, 30)
    held = {task["id"] for task in three_hosts.tasks(WEB)}
    shown = other.cli("explain", WEB).stdout
    assert "paused" in shown, shown
    paused_at = time.monotonic()
    while time.monotonic() < paused_at + 5:
        assert {task["id"] for task in three_hosts.tasks(WEB)} == held, "longer than two turns: nothing moves"
        roll.versions(6)

    other.cli("service", "resume", WEB, "--detach")
    eventually("it goes on", lambda: {task["id"] for task in three_hosts.tasks(WEB)} != held, 30)
    assert "back to deployment 1, healthy" in agent.cli("rollback", WEB).stdout

    roll.wait_only("1")
    assert roll.outcomes() == ["healthy", "aborted", "healthy"]


@pytest.mark.alone
def test_blue_green_switches_all_traffic_at_once(three_hosts: Cluster, tmp_path: Path) -> None:
    roll = Roll(three_hosts, tmp_path, replicas=6, extension="rollout: {strategy: blue-green}")
    roll.deploy("1")
    rate = RATE // 2  # six containers start at once on the same CPUs, and busybox's listen backlog is nine

    with three_hosts.under_load(rate) as load:
        eventually("the load has begun", lambda: roll.versions() == {"1"})
        assert roll.deploy("2").returncode == 0

    assert load["failed"] == 0, load["failures"]
    overlap = load["words"]["1"]["last"] - load["words"]["2"]["first"]
    # Requests are numbered by their scheduled time, so a delayed one reaches the tasks of a later time.
    held_up_s = (load["late_ms_max"] + load["max_ms"]) / 1000
    assert overlap < rate * (0.5 + held_up_s), "hosts switch within half a second of each other"
    roll.wait_only("2")


@pytest.mark.alone
def test_stop_first_starts_no_new_task_before_its_old_one_is_gone(three_hosts: Cluster, tmp_path: Path) -> None:
    roll = Roll(three_hosts, tmp_path, replicas=3, deploy="update_config: {order: stop-first}")
    roll.deploy("1")

    with three_hosts.under_load(100) as load:
        assert roll.deploy("2", SERVE, "--detach").returncode == 0
        most = 0

        def done() -> bool:
            nonlocal most
            tasks = three_hosts.tasks(WEB, everything=True)
            most = max(most, sum(task["phase"] in ("starting", "running", "stopping") for task in tasks))
            return bool(roll.service()["state"] == "healthy")

        eventually("the new version runs", done, 60)

    assert most == 3
    assert load["failed"] == 0, load["failures"]
    roll.wait_only("2")


def test_unstartable_task_is_parked_while_the_old_tasks_keep_serving(three_hosts: Cluster, tmp_path: Path) -> None:
    roll = Roll(three_hosts, tmp_path, replicas=3, extension="rollout: {failure_grace_period: 1m}")
    roll.deploy("1")
    serving = {task["id"] for task in three_hosts.tasks(WEB)}

    roll.deploy("2", "exec /nobody/has/this", "--detach")

    def parked() -> list[dict[str, Any]]:
        return [task for task in three_hosts.tasks(WEB) if "parked after 6 failures in a row" in task["message"]]

    task = eventually("it is parked", parked, 30)[0]
    delay_s = int(task["message"].rpartition(", for ")[2].removesuffix(" s"))
    assert "status 127" in task["message"] and delay_s == pytest.approx(60, rel=0.2)  # with jitter
    assert serving <= {task["id"] for task in three_hosts.tasks(WEB) if task["ready"]}
    three_hosts.agents[1].cli("rollback", WEB)
    three_hosts.wait_converged("roll")
    assert roll.versions() == {"1"}


def test_a_task_that_is_not_ready_gets_no_traffic_and_is_not_restarted(three_hosts: Cluster, tmp_path: Path) -> None:
    probe = "readiness: {http: {port: 8080, path: /ready}, interval: 500ms}"
    roll = Roll(three_hosts, tmp_path, replicas=3, extension=probe)
    late = "[ $$SWARMLET_SLOT = 3 ] || echo >/tmp/w/ready; exec httpd"
    roll.deploy("1", SERVE.replace("exec httpd", late), "--detach")

    def two_serve() -> bool:
        tasks = {task["slot"]: task for task in three_hosts.tasks(WEB)}
        return [tasks[slot]["ready"] for slot in sorted(tasks)] == [True, True, False] and bool(
            tasks[3]["health"] == "healthy"
        )

    eventually("two are ready, and the third is healthy", two_serve)
    ((unready, node),) = ((task["id"], task["node"]) for task in three_hosts.tasks(WEB) if task["slot"] == 3)
    answering = {fetch_body(three_hosts.hosts[0].address).split()[0] for _ in range(12)}
    assert unready not in answering
    (its_agent,) = (agent for agent in three_hosts.agents if agent.name == node)
    in_container(its_agent, unready, "sh", "-c", "echo >/tmp/w/ready")
    three_hosts.wait_converged("roll")
    assert {task["restarts"] for task in three_hosts.tasks(WEB)} == {0}
    eventually("it gets traffic", lambda: unready == fetch_body(three_hosts.hosts[0].address).split()[0])
