"""Node pools with real agents, whose `command` provider starts further agents on loopback addresses."""

import json
from contextlib import closing
from pathlib import Path

import pytest

from lab import image
from lab.cloud import CREDENTIAL, Cloud, LoopbackCloud
from lab.cluster import Agent, ApiFailure, Cluster, cluster, eventually
from lab.webhook import Webhook
from swarmlet.client import ApiClient, ApiError
from swarmlet.features.machines.release.upload import upload_release
from swarmlet.features.pools.endpoints import GET_NODE_POOL, REMOVE_NODE_POOL
from tests.e2e.test_bootstrap import write_release

WITHIN_S, REMOVAL_S = 30, 150
PATH = "/v1/node-pools/workers"

pytestmark = pytest.mark.cluster


def deploy_to_pool(lab: Cluster, replicas: int) -> None:
    placement = {"constraints": ["node.labels.disk == ssd"], "max_replicas_per_node": 1}
    service = {"image": image.NAME, "command": ["counter"], "deploy": {"replicas": replicas, "placement": placement}}
    lab.deploy("shop", json.dumps({"services": {"web": service}}))


def save_pool(agent: Agent, cloud: Cloud, directory: Path, **keys: object) -> None:
    upload_release(ApiClient(f"unix://{agent.socket}"), write_release(directory / "release.tar"), make_current=True)
    agent.request("PUT", PATH, describe_pool(cloud, **keys))


def describe_pool(cloud: Cloud, **keys: object) -> dict[str, object]:
    pool = {"provider": "command", "settings": cloud.settings, "credentials": {CREDENTIAL: cloud.token}}
    return pool | {"max_count": 1, "labels": {"disk": "ssd"}} | keys


def list_states(agent: Agent) -> list[str]:
    return [machine["state"] for machine in agent.get(PATH)["machines"]]


def test_pending_task_gets_a_node_up_to_the_cap_and_the_credential_stays_secret(tmp_path: Path) -> None:
    with cluster(1, "process") as lab, closing(LoopbackCloud(lab)) as cloud:
        lab.start()
        (voter,) = lab.agents

        def refuse(**keys: object) -> str:
            with pytest.raises(ApiFailure) as raised:
                voter.request("PUT", PATH, describe_pool(cloud, **keys))
            return str(raised.value)

        assert "stores no release for new amd64 servers" in refuse()
        assert "(hidden) is not a token" in refuse(credentials={CREDENTIAL: "a-revoked-token"})
        assert "exceeds max_count" in refuse(min_count=2)
        assert voter.get("/v1/node-pools")["items"] == []

        deploy_to_pool(lab, 2)
        save_pool(voter, cloud, tmp_path, explain_only=True)
        eventually("it explains", lambda: "would create a small" in str(voter.get(PATH)["decisions"]), WITHIN_S)
        plan = voter.request("PUT", "/v1/dry-run/node-pools/workers", describe_pool(cloud, max_count=2))
        assert (plan["summary"].count("would create a small"), cloud.created) == (2, [])

        cloud.may_boot.clear()
        file = cloud.write_pool_file(tmp_path / "pool.yaml", max_count=5, labels={"disk": "ssd"})
        voter.cli("machine", "pool", "set", "workers", "-f", file, "--max", "1")
        explanation = "/v1/explain/services/shop.web"
        eventually("it is explained", lambda: "workers is adding" in voter.get(explanation)["state"], WITHIN_S)
        assert voter.get("/v1/services/shop.web")["state"] == "progressing"
        cloud.may_boot.set()
        task = eventually(
            "a task runs", lambda: next(t for t in lab.tasks("shop.web") if t["phase"] == "running"), WITHIN_S
        )
        assert [task["node"]] == cloud.created
        cap = "node pool workers: no machine for 1 pending of shop.web: the pool is at its cap of 1 machines"
        eventually("the cap is a problem", lambda: cap in voter.get("/v1/status")["problems"], WITHIN_S)
        assert cap in voter.get(explanation)["state"]
        assert cap in str(voter.get("/v1/diagnose"))
        eventually("it has joined", lambda: list_states(voter) == ["joined"], WITHIN_S)
        assert 'swarmlet_pool_hourly_cost{pool="workers"} 0.5' in voter.get("/metrics")
        (token,) = voter.get("/v1/join-tokens")["items"]
        assert (token["role"], token["state"]) == ("node", "used up")

        assert "it has machines at another provider" in refuse(provider="hetzner")
        with closing(Cloud("127.0.0.1")) as other:
            assert "does not list workers-" in refuse(settings=other.settings, credentials={CREDENTIAL: other.token})
        before = voter.get("/v1/objects/node-pools")["items"]
        voter.request("PUT", PATH, describe_pool(cloud))
        assert voter.get("/v1/objects/node-pools")["items"] == before

        shown = json.dumps([voter.get(PATH), voter.get("/v1/audit")])
        assert "save node pool workers" in shown and cloud.token not in shown
        files = [path for path in lab.workspace.path.rglob("*") if path.is_file()]
        assert voter.log_file in files
        assert [path for path in files if cloud.token.encode() in path.read_bytes()] == []
        assert "swjoin" not in voter.log_file.read_text()

        voter.request("DELETE", f"{PATH}?keep_servers=1")
        assert (voter.get("/v1/node-pools")["items"], voter.get("/v1/objects/machines")["items"]) == ([], [])
        assert list(cloud.servers) == cloud.created


@pytest.mark.full
def test_next_leader_finishes_a_create_and_removes_the_pool(tmp_path: Path) -> None:
    with cluster(3, "process") as lab, closing(LoopbackCloud(lab)) as cloud:
        lab.start()
        leader = lab.leader()
        other = next(agent for agent in lab.agents if agent is not leader)
        cloud.may_respond.clear()
        save_pool(other, cloud, tmp_path, max_count=3, min_count=1, taints=[{"key": "batch"}])
        eventually("the provider is called", lambda: cloud.created, WITHIN_S)

        leader.stop()  # must not wait for the call
        leader.start(lab.addresses)

        eventually("the node joins", lambda: list_states(other) == ["joined"], REMOVAL_S)
        (name,) = cloud.created
        assert [taint["key"] for taint in other.get(f"/v1/nodes/{name}")["taints"]] == ["batch"]
        assert f"{name}: " in eventually("it explains", lambda: explain(other, "minimum of 1"), WITHIN_S, 1)
        assert name in other.cli("machine", "ls", "--filter", "pool=workers").stdout
        other.cli("machine", "pool", "set", "workers", "--max", "2")
        assert json.loads(other.cli("machine", "pool", "inspect", "workers", "-o", "json").stdout)["min_count"] == 1
        viewer = other.request("POST", "/v1/access/tokens", {"name": "ada", "role": "viewer"})["credential"]
        with pytest.raises(ApiError, match="lacks the permission"):
            as_viewer(other, viewer).call(REMOVE_NODE_POOL, "workers")
        assert as_viewer(other, viewer).call(GET_NODE_POOL, "workers").settings == {}

        other.cli("machine", "pool", "rm", "workers", "--yes")

        assert "removing" in other.cli("machine", "pool", "ls").stdout
        eventually("the pool is gone", lambda: not other.get("/v1/node-pools")["items"], REMOVAL_S, 0.5)
        assert (cloud.servers, cloud.created) == ({}, [name])


def as_viewer(agent: Agent, token: str) -> ApiClient:
    return ApiClient(f"http://{agent.host.address}:8420", token)


def explain(agent: Agent, expected: str) -> str:
    text = agent.cli("machine", "pool", "inspect", "workers").stdout
    return text if expected in text else ""


@pytest.mark.full
def test_server_that_never_joins_is_deleted_and_alerted_on(tmp_path: Path) -> None:
    with cluster(1, "process") as lab, closing(Cloud("127.0.0.1")) as cloud, closing(Webhook(lab)) as webhook:
        lab.start()
        webhook.subscribe()
        (voter,) = lab.agents
        save_pool(voter, cloud, tmp_path, join_timeout_s=5)
        deploy_to_pool(lab, 1)

        (name,) = eventually("the provider is called", lambda: cloud.created, WITHIN_S)

        assert name in voter.cli("machine", "ls").stdout
        alert = eventually("it is alerted on", lambda: webhook.of("pool-purchase-failed"), REMOVAL_S)[0]
        assert "did not join within 5 s" in alert.body["summary"]
        eventually("it is deleted", lambda: name not in cloud.servers, WITHIN_S)
