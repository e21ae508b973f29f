"""A port that another program has taken on one address, as systemd-resolved's stub does with 53."""

import json
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import pytest

from lab.cluster import Agent, Cluster, cluster, eventually
from lab.workspace import run
from tests.system.test_names import WITH_PYTHON, a_service

pytestmark = pytest.mark.full

STUB = "127.0.0.53"
SERVER = """
import select, socket, sys
host, port, name = sys.argv[1], int(sys.argv[2]), sys.argv[3].encode()
tcp, udp = socket.create_server((host, port)), socket.socket(type=socket.SOCK_DGRAM)
udp.bind((host, port))
print(flush=True)
while True:
    if tcp in select.select([tcp, udp], [], [])[0]:
        with tcp.accept()[0] as client:
            client.send(name)
    else:
        udp.sendto(name, udp.recvfrom(9)[1])
"""
CLIENT = "import socket, sys; print(socket.create_connection((sys.argv[1], 53), 5).recv(9).decode())"


@pytest.fixture(scope="module")
def lab() -> Iterator[Cluster]:
    with cluster(1, "podman", can_lose_power=True) as lab:
        lab.start()
        yield lab


@contextmanager
def another_program(agent: Agent, host: str, port: int) -> Iterator[None]:
    command = [*agent.host.enter(), sys.executable, "-c", SERVER, host, str(port), "other"]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as program:
        try:
            assert program.stdout is not None and program.stdout.readline(), "it cannot listen"
            yield
        finally:
            program.kill()


def deploy(lab: Cluster, stack: str, address: str) -> None:
    ports = [f"{address}:5300/tcp", f"{address}:5300/udp"]
    command = ("/usr/bin/python3", "-c", SERVER, "0.0.0.0", "5300", "task")
    service = a_service(lab.agents[0].name, *command, ports=ports, **WITH_PYTHON)
    lab.deploy(stack, json.dumps({"services": {"dns": service}}))


def is_served(host: str, port: int) -> bool:
    replies = []
    for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
        with socket.socket(type=kind) as client, suppress(OSError):
            client.settimeout(1)
            client.connect((host, port))
            if kind is socket.SOCK_DGRAM:
                client.send(b"?")
            replies.append(client.recv(9))
    return replies == [b"task", b"task"]


def wait_until_refused(lab: Cluster, port: int) -> str:
    """Return the reason why a port cannot be published, once the node has reported its listener."""
    service = a_service(lab.agents[0].name, "sleep", "1", ports=[f"{port}:80"])
    file = lab.agents[0].data_directory.parent / "refused.json"
    file.write_text(json.dumps({"services": {"web": service}}))

    def refusal() -> str:
        done = lab.agents[0].cli("deploy", "--dry-run", "--file", str(file), "refused", check=False)
        return done.stderr + done.stdout if done.returncode else ""

    return eventually("the port is refused", refusal, 60)


def test_a_port_is_published_beside_another_programs_address(lab: Cluster) -> None:
    (agent,) = lab.agents
    address = agent.host.address

    def ask_on_host(host: str) -> str:
        return run(*agent.host.enter(), sys.executable, "-c", CLIENT, host).strip()

    run(*agent.host.enter(), "ip", "address", "add", "192.0.2.9/32", "dev", "lo")
    with another_program(agent, STUB, 53), another_program(agent, "192.0.2.9", 5353):
        assert "another program listens on 192.0.2.9" in wait_until_refused(lab, 5353)
        deploy(lab, "everywhere", "53")
        deploy(lab, "single", f"{address}:5353")
        eventually("both are served", lambda: is_served(address, 53) and is_served(address, 5353), 60)
        assert (ask_on_host(STUB), ask_on_host("127.0.0.1")) == ("other", "task")
        eventually("no problem is left", lambda: not agent.get("/v1/status")["problems"], 60)

    # The other program's address stays free while it is down, also for a new agent and data plane.
    agent.host.sync()
    agent.lose_host()
    agent.host.power_on()
    agent.start(lab.addresses)
    eventually("it is served again", lambda: is_served(address, 53), 120)
    with another_program(agent, STUB, 53):
        assert ask_on_host(STUB) == "other"
