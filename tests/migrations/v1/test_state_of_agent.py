"""A state that the real agent and CLI of version 1 have made works with the present ones."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from lab import earlier
from lab.cluster import Agent, cluster, eventually
from lab.release import PRESENT
from swarmlet.migrations.v1 import COMMIT

pytestmark = pytest.mark.full

WITHIN_S = 60.0
# The process runtime mounts nothing, so the service with mounts has no tasks.
COMPOSE = """
name: shop
services:
  migrate: {image: "swarmlet-demo:latest", command: [sh, -c, "true"], restart: on-failure}
  app:
    image: swarmlet-demo:latest
    command: [sh, -c, "COMMAND"]
    environment: {WORD: "${WORD}"}
    restart: on-failure
    secrets: [pin]
    depends_on: {migrate: {condition: service_completed_successfully}}
    deploy: {update_config: {monitor: 1s, failure_action: rollback}}
  web:
    image: swarmlet-demo:latest
    scale: 0
    sysctls: {net.ipv4.tcp_syncookies: 0}
    volumes: ["./site:/site:ro", "./uploads:/uploads", "./uploads/conf:/etc/web", "data:/data"]
    x-swarmlet: {ingress: {host: shop.example, port: 8080, basic_auth: {ada: "$$2y$$05$$HASH"}}}
volumes: {data: {}}
secrets: {pin: {file: pin}}
""".replace("HASH", "a" * 53)


class Upgraded(NamedTuple):
    agent: Agent
    file: Path
    revisions: dict[str, str]
    tasks: list[str]


def list_ready_tasks(agent: Agent) -> list[str]:
    return sorted(task["id"] for task in agent.get("/v1/tasks")["items"] if task["ready"])


def list_revisions(agent: Agent) -> dict[str, str]:
    return {service["id"]: service["revision"] for service in agent.get("/v1/services")["items"]}


def read_history(agent: Agent) -> dict[int, dict[str, Any]]:
    return {entry["number"]: entry for entry in agent.get("/v1/stacks/shop/deployments")["items"]}


@pytest.fixture(scope="module")
def upgraded() -> Iterator[Upgraded]:
    with cluster(1, "process") as lab:
        earlier.start_cluster(lab, COMMIT)
        (agent,) = lab.agents
        file = lab.workspace.path / "shop/compose.yaml"
        for name in ("site/index.html", "uploads/logo.png", "uploads/conf/web.conf", "pin"):
            (file.parent / name).parent.mkdir(parents=True, exist_ok=True)
            (file.parent / name).write_text(name)
        agent.request("PATCH", "/v1/stacks/shop/env", {"values": {"WORD": "kept"}})
        agent.cli("volume", "import", "shop_data", str(file.parent / "site"))
        for command, options in (("sleep 9001", ()), ("sleep 9002", ("--snapshot",)), ("exit 3", ())):
            file.write_text(COMPOSE.replace("COMMAND", command))
            agent.cli("deploy", "-f", str(file), *options, check=command != "exit 3")
        file.write_text(COMPOSE.replace("COMMAND", "sleep 9002"))
        lab.wait_converged("shop", WITHIN_S)
        agent.request("POST", "/v1/stacks/shop/clones", {"name": "copy", "is_empty": True})
        tasks = list_ready_tasks(agent)

        agent.stop()
        agent.release = PRESENT
        lab.start(timeout_s=WITHIN_S)
        eventually("the same tasks are ready", lambda: list_ready_tasks(agent) == tasks, WITHIN_S)
        yield Upgraded(agent, file, list_revisions(agent), tasks)


def test_the_history_has_its_outcomes(upgraded: Upgraded) -> None:
    history = read_history(upgraded.agent)

    assert [history[number]["status"] for number in (1, 2, 3, 4)] == ["healthy", "healthy", "rolled back", "healthy"]


def test_the_stored_files_deploy_without_the_project(upgraded: Upgraded) -> None:
    source = upgraded.agent.get("/v1/stacks/shop/source?reveal=1")

    edit = {"compose": source["files"]["compose.yaml"].replace("exit 3", "sleep 9002"), "edits": source["version"]}
    upgraded.agent.request("PUT", "/v1/stacks/shop", edit)

    assert list_revisions(upgraded.agent) == upgraded.revisions


def test_an_unchanged_project_replaces_no_task_and_raises_no_risk(upgraded: Upgraded) -> None:
    reply = upgraded.agent.cli("deploy", "-f", str(upgraded.file))

    assert "nothing changed" in reply.stdout
    assert list_revisions(upgraded.agent) == upgraded.revisions
    assert list_ready_tasks(upgraded.agent) == upgraded.tasks and upgraded.tasks


def test_the_clone_keeps_its_login_and_its_variables(upgraded: Upgraded) -> None:
    (route,) = [route for route in upgraded.agent.get("/v1/ingress")["routes"] if route["service"] == "copy.web"]

    assert not route["denied"] and "ada" in json.dumps(upgraded.agent.get("/v1/services/copy.web/config"))
    assert "kept" in json.dumps(upgraded.agent.get("/v1/stacks/copy/env/values"))


def test_a_rollback_and_a_restore_reach_earlier_deployments(upgraded: Upgraded) -> None:
    upgraded.agent.cli("rollback", "shop", "--to", "1")
    upgraded.agent.cli("restore", "shop", "--before", "2", "--yes")

    history = read_history(upgraded.agent)
    assert history[max(history)]["status"] == "healthy"
    assert "sleep 9001" in json.dumps(upgraded.agent.get("/v1/services/shop.app/config"))
