"""A floating IP on real hosts: two of three nodes serve ingress traffic, and one of those holds the IP."""

import signal
from collections.abc import Iterator

import pytest

from lab.cluster import Agent, Cluster, cluster, eventually, fetch_body
from lab.workspace import run

pytestmark = pytest.mark.full

WEB = """
services:
  web: {image: "swarmlet-demo:latest", command: [web], deploy: {mode: global}, x-swarmlet: {ingress: {port: 8080}}}
"""
WITHIN_S = 30


def vip(hosts: Cluster) -> str:
    return hosts.addresses[0].rpartition(".")[0] + ".100"


@pytest.fixture(scope="module")
def hosts() -> Iterator[Cluster]:
    with cluster(3, "linked") as lab:
        lab.start("--set", f"ingress.vip={vip(lab)}", "--set", 'ingress.nodes=["node1", "node2"]')
        eventually("the stack is taken", lambda: lab.deploy("shop", WEB))
        lab.wait_converged("shop")
        yield lab


def bound(hosts: Cluster) -> list[Agent]:
    return [agent for agent in hosts.agents if f"{vip(hosts)}/" in run(*agent.host.enter(), "ip", "address")]


def holder_and_standby(hosts: Cluster) -> tuple[Agent, Agent]:
    def settled() -> tuple[Agent, Agent] | None:
        shown = [(vip["holder"], vip["standby"]) for vip in hosts.agents[2].get("/v1/ingress")["vips"]]
        a, b, _ = hosts.agents
        return next(((x, y) for x, y in ((a, b), (b, a)) if shown == [(x.name, [y.name])]), None)

    found: tuple[Agent, Agent] = eventually("one holds the address, and one stands by", settled, WITHIN_S)
    return found


def wait_served_by(hosts: Cluster, agent: Agent) -> None:
    eventually(
        f"{agent.name} alone serves", lambda: bound(hosts) == [agent] and fetch_body(vip(hosts), 80), WITHIN_S, 0.1
    )


@pytest.mark.cluster
def test_only_ingress_nodes_serve_requests_and_are_listed(hosts: Cluster) -> None:
    eventually("the address answers", lambda: fetch_body(vip(hosts), 80), WITHIN_S)
    listed = f"DNS round robin: {' '.join(hosts.addresses[:2])}\nFloating IP {vip(hosts)}: held by node"

    eventually("they are listed", lambda: listed in hosts.agents[2].cli("network", "ingress", "ls").stdout, WITHIN_S)
    with pytest.raises(ConnectionRefusedError):
        fetch_body(hosts.addresses[2], 80)


def test_floating_ip_fails_over_from_a_frozen_agent(hosts: Cluster) -> None:
    holder, standby = holder_and_standby(hosts)

    holder.signal(signal.SIGSTOP)
    try:
        wait_served_by(hosts, standby)
    finally:
        holder.signal(signal.SIGCONT)


def test_floating_ip_and_dns_entry_leave_a_drained_node(hosts: Cluster) -> None:
    holder, standby = holder_and_standby(hosts)

    holder.cli("machine", "drain", holder.name)

    wait_served_by(hosts, standby)
    eventually("one is listed", lambda: standby.get("/v1/ingress")["round_robin"] == [standby.host.address])
    holder.cli("machine", "uncordon", holder.name)


@pytest.mark.cluster
def test_floating_ip_fails_over_from_a_lost_host(hosts: Cluster) -> None:
    hosts.wait_formed()
    holder, standby = holder_and_standby(hosts)

    holder.lose_host()

    wait_served_by(hosts, standby)
