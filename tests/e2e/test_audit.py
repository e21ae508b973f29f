"""A user logs in at a voter and at a worker, and the audit logs of both record the user's actions."""

import asyncio
import json
import os
import subprocess
from pathlib import Path

import pytest

from lab.cluster import SWARMLET, Cluster, cluster, eventually
from lab.openid import CLIENT_ID, OpenIdProvider, an_openid_provider

pytestmark = pytest.mark.cluster


async def test_audit_log_records_a_users_actions_on_every_node(tmp_path: Path) -> None:
    async with an_openid_provider(tmp_path) as provider:
        with cluster(2, "process", workers=1) as lab:
            lab.start()
            await asyncio.to_thread(work_as_ada, lab, provider, tmp_path)
            voter, worker = lab.agents

            worker.kill()
            partial = voter.cli("auth", "audit", check=False)

    assert (partial.returncode, f"records of {worker.name} are missing" in partial.stderr) == (1, True)
    assert "node.join" in partial.stdout and "oidc:ada@example.org" in partial.stdout


def work_as_ada(lab: Cluster, provider: OpenIdProvider, home: Path) -> None:
    environment = {**os.environ, "XDG_CONFIG_HOME": str(home), "SWARMLET_CONTEXT": "lab"}

    def run(arguments: str, status: int = 0) -> str:
        argv = [SWARMLET, *arguments.split()]
        done = subprocess.run(argv, env=environment, capture_output=True, text=True, timeout=120, check=False)
        assert done.returncode == status, done.stderr
        return done.stdout

    voter, worker = lab.agents
    voter.cli("auth", "oidc", "set", provider.issuer, "--client-id", CLIENT_ID, "--ca-file", str(provider.ca_file))
    voter.cli("auth", "oidc", "map", "ops", "groups=shop", "--role", "operator")
    (home / "roots.pem").write_text(voter.cli("auth", "roots").stdout)
    eventually("the worker knows the mapping", lambda: worker.get("/v1/status?consistency=linearizable"))

    run(f"context create voter {voter.host.address} --ca-file {home}/roots.pem")
    run("auth login --context voter")
    # on loopback a worker has no address of its own for a certificate
    run(f"context create lab http://{worker.host.address}")
    run("auth login")
    run(f"machine cordon {worker.name}")
    run("auth oidc unset", status=1)

    records = json.loads(run("auth audit --who oidc:* --since 1h -o json"))["items"]
    assert [(record["node"], record["action"], record["outcome"]) for record in records] == [
        (voter.name, "PATCH", "done"),
        (worker.name, "PATCH", "done"),
        (worker.name, "DELETE", "denied"),
    ]
    assert records[0]["source"].endswith(f"via {worker.name}") and records[0]["revision"] > 0
    argv = [SWARMLET, "auth", "audit", "--follow", "--who", "oidc:*", "--since", "1h"]
    with subprocess.Popen(argv, env=environment, stdout=subprocess.PIPE) as following:
        try:
            assert [json.loads(following.stdout.readline()) for _ in records] == records
        finally:
            following.kill()
