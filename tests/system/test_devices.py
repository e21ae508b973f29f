"""Named devices on three hosts: each container sees only its own, and a task waits if none is free."""

import json
import os
import stat
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab.cluster import Agent, Cluster, NotYet, cluster, eventually

pytestmark = pytest.mark.full

STICKS = {"node1": 2, "node2": 1}
SERVICE = """\
services:
  app:
    image: swarmlet-demo:latest
    pull_policy: never
    environment: {{VERSION: "{version}"}}
    command: [sh, -c, 'for it in {everyone}; do [ -c $$it ] && echo sees $$it; done; echo told $$SWARMLET_DEVICES_STICK;
      trap "exit 0" TERM; while :; do sleep 0.2; done']
    stop_grace_period: 1s
    deploy:
      replicas: {replicas}
      update_config: {{order: stop-first}}
      resources: {{reservations: {{devices: [{{capabilities: [stick], count: {count}}}]}}}}
"""


def names(agent: Agent) -> list[str]:
    return [str(agent.host.directory / f"stick{number}") for number in range(STICKS.get(agent.name, 0))]


@pytest.fixture(scope="module")
def hosts() -> Iterator[Cluster]:
    """A cluster with "stick" devices that behave like /dev/zero: two on the first node and one on the second."""
    with cluster(3, "podman") as lab:
        for agent in lab.agents:
            for name in names(agent):
                os.mknod(name, 0o666 | stat.S_IFCHR, os.makedev(1, 5))
            has = f"{{ stick = {json.dumps(names(agent))} }}"
            agent.start(lab.addresses, "--set", f"resources.devices={has}")
        lab.wait_formed()
        yield lab
        assert lab.stalls() == [], "no agent's event loop may stall"


def a_file(cluster: Cluster, folder: Path, version: str, replicas: int, count: int | str = 1) -> str:
    everyone = " ".join(name for agent in cluster.agents for name in names(agent))
    file = folder / "compose.yaml"
    file.write_text(SERVICE.format(version=version, everyone=everyone, replicas=replicas, count=count))
    return str(file)


def given(cluster: Cluster) -> list[str]:
    """Return the devices announced to the tasks, checking that they match the visible and the assigned ones."""
    found: list[str] = []
    for task in cluster.tasks("sticks.app"):
        if not task["ready"]:
            continue
        lines = cluster.agents[2].cli("logs", task["id"]).stdout.splitlines()
        messages = [
            name for line in lines if line.startswith("told ") for name in line.removeprefix("told ").split(",")
        ]
        if not messages:
            raise NotYet(f"task {task['id']} has said {lines}")
        assert [line.removeprefix("sees ") for line in lines if line.startswith("sees ")] == messages
        assert task["devices"] == {"stick": messages}
        found += messages
    return sorted(found)


def test_each_task_gets_its_own_device_and_the_next_one_waits(hosts: Cluster, tmp_path: Path) -> None:
    agent = hosts.agents[0]
    everyone = sorted(name for agent in hosts.agents for name in names(agent))

    agent.cli("deploy", "sticks", "-f", a_file(hosts, tmp_path, "1", 3))
    eventually("all are given", lambda: given(hosts) == everyone)
    agent.cli("deploy", "sticks", "-f", a_file(hosts, tmp_path, "2", 3))
    eventually("all are given again", lambda: given(hosts) == everyone)

    agent.kill()
    agent.start(hosts.addresses, "--set", f"resources.devices={{ stick = {json.dumps(names(agent))} }}")
    hosts.wait_formed(30)
    agent.cli("scale", "--detach", "sticks.app", "4")
    no_place = "no node can run 1 of 4 tasks"
    eventually("the fourth waits", lambda: agent.get("/v1/services/sticks.app")["problem"].startswith(no_place))
    assert "needs 1 × stick, 0 of 2 free" in agent.cli("explain", "sticks.app").stdout
    eventually("all have what they had", lambda: given(hosts) == everyone)
    agent.cli("rm", "sticks", "--yes")


def test_count_all_assigns_all_devices_of_a_node(hosts: Cluster, tmp_path: Path) -> None:
    agent = hosts.agents[1]

    agent.cli("deploy", "sticks", "-f", a_file(hosts, tmp_path, "1", 2, "all"))

    assert {task["node"] for task in hosts.tasks("sticks.app")} == {"node1", "node2"}
    eventually("both are given", lambda: len(given(hosts)) == 3)
    agent.cli("rm", "sticks", "--yes")


def test_device_id_is_assigned_to_one_task_and_the_other_waits_with_a_reason(hosts: Cluster, tmp_path: Path) -> None:
    agent, expected = hosts.agents[2], names(hosts.agents[0])[1]
    written = Path(a_file(hosts, tmp_path, "1", 2))
    written.write_text(written.read_text().replace("count: 1", f'device_ids: ["{expected}"]'))

    agent.cli("deploy", "sticks", "-f", str(written), "--detach")
    eventually("it is given", lambda: given(hosts) == [expected])
    assert [task["devices"] for task in hosts.tasks("sticks.app")] == [{"stick": [expected]}]
    eventually("the other one waits", lambda: agent.get("/v1/services/sticks.app")["problem"])
    why = agent.get("/v1/services/sticks.app")["per_node"]
    assert why == {
        "node1": f"its stick {expected} is in use",
        "node2": f"has no stick {expected}",
        "node3": f"has no stick {expected}",
    }
    agent.cli("rm", "sticks", "--yes")
