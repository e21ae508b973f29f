"""DNS, service IPs and open connections need neither a leader nor a quorum."""

from contextlib import ExitStack, suppress
from socket import SOCK_DGRAM, SOCK_STREAM, socket

import pytest

from lab.cluster import cluster, eventually
from lab.tasks import IDLE, Container, a_service, containers, deploy, echo_containers, program, service_ip_of
from lab.workspace import stop_data_planes

pytestmark = pytest.mark.full

PORT, PUBLISHED, KINDS = 7000, 17000, (SOCK_STREAM, SOCK_DGRAM)
PATIENCE_S = 30.0


def reaches(client: Container, name: str) -> bool:
    """Return whether the client reaches every address of `name` over both TCP and UDP."""
    found = client.resolve(name)
    return bool(found) and all(client.ask((host, PORT), b"?", kind) == b"?" for host in found for kind in KINDS)


def echoes(connection: socket) -> bool:
    connection.sendall(b"?")
    return connection.recv(1) == b"?"


def restarted(container: Container) -> Container:
    container.kill()
    return eventually("it runs again", container.again, PATIENCE_S, pause_s=0.1)


def test_tasks_find_each_other_without_a_leader_and_without_a_quorum() -> None:
    with cluster(3, "podman") as lab, ExitStack() as opened:
        lab.start()
        leader = lab.leader()
        follower, last = (agent for agent in lab.agents if agent is not leader)
        echo = program("echo", "--record", PORT)
        here, there = ({"placement": {"constraints": [f"node.hostname == {agent.name}"]}} for agent in (last, follower))
        services = {
            "client": a_service(*IDLE, deploy=here),
            "all": a_service(*echo),
            "near": a_service(*echo, deploy=here, ports=[f"{PUBLISHED}:{PORT}"]),
            "far": a_service(*echo, deploy=there),
            "hidden": a_service(*echo, deploy=here, networks=["back"]),
        }
        deploy(lab, "shop", services, networks={"back": None})
        (client,) = containers(lab, "shop.client")
        (near,), (far,), (hidden,) = (echo_containers(lab, f"shop.{name}") for name in ("near", "far", "hidden"))
        living = {container.address for container in echo_containers(lab, "shop.all") if container.agent is not leader}
        far_at, hidden_ip = (service_ip_of(lab, "shop.far"), PORT), service_ip_of(lab, "shop.hidden")
        kept = [opened.enter_context(client.socket(kind)) for kind in KINDS]
        for connection in kept:
            connection.settimeout(PATIENCE_S)
            connection.connect(far_at)

        def all_answer() -> bool:
            return all(reaches(client, name) for name in ("near", "tasks.near", "far", "tasks.far"))

        assert all_answer() and all(map(echoes, kept))

        leader.lose_host()
        assert all_answer() and all(map(echoes, kept)), "during the election"
        eventually("the lost task has no name", lambda: client.resolve("tasks.all") == living, PATIENCE_S)
        eventually("the others answer", lambda: all(reaches(client, "all") for _ in range(10)), PATIENCE_S)

        follower.kill()
        eventually(
            "the quorum is lost", lambda: "no quorum: 1 of 3" in str(last.get("/v1/status")["problems"]), PATIENCE_S
        )
        assert all_answer() and all(map(echoes, kept))

        near = restarted(near)
        eventually("its name follows it", lambda: client.resolve("tasks.near") == {near.address}, PATIENCE_S)
        eventually("it answers", all_answer, PATIENCE_S)
        eventually("a node without an agent finds it", lambda: reaches(far, "near"), PATIENCE_S)
        assert far.ask((last.host.address, PUBLISHED), b"?", SOCK_STREAM, PATIENCE_S) == b"?"

        opened.close()
        client = restarted(client)
        eventually("a client that has started again is served", all_answer, PATIENCE_S)

        stop_data_planes(last.host.directory)
        eventually("a new data plane serves it", all_answer, PATIENCE_S)

        for host in (hidden.address, hidden_ip):
            for kind in KINDS:
                with suppress(OSError):
                    client.ask((host, PORT), b"?", kind, timeout_s=0.2)
        assert hidden.received() == []
