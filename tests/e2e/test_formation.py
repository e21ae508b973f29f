"""Who belongs to which cluster: new hosts beside an old one, and a host with a copy of another one's data directory."""

import shutil
from collections.abc import Iterator

import pytest

from lab.cluster import Agent, Cluster, cluster, eventually


@pytest.fixture(scope="module")
def five() -> Iterator[Cluster]:
    with cluster(5, "process", shared_key=True) as made:
        yield made


def start(made: Cluster, *agents: Agent) -> None:
    for agent in agents:
        agent.start(made.addresses[:2], "--set", "bootstrap_expect=2")


def all_know(agents: list[Agent], count: int) -> bool:
    views = [agent.get("/v1/status") for agent in agents]
    return len({view["leader"] for view in views} - {None}) == 1 and all(v["nodes_alive"] == count for v in views)


def test_new_hosts_that_could_form_a_cluster_join_the_one_in_sight(five: Cluster) -> None:
    old, new = five.agents[:2], five.agents[2:4]
    start(five, *old)
    eventually("two form a cluster", lambda: all_know(old, 2), 20)
    assert old[0].request("PUT", "/v1/kv/of", {"value": "the old cluster"})

    start(five, *new)

    eventually("the others are taken in", lambda: all_know(old + new, 4), 20)
    eventually("with its data", lambda: "the old cluster" in str(new[0].get("/v1/kv/of")), 20)


def test_an_agent_on_a_copy_of_a_running_nodes_directory_ends_and_says_why(five: Cluster) -> None:
    original, copy = five.agents[0], five.agents[4]
    shutil.copytree(original.data_directory, copy.data_directory, ignore=shutil.ignore_patterns("*.sock", "containers"))

    copy.name = original.name
    start(five, copy)

    assert copy.process is not None
    assert copy.process.wait(timeout=20) == 1
    said = copy.log_file.read_text()
    assert f"{copy.data_directory} is a copy of its data directory" in said
    assert f"{original.host.address}:8421" in said
