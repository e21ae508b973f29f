"""Removing a dead voter: its replacement joins at once, and the voter stops its tasks if it returns after all."""

import shutil
from collections.abc import Iterator

import pytest

from lab import image
from lab.cluster import Agent, Cluster, cluster, eventually
from swarmlet.cluster.pki.trust_file import load_trust_bundle

pytestmark = pytest.mark.cluster

WITHIN_S = 60.0
STACK = f"""
services:
  app: {{image: '{image.NAME}', command: [counter], stop_grace_period: 0s, deploy: {{mode: global}}}}
"""


@pytest.fixture
def three() -> Iterator[Cluster]:
    with cluster(3, "process") as lab:
        lab.start(timeout_s=WITHIN_S)
        yield lab


def local_phases(agent: Agent) -> list[str]:
    return [task["phase"] for task in agent.get("/v1/tasks?all=1")["items"] if task["node"] == agent.name]


def test_a_token_that_is_created_right_after_a_removal_works_and_older_ones_are_listed(three: Cluster) -> None:
    first, _, lost = three.agents
    older = first.request("POST", "/v1/join-tokens", {"role": "node"})["id"]
    lost.kill()
    three.leader()

    warnings = first.request("POST", f"/v1/nodes/{lost.name}/remove", timeout_s=30)["warnings"]
    token = first.request("POST", "/v1/join-tokens", {"role": "voter"}, timeout_s=30)

    eventually("the old root is retired", lambda: len(first.get("/v1/ca")["roots"]) == 1, WITHIN_S)
    states = {listed["id"]: listed["state"] for listed in first.get("/v1/join-tokens")["items"]}
    assert states[token["id"]] == "valid" != states[older]
    assert older in str(warnings)
    shutil.rmtree(lost.data_directory)
    lost.join_token = token["token"]
    lost.start(three.addresses)
    three.wait_formed(WITHIN_S)


@pytest.mark.full
def test_a_running_node_without_ssh_is_drained_and_demoted_before_its_removal(three: Cluster) -> None:
    first, _, leaving = three.agents
    three.deploy("shop", STACK)
    three.wait_converged("shop", WITHIN_S)

    output = first.cli("machine", "rm", leaving.name, "--yes").stdout

    assert "run 'swarmlet uninstall' on its host" in output
    assert leaving.name not in first.cli("machine", "ls", "-o", "name").stdout
    assert "running" not in local_phases(leaving)


def test_a_removed_voter_that_returns_after_the_rotation_stops_its_tasks_for_good(three: Cluster) -> None:
    first, second, lost = three.agents
    three.deploy("shop", STACK)
    three.wait_converged("shop", WITHIN_S)
    (old_root,) = load_trust_bundle(lost.data_directory).roots
    lost.kill()
    three.leader()
    first.request("POST", f"/v1/nodes/{lost.name}/remove", timeout_s=30)
    for agent in (first, second):
        eventually("the root is retired", lambda a=agent: old_root not in load_trust_bundle(a.data_directory).roots, 60)

    lost.start(three.addresses)

    eventually("its task stops", lambda: local_phases(lost) == ["stopped"], WITHIN_S)
    assert "was removed from the cluster" in str(lost.get("/v1/status")["problems"])
    assert len(list(lost.data_directory.glob("containers/*"))) == 1

    for agent in three.agents:
        agent.kill()
    logged = len(lost.log_file.read_text())
    lost.start(three.addresses)
    eventually("it gives up on a leader", lambda: "resuming_without_quorum" in lost.log_file.read_text()[logged:], 60)
    eventually(
        "it waits again", lambda: "waiting_for" in lost.log_file.read_text().rpartition("resuming_without")[2], 60
    )
    assert local_phases(lost) == ["stopped"]
