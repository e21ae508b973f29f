"""Agents of each earlier version, from Git's history, are upgraded by hand. CI does that for the first and the last."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab import earlier
from lab.cluster import Agent, ApiFailure, Cluster, cluster, eventually
from lab.release import PRESENT
from swarmlet.migrations.component import NODE_WAIT_S
from swarmlet.model.exclusive import LEASE_S
from swarmlet.model.releases.versions import SUPPORTED_LEVEL

pytestmark = pytest.mark.cluster

FIRST, *LATER, PREVIOUS = earlier.COMMITS
WITHIN_S = 90.0
STACK = {
    "services": {
        "web": {
            "image": "swarmlet-demo:latest",
            "command": ["sleep", "100000"],
            "environment": {"PASSWORD": "${PASSWORD}"},
            "deploy": {"mode": "global"},
        },
        "only": {
            "image": "swarmlet-demo:latest",
            "command": ["sleep", "100001"],
            "deploy": {"placement": {"constraints": ["node.hostname == node2"]}},
            "x-swarmlet": {"exclusive": True},
        },
    }
}


@pytest.fixture
def lab(commit: str) -> Iterator[Cluster]:
    """Three voters and a worker of an earlier version, with a stack and a secret."""
    with cluster(4, "process", workers=1) as four:
        earlier.start_cluster(four, commit)
        first = four.agents[0]
        first.cli("secret", "create", "pin", "--command", "printf hush")
        deploy(first, four.workspace.path)
        yield four
        four.show_logs()


def deploy(agent: Agent, directory: Path) -> str:
    file = directory / "compose.yaml"
    file.write_text(json.dumps(STACK))
    return agent.cli("deploy", "shop", "-f", str(file), environment={"PASSWORD": "sesame-123"}).stdout


def list_tasks(agent: Agent) -> list[tuple[str, int]]:
    return sorted((task["id"], task["restarts"]) for task in agent.get("/v1/tasks")["items"] if task["ready"])


def start_present(lab: Cluster, agent: Agent) -> None:
    agent.release = PRESENT
    agent.start(lab.addresses[:3])


def check_upgraded(lab: Cluster, tasks: list[tuple[str, int]]) -> None:
    lab.wait_formed(WITHIN_S)
    first = lab.agents[0]
    eventually("the level rises", lambda: first.get("/v1/status")["feature_level"] == SUPPORTED_LEVEL, WITHIN_S)
    eventually("the same tasks are ready", lambda: list_tasks(first) == tasks, WITHIN_S)
    assert "nothing changed" in deploy(first, lab.workspace.path)
    assert list_tasks(first) == tasks and len(tasks) == len(lab.agents) + 1
    for voter in lab.agents[:3]:
        assert voter.cli("secret", "reveal", "pin").stdout == "hush"
    for agent in lab.agents:
        assert not [problem for problem in agent.get("/v1/status")["problems"] if "read" in problem]


@pytest.mark.parametrize("commit", [*(pytest.param(commit, marks=pytest.mark.full) for commit in LATER), PREVIOUS])
def test_agents_are_upgraded_one_at_a_time(lab: Cluster) -> None:
    tasks = list_tasks(lab.agents[0])

    for number, agent in enumerate(lab.agents):
        agent.stop()
        start_present(lab, agent)
        lab.wait_formed(WITHIN_S)
        lab.agents[number % 3].cli("secret", "create", f"during-{number}", "--command", "printf written")

    check_upgraded(lab, tasks)
    assert lab.agents[0].cli("secret", "reveal", "during-1").stdout == "written"


@pytest.mark.parametrize("commit", [FIRST])
def test_the_migration_waits_for_every_old_agent_and_keeps_their_writes(lab: Cluster) -> None:
    tasks = list_tasks(lab.agents[0])
    lagging, *others = lab.agents
    lagging.stop()
    eventually("a write succeeds", lambda: create_late_secret(others[0]), WITHIN_S)

    start_present(lab, lagging)

    def explains_the_wait() -> bool:
        try:
            lagging.get("/v1/status")
        except ApiFailure as refusal:
            if "waits for the new version on node2, node3, node4" in str(refusal):
                return True
            raise
        return False

    eventually("it waits for the others", explains_the_wait, WITHIN_S / 3, 0.2)
    for agent in others:
        agent.stop()
    for agent in others:
        start_present(lab, agent)

    check_upgraded(lab, tasks)
    assert lagging.cli("secret", "reveal", "late").stdout == "written"
    assert not [agent.name for agent in lab.agents if (agent.data_directory / "before-migration").exists()]


@pytest.mark.full
@pytest.mark.parametrize("commit", [FIRST])
def test_an_exclusive_task_outlasts_the_wait_for_a_node_that_is_down(lab: Cluster) -> None:
    assert NODE_WAIT_S > LEASE_S
    tasks = list_tasks(lab.agents[0])
    *voters, worker = lab.agents
    for agent in lab.agents:
        agent.stop()

    for agent in voters:
        start_present(lab, agent)
    eventually("the voters have migrated", lambda: voters[0].get("/v1/status")["leader"], WITHIN_S + NODE_WAIT_S)
    start_present(lab, worker)

    check_upgraded(lab, tasks)


def create_late_secret(agent: Agent) -> bool:
    return not agent.cli("secret", "create", "late", "--command", "printf written", check=False).returncode
