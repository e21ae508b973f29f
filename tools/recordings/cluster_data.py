"""Fills a real single-node cluster with objects of most kinds, and records its data directory and its backups."""

import json
import tarfile
import time
from pathlib import Path
from typing import Any

import pyrage

from lab.cluster import Agent, Cluster, cluster, eventually
from lab.release import PRESENT, under_another_version
from swarmlet import __version__
from swarmlet.model.kinds import KINDS
from tests.e2e.api_valid_requests import OBJECTS
from tests.features.images.archive_builders import write_docker_archive

WITHIN_S = 90
VOLUME, ROWS, REPOSITORY = "shop_data", "monday", "data-backups"
COMPOSE = """
services:
  counter:
    image: swarmlet-demo:latest
    command: [counter]
    environment: {WORD: "${WORD}", EDITION: first}
    secrets: [pin]
    configs: [rates]
    healthcheck: {test: [CMD, "true"], interval: 1s}
  web:
    image: swarmlet-demo:latest
    scale: 0
    ports: ["8080:8080"]
    x-swarmlet: {ingress: {host: shop.example, port: 8080}, health: {http: {port: 8080, path: /}}}
  db: {image: swarmlet-demo:latest, scale: 0, volumes: ["data:/data"]}
  report: {image: swarmlet-demo:latest, command: [sh, -c, "echo reported"], x-swarmlet: {job: {schedule: "@yearly"}}}
volumes:
  data: {x-swarmlet: {backup: {schedule: "@yearly", test: files}}}
secrets: {pin: {external: true}}
configs: {rates: {content: "7 %"}}
"""
LATE_REQUESTS = {
    **{f"PUT {path.format(**valid['path_parameters'])}": valid["body"] for path, valid in OBJECTS.items()},
    "PATCH policies/spare": {"level": "baseline", "tasks_max": 50},
    "PATCH settings": {"values": {"alerts.disk_hours": "5", "ingress.dns_hosts": '["shop.example"]'}},
    "PATCH nodes/node1": {"labels": {"disk": "ssd"}},
    "POST secrets/spare": {"value": "AAAA", "stacks": ["shop"]},
    "POST configs/spare": {"value": "AAAA", "stacks": ["shop"]},
    "POST join-tokens": {},
    "POST silences": {"duration_s": 86_400, "reason": "a recording"},
    "PUT receivers/ops": {"address": {"kind": "webhook", "url": "https://127.0.0.1:1/"}},
    "PUT receivers/pulse": {"address": {"kind": "heartbeat", "url": "https://127.0.0.1:1/"}},
    "PUT stacks/wiki/git": {
        "options": {"url": "https://127.0.0.1:1/wiki.git"},
        "token": "test-only",
        "checks_access": False,
    },
    "POST stacks/wiki/git/pause": None,
    "POST stacks/wiki/clones": {"name": "wiki-copy", "is_empty": True},
}
CLUSTER_FACTS = {
    "stacks": "name deployment parent deployed_at",
    "stacks/shop/deployments": "number origin author created_at activated_at changed images",
    "stacks/shop/deployments/3": "status risks",
    "stacks/shop/source?deployment=1&reveal=1": "files variables",
    "stacks/shop/env/values": "name value",
    "services": "id image mode revision",
    "services/shop.counter/config": "fields",
    "jobs": "id schedule",
    "jobs/shop.report/runs": "id state",
    "secrets": "name stacks versions",
    "configs": "name stacks versions",
    "recipients": "recipients",
    "policies": "scope level tasks_max signers exceptions",
    "settings": "key value is_set",
    "receivers": "name kind server",
    "silences": "id reason expires_at",
    "registry-logins": "registry username",
    "certificates": "host source valid_until",
    "images": "name digest size_bytes",
    "follows": "stack repository",
    "clones": "name parent",
    "volumes": "name id stack",
    "backup-repositories": "name",
}
"""The fields of API replies that both the data directory and the backups must reproduce."""
NODE_FACTS = {
    "nodes": "id name labels",
    "access/credentials": "name role stacks expires_at",
    "join-tokens": "id expires_at",
    f"volume-backups/{VOLUME}": "volume schedule",
    "stacks/shop/logs?from_start=1&tail=5": "at task text",
    "audit?limit=100": "sequence at who action target",
    "stacks/shop/deployments/1/log": "kind text",
    "activity": "at kind text",
    "crashes?all=1": "task service",
}
"""Those that only the data directory has."""


def read_rows(agent: Agent, path: str) -> list[dict[str, Any]]:
    reply = agent.get(f"/v1/{path}")
    return reply.get("items", reply.get("lines", [reply]))


def record_cluster(directory: Path) -> None:
    with cluster(1, "process") as lab:
        (agent,), key = lab.agents, pyrage.x25519.Identity.generate()
        # The early changes end up in a snapshot, and the late ones in the log after it.
        agent.release = under_another_version(__version__, lab.workspace.path)
        consensus = lab.workspace.path / "source/swarmlet/cluster/raft/consensus.py"
        consensus.write_text(consensus.read_text().replace("snapshot_every: int = 50_000", "snapshot_every: int = 10"))
        lab.start(timeout_s=WITHIN_S)
        agent.request("PUT", "/v1/recipients", {"recipients": [str(key.to_public())]})
        compose = _deploy_stacks(lab)
        agent.stop()
        assert "snapshot_taken" in agent.log_file.read_text()
        agent.release = PRESENT
        lab.start(timeout_s=WITHIN_S)
        for line, body in LATE_REQUESTS.items():
            if "oidc" not in line:  # it needs a provider
                agent.request(*line.replace(" ", " /v1/").split(), body)
        token = agent.request("POST", "/v1/access/tokens", {"name": "ada", "role": "viewer"})["credential"]
        password = agent.cli("backup", "repository", "password", "default").stdout
        _back_up(agent)
        directory.mkdir()
        agent.cli("cluster", "backup", "save", str(directory / "cluster.backup"))
        facts = {
            "test_only": {"age_key": str(key), "repository_password": password, "token": token},
            "compose": compose,
            "cluster": _read_facts(agent, CLUSTER_FACTS),
            "node": _read_facts(agent, NODE_FACTS),
            "kinds": [prefix[:-1] for prefix in KINDS if read_rows(agent, f"objects/{prefix[:-1]}")],
        }
        agent.stop()
        agent.host.power_off()
        (directory / "facts.json").write_text(json.dumps({"recorded_at": time.time(), **facts}, indent=1) + "\n")
        with tarfile.open(directory / "node.tar.xz", "w:xz") as archive:
            for part in agent.host.directory.glob("data*"):
                # The runtime's containers are not swarmlet's data, and name processes of this machine.
                archive.add(part, part.name, filter=lambda entry: None if entry.name == "data/containers" else entry)


def _deploy_stacks(lab: Cluster) -> str:
    (agent,), files = lab.agents, lab.workspace.path / "files"
    files.mkdir()
    (files / "rows").write_text(ROWS)
    (agent.host.directory / REPOSITORY).mkdir()
    agent.cli("backup", "repository", "set", "default", str(agent.host.directory / REPOSITORY))
    agent.cli("volume", "import", VOLUME, str(files))
    agent.cli("image", "push", write_docker_archive(files / "image.tar", b"content"), "shop/tool:1")
    agent.cli("secret", "create", "pin", "--stack", "shop", "--command", "echo hush")
    agent.request("PATCH", "/v1/stacks/shop/env", {"values": {"WORD": "kept"}})
    lab.deploy("wiki", "services: {web: {image: 'swarmlet-demo:latest', scale: 0}}")
    for compose in (COMPOSE, COMPOSE.replace("first", "second")):
        lab.deploy("shop", compose)
        lab.wait_converged("shop", WITHIN_S)
    # A held deployment keeps its encrypted request in the store.
    remounted = compose.replace('volumes: ["data:/data"]', 'volumes: ["data:/elsewhere"]')
    assert agent.request("PUT", "/v1/stacks/shop", {"compose": remounted})["status"] == "held"
    agent.request("POST", "/v1/jobs/shop.report/runs", {})
    eventually("the job has run", lambda: read_rows(agent, "jobs/shop.report/runs")[0]["ended_at"], WITHIN_S)
    lab.deploy("broken", "services: {app: {image: 'swarmlet-demo:latest', command: [sh, -c, exit 3], restart: 'no'}}")
    eventually("a crash is recorded", lambda: read_rows(agent, "crashes?all=1"), WITHIN_S)
    return compose


def _back_up(agent: Agent) -> None:
    def read_backups() -> dict[str, Any]:
        return agent.get(f"/v1/volume-backups/{VOLUME}")

    def is_state_saved() -> bool:
        return read_rows(agent, "backup-repositories")[0]["state_saved_at"] > read_backups()["finished_at"]

    eventually("the first backup is tested", lambda: read_backups()["last_test"], WITHIN_S)
    agent.cli("backup", "shop")
    eventually("the repository has the cluster's state", is_state_saved, WITHIN_S)


def _read_facts(agent: Agent, fields_by_path: dict[str, str]) -> dict[str, list[dict[str, Any]]]:
    facts = {}
    for path, fields in fields_by_path.items():
        rows = [row for row in read_rows(agent, path) if row.get("is_set", True)]  # a setting's default may change
        assert rows, f"{path} is empty"
        facts[path] = [{field: row[field] for field in fields.split()} for row in rows]
    return facts
