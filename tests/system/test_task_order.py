"""An app that needs its database as it starts and stops has it at a shutdown by systemd, at a boot and in a drain."""

import json
from typing import Any

import pytest

from lab import image
from lab.cluster import cluster, eventually
from lab.systemd import systemd_host, why_no_systemd
from lab.tasks import deploy

pytestmark = pytest.mark.full

WITHIN_S = 120.0
DATABASE = "sleep 8; echo ok >/data/index.html; trap exit TERM; httpd -f -p 80 -h /data & wait"
APP = """
ask() { echo "$$1 $$(timeout 3 busybox wget -qO- db)" >>/data/log; }
ask start
trap 'sleep 3; ask flush; exit' TERM
sleep 9999 & wait
"""
ORDERED_LOG = ["start ok", "flush ok", "start ok"]


def build_stack(**task: Any) -> dict[str, Any]:
    task |= {"restart": "always", "stop_grace_period": "30s"}
    check = {"test": ["CMD", "busybox", "wget", "-qO-", "127.0.0.1"], "interval": "1s", "retries": 60}
    database = {"command": ["sh", "-c", DATABASE], "volumes": ["db:/data"], "healthcheck": check}
    # With a shared volume, a drain must stop both services for the same move.
    app = {"command": ["sh", "-c", APP], "volumes": ["db:/data"]}
    app_after_database = {**app, "depends_on": {"db": {"condition": "service_healthy"}}}
    return {"services": {"db": task | database, "app": task | app_after_database}, "volumes": {"db": {}}}


def split_complete_log(log: str) -> list[str]:
    """Return the log's lines once it has two starts."""
    return log.strip().splitlines() if log.count("start") == 2 else []


def test_shutdown_and_boot_follow_depends_on() -> None:
    if reason := why_no_systemd():
        pytest.skip(reason)
    with systemd_host() as host:
        host.path("/stack.json").write_text(json.dumps(build_stack(image="swarmlet-demo:latest", pull_policy="never")))
        host.path("/units/shutdown.target").write_text("[Unit]\nDefaultDependencies=no\n")
        host.type("systemctl start podman.socket; podman --remote import /image.tar swarmlet-demo:latest")
        host.type("swarmlet init --set name=node1; swarmlet policy set --vulnerabilities ignore")
        host.type("swarmlet deploy shop -f /stack.json --timeout 100")

        # This target stops every unit, but leaves systemd running to start them again.
        host.type("systemctl start shutdown.target")
        host.type("systemctl start swarmlet")

        def read_log() -> list[str]:
            return split_complete_log(host.type("swarmlet exec shop.app cat /data/log"))

        assert eventually("the app has started again", read_log, WITHIN_S, 1.0) == ORDERED_LOG


def test_drain_follows_depends_on() -> None:
    with cluster(2, workers=1) as lab:
        lab.start(timeout_s=WITHIN_S)
        first, second = lab.agents
        first.cli("machine", "cordon", first.name)
        deploy(lab, "shop", **build_stack(image=image.NAME))
        first.cli("machine", "uncordon", first.name)

        first.cli("machine", "drain", second.name, "--force")

        def read_log() -> list[str]:
            return split_complete_log(first.cli("exec", "shop.app", "cat", "/data/log", check=False).stdout)

        assert eventually("the app has moved", read_log, WITHIN_S, 1.0) == ORDERED_LOG
