"""A node whose Podman is damaged repairs itself or is reported, and fails no release either way."""

import json
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from lab import image
from lab.cluster import Agent, Cluster, cluster, eventually, fetch_body
from lab.hosts import NamespaceHost
from lab.image_layouts import write_layout
from lab.volumes import boot
from lab.workspace import run

WITHIN_S = 90.0
PORT = 8080
FAIL_TO_CREATE = '#!/bin/sh\ncase "$*" in *create*) exit 1;; esac\nexec {runc} "$@"\n'

pytestmark = pytest.mark.full


def deploy(lab: Cluster, version: str, **services: dict[str, object]) -> int:
    layout = write_layout(lab.workspace.path / version, version)
    lab.agents[0].cli("image", "push", str(layout.path), f"site/web:{version}")
    common = {"image": f"swarmlet.internal/site/web:{version}", "stop_grace_period": "0s"}
    compose = {"services": {name: common | keys for name, keys in services.items()}}
    return int(lab.deploy("site", json.dumps(compose))["deployment"])


def wait_until_healthy(lab: Cluster, number: int) -> None:
    path = f"/v1/stacks/site/deployments/{number}"
    eventually(f"deployment {number} ends", lambda: lab.agents[0].get(path)["ended_at"], WITHIN_S)
    assert lab.agents[0].get(path)["status"] == "healthy"


def read_status(agent: Agent) -> str:
    return " ".join(agent.cli("status", check=False).stdout.split())


def test_damaged_image_and_container_are_made_again_after_a_boot() -> None:
    with cluster(1, "podman", can_lose_power=True) as lab:
        lab.start(timeout_s=60)
        [agent] = lab.agents
        assert isinstance(agent.host, NamespaceHost)
        # The lab's own image has the same lowest layer, and a node never removes an image of its operator.
        run(*agent.host.podman(), "rmi", image.NAME)
        wait_until_healthy(lab, deploy(lab, "v1", web={"ports": [f"{PORT}:8080"], "volumes": ["/data"]}))
        task = lab.tasks("site.web")[0]["id"]
        agent.cli("exec", task, "--", "sh", "-c", "echo rows >/data/rows")
        agent.host.sync()
        storage = Path(run(*agent.host.podman(), "info", "--format={{.Store.GraphRoot}}").strip())

        lab.cut_power([agent])
        for file in (*storage.glob("overlay/*/lower"), *storage.glob("overlay/*/diff/www/cgi-bin/index.cgi")):
            file.write_bytes(b"")
        boot(lab, agent)

        eventually("the site is back", lambda: "v1" in fetch_body(agent.host.address, PORT, "/"), WITHIN_S)
        assert agent.cli("exec", task, "--", "cat", "/data/rows").stdout == "rows\n"


def test_node_that_cannot_be_repaired_is_reported_and_its_tasks_run_elsewhere() -> None:
    with cluster(2, "podman") as lab:
        lab.start(timeout_s=60)
        sound, damaged = lab.agents
        web: dict[str, object] = {"deploy": {"replicas": 2}}
        wait_until_healthy(lab, deploy(lab, "v1", web=web))
        runc = run("sh", "-c", "command -v runc").strip()
        broken = damaged.host.directory / "runc"
        run("cp", runc, f"{broken}-real")
        broken.write_text(FAIL_TO_CREATE.format(runc=f"{broken}-real"))
        broken.chmod(0o755)
        run(*damaged.host.enter_mounts(), "mount", "--bind", str(broken), runc)

        wait_until_healthy(lab, deploy(lab, "v2", web=web))

        assert "node2: this node can't run the image swarmlet.internal/site/web:v2" in read_status(sound)
        assert "can't run it" in sound.cli("image", "pull", "swarmlet.internal/site/web:v2", "--node=node2").stderr

        # A global service cannot avoid the node, and so waits for it.
        number = deploy(lab, "v3", web={"deploy": {"replicas": 2}}, probe={"deploy": {"mode": "global"}})
        eventually("it is diagnosed", lambda: "engine-damaged" in sound.cli("diagnose", check=False).stdout, WITHIN_S)
        run(*damaged.host.enter_mounts(), "umount", "--lazy", runc)
        wait_until_healthy(lab, number)
        eventually("the report ends", lambda: "can't run the image" not in read_status(sound), WITHIN_S)


def test_damaged_container_of_an_interrupted_session_is_removed() -> None:
    with cluster(1, "podman", can_lose_power=True) as lab:
        lab.start(timeout_s=60)
        [agent] = lab.agents
        assert isinstance(agent.host, NamespaceHost)
        podman = agent.host.podman()
        wait_until_healthy(lab, deploy(lab, "v1", web={}))
        debug = ("task", "debug", "site.web", "--image", image.NAME, "--", "sleep", "600")

        with ThreadPoolExecutor(1) as thread:
            thread.submit(agent.cli, *debug, check=False)
            list_debug_containers = partial(run, *podman, "ps", "--quiet", "--filter=name=swarmlet-debug")
            container = eventually("the session runs", list_debug_containers, WITHIN_S).strip()
            layer = Path(run(*podman, "inspect", "--format={{.GraphDriver.Data.UpperDir}}", container)).parent
            agent.host.sync()
            lab.cut_power([agent])
        (layer / "lower").write_bytes(b"")
        boot(lab, agent)

        eventually("the container is removed", lambda: not list_debug_containers("--all"), WITHIN_S)
