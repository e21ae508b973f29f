"""A node's reconcile loop under local faults: container engine, firewall, disk, power and health checks."""

import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab.cluster import Agent, Cluster, eventually, fetch_body
from lab.workspace import run
from swarmlet.node.runtime.podman.engine import CALL_TIMEOUT_S
from tests.system.one_service import (
    APP,
    PORT,
    container_of,
    deploy,
    host_of,
    in_container,
    inspect_container,
    only_task,
    pinned,
    restore,
)

pytestmark = [pytest.mark.full, pytest.mark.can_lose_power]

ENGINE_STOPPED_S = 90


@pytest.fixture(autouse=True)
def restored(three_hosts: Cluster) -> Iterator[None]:
    yield
    restore(three_hosts)


def test_hung_health_check_leaks_no_processes_and_a_missing_one_is_reported(
    three_hosts: Cluster, tmp_path: Path
) -> None:
    agent = three_hosts.agents[0]
    hangs = "echo >>/tmp/checks; sleep 771 & (sleep 771 &); setsid sleep 771 & sleep 771"
    check = {"test": ["CMD", "sh", "-c", hangs], "interval": "1s", "timeout": "1s", "retries": 100}
    deploy(agent, tmp_path, detach=True, command=["sleep", "600"], healthcheck=check, deploy=pinned(agent))
    eventually("the check has failed", lambda: "timed out after 1 s" in only_task(three_hosts)["message"], 20)
    task = only_task(three_hosts)["id"]
    eventually("it was made often", lambda: len(in_container(agent, task, "cat", "/tmp/checks")) > 4, 20)

    processes = in_container(agent, task, "sh", "-c", "for each in /proc/[0-9]*; do cat $each/cmdline; echo; done")
    assert sum("771" in line for line in processes.splitlines()) <= 5, "one check's at most"
    assert len(sessions_after_some_checks(agent, container_of(agent, task))) <= 3, "the last one's, and the next one's"

    check |= {"test": ["CMD", "curl", "localhost"]}
    deploy(agent, tmp_path, detach=True, command=["sleep", "600"], healthcheck=check, deploy=pinned(agent))
    missing = "a program that it needs is missing"
    eventually("it says so", lambda: any(missing in task["message"] for task in three_hosts.tasks(APP)), 20)


def sessions_after_some_checks(agent: Agent, container: str) -> set[str]:
    """Return the new exec sessions. Earlier ones are excluded because the engine keeps this test's own for minutes."""
    before, seen = set(inspect_container(agent, container)["ExecIDs"]), set[str]()

    def sessions() -> set[str]:
        found = set(inspect_container(agent, container)["ExecIDs"]) - before
        seen.update(found)
        return found

    eventually("six more were made", lambda: sessions() and len(seen) >= 6, 60, pause_s=0.3)
    return sessions()


def test_hung_engine_is_reported_promptly_and_pending_tasks_start_afterwards(
    three_hosts: Cluster, tmp_path: Path
) -> None:
    agent, other = three_hosts.agents[0], three_hosts.agents[1]
    deploy(agent, tmp_path, command=["web"], ports=[f"{PORT}:8080"], deploy=pinned(other))
    before, until = only_task(three_hosts)["id"], time.monotonic() + ENGINE_STOPPED_S

    with host_of(other).engine_stopped():
        eventually("every peer tells it", lambda: _problem_of(other, agent).startswith("podman is not responding"), 15)
        assert any(
            line.startswith(f"{other.name}: podman is not responding") for line in agent.get("/v1/status")["problems"]
        )
        agent.cli("scale", "--detach", APP, "2")
        assert other.name in fetch_body(agent.host.address, PORT)
        eventually("the second one is assigned", lambda: len(three_hosts.tasks(APP)) == 2)

        def has_served_all_along() -> bool:
            if before not in fetch_body(agent.host.address, PORT):
                pytest.fail("another task has answered")
            return time.monotonic() > until

        eventually("every call to the engine has timed out", has_served_all_along, ENGINE_STOPPED_S + 10, pause_s=1.0)

    eventually("both serve", lambda: [task["ready"] for task in three_hosts.tasks(APP)] == [True, True], 20)
    eventually("nothing is said any more", lambda: _problem_of(other, agent) == "", 10)
    assert [task["message"] for task in three_hosts.tasks(APP)] == ["", ""]
    assert (before, 0) in [(task["id"], task["restarts"]) for task in three_hosts.tasks(APP)]


def _problem_of(agent: Agent, entry_agent: Agent) -> str:
    return "; ".join(entry_agent.get(f"/v1/nodes/{agent.name}")["problems"])


@pytest.mark.cluster
def test_engine_crash_and_restart_does_not_affect_tasks(three_hosts: Cluster, tmp_path: Path) -> None:
    agent = three_hosts.agents[1]
    deploy(agent, tmp_path, command=["web"], ports=[f"{PORT}:8080"], deploy=pinned(agent))
    before = only_task(three_hosts)

    host_of(agent).kill_engine()
    eventually("it is told", lambda: _problem_of(agent, agent).startswith("podman can't be reached"), 10)
    assert before["id"] in fetch_body(agent.host.address, PORT)
    host_of(agent).start_engine()

    agent.cli("scale", APP, "2")
    tasks = {task["id"]: task for task in three_hosts.tasks(APP, agent=agent)}
    assert len(tasks) == 2 and tasks[before["id"]]["restarts"] == 0


def test_an_engine_whose_socket_is_replaced_under_open_connections_is_found_again(
    three_hosts: Cluster, tmp_path: Path
) -> None:
    agent = three_hosts.agents[1]
    deploy(agent, tmp_path, command=["web"], ports=[f"{PORT}:8080"], deploy=pinned(agent))
    before = only_task(three_hosts)["id"]

    with host_of(agent).engine_replaced():
        agent.cli("scale", APP, "2")
        run(*host_of(agent).podman(), "kill", container_of(agent, before))

        def states() -> list[tuple[int, bool]]:
            return sorted((task["restarts"], task["ready"]) for task in three_hosts.tasks(APP))

        eventually("the end is seen and mended", lambda: states() == [(0, True), (1, True)], 30)

    agent.cli("scale", APP, "3")


def test_outbound_traffic_recovers_after_a_firewall_flush(three_hosts: Cluster, tmp_path: Path) -> None:
    agent, other = three_hosts.agents[0], three_hosts.agents[1]
    deploy(agent, tmp_path, command=["web"], ports=[f"{PORT}:8080"], deploy=pinned(agent))
    task = only_task(three_hosts)["id"]
    request = r"printf 'GET / HTTP/1.0\r\n\r\n'"
    fetch = ("sh", "-c", f"{request} | nc -w 2 {other.host.address} {PORT}")
    eventually("it reaches another host", lambda: task in in_container(agent, task, *fetch), 20)

    run(*agent.host.enter(), "nft", "flush", "ruleset")
    answer = in_container(agent, task, *fetch)
    # The agent's periodic check may already have restored the rules.
    assert answer == "" or "netavark" in run(*agent.host.enter(), "nft", "list", "ruleset").lower()

    eventually("it reaches other hosts again", lambda: task in in_container(agent, task, *fetch), 40)
    counted = 'swarmlet_events_total{component="node",name="networks_repaired"} 1.0'
    eventually("it is counted", lambda: counted in agent.get("/metrics"))


@pytest.mark.parametrize("command", ["deploy", "retry-by-id", "retry-by-name"])
def test_parked_task_runs_immediately_after_a_retry_or_redeploy(
    three_hosts: Cluster, tmp_path: Path, command: str
) -> None:
    agent, missing = three_hosts.agents[0], tmp_path / "missing.conf"
    service = {"command": ["sleep", "600"], "volumes": [f"{missing}:/etc/app.conf:ro"], "deploy": pinned(agent)}
    deploy(agent, tmp_path, detach=True, **service)
    eventually("it is parked", lambda: only_task(three_hosts)["parked"], 30)
    reported = only_task(three_hosts)
    assert "does not exist on this node: create it; parked after 6 failures" in reported["message"]
    assert reported["restarts"] == 0

    missing.touch()
    if command == "deploy":
        deploy(agent, tmp_path, **service)
    else:
        task = reported["id"] if command == "retry-by-id" else f"{reported['service']}.{reported['slot']}"
        three_hosts.agents[1].cli("restart", task)
        eventually("it runs", lambda: only_task(three_hosts)["ready"], 20)

    assert only_task(three_hosts)["id"] == reported["id"]


def test_a_container_that_was_restarted_by_hand_is_found_at_its_new_address(
    three_hosts: Cluster, tmp_path: Path
) -> None:
    agent, entry_agent = three_hosts.agents[1], three_hosts.agents[0]
    deploy(agent, tmp_path, command=["web"], restart="always", ports=[f"{PORT}:8080"], deploy=pinned(agent))
    task, podman = only_task(three_hosts), host_of(agent).podman()
    container = container_of(agent, task["id"])
    before = address_of(agent, container)

    # Podman reports a failure if the agent restarts the container before this command has cleaned up.
    run(*podman, "stop", "-t", "1", container, check=False)
    run(*podman, "run", "-d", "--name", "squatter", "--network", "podman", "swarmlet-demo:latest", "sleep", "60")

    eventually("it answers again", lambda: task["id"] in fetch_body(entry_agent.host.address, PORT), 20)
    run(*podman, "rm", "-f", "-t", "0", "squatter")
    assert address_of(agent, container_of(agent, task["id"])) != before


def address_of(agent: Agent, container: str) -> str:
    (network,) = inspect_container(agent, container)["NetworkSettings"]["Networks"].values()
    return str(network["IPAddress"])


def test_grace_period_longer_than_the_engine_call_timeout_is_honored(three_hosts: Cluster, tmp_path: Path) -> None:
    agent, notes = three_hosts.agents[2], tmp_path / "notes"
    notes.mkdir(mode=0o777)
    notes.chmod(0o777)
    slow = f"trap 'sleep {CALL_TIMEOUT_S + 5:.0f}; echo done >/notes/end; exit 0' TERM; while :; do sleep 0.1; done"
    command = ["sh", "-c", slow.replace("$", "$$")]
    service = {"command": command, "volumes": [f"{notes}:/notes"], "stop_grace_period": "2m"}
    deploy(agent, tmp_path, **service, deploy=pinned(agent))

    agent.cli("rm", "shop", "--yes")

    assert (notes / "end").read_text() == "done\n"


def test_job_interrupted_by_a_quick_reboot_runs_again(three_hosts: Cluster, tmp_path: Path) -> None:
    agent = three_hosts.agents[2]
    entry_agent = three_hosts.agents[0]
    notes = tmp_path / "notes"
    notes.mkdir(mode=0o777)
    notes.chmod(0o777)
    work = "echo begun >>/notes/$$SWARMLET_TASK; sleep 6; echo done >>/notes/$$SWARMLET_TASK"
    service = {"command": ["sh", "-c", work], "volumes": [f"{notes}:/notes"], "deploy": pinned(agent)}
    deploy(entry_agent, tmp_path, detach=True, restart="no", **service, **{"x-swarmlet": {"job": {}}})
    eventually("the job has begun", lambda: list(notes.iterdir()), 20)

    agent.kill()
    agent.host.power_off()
    agent.host.power_on()
    agent.start(three_hosts.addresses)

    eventually("it has succeeded", lambda: entry_agent.get(f"/v1/jobs/{APP}")["runs"][0]["state"] == "succeeded", 60)
    assert sorted(line for entry in notes.iterdir() for line in entry.read_text().split()) == ["begun", "begun", "done"]


def test_after_a_power_cut_a_container_starts_at_the_first_try(three_hosts: Cluster, tmp_path: Path) -> None:
    """The other agents are killed too, so that the task is not replaced in the meantime."""
    agent = three_hosts.leader()
    deploy(agent, tmp_path, command=["sleep", "600"], deploy=pinned(agent))
    logged_bytes = agent.log_file.stat().st_size

    for other_agent in three_hosts.agents:
        other_agent.kill()
    agent.host.power_off()
    agent.host.power_on()
    three_hosts.start()

    eventually("it runs again", lambda: only_task(three_hosts, agent)["phase"] == "running", 60)
    assert b"OCI runtime error" not in agent.log_file.read_bytes()[logged_bytes:]
