"""Service discovery: services reach each other by name on any host."""

import json
import os
import signal
import socket
import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

import pytest

from lab.cluster import Agent, Cluster, eventually, kill_container
from lab.hosts import NamespaceHost
from lab.workspace import data_plane_pids, run

ETH_P_ALL, SO_RCVBUFFORCE = 3, 33
"""linux/if_ether.h and asm-generic/socket.h"""

pytestmark = pytest.mark.full


def a_service(node: str, *command: str, **keys: Any) -> dict[str, Any]:
    return {
        "image": "swarmlet-demo:latest",
        "command": list(command),
        "stop_grace_period": "0s",
        "deploy": {"placement": {"constraints": [f"node.hostname == {node}"]}},
        **keys,
    }


def a_server(node: str, port: int, **keys: Any) -> dict[str, Any]:
    return a_service(node, "httpd", "-f", "-p", str(port), "-h", "/www", **keys)


def container_of(cluster: Cluster, service: str) -> tuple[list[str], str]:
    """Return the engine command and container ID of the service's only task, even if its node has not reported it."""
    (task,) = (task for task in cluster.tasks(service) if task["desired"] == "run")
    agent: Agent = next(agent for agent in cluster.agents if agent.name == task["node"])
    assert isinstance(agent.host, NamespaceHost)
    engine = list(agent.host.podman())
    (container,) = run(*engine, "ps", "-q", "--filter", f"label=io.swarmlet.task={task['id']}").split()
    return engine, container


def on(cluster: Cluster, service: str, *arguments: str) -> str:
    """Run a command in the service's only task and return its output, which is empty on failure."""
    engine, container = container_of(cluster, service)
    inside = [*engine, "exec", container, *arguments]
    return subprocess.run(inside, check=False, capture_output=True, text=True, timeout=30).stdout


def fetch_responder(cluster: Cluster, service: str, url: str) -> str:
    """Fetch a URL from the service's task and return the ID of the task that responded."""
    return on(cluster, service, "busybox", "timeout", "20", "wget", "-q", "-O", "-", url).partition(" ")[0]


@pytest.fixture(scope="module")
def shop(three_hosts: Cluster) -> None:
    """The stack `shop`, with services on all three hosts."""
    one, two, three = (agent.name for agent in three_hosts.agents)
    services = {
        "web": a_service(one, "sleep", "86400"),
        "db": a_server(two, 5432, container_name="the-database", hostname="pg-{{.Task.Slot}}"),
        "cache": a_server(one, 6379, hostname="redis1"),
        "hidden": a_server(three, 80, networks=["back"]),
    }
    three_hosts.deploy("shop", json.dumps({"services": services, "networks": {"back": None}}))
    three_hosts.wait_converged("shop")
    eventually("db answers", lambda: fetch_responder(three_hosts, "shop.web", "http://db:5432/"))


@pytest.mark.cluster
@pytest.mark.usefixtures("shop")
def test_a_service_is_reached_by_its_name_on_another_host(three_hosts: Cluster) -> None:
    (db,) = three_hosts.tasks("shop.db")
    (cache,) = three_hosts.tasks("shop.cache")

    assert fetch_responder(three_hosts, "shop.web", "http://db:5432/") == db["id"]
    assert fetch_responder(three_hosts, "shop.web", "http://db.shop.swarmlet.internal:5432/") == db["id"]
    assert fetch_responder(three_hosts, "shop.web", "http://the-database:5432/") == db["id"]
    assert fetch_responder(three_hosts, "shop.web", "http://cache:6379/") == cache["id"]
    assert fetch_responder(three_hosts, "shop.web", "http://tasks.db:5432/") == db["id"], (
        "by its own address, on another host"
    )
    assert fetch_responder(three_hosts, "shop.web", "http://1.cache:6379/") == cache["id"]
    assert fetch_responder(three_hosts, "shop.web", "http://hidden/") == ""


@pytest.mark.cluster
@pytest.mark.usefixtures("shop")
def test_names_that_docker_resolves_reach_the_task(three_hosts: Cluster) -> None:
    (db,) = three_hosts.tasks("shop.db")
    (web,) = three_hosts.tasks("shop.web")
    assert [on(three_hosts, name, "busybox", "hostname").strip() for name in ("shop.db", "shop.web")] == [
        "pg-1",
        web["id"],
    ]

    for name in ("pg-1", db["id"], "db.shop_default", "tasks.shop_db", "shop-db-1"):
        assert fetch_responder(three_hosts, "shop.web", f"http://{name}:5432/") == db["id"], name
    assert fetch_responder(three_hosts, "shop.web", "http://redis1:6379/") == three_hosts.tasks("shop.cache")[0]["id"]


@pytest.mark.usefixtures("shop")
def test_dns_server_is_available_at_dockers_address(three_hosts: Cluster) -> None:
    def answers() -> bool:
        """Return whether the lookup yields a service IP."""
        return "10.211." in on(three_hosts, "shop.web", "busybox", "nslookup", "db.shop", "127.0.0.11")

    eventually("it answers", answers)
    (web,) = three_hosts.tasks("shop.web")
    kill_container(three_hosts.agents[0], web["id"])
    eventually(
        "it runs again",
        lambda: [(task["restarts"], task["ready"]) for task in three_hosts.tasks("shop.web")] == [(1, True)],
        20,
    )
    eventually("the next run finds it, too", answers)


def is_overheard(agent: Agent, secret: str, say: Callable[[], object]) -> bool:
    """Return whether `secret` appears in plaintext on the network between the hosts while `say` runs."""
    assert isinstance(agent.host, NamespaceHost)
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ETH_P_ALL)) as listening:
        listening.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 64 << 20)
        listening.bind((agent.host.link, 0))
        say()
        listening.setblocking(False)
        with suppress(BlockingIOError):
            while True:
                if secret.encode() in listening.recv(1 << 16):
                    return True
    return False


@pytest.mark.cluster
@pytest.mark.usefixtures("shop")
def test_traffic_between_hosts_is_encrypted(three_hosts: Cluster) -> None:
    asking = partial(fetch_responder, three_hosts, "shop.web", "http://db:5432/my-password")
    assert not is_overheard(three_hosts.agents[0], "my-password", asking)


@pytest.mark.usefixtures("shop")
def test_dns_survives_a_data_plane_crash_a_firewall_flush_and_an_agent_crash(three_hosts: Cluster) -> None:
    """DNS depends on the data plane, the firewall rules that redirect to it, and the agent that configures it."""
    (db,) = three_hosts.tasks("shop.db")
    agent = three_hosts.agents[0]

    def answers() -> bool:
        return fetch_responder(three_hosts, "shop.web", "http://db:5432/") == db["id"]

    for process in data_plane_pids(agent.data_directory):
        os.kill(process, signal.SIGKILL)
    # A single attempt may take 20 s if its DNS query is lost.
    eventually("another process answers", answers, 30)

    run(*agent.host.enter(), "nft", "flush", "ruleset")
    eventually("the rules are back", answers, 30)

    agent.kill()
    assert answers()
    agent.start(three_hosts.addresses)
    three_hosts.wait_formed()
    assert answers()


FIRST_INSTRUCTIONS = """
busybox nslookup -type=a peer.early 127.0.0.11 >/dev/null && echo resolved
busybox nslookup -type=a 1.client.early | busybox grep -q "Address: 10.210" && echo resolved itself
wget -q -O /dev/null http://peer/ && echo reached the service
wget -q -O /dev/null http://tasks.peer/ && echo reached the task
echo done
exec sleep 86400
"""


def test_program_runs_only_once_the_data_plane_knows_its_task(three_hosts: Cluster) -> None:
    """A stopped data plane stands for a busy node. It continues after the first start, and is killed in a restart."""
    agent = three_hosts.agents[0]
    assert isinstance(agent.host, NamespaceHost)
    engine = agent.host.podman()
    services = {"peer": a_server(agent.name, 80, **{"x-swarmlet": {"allow_from": ["client"]}})}
    services["client"] = a_service(agent.name, "sh", "-c", FIRST_INSTRUCTIONS)
    services["client"]["deploy"]["replicas"] = 0
    three_hosts.deploy("early", json.dumps({"services": services}))
    three_hosts.wait_converged("early")

    def find_container(*statuses: str) -> str:
        filters = [f"--filter=status={status}" for status in statuses]
        return run(*engine, "ps", "-aq", "--filter=label=io.swarmlet.service=early.client", *filters).strip()

    def check_run(start: Callable[[], object], release_signal: int, run_count: int) -> None:
        (data_plane,) = data_plane_pids(agent.data_directory)
        os.kill(data_plane, signal.SIGSTOP)
        try:
            start()
            container = eventually("it has a network", lambda: find_container("initialized", "running"), 30)
            assert find_container("initialized"), "the program must wait"
        finally:
            os.kill(data_plane, release_signal)
        eventually("it has tried", lambda: run(*engine, "logs", container).count("done") == run_count, 60)
        expected = ["resolved", "resolved itself", "reached the service", "reached the task", "done"]
        assert run(*engine, "logs", container).splitlines() == expected * run_count

    services["client"]["deploy"]["replicas"] = 1
    check_run(lambda: three_hosts.deploy("early", json.dumps({"services": services})), signal.SIGCONT, 1)
    three_hosts.wait_converged("early")
    check_run(lambda: kill_container(agent, three_hosts.tasks("early.client")[0]["id"]), signal.SIGKILL, 2)


@pytest.mark.usefixtures("shop")
def test_connection_to_a_closed_port_is_refused_promptly(three_hosts: Cluster) -> None:
    """This applies once the service is no longer considered to be starting."""

    def is_refused_soon() -> bool:
        began = time.monotonic()
        on(three_hosts, "shop.web", "busybox", "timeout", "9", "nc", "db", "5433")
        return time.monotonic() - began < 4

    eventually("it is refused", is_refused_soon, 60)
    for name in ("db", "tasks.db"):
        attempt = f"busybox nc {name} 5433 </dev/null 2>&1"
        assert "Connection refused" in on(three_hosts, "shop.web", "sh", "-c", attempt), "the handshake fails"


def test_rolling_update_loses_no_request_by_name(three_hosts: Cluster) -> None:
    """The old task stops first, and the new one counts as ready before it listens."""
    one, two, _ = (agent.name for agent in three_hosts.agents)
    fetch = "wget -q -O - http://api/"
    loop = f"until {fetch}; do busybox sleep 1; done; while :; do {fetch} || echo lost; busybox sleep 0.1; done"

    def deploy(version: str) -> str:
        api = a_service(two, "sh", "-c", "sleep 3; exec httpd -f -p 80 -h /www", environment={"VERSION": version})
        api["deploy"]["update_config"] = {"order": "stop-first"}
        web = a_service(one, "sh", "-c", f"({loop}) >/dev/shm/answers")
        three_hosts.deploy("rolling", json.dumps({"services": {"api": api, "web": web}}))
        three_hosts.wait_converged("rolling")
        (task,) = (task["id"] for task in three_hosts.tasks("rolling.api") if task["desired"] == "run")
        eventually("it answers", lambda: task in on(three_hosts, "rolling.web", "cat", "/dev/shm/answers"), 30)
        return str(task)

    assert deploy("1") != deploy("2")
    assert "lost" not in on(three_hosts, "rolling.web", "cat", "/dev/shm/answers")


@pytest.mark.usefixtures("shop")
def test_held_handshake_needs_no_retransmission(three_hosts: Cluster) -> None:
    """A released SYN that the engine's rules dropped would cost each client a second."""
    count = "busybox grep ^TcpExt /proc/net/netstat"
    fetch = "for at in db:5432 tasks.db:5432 cache:6379; do wget -q -O /dev/null http://$at/ || exit; done"
    output = on(three_hosts, "shop.web", "sh", "-c", f"busybox sleep 2; {count}; {fetch}; {count}")

    names, before, _, after = (line.split() for line in output.splitlines())
    column = names.index("TCPSynRetrans")
    assert int(after[column]) - int(before[column]) < 3


WITH_PYTHON = {"volumes": [f"{path}:{path}:ro" for path in ("/usr", "/lib", "/lib64")]}
ECHO = """
import os, socket
at = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
at.bind(("", 8125))
while True:
    said, client = at.recvfrom(65535)
    at.sendto(os.environ["SWARMLET_NODE_NAME"].encode(), client)
"""
ASK = """
import socket, sys
at = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
at.settimeout(1)
at.connect((sys.argv[1], 8125))
at.send(b"?")
print(at.recv(100).decode())
"""


@pytest.mark.cluster
def test_service_is_reachable_by_name_over_udp(three_hosts: Cluster) -> None:
    one, two, _ = (agent.name for agent in three_hosts.agents)
    services = {
        "asks": a_service(one, "sleep", "86400", **WITH_PYTHON),
        "here": a_service(one, "/usr/bin/python3", "-c", ECHO, **WITH_PYTHON),
        "there": a_service(two, "/usr/bin/python3", "-c", ECHO, **WITH_PYTHON),
        "hidden": a_service(two, "/usr/bin/python3", "-c", ECHO, networks=["back"], **WITH_PYTHON),
    }
    three_hosts.deploy("stats", json.dumps({"services": services, "networks": {"back": None}}))
    three_hosts.wait_converged("stats")

    def ask_by_name(name: str) -> str:
        return on(three_hosts, "stats.asks", "/usr/bin/python3", "-c", ASK, name).strip()

    eventually("one on this host answers", lambda: ask_by_name("here") == one)
    eventually("one on another host answers", lambda: ask_by_name("there") == two)
    hidden = three_hosts.agents[0].get("/v1/objects/addresses")["items"]
    assert hidden and ask_by_name("hidden") == ""


REQUEST = r"GET / HTTP/1.0\r\n\r\n"


def test_tasks_on_one_host_reach_each_other_only_in_a_shared_network(three_hosts: Cluster) -> None:
    one = three_hosts.agents[0].name
    services = {
        "asks": a_service(one, "sleep", "86400"),
        "friend": a_server(one, 80),
        "stranger": a_server(one, 80, networks=["back"], ports=["8181:80"]),
    }
    three_hosts.deploy("fences", json.dumps({"services": services, "networks": {"back": None}}))
    three_hosts.wait_converged("fences")

    def address(service: str) -> str:
        engine, container = container_of(three_hosts, f"fences.{service}")
        return (
            run(
                *engine, "inspect", "--format", "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}", container
            ).strip()
            + ":80"
        )

    def answers(at: str) -> bool:
        host, port = at.split(":")
        return "200 OK" in on(three_hosts, "fences.asks", "sh", "-c", f"printf '{REQUEST}' | nc -w 2 {host} {port}")

    eventually("the friend answers", lambda: answers(address("friend")))
    assert not answers(address("stranger"))
    assert answers(f"{three_hosts.addresses[0]}:8181"), "what is published is everybody's"


@pytest.mark.cluster
def test_service_with_allow_from_is_reachable_only_by_the_listed_callers(three_hosts: Cluster) -> None:
    one, two, _ = (agent.name for agent in three_hosts.agents)
    office = three_hosts.addresses[1]
    services = {
        "web": a_service(one, "sleep", "86400"),
        "worker": a_service(one, "sleep", "86400"),
        "near": a_server(one, 80, **{"x-swarmlet": {"allow_from": ["web"]}}),
        "far": a_server(two, 80, ports=["8282:80"], **{"x-swarmlet": {"allow_from": ["web", office]}}),
    }
    three_hosts.deploy("private", json.dumps({"services": services}))
    three_hosts.wait_converged("private")
    tasks = {name: three_hosts.tasks(f"private.{name}")[0]["id"] for name in ("near", "far")}

    def answers(service: str, name: str) -> bool:
        return (
            fetch_responder(three_hosts, f"private.{service}", f"http://{name}/") == tasks[name.removeprefix("tasks.")]
        )

    for name in ("near", "far", "tasks.near", "tasks.far"):
        eventually(f"{name} answers", partial(answers, "web", name))
        assert not answers("worker", name)

    def is_served(agent: Agent) -> bool:
        arguments = f"busybox timeout 5 busybox wget -q -O - http://{three_hosts.addresses[0]}:8282/".split()
        return subprocess.run([*agent.host.enter(), *arguments], check=False, capture_output=True).returncode == 0

    assert is_served(three_hosts.agents[1])
    assert not is_served(three_hosts.agents[2])


SEE = """
import socket
at = socket.create_server(("", 80))
while True:
    client, source = at.accept()
    client.sendall(source[0].encode())
    client.close()
"""
WHO_AM_I = """
import socket, sys
with socket.create_connection((sys.argv[1], int(sys.argv[2])), timeout=10) as at:
    print(at.recv(100).decode())
"""


def test_a_task_sees_its_clients_own_address_from_another_host(three_hosts: Cluster) -> None:
    one, two, _ = (agent.name for agent in three_hosts.agents)
    services = {
        "web": a_service(one, "sleep", "86400", **WITH_PYTHON),
        "sees": a_service(two, "/usr/bin/python3", "-c", SEE, ports=["8383:80"], **WITH_PYTHON),
    }
    three_hosts.deploy("seen", json.dumps({"services": services}))
    three_hosts.wait_converged("seen")
    engine, container = container_of(three_hosts, "seen.web")
    own = run(*engine, "inspect", "--format", "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}", container)

    def seen_by(*where: str) -> str:
        return run(*where, "/usr/bin/python3", "-c", WHO_AM_I, three_hosts.addresses[0], "8383").strip()

    third = three_hosts.agents[2].host.enter()
    eventually("a client outside is seen", lambda: seen_by(*third) == three_hosts.addresses[2])
    requested = on(three_hosts, "seen.web", "/usr/bin/python3", "-c", WHO_AM_I, "sees", "80")
    assert requested.strip() == own.strip()


@pytest.mark.cluster
def test_a_service_that_sleeps_wakes_for_its_first_client(three_hosts: Cluster) -> None:
    one, two, _ = (agent.name for agent in three_hosts.agents)
    services = {
        "web": a_service(one, "sleep", "86400"),
        "db": a_server(two, 80, **{"x-swarmlet": {"scale_to_zero": {"idle": "5s"}}}),
    }
    three_hosts.deploy("night", json.dumps({"services": services}))
    three_hosts.wait_converged("night")

    def is_asleep() -> bool:
        return bool(three_hosts.agents[0].get("/v1/services/night.db")["asleep"])

    eventually("it sleeps", lambda: is_asleep() and three_hosts.tasks("night.db") == [], 30)

    assert fetch_responder(three_hosts, "night.web", "http://db/") != "", "the very first client is served"
    assert not is_asleep()


@pytest.mark.usefixtures("shop")
def test_traffic_between_partitioned_hosts_is_relayed_by_a_third(three_hosts: Cluster) -> None:
    (db,) = three_hosts.tasks("shop.db")
    pair = [agent.host for agent in three_hosts.agents[:2]]
    for host, other in (pair, reversed(pair)):
        assert isinstance(host, NamespaceHost)
        host.drop(f"ip PEER {other.address} tcp dport {{ 8421, 8422 }}")
    try:
        eventually(
            "the third passes it on",
            lambda: fetch_responder(three_hosts, "shop.web", "http://db:5432/") == db["id"],
            60,
        )
    finally:
        for host in pair:
            assert isinstance(host, NamespaceHost)
            host.undrop()
