"""`swarmlet dashboard` and its sessions on a real voter and worker, without a browser."""

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from lab.cluster import SWARMLET, Cluster, cluster, eventually
from swarmlet.client import ApiClient
from swarmlet.cluster.pki.host_certificates import create_signing_request, generate_server_key, key_pem
from swarmlet.features.access.endpoints import WHOAMI
from tests.features.dashboard.dashboard_builders import follow_link, log_in

COMPOSE = """
services:
  counter:
    image: swarmlet-demo:latest
    command: [counter]
    deploy: {placement: {constraints: [node.hostname == node1]}}
"""

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def pair() -> Iterator[Cluster]:
    with cluster(2, "process", workers=1) as lab:
        lab.start()
        yield lab


@contextmanager
def a_tunnel(*options: str, **variables: str) -> Iterator[str]:
    """Run `swarmlet dashboard`, yield its link, and check that Ctrl-C ends it cleanly."""
    argv, pipe = [SWARMLET, "dashboard", "--no-browser", *options], subprocess.PIPE
    with subprocess.Popen(argv, env=os.environ | variables, stdout=pipe, stderr=pipe, text=True) as process:
        try:
            yield process.stdout.readline()
            process.send_signal(signal.SIGINT)
            assert process.communicate(timeout=60)[1].endswith("until Ctrl-C.\n")
        finally:
            process.kill()


async def check_tunnel(link: str, user: str) -> None:
    """Check that a tunnel serves the holder of the link as `user`, and other local clients as nobody."""
    visitor = await follow_link(link)
    async with visitor.a_tab() as tab:
        assert (await tab.read("watch", "/v1/whoami"))["data"]["name"] == user
    for line in ("GET /v1/whoami", "POST /v1/dashboard/links"):
        assert (await visitor.ask(line, None, {"Origin": None, "Cookie": None, "Swarmlet-Csrf": None}))[0] == 401


async def test_command_opens_the_link_in_the_browser(pair: Cluster) -> None:
    printed, opened = pair.agents[0].cli("dashboard", environment={"BROWSER": "echo"}).stdout.split()

    assert opened == printed
    assert (await (await follow_link(opened)).ask("GET /v1/whoami"))[1]["grants"][0]["role"] == "admin"


async def test_tunnel_does_not_lend_the_identity_of_the_unix_socket(pair: Cluster) -> None:
    with a_tunnel("--port", "0", SWARMLET_ADDR=f"unix://{pair.agents[0].socket}") as link:
        await check_tunnel(link, ApiClient(f"unix://{pair.agents[0].socket}").call(WHOAMI).name)


async def test_tunnel_does_not_lend_the_client_certificate(pair: Cluster, tmp_path: Path) -> None:
    voter, key = pair.agents[0], generate_server_key()
    csr = x509.load_der_x509_csr(create_signing_request(["ada"], key)).public_bytes(Encoding.PEM).decode()
    issued = voter.request("POST", "/v1/access/certificates", {"name": "ada", "role": "viewer", "csr": csr})
    (tmp_path / "client").write_bytes(issued["credential"].encode() + key_pem(key))
    (tmp_path / "ca").write_text("".join(voter.get("/v1/access/roots")["certificates"]))
    files = {"SWARMLET_CA_FILE": f"{tmp_path}/ca", "SWARMLET_CERT_FILE": f"{tmp_path}/client"}

    with a_tunnel(SWARMLET_ADDR=f"https://{voter.host.address}:8420", **files) as link:
        await check_tunnel(link, "certificate:ada")


async def test_worker_forwards_actions_logs_and_terminals_as_the_user(pair: Cluster) -> None:
    voter, worker = pair.agents
    token = voter.request("POST", "/v1/access/tokens", {"name": "bob", "role": "admin", "stacks": ["shop"]})[
        "credential"
    ]
    visitor = await log_in(f"{worker.host.address}:8420", token=token)

    assert (await visitor.ask("PUT /v1/stacks/shop", {"compose": COMPOSE}))[0] == 200
    pair.wait_converged("shop", entry_agent=worker)
    task = "/v1/tasks/" + pair.tasks("shop.counter")[0]["id"]
    async with visitor.a_tab() as tab:
        assert json.loads((await tab.read("stream", f"{task}/logs?follow=1"))["lines"][0])["node"] == voter.name
        refused = await tab.read("terminal", f"{task}/exec", body=json.dumps({"command": ["sh"]}))
        assert refused["error"]["detail"].startswith("node1: "), "the process runtime has no terminals"
    audited = [line for line in voter.cli("auth", "audit").stdout.splitlines() if "token:bob" in line]
    for target in ("/ui/session", "/v1/stacks/shop", f"{task}/exec"):
        assert any(target in line for line in audited), target


async def test_root_of_a_worker_gains_no_permissions(pair: Cluster) -> None:
    voter, worker = pair.agents
    link = worker.request("POST", "/v1/dashboard/links")
    visitor = await follow_link(link["local_url"] + link["path"])

    assert (await visitor.ask("GET /v1/nodes"))[0] == 200
    assert (await visitor.ask("PUT /v1/stacks/bank", {"compose": COMPOSE}))[0] == 403
    visitor.url = f"http://{voter.host.address}:8420"
    assert (await visitor.ask("GET /v1/nodes"))[0] == 401


async def test_sessions_survive_a_crash_and_need_no_quorum(pair: Cluster) -> None:
    voter, worker = pair.agents
    token = voter.request("POST", "/v1/access/tokens", {"name": "eve", "role": "operator"})["credential"]
    before = await log_in(f"{worker.host.address}:8420", token=token)
    worker.kill()
    worker.start(pair.addresses)
    eventually("the worker has caught up", lambda: worker.get("/v1/status?consistency=linearizable"), 60)
    voter.kill()
    eventually("the leader is lost", lambda: worker.get("/v1/status")["leader"] is None, 60)

    link = worker.request("POST", "/v1/dashboard/links")
    by_token = await log_in(f"{worker.host.address}:8420", token=token)
    for visitor in (before, by_token, await follow_link(link["local_url"] + link["path"])):
        async with visitor.a_tab() as tab:
            assert (await tab.read("watch", "/v1/status"))["data"]["leader"] is None
            assert len((await tab.read("watch", "/v1/nodes"))["data"]["items"]) == 2
    assert (await before.ask("PUT /v1/stacks/shop", {"compose": COMPOSE}))[0] == 503
