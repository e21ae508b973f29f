"""Data in a named volume survives a drain, a cordon plus deploy, preemption and a lost host, on real Podman."""

import json
from pathlib import Path
from typing import Any

import pytest

from lab.cluster import Agent, Cluster, eventually

pytestmark = pytest.mark.cluster

DB = "store.db"
IDLE = {
    "image": "swarmlet-demo:latest",
    "pull_policy": "never",
    "command": ["sleep", "3600"],
    "stop_grace_period": "0s",
}


def compose_file(folder: Path, service: dict[str, Any]) -> str:
    file = folder / "compose.yaml"
    file.write_text(json.dumps({"services": {"db": IDLE | service}, "volumes": {"data": {}}}))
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
    asked = next(agent for agent in cluster.agents if agent is not home)
    asked.cli("exec", DB, "sh", "-c", "echo monday >/data/rows")

    def tasks() -> list[dict[str, Any]]:
        return cluster.tasks(DB, asked=asked)

    def wait_for_problem(text: str) -> None:
        eventually(f"it says {text!r}", lambda: text in asked.get(f"/v1/services/{DB}")["problem"], 90)

    def check_rows(version: str) -> None:
        eventually("it is converged", lambda: asked.get(f"/v1/services/{DB}")["state"] == "converged", 120)
        assert [task["node"] for task in tasks()] == [home.name]
        assert asked.cli("exec", DB, "sh", "-c", "cat /data/rows; echo $VERSION").stdout.split() == ["monday", version]

    # A one-off command sees the same data.
    assert asked.cli("run", DB, "cat", "/data/rows").stdout == "monday\n"

    # A drain does not stop it, unless it has a deadline.
    assert "with its data" in asked.cli("node", "drain", home.name, "--dry-run", check=False).stdout
    drain = asked.cli("node", "drain", home.name, check=False)
    assert drain.returncode == 1 and f"{DB} cannot move" in drain.stderr
    assert [task["id"] for task in tasks()] == [first["id"]]
    asked.cli("node", "drain", home.name, "--deadline", "0")
    wait_for_problem(f"swarmlet node uncordon {home.name}")
    assert tasks() == []
    asked.cli("node", "uncordon", home.name)
    check_rows("1")

    # A deploy to a cordoned node leaves the old task running.
    (before,) = tasks()
    asked.cli("node", "cordon", home.name)
    asked.cli("deploy", "--detach", "store", "-f", database("2"))
    wait_for_problem("is not replaced yet")
    assert [task["id"] for task in tasks()] == [before["id"]]
    asked.cli("node", "uncordon", home.name)
    check_rows("2")

    # Preempted, it waits although two nodes are empty.
    there = most_of_a_node | {"placement": {"constraints": [f"node.hostname=={home.name}"]}}
    asked.cli("deploy", "urgent", "-f", compose_file(tmp_path, {"deploy": there, "x-swarmlet": {"priority": 5}}))
    wait_for_problem("CPU")
    assert tasks() == []
    asked.cli("stack", "rm", "urgent")
    check_rows("2")

    # It waits for a lost host.
    home.kill()
    home.host.power_off()
    wait_for_problem(f"(volume store_data) is on {home.name} (is down)")
    assert tasks() == []
    assert f"swarmlet node rm {home.name}" in asked.cli("ps", DB).stderr
    assert "waits for the node that has its data" in asked.cli("diagnose", DB, check=False).stdout
    home.host.power_on()
    home.start(cluster.addresses)
    check_rows("2")

    # Only removing the node abandons the data.
    home.kill()
    home.host.power_off()
    wait_for_problem("(is down)")
    assert "volume store_data" in asked.cli("node", "rm", home.name).stdout
    eventually("it starts elsewhere", lambda: [task for task in tasks() if task["ready"]], 90)
    assert asked.cli("exec", DB, "ls", "/data").stdout == ""
