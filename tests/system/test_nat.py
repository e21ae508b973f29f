"""A public server, one behind 1:1 NAT, and two home servers behind different routers, with no address configured."""

import json
import random
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from lab import image
from lab.cluster import Agent, Cluster, cluster, eventually, fetch_body
from lab.image_layouts import write_layout
from lab.internet import CLOUD, HOME, PUBLIC, Link
from lab.tasks import Container, a_service, containers, deploy, echo_containers, program
from lab.volumes import Volume
from lab.workspace import run

pytestmark = pytest.mark.full
NAMES = ("node1", "node2", "node3", "node4")
PORT_OF = {name: 8081 + number for number, name in enumerate(NAMES)}


def on(name: str) -> dict[str, Any]:
    return {"placement": {"constraints": [f"node.hostname == {name}"]}}


def fetch_by_name(client: Container, service: str) -> str:
    """Return the node that answers a task's request to a service."""
    (address,) = client.resolve(service)
    with client.socket(socket.SOCK_STREAM) as connection:
        connection.settimeout(20)
        connection.connect((address, 8080))
        connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
        return connection.makefile().read().split()[-1]


def find_container(sites: Cluster, agent: Agent) -> Container:
    return containers(sites, f"web.{agent.name}")[0]


@pytest.fixture(scope="module")
def sites() -> Iterator[Cluster]:
    with cluster(4, "podman", workers=2, sites=[PUBLIC, CLOUD, HOME, HOME]) as sites:
        sites.internet.shape(Link(rtt_ms=20))
        sites.agents[0].own_settings["proxy.cores"] = "2"  # each process needs its own connections from the homes
        sites.start("--set", "address=[::]:8421", timeout_s=90)
        web = {name: a_service("web", deploy=on(name), ports=[f"{PORT_OF[name]}:8080"]) for name in NAMES}
        deploy(sites, "web", web)
        yield sites


@pytest.mark.cluster
def test_nodes_learn_how_they_are_reached_and_tasks_reach_each_other(sites: Cluster) -> None:
    nodes = sites.agents[0].get("/v1/nodes")["items"]
    assert [node["is_outbound_only"] for node in nodes] == [False, False, True, True]
    assert nodes[1]["address"] == f"{sites.internet.address(2)}:8421"
    assert nodes[1]["other_addresses"] == [f"{sites.internet.private_address(2)}:8421"]
    for agent, target in product(sites.agents, NAMES):
        assert fetch_by_name(find_container(sites, agent), target) == target
        assert fetch_body(agent.host.address, PORT_OF[target], timeout_s=20).split()[1] == target


def test_no_problem_is_reported(sites: Cluster) -> None:
    eventually("no node has a problem", lambda: not any(a.get("/v1/status")["problems"] for a in sites.agents), 30)
    links = [result for result in sites.agents[0].get("/v1/doctor")["items"] if result["check"] == "links"]
    assert [result["severity"] for result in links] == ["note"], links


def test_burst_of_clients_reaches_a_home_server(sites: Cluster) -> None:
    public, _, _, other_home = sites.addresses
    with ThreadPoolExecutor(40) as pool:
        bodies = pool.map(
            lambda address: fetch_body(address, PORT_OF["node3"], timeout_s=20), [public, other_home] * 40
        )
        assert {body.split()[1] for body in bodies} == {"node3"}


def test_datagrams_pass_between_two_homes(sites: Cluster) -> None:
    deploy(
        sites,
        "udp",
        {"echo": a_service(*program("echo", "--record", 7000), deploy=on("node4"), ports=["7000:7000/udp"])},
    )
    echo_containers(sites, "udp.echo")
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        client.settimeout(2)
        client.connect((sites.addresses[2], 7000))
        assert eventually("the echo arrives", lambda: client.send(b"hello") and client.recv(100), 20)


def test_logs_and_exec_work_from_any_node(sites: Cluster) -> None:
    deploy(sites, "count", {"er": a_service("counter", deploy=on("node3"))})
    sites.agents[3].environment["SWARMLET_TOKEN"] = sites.token  # root is only a viewer on a worker
    for agent in (sites.agents[0], sites.agents[3]):
        assert "on node3" in agent.cli("logs", "count.er").stdout
        assert agent.cli("exec", "count.er", "--", "sh", "-c", "echo $SWARMLET_NODE_NAME").stdout.strip() == "node3"


def test_image_that_is_pushed_at_one_home_runs_everywhere(sites: Cluster, tmp_path: Path) -> None:
    layout = write_layout(tmp_path / "image", "pushed", ballast_mb=5)
    sites.agents[2].environment["SWARMLET_TOKEN"] = sites.token
    name = json.loads(sites.agents[2].cli("image", "push", str(layout.path), "app/web:1", "-o", "json").stdout)["image"]
    deploy(sites, "pushed", {"web": {"image": name, "deploy": {"mode": "global"}, "stop_grace_period": "0s"}})
    assert len(containers(sites, "pushed.web")) == len(NAMES)


def test_volume_moves_from_one_home_to_the_other_and_on_to_a_server(sites: Cluster) -> None:
    writer = {"image": image.NAME, "command": ["counter"], "volumes": ["data:/data"], "stop_grace_period": "0s"}
    deploy(sites, "store", {"writer": writer}, volumes={"data": {}})
    content, volume = random.Random(1).randbytes(20 << 20), Volume(sites, "store_data")
    containers(sites, "store.writer")[0].file("/data/file").write_bytes(content)
    for target in (sites.agents[2], sites.agents[3], sites.agents[1]):
        if volume.primary() is not target:
            sites.agents[0].cli("volume", "move", "--force", "--yes", volume.name, target.name)
        (writer,) = eventually("the writer runs", lambda: containers(sites, "store.writer"), 60)
        assert writer.agent is target
        assert writer.file("/data/file").read_bytes() == content


def test_home_server_keeps_its_tasks_through_a_new_address_and_an_agent_restart(sites: Cluster) -> None:
    public, _, home, other_home = sites.agents
    before, caller = find_container(sites, home), find_container(sites, other_home)
    setup = "ip address flush dev eth0; ip address add 192.168.1.99/24 dev eth0; ip route add default via 192.168.1.1"
    run(*home.host.enter(), "sh", "-ec", setup)
    eventually("it is known", lambda: public.get(f"/v1/nodes/{home.name}")["address"] == "192.168.1.99:8421", 60)
    eventually("the other home reaches it", lambda: fetch_by_name(caller, home.name) == home.name, 60)
    home.stop()
    assert fetch_body(public.host.address, PORT_OF[home.name], timeout_s=20).split()[1] == home.name
    home.start(sites.addresses[:2], "--set", "address=[::]:8421")
    sites.wait_formed(60)
    assert find_container(sites, home).pid == before.pid
