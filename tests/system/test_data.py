"""A service runs on its data or not at all, through drains, deploys, preemption and lost hosts, on real Podman."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from lab.cluster import Agent, Cluster, eventually
from lab.hosts import NamespaceHost
from lab.volumes import SHORT_LEASE, Volume, volume_cluster
from lab.workspace import run

pytestmark = pytest.mark.cluster

DB = "store.db"
IDLE = {
    "image": "swarmlet-demo:latest",
    "pull_policy": "never",
    "command": ["sleep", "3600"],
    "stop_grace_period": "0s",
}


@pytest.fixture
def three_hosts() -> Iterator[Cluster]:
    """A cluster for each test, because the first removes a node."""
    with volume_cluster(None, can_lose_power=True) as lab:
        lab.policy_level = "privileged"
        lab.start()
        yield lab
        assert lab.stalls() == [], "no agent's event loop may stall"


def compose_file(folder: Path, service: dict[str, Any], **settings: Any) -> str:
    file = folder / "compose.yaml"
    file.write_text(json.dumps({"services": {"db": IDLE | service}, "volumes": {"data": {"x-swarmlet": settings}}}))
    return str(file)


def test_a_service_never_starts_on_an_empty_copy_of_its_volume(three_hosts: Cluster, tmp_path: Path) -> None:
    cluster = three_hosts
    cpus = min(node["cpus"] for node in cluster.agents[0].get("/v1/nodes")["items"])
    most_of_a_node = {"resources": {"reservations": {"cpus": f"{cpus * 0.6:.2f}"}}}

    def database(version: str) -> str:
        service = {"volumes": ["data:/data"], "user": "0", "environment": {"VERSION": version}}
        return compose_file(tmp_path, service | {"deploy": most_of_a_node})

    cluster.agents[0].cli("deploy", "store", "-f", database("1"))
    (first,) = cluster.tasks(DB)
    home: Agent = next(agent for agent in cluster.agents if agent.name == first["node"])
    entry_agent = next(agent for agent in cluster.agents if agent is not home)
    entry_agent.cli("exec", DB, "sh", "-c", "echo monday >/data/rows")

    def tasks() -> list[dict[str, Any]]:
        return cluster.tasks(DB, agent=entry_agent)

    def wait_for_problem(text: str) -> None:
        eventually(f"it says {text!r}", lambda: text in entry_agent.get(f"/v1/services/{DB}")["problem"], 90)

    def check_rows(version: str) -> None:
        eventually("it is converged", lambda: entry_agent.get(f"/v1/services/{DB}")["state"] == "healthy", 120)
        assert [task["node"] for task in tasks()] == [home.name]
        assert entry_agent.cli("exec", DB, "sh", "-c", "cat /data/rows; echo $VERSION").stdout.split() == [
            "monday",
            version,
        ]

    # A one-off command sees the same data.
    assert entry_agent.cli("run", DB, "cat", "/data/rows").stdout == "monday\n"

    # A drain moves the data with it.
    assert "store_data" in entry_agent.cli("machine", "drain", home.name, "--dry-run", check=False).stdout
    entry_agent.cli("machine", "drain", home.name)
    entry_agent.cli("machine", "uncordon", home.name)
    (moved,) = eventually("it runs again", lambda: [task for task in tasks() if task["ready"]], 90)
    assert moved["node"] != home.name
    entry_agent, home = home, next(agent for agent in cluster.agents if agent.name == moved["node"])
    check_rows("1")

    # A deploy to a cordoned node leaves the old task running.
    (before,) = tasks()
    entry_agent.cli("machine", "cordon", home.name)
    entry_agent.cli("deploy", "--detach", "store", "-f", database("2"))
    wait_for_problem("is not replaced yet")
    assert [task["id"] for task in tasks()] == [before["id"]]
    entry_agent.cli("machine", "uncordon", home.name)
    check_rows("2")

    # Preempted, it waits although two nodes are empty.
    there = most_of_a_node | {"placement": {"constraints": [f"node.hostname=={home.name}"]}}
    entry_agent.cli("deploy", "urgent", "-f", compose_file(tmp_path, {"deploy": there, "x-swarmlet": {"priority": 5}}))
    wait_for_problem("CPU")
    assert tasks() == []
    entry_agent.cli("rm", "urgent", "--yes", "--force")
    check_rows("2")

    # It waits for a lost host, while a service with a replicated volume fails over.
    others = [agent.name for agent in cluster.agents if agent is not home]
    for name in others:
        entry_agent.request("PATCH", f"/v1/nodes/{name}", {"cordoned": True})
    service = {"volumes": ["data:/data"], "command": ["sh", "-c", "echo $$SWARMLET_NODE_NAME >>/data/rows; sleep 3600"]}
    entry_agent.cli(
        "deploy", "mirror", "-f", compose_file(tmp_path, service, replicas=2, sync_interval="1s", lease=SHORT_LEASE)
    )
    for name in others:
        entry_agent.request("PATCH", f"/v1/nodes/{name}", {"cordoned": False})
    mirrored = Volume(cluster, "mirror_data")
    mirrored.wait_until_replicated()
    assert mirrored.wait_until_settled(replicas=1) is home
    (replica,) = mirrored.replicas()
    home.lose_host()
    wait_for_problem(f"(volume store_data) is on {home.name} (is down)")
    assert [(task["node"], task["ready"]) for task in tasks()] == [(home.name, False)]
    assert "swarmlet volume rm store_data" in entry_agent.cli("ps", DB).stderr
    assert "waits for the node that has its data" in entry_agent.cli("diagnose", DB, check=False).stdout
    eventually("it fails over", lambda: mirrored.primary() is replica, 90, 0.2)
    eventually("it runs there", lambda: any(task["ready"] for task in cluster.tasks("mirror.db", replica)), 90)
    assert entry_agent.cli("exec", "mirror.db", "cat", "/data/rows").stdout.split() == [home.name, replica.name]
    assert mirrored.loss_windows()
    home.host.power_on()
    home.start(cluster.addresses)
    check_rows("2")
    assert mirrored.wait_until_settled(replicas=1) is replica

    # Removing the node does not abandon the data. Only removing the volume does.
    home.kill()
    home.host.power_off()
    wait_for_problem("(is down)")
    assert "store_data" in entry_agent.cli("machine", "rm", "--force", home.name, "--yes").stdout
    wait_for_problem("was removed from the cluster")
    assert tasks() == []
    entry_agent.cli("rm", "store", "--yes", "--force")
    entry_agent.cli("volume", "rm", "store_data", "--yes", "--force")
    entry_agent.cli("deploy", "store", "-f", database("2"))
    eventually("it starts elsewhere", lambda: [task for task in tasks() if task["ready"]], 90)
    assert entry_agent.cli("exec", DB, "ls", "/data").stdout == ""


@pytest.mark.full
def test_image_volume_and_existing_host_path_are_kept_and_never_recreated(three_hosts: Cluster, tmp_path: Path) -> None:
    cluster, entry_agent, home = three_hosts, three_hosts.agents[0], three_hosts.agents[2]
    (tmp_path / "Dockerfile").write_text("FROM swarmlet-demo:latest\nUSER 0\nVOLUME /data/inner\n")
    for agent in cluster.agents:
        assert isinstance(agent.host, NamespaceHost)
        run(*agent.host.podman(), "build", "--pull=never", "-t", "with-volume", str(tmp_path))
    assert isinstance(home.host, NamespaceHost)
    (files := home.host.srv / "files").mkdir()
    (files / "rows").write_text("brought along\n")

    def deploy(version: str) -> None:
        service = {"image": "with-volume", "volumes": ["data:/data", "/srv/files:/files"], "hostname": version}
        entry_agent.cli("deploy", "store", "-f", compose_file(tmp_path, service))

    def check_rows() -> None:
        eventually(
            "it is ready", lambda: [task["node"] for task in cluster.tasks(DB) if task["ready"]] == [home.name], 90
        )
        assert entry_agent.cli("exec", DB, "cat", "/files/rows", "/data/inner/rows").stdout == "brought along\nmonday\n"

    def reboot_without(path: Path, message: str) -> None:
        home.kill()
        home.host.halt()
        hidden = path.rename(path.with_name("hidden"))
        home.host.power_on()
        home.start(cluster.addresses)
        eventually(f"it says {message!r}", lambda: any(message in task["message"] for task in cluster.tasks(DB)), 90)
        assert not path.exists()
        hidden.rename(path)
        check_rows()

    deploy("one")
    entry_agent.cli("exec", DB, "sh", "-c", "echo monday >/data/inner/rows")
    deploy("two")
    check_rows()
    entry_agent.cli("rm", "store", "--yes", "--force")
    deploy("three")
    check_rows()

    reboot_without(files, f"/srv/files is missing on {home.name}")
    # The volume's snapshots have the file too.
    (volume_directory,) = {rows.parents[2] for rows in home.host.files.glob("*-volumes/*/????????????/data/rows")}
    reboot_without(volume_directory, f"is not usable on {home.name}")
