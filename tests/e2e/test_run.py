"""`swarmlet run` against real agents with the process runtime."""

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from typing import Any

import pytest

from lab.cluster import SWARMLET, Cluster, cluster, eventually
from swarmlet.client import ApiClient, ApiError
from swarmlet.features.stacks.endpoints import CANCEL_JOB_RUN, GET_ONE_OFF, REMOVE_ONE_OFF, START_ONE_OFF
from swarmlet.features.stacks.schema.one_off import OneOffRequest

WEB = "shop.web"
COMPOSE = """
services:
  web:
    image: swarmlet-demo:latest
    command: [web]
    environment: {GREETING: hello}
    ports: ["8080:8080"]
"""

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def shop() -> Iterator[Cluster]:
    with cluster(1, "process") as lab:
        lab.start()
        lab.deploy("shop", COMPOSE)
        lab.wait_converged("shop", 60)
        yield lab


def one_off_tasks(shop: Cluster) -> list[dict[str, Any]]:
    replicas = {task["id"] for task in shop.tasks(WEB)}
    return [task for task in shop.tasks(WEB, everything=True) if task["id"] not in replicas]


def connect_deployer(shop: Cluster, stack: str) -> ApiClient:
    agent, grant = shop.agents[0], {"name": f"{stack}-deployer", "role": "deployer", "stacks": [stack]}
    token = agent.request("POST", "/v1/access/tokens", grant)["credential"]
    return ApiClient(f"http://{agent.host.address}:8420", token)


def test_run_returns_the_commands_output_and_exit_status_and_cleans_up(shop: Cluster) -> None:
    done = shop.agents[0].cli("run", WEB, "sh", "-c", "echo $GREETING; echo oops >&2; exit 3", check=False)

    assert (done.returncode, done.stdout) == (3, "hello\n")
    assert "oops\n" in done.stderr
    eventually("its task is deleted", lambda: not one_off_tasks(shop), 60)


def test_output_is_streamed_the_task_gets_no_traffic_and_ctrl_c_stops_it(shop: Cluster) -> None:
    agent, (replica,) = shop.agents[0], shop.tasks(WEB)
    argv = [SWARMLET, "run", WEB, "sh", "-c", "echo begun; exec sleep 600"]
    environment = {**os.environ, "SWARMLET_ADDR": f"unix://{agent.socket}"}
    with subprocess.Popen(argv, env=environment, stdout=subprocess.PIPE, text=True) as running:
        try:
            assert running.stdout is not None and running.stdout.readline() == "begun\n"
            eventually("it is ready", lambda: [task for task in one_off_tasks(shop) if task["ready"]], 60)
            service = agent.get(f"/v1/services/{WEB}")
            assert (service["state"], service["ready"]) == ("healthy", 1)
            assert {item["task"] for item in agent.get("/v1/traffic")["items"]} == {replica["id"]}
            running.send_signal(signal.SIGINT)
            assert running.wait(60) == 130
        finally:
            running.kill()
    eventually("its task is deleted", lambda: not one_off_tasks(shop), 60)


def test_a_command_is_stopped_when_the_reader_of_its_output_has_ended(shop: Cluster) -> None:
    argv = [SWARMLET, "run", WEB, "sh", "-c", "while echo more; do sleep 0.2; done"]
    environment = {**os.environ, "SWARMLET_ADDR": f"unix://{shop.agents[0].socket}"}
    with subprocess.Popen(argv, env=environment, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as running:
        try:
            assert running.stdout is not None and running.stdout.readline() == b"more\n"
            running.stdout.close()
            assert running.wait(60) == 1
        finally:
            running.kill()
    eventually("its task is deleted", lambda: not one_off_tasks(shop), 60)


def test_a_command_whose_client_is_gone_can_be_found_and_cancelled(shop: Cluster) -> None:
    agent, (replica,) = shop.agents[0], shop.tasks(WEB)
    client = ApiClient(f"unix://{agent.socket}")
    client.call(START_ONE_OFF, WEB, "abandoned", body=OneOffRequest(command=("sleep", "600")))
    (task,) = eventually("it is ready", lambda: [task for task in one_off_tasks(shop) if task["ready"]], 60)

    listed_ids = [line.split()[0] for line in agent.cli("ps", "shop", "--all").stdout.splitlines() if "one-off" in line]
    refused = agent.cli("job", "cancel", replica["id"], "--yes", check=False)
    with pytest.raises(ApiError, match="lacks the permission"):
        connect_deployer(shop, "bank").call(CANCEL_JOB_RUN, task["id"])
    connect_deployer(shop, "shop").call(CANCEL_JOB_RUN, task["id"])

    assert listed_ids == [task["id"]]
    assert refused.returncode == 1
    eventually("it has stopped", lambda: all(task["phase"] != "running" for task in one_off_tasks(shop)), 60)
    assert client.call(GET_ONE_OFF, WEB, "abandoned").state == "cancelled"
    assert [task["id"] for task in shop.tasks(WEB) if task["ready"]] == [replica["id"]]
    client.call(REMOVE_ONE_OFF, WEB, "abandoned")
    eventually("its task is deleted", lambda: not one_off_tasks(shop), 60)


def test_a_command_that_outlasts_its_timeout_fails(shop: Cluster) -> None:
    done = shop.agents[0].cli("run", "--timeout", "2s", WEB, "sleep", "600", check=False)

    assert done.returncode == 1 and "deadline" in done.stderr


@pytest.mark.parametrize(("program", "status"), [("no-such-program", 127), ("/etc/passwd", 126)])
def test_a_program_that_cannot_run_gives_the_status_of_a_shell(shop: Cluster, program: str, status: int) -> None:
    done = shop.agents[0].cli("run", WEB, program, check=False)

    assert done.returncode == status and program in done.stderr


def test_run_needs_both_permissions_is_audited_and_stores_its_command_encrypted(shop: Cluster) -> None:
    agent, request = shop.agents[0], OneOffRequest(command=("echo", "hunter2"))

    def start(name: str, role: str, permissions: list[str], stack: str = "shop") -> None:
        grant = {"name": name, "role": role, "permissions": permissions, "stacks": [stack]}
        token = agent.request("POST", "/v1/access/tokens", grant)["credential"]
        ApiClient(f"http://{agent.host.address}:8420", token).call(START_ONE_OFF, WEB, name, body=request)

    for denied in (("a", "deployer", []), ("b", "viewer", ["exec"]), ("c", "deployer", ["exec"], "bank")):
        with pytest.raises(ApiError, match="lacks the permission"):
            start(*denied)
    start("ci", "deployer", ["exec"])

    (stored,) = agent.get("/v1/objects/one_off_runs")["items"]
    audit = agent.cli("auth", "audit", "-o", "json").stdout
    records = [item for item in json.loads(audit)["items"] if item["target"].endswith("/one-offs/ci")]
    assert [(record["action"], record["outcome"]) for record in records] == [("PUT", "done")]
    assert "hunter2" not in json.dumps(stored) + audit
    agent.request("DELETE", f"/v1/services/{WEB}/one-offs/ci")
