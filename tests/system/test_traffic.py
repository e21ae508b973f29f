"""Clients are unaffected by rollouts, service restarts and agent restarts."""

import json
import socket
from collections.abc import Iterable
from contextlib import ExitStack

import pytest

from lab.cluster import Cluster, eventually
from tests.system.test_names import ECHO, WITH_PYTHON

pytestmark = [pytest.mark.full, pytest.mark.shared_cluster, pytest.mark.alone]

RATE, REPLICAS, FLOWS = 30, 6, 500
TALKS = 4
"""The number of datagrams after which a flow no longer counts as a one-off query (`proxy.udp.flows`)."""
WHO = ECHO.replace("SWARMLET_NODE_NAME", "SWARMLET_TASK")


def web(version: int) -> str:
    service = {
        "image": "swarmlet-demo:latest",
        "command": ["web"],
        "ports": ["8080:8080"],
        "environment": {"VERSION": str(version)},
        "deploy": {"replicas": REPLICAS},
    }
    return json.dumps({"services": {"web": service}})


def serving(cluster: Cluster) -> set[str]:
    return {task["id"] for task in cluster.tasks("busy.web") if task["desired"] == "run" and task["ready"]}


def test_no_request_fails_while_all_tasks_are_replaced_neither_by_name_nor_by_port(three_hosts: Cluster) -> None:
    agent = three_hosts.agents[0]
    three_hosts.deploy("busy", web(1))
    three_hosts.wait_converged("busy", 60)
    (address,) = (item["address"] for item in agent.get("/v1/networks")["items"] if item["service"] == "busy.web")
    before = {task["id"] for task in three_hosts.tasks("busy.web")}
    with ExitStack() as loads:
        by_port = loads.enter_context(three_hosts.under_load(RATE))
        by_name = loads.enter_context(three_hosts.under_load(RATE, own=(agent, address)))
        agent.cli("restart", "--rolling", "busy.web")
        restarted = serving(three_hosts)
        three_hosts.deploy("busy", web(2))
        three_hosts.wait_converged("busy", 60)

    assert len(restarted) == REPLICAS and not restarted & before
    assert not (before | restarted) & {task["id"] for task in three_hosts.tasks("busy.web")}
    for found in (by_port, by_name):
        assert found["failures"] == []
        assert found["answered"] == found["sent"] > RATE


def test_clients_of_a_udp_port_stay_with_their_tasks_while_agents_are_restarted(three_hosts: Cluster) -> None:
    service = {
        "image": "swarmlet-demo:latest",
        "command": ["/usr/bin/python3", "-c", WHO],
        **WITH_PYTHON,
        "ports": ["8125:8125/udp"],
        "deploy": {"replicas": 3},
    }
    three_hosts.deploy("stats", json.dumps({"services": {"who": service}}))
    three_hosts.wait_converged("stats", 60)
    with ExitStack() as opened:
        clients = [opened.enter_context(socket.socket(socket.AF_INET, socket.SOCK_DGRAM)) for _ in range(FLOWS)]
        for number, client in enumerate(clients):
            client.connect((three_hosts.addresses[number % 3], 8125))
        for _ in range(TALKS):
            before = eventually("all are answered", lambda: _answers(clients))
        for agent in three_hosts.agents[:2]:
            agent.kill()
            agent.start(three_hosts.addresses)
        three_hosts.wait_formed()

        assert _answers(clients) == before
        assert len(set(before)) == 3


def _answers(clients: Iterable[socket.socket]) -> list[bytes] | None:
    """Return each client's reply, or None if any client gets none."""
    answers = []
    for client in clients:
        client.settimeout(2)
        try:
            client.send(b"?")
            answers.append(client.recv(100))
        except OSError:
            return None
    return answers
