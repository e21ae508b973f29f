"""The files in `configs/` create and join a cluster, without `swarmlet init`, `swarmlet join` or any option."""

import shutil
from collections.abc import Iterator

import pytest

from lab.cluster import ROOT, SWARMLET, Agent, Cluster, cluster, eventually

WITHIN_S = 60.0
COMPOSE = """
services:
  web: {image: swarmlet-demo:latest, command: [web], ports: ["8080:8080"], deploy: {replicas: 3}}
"""


def start_from_file(lab: Cluster, agent: Agent, join_token: str = "") -> None:
    """Start an agent from its file in `configs/`, edited for the lab's addresses, paths and runtime."""
    text = (ROOT / f"configs/{agent.name}.toml").read_text()
    for number, address in enumerate(lab.addresses, 1):
        text = text.replace(f"10.77.0.{number}:", f"{address}:")
    text = text.replace(f'"/var/lib/swarmlet/{agent.name}"', f'"{agent.data_directory}"')
    text = text.replace('# join_token = "swjoin1-…"', f'join_token = "{join_token}"')
    for key, value in agent.host.settings().items():
        if key not in ("address", "outbound.allow"):
            text += f'{key} = "{value}"\n'
    file = agent.host.directory / "node.toml"
    file.write_text(text)
    agent.process = agent.host.start([str(SWARMLET), "agent", "--config", str(file)], "agent.log")


@pytest.fixture(scope="module")
def three() -> Iterator[Cluster]:
    with cluster(3, "process") as lab:
        first, *others = lab.agents
        start_from_file(lab, first)
        token = eventually("the first node writes a token", (first.data_directory / "join-token").read_text, WITHIN_S)
        for agent in others:
            start_from_file(lab, agent, token.strip())
        lab.wait_formed(WITHIN_S)
        yield lab


def test_three_config_files_make_three_voters_that_run_a_service(three: Cluster) -> None:
    three.deploy("shop", COMPOSE, agent=three.agents[2])

    three.wait_converged("shop", WITHIN_S)
    assert len(three.tasks("shop.web")) == 3
    assert [node["role"] for node in three.agents[1].get("/v1/ca")["nodes"]] == ["voter"] * 3


def test_the_first_node_stays_in_its_cluster_when_it_restarts_with_bootstrap(three: Cluster) -> None:
    first = three.agents[0]
    roots = first.get("/v1/ca")["roots"]
    first.stop()

    start_from_file(three, first)

    three.wait_formed(WITHIN_S)
    assert first.get("/v1/ca")["roots"] == roots


def test_agent_on_a_copy_of_a_running_nodes_directory_exits_with_the_reason(three: Cluster) -> None:
    original, copy = three.agents[0], three.agents[2]
    copy.stop()
    copy.data_directory = copy.host.directory / "copy"
    ignored = shutil.ignore_patterns("*.sock", "containers", "dataplane*")
    shutil.copytree(original.data_directory, copy.data_directory, ignore=ignored)

    copy.name, copy.before_start = original.name, lambda _extra: None
    copy.start(three.addresses)

    assert copy.process is not None
    assert copy.process.wait(timeout=WITHIN_S) == 1
    output = copy.log_file.read_text()
    assert f"{copy.data_directory} is a copy of its data directory" in output
    assert f"{original.host.address}:8421" in output
