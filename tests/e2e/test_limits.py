"""One stack's largest inputs, and a store that users have filled, do not keep real agents from healing another."""

import json
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest

from lab import image
from lab.cluster import STALL, ApiFailure, Cluster, cluster, eventually, kill_container

WITHIN_S = 120.0
WEB = {"image": image.NAME, "command": ["sleep", "3600"], "stop_grace_period": "0s"}
IDLE = {**WEB, "deploy": {"replicas": 0}}


@pytest.fixture
def agents() -> Iterator[Cluster]:
    with cluster(3, "process") as agents:
        agents.start()
        agents.deploy("bank", json.dumps({"services": {"web": {**WEB, "deploy": {"replicas": 3}}}}))
        agents.wait_converged("bank", WITHIN_S)
        yield agents


def deploy(agents: Cluster, stack: str, services: dict[str, Any], **rest: object) -> None:
    body = {"compose": json.dumps({"services": services, **rest})}
    reply = agents.agents[0].request("PUT", f"/v1/stacks/{stack}", body, WITHIN_S)
    assert reply["status"] != "held", reply["risks"]


def lose_a_host_and_heal(agents: Cluster) -> None:
    lost = agents.agents[2]
    assert lost.name in {task["node"] for task in agents.tasks("bank.web")}

    lost.lose_host()

    def has_healed() -> bool:
        return sum(task["ready"] and task["node"] != lost.name for task in agents.tasks("bank.web")) == 3

    eventually("the other stack has healed", has_healed, WITHIN_S, 0.2)


@pytest.mark.cluster
def test_a_store_that_users_have_filled_still_heals_and_can_be_emptied(agents: Cluster) -> None:
    first = agents.agents[0]
    first.cli("cluster", "settings", "set", "store.size_max=1MiB")
    names = (f"filler{number}" for number in range(100))
    for length in (100_000, 10_000, 1_000, 0):
        with pytest.raises(ApiFailure, match="the store is full"):
            for name in names:
                deploy(agents, name, {"web": {**IDLE, "annotations": {"a": "a" * length}}})
    assert "deploys, pushes and job runs are refused" in str(first.get("/v1/status")["problems"])

    lose_a_host_and_heal(agents)

    first.request("PATCH", "/v1/services/bank.web", {"replicas": 0})
    first.request("DELETE", "/v1/stacks/filler0")
    eventually("there is room", lambda: deploy(agents, "new", {"web": IDLE}) is None, WITHIN_S, 0.5)


def list_largest_stacks() -> Iterator[tuple[dict[str, Any], dict[str, Any]]]:
    """Yield the services and volumes of stacks that are just within the limits."""
    names = [f"s{number}" for number in range(500)]
    yield {name: {**IDLE, "depends_on": names[at + 1 : at + 31]} for at, name in enumerate(names)}, {}
    variables = {f"V{number}": "a" for number in range(7_000)}
    yield {name: {**WEB, "environment": variables} for name in names[:4]}, {}
    headers = {"request": {f"X-{number}": f"{number}" for number in range(8)}}
    routes = [{"host": f"h{number}.example.org", "port": 80, "headers": headers} for number in range(450)]
    yield {"web": {**IDLE, "x-swarmlet": {"ingress": routes}}}, {}
    mounts = {name: [f"{name}-{number}:/v{number}" for number in range(100)] for name in names[:4]}
    volumes: dict[str, Any] = {mount.partition(":")[0]: {} for own in mounts.values() for mount in own}
    yield {name: {**WEB, "volumes": own} for name, own in mounts.items()}, volumes
    unplaceable = {"replicas": 1_000, "placement": {"constraints": ["node.labels.missing == yes"]}}
    yield {"web": {**WEB, "deploy": unplaceable}}, {}


@pytest.mark.full
@pytest.mark.alone
def test_the_largest_stacks_stall_no_agent_and_another_stack_heals(agents: Cluster) -> None:
    first = agents.agents[0]
    for services, volumes in list_largest_stacks():
        deploy(agents, "big", services, volumes=volumes)
        for path in ("/v1/stacks/big", "/v1/tasks", "/v1/volumes", "/v1/status"):
            first.request("GET", path, timeout_s=WITHIN_S)
        first.request("DELETE", "/v1/stacks/big", timeout_s=WITHIN_S)
    with suppress(ApiFailure):
        first.request("PUT", "/v1/stacks/big", {"compose": "", "profiles": [0] * 1_300_000}, WITHIN_S)
    deploy(agents, "big", next(list_largest_stacks())[0])
    task = agents.tasks("bank.web")[0]
    kill_container(next(agent for agent in agents.agents if agent.name == task["node"]), task["id"])

    assert all(agent.process and agent.process.poll() is None for agent in agents.agents)
    lose_a_host_and_heal(agents)

    assert [stall for stall in agents.stalls() if (found := STALL.search(stall)) and float(found[1]) >= 1] == []
