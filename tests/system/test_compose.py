"""Typical real-world Compose files, on three hosts with real containers."""

import json
import os
import shutil
from pathlib import Path

import pytest

from lab.cluster import Cluster, eventually, fetch_body
from tests.features.volumes.trees import write_tree
from tests.system.test_names import on

pytestmark = [pytest.mark.cluster, pytest.mark.shared_cluster]

FILE = """\
x-demo: &demo
  image: swarmlet-demo:latest
  pull_policy: never
  stop_grace_period: 1s
  user: ${RUN_AS:-}
services:
  Front.Door:
    <<: *demo
    container_name: door
    command: sleep 600
    ports: ["8080"]
  _web:
    <<: *demo
    command: [web]
    network_mode: container:door
    tmpfs: /scratch:size=1m,mode=777,uid=1009,noexec
    mem_limit: 64m
    cpus: 0
"""


def test_unusual_names_a_shared_network_and_an_auto_assigned_port_work(three_hosts: Cluster, tmp_path: Path) -> None:
    compose = tmp_path / "compose.yaml"
    compose.write_text(FILE)
    agent = three_hosts.agents[0]

    agent.cli("deploy", "shop", "-f", str(compose))

    (port,) = agent.get("/v1/services/shop.Front.Door")["ports"]
    (web,) = three_hosts.tasks("shop._web")
    for other_agent in three_hosts.agents:
        answer = eventually(
            "the port answers", lambda agent=other_agent: fetch_body(agent.host.address, port["published"]), 10
        )
        assert answer.split()[0] == web["id"]
    agent.cli("deploy", "shop", "-f", str(compose))
    assert agent.get("/v1/services/shop.Front.Door")["ports"] == [port], "kept for the service's life"


def test_relative_bind_mounts_and_anonymous_volumes_survive_a_redeploy(three_hosts: Cluster, tmp_path: Path) -> None:
    agent, compose = three_hosts.agents[2], tmp_path / "compose.yaml"
    script = "for each in data anonymous; do echo $$VERSION >> /$$each/notes; done; exec sleep 600"
    service = {"image": "swarmlet-demo:latest", "command": ["sh", "-c", script], "stop_grace_period": "0s"}
    (tmp_path / "data").mkdir()
    (tmp_path / "data/notes").write_text("seed\n")
    shutil.chown(tmp_path / "data/notes", "nobody")

    for version in ("one", "two"):
        mounted = {"volumes": ["./data:/data", "/anonymous"], "user": "nobody", "environment": {"VERSION": version}}
        compose.write_text(json.dumps({"services": {"app": {**service, **mounted}}}))
        agent.cli("deploy", "notes", "-f", str(compose))

    assert on(three_hosts, "notes.app", "cat", "/data/notes") == "seed\none\ntwo\n"
    assert on(three_hosts, "notes.app", "cat", "/anonymous/notes") == "one\ntwo\n"


PROJECT = """\
services:
  init:
    image: swarmlet-demo:latest
    command: sh /app/init.sh
    volumes: [./app:/app]
  worker:
    image: swarmlet-demo:latest
    command: sh -c 'echo own > /app/log; echo own > /app/settings; exec sleep 600'
    stop_grace_period: 0s
    depends_on: {init: {condition: service_completed_successfully}}
    volumes: [./app:/app, ./site:/site:ro, ./index.html:/site/sub/index.html:ro, /site/cache]
"""


def test_edits_reach_a_directory_that_services_write_and_follow_a_rollback(
    three_hosts: Cluster, tmp_path: Path
) -> None:
    agent, deploy = three_hosts.agents[1], ("deploy", "files", "-f", str(tmp_path / "compose.yaml"))
    write_tree(
        tmp_path, {"compose.yaml": PROJECT.encode(), "index.html": b"index\n", "site/run": b"#!/bin/sh\necho ran"}
    )
    write_tree(tmp_path / "app", {"init.sh": b"true", "code": b"1", "old": b"", "settings": b"1"})
    write_tree(tmp_path / "app", {"large": os.urandom(6 << 20)})
    (tmp_path / "site/run").chmod(0o755)

    def read_code() -> str:
        return on(three_hosts, "files.worker", "cat", "/app/code")

    assert "filled from ./app (5 files, 6 MiB)" in agent.cli(*deploy).stdout
    script = "/site/run; cat /site/sub/index.html; touch /site/cache/x; touch /site/x 2>&- || echo read-only"
    assert on(three_hosts, "files.worker", "sh", "-c", script).split() == ["ran", "index", "read-only"]

    (volume,) = (volume for volume in agent.get("/v1/volumes")["items"] if volume["name"].startswith("files_app"))
    target = next(other.name for other in three_hosts.agents if other.name != volume["node"])
    agent.cli("volume", "move", "--force", "--yes", volume["name"], target)
    write_tree(tmp_path / "app", {"code": b"2", "old": None, "new": b"", "settings": b"2"})
    accepted = ("--accept-risk", f"deletes-files:{volume['name']}")  # Git does not have the deleted file
    assert "not fully delivered: ./app" in agent.cli(*deploy, *accepted).stdout
    listed = on(three_hosts, "files.worker", "ls", "-A", "/app").split()
    assert (listed, read_code()) == (["code", "init.sh", "large", "log", "new", "settings"], "2")
    assert agent.get(f"/v1/volumes/{volume['name']}")["delivery"]["conflicts"] == ["settings"]

    write_tree(tmp_path / "app", {"init.sh": b"false", "code": b"3"})
    with pytest.raises(RuntimeError, match=r"(?s)both changed settings.*rm files.worker /app/settings.*init"):
        agent.cli(*deploy)
    eventually("the running worker has its own files again", lambda: read_code() == "2", 30)
