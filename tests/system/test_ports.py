"""Ports on three hosts: an auto-assigned port works on every node, and ports already in use are left alone."""

import json
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from lab.cluster import Agent, Cluster, cluster, eventually, fetch_body, kill_container

pytestmark = [pytest.mark.full, pytest.mark.shared_cluster]

SERVICE = """
services:
  web:
    image: swarmlet-demo:latest
    pull_policy: never
    command: [sh, -c, 'busybox mkdir -p /tmp/w; echo here >/tmp/w/index.html; exec httpd -f -p {target} -h /tmp/w']
    {ports}
    stop_grace_period: 1s
"""


ECHO = """
services:
  echo:
    image: swarmlet-demo:latest
    pull_policy: never
    volumes: ["/usr:/usr:ro", "/lib:/lib:ro", "/lib64:/lib64:ro"]
    command:
      - /usr/bin/python3
      - -c
      - |
        import os, socket
        at = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        at.bind(("", 53))
        while True:
            said, client = at.recvfrom(65535)
            at.sendto(os.environ["SWARMLET_TASK"].encode() + b" " + said, client)
    ports: ["5353:53/udp"]
    deploy: {replicas: 2}
    stop_grace_period: 1s
"""


@pytest.fixture(autouse=True)
def cleared(three_hosts: Cluster) -> Iterator[None]:
    yield
    for stack in ("one", "other"):
        three_hosts.agents[0].cli("rm", stack, "--yes", check=False)


@contextmanager
def listening(agents: list[Agent], port: int) -> Iterator[None]:
    """Occupy the port on each host with a non-swarmlet program."""
    command = ["busybox", "httpd", "-f", "-p", str(port), "-h", "/tmp"]
    programs = [subprocess.Popen([*agent.host.enter(), *command], start_new_session=True) for agent in agents]
    try:
        for agent in agents:
            eventually("it listens", partial(socket.create_connection, (agent.host.address, port), 2)).close()
        yield
    finally:
        for program in programs:
            program.terminate()
            program.wait(10)


def run_with_ports(
    cluster: Cluster, folder: Path, stack: str, ports: str, target: int = 8080, command: str = "deploy"
) -> subprocess.CompletedProcess[str]:
    file = folder / f"{stack}.yaml"
    file.write_text(SERVICE.format(ports=ports, target=target))
    return cluster.agents[0].cli(command, stack, "-f", str(file), check=False)


def service(cluster: Cluster, stack: str, name: str = "web") -> dict[str, Any]:
    found: dict[str, Any] = cluster.agents[1].get(f"/v1/services/{stack}.{name}")
    return found


@pytest.mark.cluster
def test_auto_assigned_port_works_on_every_host(three_hosts: Cluster, tmp_path: Path) -> None:
    done = run_with_ports(three_hosts, tmp_path, "one", 'ports: ["8080"]')

    assert done.returncode == 0, done.stderr
    (port,) = service(three_hosts, "one")["ports"]
    assert port["published"] in range(30_000, 32_768)
    for agent in three_hosts.agents:
        assert eventually("it answers", partial(fetch_body, agent.host.address, port["published"])).strip() == "here"


def test_auto_assigned_ports_come_from_the_configured_range() -> None:
    with cluster(1, "process") as lab:
        lab.start("--set", "proxy.dynamic_ports=[18500, 18501]")
        web = {"image": "swarmlet-demo:latest", "command": ["web"], "ports": ["8080"]}
        lab.deploy("shop", json.dumps({"services": {"web": web}}))
        lab.wait_converged("shop")

        (port,) = lab.agents[0].get("/v1/services/shop.web")["ports"]
        assert port["published"] in (18_500, 18_501)
        eventually("it answers", lambda: fetch_body(lab.addresses[0], port["published"]))


def test_ports_in_use_by_agents_or_hosts_are_reported_with_the_nodes(three_hosts: Cluster, tmp_path: Path) -> None:
    of_agents = run_with_ports(three_hosts, tmp_path, "one", 'ports: ["8421:8080"]')
    assert of_agents.returncode == 1
    assert "swarmlet's own agent listens there on node1, node2, node3" in of_agents.stderr

    with listening(three_hosts.agents, 2222):

        def refused() -> bool:
            """Return whether the plan is rejected, which happens once the hosts have reported their ports."""
            plan = run_with_ports(three_hosts, tmp_path, "one", 'ports: ["2222:8080"]', command="plan")
            return "on every node (node1, node2, node3)" in plan.stderr

        eventually("a port that no host has free is refused", refused, 30)

    with listening(three_hosts.agents[:1], 2223):
        done = run_with_ports(three_hosts, tmp_path, "other", 'ports: ["2223:8080"]')

        assert done.returncode == 0, done.stderr
        eventually("the node is named", lambda: "on node1:" in service(three_hosts, "other")["problem"], 20)
        assert fetch_body(three_hosts.agents[1].host.address, 2223).strip() == "here"
    run_with_ports(three_hosts, tmp_path, "other", 'ports: ["2223:8080"]')
    eventually("it listens there after another deploy", lambda: not service(three_hosts, "other")["problem"], 20)


def test_host_network_service_binds_its_port_exclusively(three_hosts: Cluster, tmp_path: Path) -> None:
    done = run_with_ports(three_hosts, tmp_path, "one", 'network_mode: host\n    ports: ["9191:9191"]', 9191)

    assert done.returncode == 0, done.stderr
    (task,) = three_hosts.tasks("one.web")
    (runs_there,) = (agent for agent in three_hosts.agents if agent.get("/v1/status")["node"] == task["node"])
    assert fetch_body(runs_there.host.address, 9191).strip() == "here", "the program itself, and no proxy"
    assert service(three_hosts, "one")["ports"] == []
    other = run_with_ports(three_hosts, tmp_path, "other", 'ports: ["9191:8080"]')
    assert other.returncode == 1
    assert "tasks of 'one.web' listen there themselves" in other.stderr


@pytest.mark.cluster
def test_udp_port_works_on_every_host_and_recovers_from_a_killed_task(three_hosts: Cluster, tmp_path: Path) -> None:
    file = tmp_path / "one.yaml"
    file.write_text(ECHO)
    three_hosts.agents[0].cli("deploy", "one", "-f", str(file))

    def answered(client: socket.socket) -> str:
        client.send(b"hello")
        task, reported = client.recv(100).split()
        assert reported == b"hello"
        return task.decode()

    with ExitStack() as stack:
        clients = [stack.enter_context(socket.socket(socket.AF_INET, socket.SOCK_DGRAM)) for _ in range(12)]
        for number, client in enumerate(clients):
            client.settimeout(2)
            client.connect((three_hosts.agents[number % 3].host.address, 5353))
        tasks = [eventually("it answers", lambda client=client: answered(client)) for client in clients]
        assert len(set(tasks)) == 2
        assert [answered(client) for client in clients] == tasks, "each stays with its task"

        killed = next(task for task in three_hosts.tasks("one.echo") if task["id"] == tasks[0])
        host = next(agent for agent in three_hosts.agents if agent.name == killed["node"])
        kill_container(host, killed["id"])
        eventually("another task answers, or the same one again", lambda: answered(clients[0]), 5)
    assert service(three_hosts, "one", "echo")["ports"][0]["protocol"] == "udp"
