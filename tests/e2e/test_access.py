"""A real voter and worker, accessed by the CLI with tokens and client certificates."""

import http.client
import json
import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from lab.cluster import EXAMPLE, SWARMLET, Agent, Cluster, cluster, eventually
from lab.register import read_registers
from lab.workers import LOOPBACK_NETWORK
from swarmlet.cluster.pki.host_certificates import create_signing_request, generate_server_key, key_pem

VOTER, WORKER = f"https://{LOOPBACK_NETWORK}.1:8420", f"http://{LOOPBACK_NETWORK}.2:8420"
"""All agents here connect from 127.0.0.1, which is not the worker's address, so the worker gets no certificate."""

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def pair() -> Iterator[Cluster]:
    with cluster(2, "process", workers=1) as lab:
        lab.start()
        yield lab


def run(address: str, *argv: str, status: int = 0, **variables: object) -> str:
    named = {f"SWARMLET_{name.upper()}": str(value) for name, value in {"addr": address, **variables}.items()}
    done = subprocess.run(
        [SWARMLET, *argv], env=os.environ | named, capture_output=True, text=True, timeout=180, check=False
    )
    assert done.returncode == status, done.stderr
    return done.stdout + done.stderr


def test_a_deployer_works_through_a_worker_until_the_token_is_revoked(pair: Cluster) -> None:
    voter, _ = pair.agents
    token = voter.cli("auth", "token", "ci", "--role", "deployer", "--stack", "hel*").stdout.strip()

    assert run(VOTER, "auth", "whoami", token=token).startswith("token:ci: deployer of hel*, until")
    run(WORKER, "deploy", "hello", "-f", str(EXAMPLE), token=token)
    assert "hello.web" in run(WORKER, "inspect", "hello", token=token)
    assert "lacks the permission 'deploy'" in run(WORKER, "deploy", "other", "-f", str(EXAMPLE), token=token, status=1)
    assert "via node2" in voter.cli("auth", "audit").stdout

    task = voter.get("/v1/tasks?node=node1")["items"][0]["id"]
    with closing(http.client.HTTPConnection(f"{LOOPBACK_NETWORK}.2", 8420, timeout=60)) as connection:
        connection.request("GET", f"/v1/tasks/{task}/logs?follow=1", headers={"Authorization": f"Bearer {token}"})
        lines = connection.getresponse()
        assert lines.status == 200 and task.encode() in lines.readline()
        voter.cli("auth", "rm", "ci", "--yes")
        with pytest.raises((http.client.IncompleteRead, ConnectionError)):
            lines.read()


def test_t4_19_root_on_a_worker_is_a_viewer(pair: Cluster) -> None:
    socket = f"unix://{pair.agents[1].socket}"

    assert "viewer of the cluster" in run(socket, "auth", "whoami")
    assert "use a voter (node1)" in run(socket, "auth", "token", "me", "--role", "admin", status=1)
    assert "use a voter (node1)" in run(socket, "network", "ports", "node1", status=1)
    run(
        socket,
        "secret",
        "create",
        "--config",
        "a",
        "--stack",
        "shop",
        "--command",
        "echo through the worker",
        token=pair.token,
    )
    assert "a" in read_registers(pair.agents[0])
    assert run(socket, "secret", "reveal", "--config", "a", token=pair.token) == "through the worker"


def test_client_certificate_survives_a_ca_rotation(pair: Cluster, tmp_path: Path) -> None:
    voter, key = pair.agents[0], generate_server_key()
    files = {name: tmp_path / name for name in ("ca_file", "cert_file", "key_file")}
    (csr := tmp_path / "csr").write_bytes(
        x509.load_der_x509_csr(create_signing_request(["a"], key)).public_bytes(Encoding.PEM)
    )
    files["key_file"].write_bytes(key_pem(key))
    files["ca_file"].write_text(root := voter.cli("auth", "roots").stdout)
    files["cert_file"].write_text(voter.cli("auth", "certificate", "ada", "--role", "admin", "--csr", str(csr)).stdout)

    voter.request("POST", "/v1/ca/rotate", {"overlap_s": 0})
    eventually("the old root retires", lambda: root not in voter.get("/v1/access/roots")["certificates"], 60)

    assert "ada" in run(VOTER, "auth", "ls", **files)


def test_voter_crash_fails_forwarded_requests_with_an_unknown_outcome(pair: Cluster) -> None:
    """This must be the last test in the module: the voter is not restarted."""
    voter, headers = pair.agents[0], {"Authorization": f"Bearer {pair.token}"}
    pair.deploy("last", "services: {web: {image: swarmlet-demo:latest, command: [counter], deploy: {mode: global}}}")
    pair.wait_converged("last", 60, pair.agents[1])
    task = voter.get("/v1/tasks?node=node1&stack=last")["items"][0]["id"]
    reading, writing = (http.client.HTTPConnection(f"{LOOPBACK_NETWORK}.2", 8420, timeout=90) for _ in range(2))
    with closing(reading), closing(writing):
        reading.request("GET", f"/v1/tasks/{task}/logs?follow=1", headers=headers)
        lines = reading.getresponse()
        voter.signal(signal.SIGSTOP)
        writing.request("POST", "/v1/services/last.web/restart", headers=headers)
        pair.agents[1].get("/v1/status")  # gives the worker time to handle the request
        voter.kill()

        answer = writing.getresponse()
        assert answer.status == 503 and b"safe_to_retry" not in answer.read()
        with pytest.raises((http.client.IncompleteRead, ConnectionError)):
            lines.read()
    assert [record["outcome"] for record in eventually("it is audited", lambda: restarts(pair.agents[1]), 60)] == [
        "unknown"
    ]


def restarts(agent: Agent) -> list[dict[str, str]]:
    files = (path for path in (agent.data_directory / "audit").rglob("*") if path.is_file())
    return [json.loads(line) for file in files for line in file.read_text().splitlines() if "/restart" in line]
