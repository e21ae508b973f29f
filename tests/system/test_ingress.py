"""External HTTP and HTTPS: every node routes by host name, and cluster changes do not affect clients."""

import http.client
import json
import os
import signal
import socket
import ssl
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import NamedTuple

import pytest

from lab.browsers import CLOSED, IN_FLIGHT_MAX, KEPT_MAX, Browsers
from lab.cluster import Agent, Cluster, cluster, eventually
from lab.workspace import data_plane_pids

pytestmark = pytest.mark.full

NAME, PORT, RATE, REPLICAS = "shop.example.org", 8080, 300, 6
RESPOND = r"printf 'HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s' $${#SWARMLET_TASK} $$SWARMLET_TASK"
FOR_EACH_REQUEST = f"while read -r line; do [ $${{#line}} -gt 1 ] || {RESPOND}; done"
SERVER = ["nc", "-" + "l" * 64, "-p", str(PORT), "-e", "sh", "-c", FOR_EACH_REQUEST]
"""A server with keep-alive, which busybox's httpd lacks. Each `l` adds one slot to its listen backlog."""
ANY_CERTIFICATE = ssl._create_unverified_context()


def shop(version: int = 1) -> str:
    web = {
        "image": "swarmlet-demo:latest",
        "command": SERVER,
        "environment": {"VERSION": str(version)},
        "deploy": {"replicas": REPLICAS},
        "x-swarmlet": {
            "ingress": [{"host": NAME, "port": PORT}, {"host": f"www.{NAME}", "redirect": f"https://{NAME}"}]
        },
    }
    return json.dumps({"services": {"web": web}})


class Answer(NamedTuple):
    status: int
    location: str | None
    text: str


def ask(address: str, name: str, path: str = "/", *, tls: bool = False) -> Answer:
    """Send a request as a browser would after resolving `name` to `address`."""
    with ExitStack() as sockets:
        opened = sockets.enter_context(socket.create_connection((address, 443 if tls else 80), timeout=5))
        if tls:
            opened = sockets.enter_context(ANY_CERTIFICATE.wrap_socket(opened, server_hostname=name))
        connection = http.client.HTTPConnection(name)
        connection.sock = opened
        connection.request("GET", path)
        response = connection.getresponse()
        return Answer(response.status, response.getheader("Location"), response.read().decode())


@pytest.fixture(scope="module")
def three_hosts() -> Iterator[Cluster]:
    with cluster(3, "podman", can_lose_power=True) as lab:
        lab.start()
        lab.deploy("shop", shop())
        lab.wait_converged("shop", 60)
        wait_answering(lab)
        yield lab
        assert lab.stalls() == [], "no agent's event loop may stall"


def wait_answering(lab: Cluster) -> None:
    eventually(
        "all hosts answer", lambda: all(ask(address, NAME, tls=True).status == 200 for address in lab.addresses), 30
    )


def busiest(lab: Cluster) -> Agent:
    nodes = [task["node"] for task in lab.tasks("shop.web")]
    return max(lab.agents, key=lambda agent: nodes.count(agent.name))


@contextmanager
def under_load(lab: Cluster) -> Iterator[Browsers]:
    """The load begins before the block and ends after it."""
    lab.wait_converged("shop", 60)
    authority = lab.agents[0].get("/v1/certificate-authority")["certificate"]
    browsers = Browsers(NAME, lab.addresses, ssl.create_default_context(cadata=authority))

    def wait_for_answers() -> None:
        expected = len(browsers.latencies_s) + RATE
        eventually("more requests are answered", lambda: len(browsers.latencies_s) >= expected, 30)

    with browsers.running(RATE):
        wait_for_answers()
        yield browsers
        wait_for_answers()
    print(browsers)  # noqa: T201 - the figures, for `pytest -rP`


@pytest.mark.cluster
def test_every_node_routes_by_host_name_wherever_the_tasks_run(three_hosts: Cluster) -> None:
    tasks = {task["id"] for task in three_hosts.tasks("shop.web")}

    for address in three_hosts.addresses:
        for tls in (False, True):
            found = eventually("it answers", lambda a=address, t=tls: ask(a, NAME, tls=t))  # type: ignore[misc]
            assert found.status == 200
            assert found.text.split()[0] in tasks
            assert ask(address, f"www.{NAME}", "/a?b=c", tls=tls)[:2] == (308, f"https://{NAME}/a?b=c")
            assert ask(address, "other.example.org", tls=tls).status == 404
    agent = three_hosts.agents[0]
    nodes = ", ".join(f"{agent.name} ({agent.host.address})" for agent in three_hosts.agents)
    eventually("all are listed", lambda: f"Ingress nodes: {nodes}" in agent.cli("network", "ingress", "ls").stdout, 30)


@pytest.mark.alone
def test_no_request_fails_during_a_rolling_update(three_hosts: Cluster) -> None:
    with under_load(three_hosts) as browsers:
        three_hosts.deploy("shop", shop(2))
        three_hosts.wait_converged("shop", 90)

    assert browsers.failures == []


@pytest.mark.alone
def test_no_request_fails_while_an_agent_restarts(three_hosts: Cluster) -> None:
    agent = three_hosts.leader()
    with under_load(three_hosts) as browsers:
        agent.kill()
        agent.start(three_hosts.addresses)
        three_hosts.wait_formed(30)

    assert browsers.failures == []


@pytest.mark.alone
def test_no_request_fails_while_the_data_plane_restarts(three_hosts: Cluster) -> None:
    agent = busiest(three_hosts)
    (before,) = data_plane_pids(agent.data_directory)
    with under_load(three_hosts) as browsers:
        os.kill(before, signal.SIGTERM)
        eventually("another one runs", lambda: set(data_plane_pids(agent.data_directory)) - {before}, 60, pause_s=0.2)
        wait_answering(three_hosts)

    assert browsers.failures == []


@pytest.mark.alone
def test_no_request_fails_while_a_host_is_drained(three_hosts: Cluster) -> None:
    agent = busiest(three_hosts)
    with under_load(three_hosts) as browsers:
        agent.cli("machine", "drain", agent.name, "--deadline", "2m", "--yes")

    agent.cli("machine", "uncordon", agent.name)
    assert browsers.failures == []


@pytest.mark.alone
def test_only_requests_in_flight_to_a_lost_host_fail(three_hosts: Cluster) -> None:
    lost = busiest(three_hosts)

    def is_replaced() -> bool:
        return sum(task["ready"] and task["node"] != lost.name for task in three_hosts.tasks("shop.web")) == REPLICAS

    with under_load(three_hosts) as browsers:
        lost.lose_host()
        eventually("other hosts run its tasks", is_replaced, 90, pause_s=0.2)
        lost.host.power_on()
        lost.start(three_hosts.addresses)
        three_hosts.wait_formed(30)
        wait_answering(three_hosts)

    assert len(browsers.failures) <= IN_FLIGHT_MAX + KEPT_MAX, "those under way, and those sent on kept connections"
    # A response that a task on the lost host had already begun cannot be completed.
    elsewhere = [failure.error for failure in browsers.failures if failure.address != lost.host.address]
    assert [error for error in elsewhere if not isinstance(error, http.client.IncompleteRead)] == []
    at_lost_host = [failure.error for failure in browsers.failures if failure.address == lost.host.address]
    assert all(isinstance(error, (TimeoutError, http.client.IncompleteRead, *CLOSED)) for error in at_lost_host)
