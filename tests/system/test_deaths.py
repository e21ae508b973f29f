"""Crash records and logs of real containers on three hosts."""

import json
import os
import signal
import subprocess
from pathlib import Path

import pytest

from lab.cluster import Cluster, eventually
from lab.hosts import NamespaceHost
from lab.workspace import run
from swarmlet.features.diagnosis.schema.crashes import CrashReportsView, TaskSnapshotView
from swarmlet.model.evidence import RefusalReason, TaskSnapshot, TerminationCause

pytestmark = pytest.mark.full

PATIENCE_S = 90
PASSWORD = "correct-horse-battery"


def a_service(script: str, **others: object) -> dict[str, object]:
    command = ["sh", "-c", script.replace("$", "$$")]
    plain = {"image": "swarmlet-demo:latest", "pull_policy": "never", "restart": "no", "stop_grace_period": "1s"}
    return {**plain, "command": command, **others}


WAIT = "until [ -e /tmp/go ]; do sleep 0.2; done"
SEEN = {"test": "echo > /tmp/go", "interval": "60s"}
"""A health check that, together with `WAIT`, holds the program until its agent has seen it running."""
SERVICES = {
    "hog": a_service(
        f"{WAIT}; exec dd if=/dev/zero of=/dev/null bs=64M", mem_limit="16m", healthcheck=SEEN, tmpfs=["/tmp"]
    ),
    "db": a_service(
        "dd if=/dev/zero of=/data/all; exec httpd -f -p 127.0.0.1:81",
        tmpfs=["/data:size=1m"],
        pids_limit=20,
        init=False,
        ulimits={"nofile": 64},
    ),
    "empty": a_service("sleep 600", deploy={"replicas": 0}),
    "guarded": a_service("sleep 600", deploy={"replicas": 0}, **{"x-swarmlet": {"allow_from": ["db"]}}),
    "web": a_service(
        "until nslookup -type=a db; do sleep 1; done; nslookup -type=a dbb.swarmlet.internal;"
        "for to in empty guarded db; do timeout 3 wget -q http://$to:81 & done; wait;"
        "seq 200; printf '\\033[31mlogin with %s\\n' $DB_PASSWORD; exit 3",
        environment={"DB_PASSWORD": PASSWORD},
        depends_on=["db"],
    ),
    "sick": a_service(
        "sleep 600",
        restart="on-failure:1",
        healthcheck={
            "test": "mkdir /tmp/passed 2>/dev/null || { echo pool: 0 of 5; echo giving up; false; }",
            "interval": "1s",
            "retries": 2,
        },
    ),
    "shot": a_service("exec sleep 600"),
    "child": a_service("exec sleep 600", init=True, restart="always"),
    "absent": a_service("true", image="swarmlet-none:1"),
}


@pytest.fixture(scope="module")
def shop(three_hosts: Cluster) -> Cluster:
    three_hosts.deploy("shop", json.dumps({"services": SERVICES}))
    return three_hosts


def first_crash(cluster: Cluster, service: str) -> TaskSnapshotView:
    def found() -> list[TaskSnapshotView]:
        return CrashReportsView.model_validate(cluster.agents[0].get(f"/v1/crashes?all=1&service=shop.{service}")).items

    crash: TaskSnapshotView = eventually(f"{service} has died", found, PATIENCE_S, 0.3)[-1]
    return crash


@pytest.mark.cluster
def test_crash_record_has_the_last_lines_dns_lookups_and_refused_connections(shop: Cluster) -> None:
    crash = first_crash(shop, "web").record

    assert crash.end is not None and (crash.end.by, crash.end.exit_code) == (TerminationCause.EXIT, 3)
    assert [line.text for line in crash.lines] == [*map(str, range(102, 201)), "login with ${DB_PASSWORD}"]
    assert crash.command[:2] == ("sh", "-c") and crash.image_id
    assert [(dependency.service, dependency.ready, dependency.desired) for dependency in crash.dependencies] == [
        ("shop.db", 1, 1)
    ]
    outcomes = {lookup.name: lookup.outcome for lookup in crash.lookups if lookup.type == "A"}
    assert (outcomes["db"], outcomes["dbb.swarmlet.internal"]) == ("NOERROR", "NXDOMAIN")
    refused = {refusal.to: refusal.reason for refusal in crash.refused if refusal.port == 81}
    assert (refused["shop.empty"], refused["shop.guarded"]) == (RefusalReason.NO_TASKS, RefusalReason.NOT_ALLOWED)
    assert {"", "/"} <= {disk.path for disk in crash.disks}


def test_oom_kill_is_recorded_with_the_peak_memory_and_the_limit(shop: Cluster) -> None:
    crash = first_crash(shop, "hog").record

    assert crash.end is not None and (crash.end.signal, crash.gauges.memory_limit_bytes) == ("SIGKILL", 16 << 20)
    # a CPU-starved agent may read them only after the engine's cleanup
    if not any("final metrics" in path for path in crash.missing):
        assert crash.end.by is TerminationCause.OUT_OF_MEMORY and crash.gauges.memory_events["oom_kill"] >= 1
        assert (crash.gauges.memory_peak_bytes or 0) > 15 << 20


@pytest.mark.parametrize("service", ["shot", "child"])
def test_a_kill_from_the_host_is_recorded_as_a_signal(shop: Cluster, service: str) -> None:
    name = f"shop.{service}"
    eventually("it is ready", lambda: any(task["ready"] for task in shop.tasks(name)), PATIENCE_S)
    engines = [agent.host.podman() for agent in shop.agents if isinstance(agent.host, NamespaceHost)]
    pid = "".join(run(*engine, "ps", "--filter", f"name={name}", "--format", "{{.Pid}}") for engine in engines).strip()
    if service == "child":
        pid = Path(f"/proc/{pid}/task/{pid}/children").read_text()

    os.kill(int(pid), signal.SIGKILL)

    crash = first_crash(shop, service)
    end = crash.record.end
    assert end is not None and (end.by, end.signal) == (TerminationCause.SIGNAL, "SIGKILL")
    assert (
        "a signal from inside the container or from the host"
        in shop.agents[0].cli("task", "crashes", crash.task).stdout
    )


def test_failed_health_check_output_is_recorded_verbatim(shop: Cluster) -> None:
    crash = first_crash(shop, "sick").record

    assert crash.end is not None and crash.end.by is TerminationCause.HEALTH_CHECK and crash.was_ready
    assert "pool: 0 of 5\ngiving up" in [probe.output for probe in crash.probes]


def test_a_task_that_never_started_has_a_record(shop: Cluster) -> None:
    crash = first_crash(shop, "absent").record

    assert (
        crash.end is not None and crash.end.by is TerminationCause.NOT_STARTED and "swarmlet-none:1" in crash.end.reason
    )


def test_snapshot_of_a_running_task_has_the_same_fields(shop: Cluster) -> None:
    (task,) = eventually("db is placed", lambda: shop.tasks("shop.db"), PATIENCE_S)

    def listening() -> TaskSnapshot | None:
        now = TaskSnapshotView.model_validate(shop.agents[1].get(f"/v1/tasks/{task['id']}/snapshot")).record
        return now if now.listening_ports and not now.missing else None

    now = eventually("db listens", listening, PATIENCE_S)

    assert now.end is None and now.listening_ports == ("127.0.0.1:81",)
    assert (now.gauges.pids, now.gauges.pids_limit, now.gauges.open_files_limit) == (1, 20, 64)
    assert [disk.free_bytes for disk in now.disks if disk.path == "/data"] == [0]
    assert now.memory_history and any("No space left" in line.text for line in now.lines)


@pytest.mark.cluster
def test_the_commands_show_the_record_and_the_whole_previous_run(shop: Cluster) -> None:
    agent, task = shop.agents[2], first_crash(shop, "web").task

    shown, previous = agent.cli("task", "crashes", task).stdout, agent.cli("logs", task, "--previous").stdout

    assert "to shop.empty:81: no tasks" in shown and PASSWORD not in shown
    assert "\n1\n2\n3\n" in previous
    assert task in agent.cli("task", "crashes", "shop").stdout
    assert eventually("it is gossiped", lambda: agent.get(f"/v1/tasks/{task}")["last_crash"])["exit_code"] == 3


def test_records_survive_container_removal_and_agent_restart(shop: Cluster) -> None:
    before = first_crash(shop, "web")
    kept = next(agent for agent in shop.agents if agent.name == before.node)

    shop.agents[0].cli("rm", "shop", "--yes")
    stopped = first_crash(shop, "db").record.end
    kept.kill()
    kept.start(shop.addresses)
    shop.wait_formed(PATIENCE_S)

    assert first_crash(shop, "web") == before
    assert stopped is not None and stopped.by is TerminationCause.STOP and stopped.ignored_stop_signal
    previous = kept.cli("logs", "shop.web", "--previous")
    assert "  1\n" in previous.stdout and len(previous.stdout.splitlines()) > 100 and not previous.stderr


REPLICAS, ROLLOUTS = 4, 5
COUNTER = (
    "n=0; say() { seq $((n + 1)) $1; n=$1; }; trap 'say 210' USR1; trap 'say 450; exit' TERM; say 200;"
    "while :; do sleep 600 & wait; done"
)
"""A script whose last 250 lines are a single write, during which a 16 KiB log is rotated."""


def test_followed_log_has_each_line_once_across_rollouts_rotations_and_failover(
    three_hosts: Cluster, tmp_path: Path
) -> None:
    entry, output = three_hosts.agents[0], tmp_path / "output"

    def deploy(number: int) -> None:
        service = a_service(
            f"{COUNTER} # {number}",
            stop_grace_period="60s",
            logging={"options": {"max-size": "16k"}},
            deploy={"replicas": REPLICAS, "update_config": {"parallelism": REPLICAS, "monitor": "0s"}},
        )
        three_hosts.deploy("count", json.dumps({"services": {"er": service}}))

    def printed() -> dict[str, list[int]]:
        found: dict[str, list[int]] = {}
        for line in map(json.loads, output.read_text().split("\n")[:-1]):
            if line["stream"] == "stdout":
                found.setdefault(line["task"], []).append(int(line["text"]))
        return found

    def wait_for(line: int, tasks: int) -> None:
        what = f"{tasks} tasks have counted to {line}"
        eventually(what, lambda: sum(line in text for text in printed().values()) >= tasks, PATIENCE_S, 0.2)

    deploy(0)
    command = [str(entry.release.program), "logs", "-f", "-o", "json", "count.er"]
    peers = {**os.environ, "SWARMLET_ADDR": ",".join(f"unix://{agent.socket}" for agent in three_hosts.agents)}
    with output.open("w") as file, subprocess.Popen(command, stdout=file, env=peers) as follower:
        try:
            wait_for(200, REPLICAS)
            for number in range(1, ROLLOUTS + 1):
                deploy(number)
                wait_for(200, REPLICAS * (number + 1))
                wait_for(450, REPLICAS * number)
            ended = [task for task in three_hosts.tasks("count.er", everything=True) if task["phase"] == "stopped"]
            late = entry.cli("logs", ended[-1]["id"])
            entry.kill()
            for agent in three_hosts.agents:
                assert isinstance(agent.host, NamespaceHost)
                for container in run(*agent.host.podman(), "ps", "-q", "--filter", "name=count.er").split():
                    run(*agent.host.podman(), "kill", "--signal", "USR1", container, check=False)
            wait_for(210, REPLICAS * ROLLOUTS + 1)
            entry.start(three_hosts.addresses)
            wait_for(210, REPLICAS * (ROLLOUTS + 1))
        finally:
            follower.kill()

    assert all(lines == list(range(1, len(lines) + 1)) for lines in printed().values())
    assert "was rotated" not in output.read_text()
    assert (late.stdout.split(), late.stderr) == ([str(number) for number in range(1, 451)], "")
