"""Diagnosis of applications that run but fail, on real agents with the process runtime."""

import json
from collections.abc import Iterator
from contextlib import closing, suppress
from http.client import HTTPConnection
from typing import Any

import pytest

from lab.cluster import ApiFailure, Cluster, cluster, eventually, fetch_body

pytestmark = pytest.mark.cluster

PORT, SECRET = 8089, "s3cret-of-the-shop"
WSGI_APP = """
import os, sqlite3, wsgiref.simple_server
def app(request, respond):
    sqlite3.connect(":memory:").execute(f"select * from 'orders {os.environ['API_KEY']}'")
wsgiref.simple_server.make_server("127.0.0.1", int(os.environ["PORT"]), app).serve_forever()
"""
RESETTING_SERVER = """
import os, socket, struct
server = socket.create_server(("127.0.0.1", int(os.environ["PORT"])))
while True:
    with server.accept()[0] as client:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        try: client.recv(999)
        except OSError: pass
"""


@pytest.fixture(scope="module")
def hosts_lab() -> Iterator[Cluster]:
    with cluster(2, "process") as lab:
        lab.start("--set", f"ingress.http_port={PORT}", "--set", "ingress.https_port=0")
        yield lab


def diagnose_after_requests(lab: Cluster, stack: str, **service: Any) -> dict[str, Any]:
    """Deploy a service, send it requests through a node that runs none of its tasks, and return the finding."""
    host = f"{stack}.example.org"
    web = {"image": "swarmlet-demo:latest", "x-swarmlet": {"ingress": {"host": host, "port": 8080}}, **service}
    lab.deploy(stack, json.dumps({"services": {"web": web}}))
    lab.wait_converged(stack)
    (task,) = lab.tasks(f"{stack}.web")
    entry = next(agent for agent in lab.agents if agent.name != task["node"])
    assert lab.agents[0].get(f"/v1/diagnose?target={stack}")["findings"] == []

    def request_and_diagnose() -> list[dict[str, Any]]:
        with closing(HTTPConnection(entry.host.address, PORT, timeout=5)) as connection:
            connection.request("GET", "/", headers={"Host": host})
            if connection.getresponse().status != 500:
                return []
        findings = lab.agents[0].get(f"/v1/diagnose?target={stack}")["findings"]
        return [
            finding
            for finding in findings
            if "through the ingress got a 5xx" in str(finding) and "it runs" in str(finding)
        ]

    (finding,) = eventually("the requests are reported", request_and_diagnose, 30)
    return finding


def test_a_program_that_fails_silently_is_found_by_its_requests(hosts_lab: Cluster) -> None:
    finding = diagnose_after_requests(hosts_lab, "quiet", command=["web"], environment={"STATUS": "500"})

    assert finding["cause"] == "failing-requests", finding


def test_a_traceback_is_quoted_without_secrets(hosts_lab: Cluster) -> None:
    command = ["/usr/bin/env", "python3", "-c", WSGI_APP]
    finding = diagnose_after_requests(hosts_lab, "shop", command=command, environment={"API_KEY": SECRET})

    assert finding["cause"] == "application-error"
    assert finding["verdict"].endswith("sqlite3.OperationalError: no such table: orders ${API_KEY}»")
    assert SECRET not in str(finding)


@pytest.mark.parametrize(
    ("port", "service", "expected"),
    [
        (8091, {"command": ["/usr/bin/env", "python3", "-c", RESETTING_SERVER]}, "were reset by the task"),
        (
            8092,
            {"command": ["web"], "environment": {"STATUS": "500"}},
            "Not observed: responses on published port 8092",
        ),
    ],
    ids=["reset", "status-500"],
)
def test_silent_failures_on_a_published_port_are_found_or_called_unobserved(
    hosts_lab: Cluster, port: int, service: dict[str, Any], expected: str
) -> None:
    web, stack = {"image": "swarmlet-demo:latest", "ports": [f"{port}:8080"], **service}, f"port{port}"
    hosts_lab.deploy(stack, json.dumps({"services": {"web": web}}))
    hosts_lab.wait_converged(stack)
    (task,) = hosts_lab.tasks(f"{stack}.web")
    entry = next(agent for agent in hosts_lab.agents if agent.name != task["node"])

    def is_reported() -> bool:
        for _ in range(5):
            with suppress(ConnectionError, ApiFailure):
                fetch_body(entry.host.address, port)
        return expected in hosts_lab.agents[0].cli("diagnose", stack).stdout

    eventually("the diagnosis reports it", is_reported, 30)


def test_lines_are_compared_with_the_archived_output_of_the_last_healthy_revision(hosts_lab: Cluster) -> None:
    def deploy(*lines: str) -> None:
        # The first line is soon older than those in a task's own record.
        printed = [*lines, *["tick"] * 150] if len(lines) == 1 else lines
        script = f"import time; print(*{printed}, sep=chr(10), flush=True); time.sleep(900)"
        worker = {"image": "swarmlet-demo:latest", "command": ["/usr/bin/env", "python3", "-c", script]}
        hosts_lab.deploy("mail", json.dumps({"services": {"worker": worker}}))
        hosts_lab.wait_converged("mail")

    def diagnose() -> str:
        return hosts_lab.agents[1].cli("diagnose", "mail", "--timeout", "30s").stdout

    deploy("worker started")
    eventually("it is healthy", lambda: "healthy" in hosts_lab.agents[0].cli("history", "mail").stdout, 60)
    deploy("worker started", "sending to the sandbox")

    eventually("the new line is shown", lambda: "did not: «sending to the sandbox»" in diagnose(), 30)
    output = diagnose()
    assert output.startswith("no verdict") and "command changed" in output and "«worker started»" not in output
