"""On a host with a full disk, running tasks survive agent restarts and new tasks run elsewhere."""

import pytest

from lab import disk
from lab.cluster import Agent, cluster, eventually, fetch_body

pytestmark = pytest.mark.full

DISK_MIB = 32
PORT = 8080
WEB = """
services:
  web:
    image: swarmlet-demo:latest
    command: [web]
    ports: ["8080:8080"]
    stop_grace_period: 1s
    deploy: {placement: {constraints: [node.hostname==NODE]}}
"""
WORK = """
services:
  work:
    image: scratch
    command: [sleep, "1"]
    restart: "no"
    deploy: {mode: replicated-job, replicas: 6}
"""


def problems_of(agent: Agent, entry_agent: Agent) -> str:
    return "; ".join(entry_agent.get(f"/v1/nodes/{agent.name}")["problems"])


@pytest.mark.parametrize("runtime", ["linked", "podman"])
def test_agent_started_on_a_full_disk_adopts_and_manages_its_tasks(runtime: str) -> None:
    with cluster(3, runtime) as lab:
        agent, full = lab.agents[0], lab.agents[2]
        disk.mount(full, DISK_MIB)
        lab.start()
        lab.deploy("shop", WEB.replace("NODE", full.name))
        lab.wait_converged("shop")
        (before,) = lab.tasks("shop.web")
        eventually("every host answers", lambda: all(fetch_body(address, PORT) for address in lab.addresses))

        full.stop()
        disk.fill(full)
        full.start(lab.addresses)

        eventually("every peer tells it", lambda: "the disk is full" in problems_of(full, agent))
        eventually("it knows its task", lambda: [task["ready"] for task in lab.tasks("shop.web", full)] == [True])
        (after,) = lab.tasks("shop.web")
        assert (after["id"], after["restarts"]) == (before["id"], 0)
        assert before["id"] in fetch_body(agent.host.address, PORT)

        agent.cli("rm", "shop", "--yes")
        assert any("the disk is full" in problem for problem in full.get("/v1/status")["problems"])

        disk.free(full)
        eventually("nothing is said any more", lambda: problems_of(full, agent) == "")
        lab.wait_formed()


def test_single_node_keeps_its_tasks_when_its_agent_starts_on_a_full_disk() -> None:
    with cluster(1, "linked") as lab:
        (agent,) = lab.agents
        disk.mount(agent, DISK_MIB)
        lab.start()
        lab.deploy("shop", WEB.replace("NODE", agent.name))
        lab.wait_converged("shop")
        (before,) = lab.tasks("shop.web")
        eventually("it answers", lambda: fetch_body(agent.host.address, PORT))

        agent.stop()
        disk.fill(agent)
        agent.start([])

        eventually("it knows its task", lambda: [task["ready"] for task in lab.tasks("shop.web")] == [True])
        assert before["id"] in fetch_body(agent.host.address, PORT)


def test_tasks_that_cannot_start_on_a_full_disk_run_elsewhere() -> None:
    with cluster(3, "linked") as lab:
        agent, full = lab.agents[0], lab.agents[2]
        disk.mount(full, DISK_MIB)
        lab.start()

        disk.fill(full)
        lab.deploy("shop", WORK)
        lab.wait_converged("shop")

        (run,) = agent.get("/v1/jobs/shop.work")["runs"]
        assert (run["state"], run["succeeded"], run["failed"]) == ("succeeded", 6, 0)
