"""Distance, packet loss, a slow agent and short outages restart no task, with default settings.

`SWARMLET_WIDE_AREA_S` sets how long each steady condition is watched. A release needs 600.
"""

import json
import os
import re
import time
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from lab import image
from lab.cluster import Agent, Cluster, NotYet, eventually
from lab.internet import PUBLIC, Link
from lab.ledger import DATA, Ledger
from lab.volumes import Volume, volume_cluster
from lab.workspace import run
from tests.system.databases import IDLE, WITHIN_S, host_of, image_store

pytestmark = [pytest.mark.full, pytest.mark.alone, pytest.mark.parts(6)]

WATCHED_S = float(os.environ.get("SWARMLET_WIDE_AREA_S", "60"))
NEAR = Link(rtt_ms=30, jitter_ms=6)
STACK, MOVABLE = "shop", "shop.single"


class Shop:
    """A stack with one service of each kind. Every service has a task on `host`."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster, self.host, self.witness = cluster, cluster.agents[2], cluster.agents[0]
        self.ledgers = {"local": Ledger(cluster, 6001), "replicated": Ledger(cluster, 6002)}
        self.replicated = Volume(cluster, f"{STACK}_replicated")

    def deploy(self) -> None:
        services: dict[str, Any] = {name: ledger.service(f"{name}:{DATA}") for name, ledger in self.ledgers.items()}
        services["exclusive"] = {**IDLE, "x-swarmlet": {"exclusive": True}}
        services["single"] = IDLE
        services["constrained"] = {
            **IDLE,
            "deploy": {"placement": {"constraints": [f"node.hostname=={self.host.name}"]}},
        }
        volumes = {
            # Without `snapshot: false`, a plain volume beside a btrfs one is a lasting problem.
            "local": {"x-swarmlet": {"backup": False, "snapshot": False}},
            "replicated": {"x-swarmlet": {"replicas": 2, "backup": False}},
        }
        self._cordon_others("cordon")
        self._apply(services, volumes)
        self._cordon_others("uncordon")
        services["everywhere"] = {**IDLE, "deploy": {"mode": "global"}}
        services["web"] = {"image": image.NAME, "command": ["web"], "ports": ["8080:8080"], "deploy": {"replicas": 3}}
        self._apply(services, volumes)
        for ledger in self.ledgers.values():
            ledger.create()
        self.replicated.wait_until_settled(replicas=1)
        assert {task["service"] for task in self.cluster.tasks() if task["node"] == self.host.name} == {
            f"{STACK}.{name}" for name in services
        }

    def elect(self, leader: Agent) -> None:
        """Make an agent the leader, by letting it vote alone for a moment."""
        if self.cluster.leader() is not leader:
            self.witness.cli("cluster", "voters", "--set", leader.name)
            self.witness.cli("cluster", "voters", "--auto")
            self.cluster.wait_formed(WITHIN_S)
        assert self.cluster.leader() is leader

    def processes(self) -> set[tuple[str, str, int]]:
        """Return the service, host and process of each running container, as the engines report them."""
        services = {task["id"]: task["service"] for task in self.cluster.tasks(everything=True)}
        found = set()
        for agent in self.cluster.agents:
            for container in json.loads(run(*host_of(agent).podman(), "ps", "--format", "json") or "[]"):
                if service := services.get((container["Labels"] or {}).get("io.swarmlet.task")):
                    found.add((service, agent.name, container["Pid"]))
        return found

    def term(self) -> int:
        return max(int(agent.get("/v1/status")["term"]) for agent in self.cluster.agents)

    def renewals(self) -> int:
        (count,) = re.findall(r'component="exclusive",\w+="renewals"\} (\d+)', self.host.get("/metrics"))
        return int(count)

    def wait_until_recovered(self) -> None:
        """Wait until nothing that a fault has caused is still to come: the leases are renewed, and all is healthy."""
        before = self.renewals()
        eventually("the leases are renewed", lambda: self.renewals() > before, WITHIN_S, 0.2)
        self.cluster.wait_formed(WITHIN_S)
        self.cluster.wait_converged(STACK, WITHIN_S)
        for ledger in self.ledgers.values():
            ledger.verify()
        eventually("no problem is left", self._has_no_problem, WITHIN_S, 0.5)

    def _has_no_problem(self) -> bool:
        if problems := [problem for agent in self.cluster.agents for problem in agent.get("/v1/status")["problems"]]:
            raise NotYet(*problems)
        return True

    def _cordon_others(self, verb: str) -> None:
        for agent in self.cluster.agents:
            if agent is not self.host:
                self.witness.cli("machine", verb, agent.name)

    def _apply(self, services: dict[str, Any], volumes: dict[str, Any]) -> None:
        self.cluster.deploy(STACK, json.dumps({"services": services, "volumes": volumes}))
        self.cluster.wait_converged(STACK, WITHIN_S)


@pytest.fixture(scope="module")
def deployed() -> Iterator[Shop]:
    with volume_cluster(image_store(), sites=[PUBLIC] * 3) as cluster:
        cluster.use_default_observation()
        cluster.use_default_node_wait()
        cluster.internet.shape(NEAR)
        cluster.start(timeout_s=WITHIN_S)
        shop = Shop(cluster)
        shop.deploy()
        yield shop


@pytest.fixture
def shop(deployed: Shop) -> Iterator[Shop]:
    with ExitStack() as clients:
        for ledger in deployed.ledgers.values():
            clients.enter_context(ledger.writing())
        yield deployed
    deployed.cluster.internet.shape(NEAR)


def assert_steady(shop: Shop, before: set[tuple[str, str, int]], term: int) -> None:
    time.sleep(WATCHED_S)
    shop.wait_until_recovered()
    assert shop.processes() == before
    assert shop.term() - term <= 1


@pytest.mark.parametrize("duration_s", [2, 5, 15])
@pytest.mark.parametrize("fault", ["cut", "freeze"])
@pytest.mark.parametrize("role", ["follower", "leader"])
def test_a_short_outage_restarts_no_task(shop: Shop, role: str, fault: str, duration_s: int) -> None:
    shop.elect(shop.host if role == "leader" else shop.witness)
    before, host = shop.processes(), host_of(shop.host)
    last_operation = shop.replicated.inspect()["operation"]  # the deployment's snapshot, until that is forgotten

    with host.frozen() if fault == "freeze" else shop.cluster.internet.interrupted(host.index):
        time.sleep(duration_s)
    shop.wait_until_recovered()

    assert {process for process in before ^ shop.processes() if process[0] != MOVABLE} == set()
    assert shop.replicated.inspect()["operation"] in (last_operation, None)


@pytest.mark.timeout(WATCHED_S + 600)
@pytest.mark.parametrize("rtt_ms", [30, 100, 250])
def test_distance_and_loss_restart_no_task_and_keep_the_leader(shop: Shop, rtt_ms: int) -> None:
    shop.elect(shop.witness)
    before, term = shop.processes(), shop.term()

    shop.cluster.internet.shape(Link(rtt_ms=rtt_ms, jitter_ms=min(rtt_ms / 5, 30), loss=0.01))

    assert_steady(shop, before, term)


@pytest.mark.timeout(WATCHED_S + 600)
def test_an_agent_with_a_tenth_of_a_core_restarts_no_task(shop: Shop) -> None:
    """This comes last, because the limit stays. The agent both leads and holds the leases, which is the worst case."""
    shop.elect(shop.host)
    before, term = shop.processes(), shop.term()

    shop.host.limit_cpu(0.1)

    assert_steady(shop, before, term)
