"""UDP flows survive task replacement, by service name and by published port, on the task's host and on others.

The tests do not depend on timing: once a new flow gets a reply, every old flow must get a reply to its next datagram.
"""

import json
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

import pytest

from lab.cluster import Cluster, eventually
from lab.workspace import run
from tests.system.test_names import WITH_PYTHON, a_service, container_of, on

pytestmark = [pytest.mark.full, pytest.mark.shared_cluster]

FLOWS_A_WAY, PORT = 125, 8125
ECHO = f"""
import socket
at = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
at.bind(("", {PORT}))
while True:
    said, client = at.recvfrom(99)
    at.sendto(said + b" " + client[0].encode(), client)
"""
MAKE_SOCKETS = """
import socket, sys
made = [socket.socket(socket.AF_INET, socket.SOCK_DGRAM) for _ in range(int(sys.argv[1]))]
socket.send_fds(socket.socket(fileno=0), [b"."], [each.fileno() for each in made])
"""

Way = list[socket.socket]
"""Flows from one client to one address. The first is reserved for probing whether the service is back."""


def sockets_of(cluster: Cluster, service: str) -> Way:
    """Create UDP sockets in the network namespace of the service's only task."""
    engine, container = container_of(cluster, service)
    pid = run(*engine, "inspect", "--format", "{{.State.Pid}}", container).strip()
    ours, theirs = socket.socketpair()
    with ours, theirs:
        arguments = ["nsenter", f"--net=/proc/{pid}/ns/net", sys.executable, "-c", MAKE_SOCKETS, str(1 + FLOWS_A_WAY)]
        subprocess.run(arguments, stdin=theirs.fileno(), check=True, timeout=30)
        return [socket.socket(fileno=descriptor) for descriptor in socket.recv_fds(ours, 1, 1 + FLOWS_A_WAY)[1]]


def deploy(cluster: Cluster, **ours: Any) -> None:
    one, two, _ = (agent.name for agent in cluster.agents)
    echo = a_service(two, "/usr/bin/python3", "-c", ECHO, ports=[f"{PORT}:{PORT}/udp"], **WITH_PYTHON)
    clients = {"far": a_service(one, "sleep", "86400"), "near": a_service(two, "sleep", "86400")}
    cluster.deploy("flows", json.dumps({"services": {"echo": echo | {"x-swarmlet": ours}, **clients}}))


@contextmanager
def answered_flows(cluster: Cluster, **ours: Any) -> Iterator[list[Way]]:
    """Yield working flows: by name from another host and from the task's host, then likewise by published port."""
    deploy(cluster, **ours)
    cluster.wait_converged("flows", 60)
    networks = cluster.agents[0].get("/v1/networks")["items"]
    (named,) = (network["address"] for network in networks if network["service"] == "flows.echo")
    ways = [sockets_of(cluster, "flows.far"), sockets_of(cluster, "flows.near")]
    ways += [[socket.socket(type=socket.SOCK_DGRAM) for _ in range(1 + FLOWS_A_WAY)] for _ in range(2)]
    with ExitStack() as opened:
        for way, host in zip(ways, (named, named, *cluster.addresses[:2]), strict=True):
            for flow in way:
                opened.enter_context(flow).connect((host, PORT))
        assert_all_are_answered(ways, b"before")
        yield ways


def seen_as(flow: socket.socket, argument: bytes, within_s: float = 10.0) -> str:
    """Send one datagram and return the client address that the task saw, or an empty string if there is no reply."""
    flow.settimeout(within_s)
    flow.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)  # clears an earlier ECONNREFUSED
    with suppress(TimeoutError, ConnectionRefusedError):
        flow.send(argument)
        while True:
            reported, client = flow.recv(99).split()
            if reported == argument:
                return client.decode()
    return ""


def assert_all_are_answered(ways: list[Way], argument: bytes) -> None:
    for probe, *flows in ways:
        eventually("the service answers", lambda probe=probe: seen_as(probe, argument, 0.2), 60)
        for flow in flows:
            assert seen_as(flow, argument), flow


def send_into_the_void(ways: list[Way]) -> None:
    for _, *flows in ways:
        for flow in flows:
            flow.send(b"meanwhile")


def has_no_task(cluster: Cluster) -> bool:
    return not cluster.tasks("flows.echo")


def test_flows_resume_after_a_service_sleeps_and_a_dns_lookup_wakes_it(three_hosts: Cluster) -> None:
    with answered_flows(three_hosts, connections={"udp_idle": "2s"}) as ways:
        deploy(three_hosts, scale_to_zero={"idle": "5s"}, connections={"udp_idle": "2s"})
        eventually("it sleeps", lambda: has_no_task(three_hosts), 60)

        send_into_the_void(ways)

        assert_all_are_answered(ways, b"after")
    eventually("it sleeps again", lambda: has_no_task(three_hosts), 60)
    on(three_hosts, "flows.far", "busybox", "nslookup", "echo.flows")
    eventually("it wakes", lambda: not has_no_task(three_hosts), 30)


def test_no_flow_is_black_holed_after_a_scale_to_zero_and_back(three_hosts: Cluster) -> None:
    with answered_flows(three_hosts) as ways:
        three_hosts.agents[0].cli("scale", "flows.echo", "0")
        eventually("it has no task", lambda: has_no_task(three_hosts), 30)
        send_into_the_void(ways)

        three_hosts.agents[0].cli("scale", "flows.echo", "1")

        assert_all_are_answered(ways, b"after")


def test_task_sees_the_address_of_clients_relayed_by_another_node(three_hosts: Cluster) -> None:
    with answered_flows(three_hosts) as (by_name, _, by_port, _):
        for flow in by_name[-1], by_port[-1]:
            assert seen_as(flow, b"who") == flow.getsockname()[0]
