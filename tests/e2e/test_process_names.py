"""Plain processes call each other by name, on three agents that share one machine."""

import ipaddress
import json
import urllib.request
from collections.abc import Iterator
from typing import Any

import pytest

from lab.cluster import Cluster, NotYet, cluster, eventually
from lab.release import under_another_version

WAIT_FOR_AGENTS = ("--set", "scheduling.agent_grace=60s")
CLIENT = """
import http.server, os, socket, urllib.request

def get(url):
    return urllib.request.urlopen("http://" + url, timeout=30).read().decode().split()[1]

def echo(host, port):
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        client.settimeout(1)
        client.connect((host, int(port)))
        client.send(b"hello")
        return client.recv(100).decode()

class Answer(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        _, what, *arguments = self.path.split("/")
        try:
            said = {"get": get, "echo": echo, "find": socket.gethostbyname, "env": os.getenv}[what](*arguments)
        except OSError as error:
            said = f"failed: {error}"
        self.wfile.write(f"HTTP/1.0 200 OK\\r\\n\\r\\n{said}".encode())

os.environ["RES_OPTIONS"] = "timeout:1 attempts:1"
http.server.ThreadingHTTPServer(("0.0.0.0", int(os.environ["PORT"])), Answer).serve_forever()
"""
ECHO = """
import os, socket
server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
server.bind(("0.0.0.0", int(os.environ["PORT"])))
while True:
    server.sendto(*server.recvfrom(100))
"""


def a_service(*command: str, on: str = "!= node1", replicas: int = 1, **keys: Any) -> dict[str, Any]:
    deploy = {"replicas": replicas, "placement": {"constraints": [f"node.hostname {on}"]}}
    return {"image": "swarmlet-demo:latest", "command": command, "deploy": deploy, **keys}


SERVICES = {
    "client": a_service(
        *("python3", "-c", CLIENT),
        on="== node1",
        ports=["8080:8080"],
        healthcheck={"test": ["CMD", "getent", "ahostsv4", "db"]},
    ),
    "db": a_service("web", replicas=2, expose=[15432], networks={"default": {"aliases": ["store"]}}),
    "echo": a_service("python3", "-c", ECHO, expose=["15353/udp"]),
    "lazy": a_service("web", expose=[15432]) | {"x-swarmlet": {"scale_to_zero": {"idle": "10s"}}},
    "apart": a_service("web", expose=[15432], networks=["other"]),
}


def deploy(made: Cluster, **more: Any) -> None:
    made.deploy("shop", json.dumps({"services": SERVICES | more, "networks": {"other": {}}}))


def client(what: str) -> str:
    """What the task on node1 gets."""
    with urllib.request.urlopen(f"http://127.0.0.1:8080/{what}", timeout=60) as reply:
        return str(reply.read().decode())


def expect(what: str, *beginnings: str) -> None:
    def is_answered() -> bool:
        if not (said := client(what)).startswith(beginnings):
            raise NotYet(said)
        return True

    eventually(what, is_answered, 30)


def problems(made: Cluster) -> str:
    return "\n".join(made.agents[1].get("/v1/status")["problems"])


@pytest.fixture(scope="module")
def made() -> Iterator[Cluster]:
    with cluster(3, "process") as made:
        made.start(*WAIT_FOR_AGENTS)
        deploy(made)
        made.wait_converged("shop", 60)
        expect("get/db:15432", "node")
        yield made


def test_a_name_leads_to_all_tasks_on_other_nodes(made: Cluster) -> None:
    nodes = {task["node"] for task in made.tasks("shop.db")}

    for name in ("db", "store", "db.shop", "db.shop.swarmlet.internal"):
        eventually(name, lambda name=name: {client(f"get/{name}:15432") for _ in range(6)} == nodes, 30)
    expect("echo/echo/15353", "hello")
    assert client("find/apart").startswith("failed")
    assert client("find/localhost") == "127.0.0.1"
    assert "plain processes" not in problems(made)


def test_variables_and_commands_say_the_same_address(made: Cluster) -> None:
    address, (here, other, _) = client("find/db"), made.agents

    assert ipaddress.ip_address(address).is_loopback
    assert (client("env/DB_SERVICE_HOST"), client("env/DB_SERVICE_PORT")) == (address, "15432")
    assert address in here.cli("networks").stdout
    assert f"{address}:15432" in other.cli("proxy", "node1").stdout
    assert f"db means shop.db, at {address}" in other.cli("trace", "shop.client", "db:15432").stdout


def test_a_running_task_learns_of_services_that_come_and_go(made: Cluster) -> None:
    deploy(made, late=a_service("web", expose=[15432]))
    expect("get/late:15432", "node")

    deploy(made, late=a_service("web", expose=[15432]) | {"x-swarmlet": {"allow_from": ["db"]}})
    expect("find/late", "failed")
    eventually("it is told", lambda: "node1: allow_from of shop.late does not stop" in problems(made), 30)

    deploy(made)
    eventually("it is over", lambda: "allow_from" not in problems(made), 30)


def test_a_task_that_started_without_names_is_told_of_when_it_needs_them(made: Cluster) -> None:
    services = {"counter": a_service("counter")}
    made.deploy("grows", json.dumps({"services": services}))
    made.wait_converged("grows")
    assert not [file for agent in made.agents for file in agent.data_directory.glob("hosts/grows.*")]

    made.deploy("grows", json.dumps({"services": services | {"db": a_service("web", expose=[15432])}}))

    eventually("it is told", lambda: "swarmlet restart grows.counter" in problems(made), 30)
    made.agents[0].request("DELETE", "/v1/stacks/grows")


def test_a_call_wakes_a_service(made: Cluster) -> None:
    eventually("it sleeps", lambda: not made.tasks("shop.lazy"), 60, pause_s=0.2)

    assert client("get/lazy:15432").startswith("node")


def test_names_outlive_the_agent_and_follow_its_successor(made: Cluster) -> None:
    agent = made.agents[0]
    agent.kill()
    assert client("get/db:15432").startswith("node")

    agent.release = under_another_version("0.1.1", agent.host.directory / "next")
    agent.start(made.addresses, *WAIT_FOR_AGENTS)
    made.wait_formed(60)
    deploy(made, later=a_service("web", expose=[15432]))

    expect("get/later:15432", "node")
    expect("get/db:15432", "node")
    expect("echo/echo/15353", "hello")
