"""Soak a local and a replicated PostgreSQL under deploys, rollbacks, restores, clones, drains, moves and faults.

Clients commit throughout. No database may start empty or run twice. After each round, each volume has exactly one
primary, which has every acknowledged commit outside the windows that failovers and requested restores have reported.
Meanwhile a developer builds, pushes and prunes images, none of which may be lost (`images`).
"""

import json
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from math import inf
from random import Random
from typing import Any

from lab.cluster import Agent, ApiFailure, Cluster, DeploymentHeld, NotYet, eventually
from lab.hosts import NamespaceHost
from lab.ledger import DATA, Ledger
from lab.volumes import SETTLED_WITHIN_S, Volume
from soaking.faults import Fault, agent_killed, cut_off, host_frozen, power_lost
from soaking.images import Developer
from soaking.timeline import Timeline, Violation

STACK = "soak"
REPLICAS = {"local": 1, "replicated": 2}
FIRST_PORT = 6001
POOL_SIZE = "4GiB"
"""Every failover leaves a snapshot of the diverged data."""
FAULT_S = (1.0, 25.0)
"""Some faults outlast a lease, and so cause a failover."""
LEASES = ("8s", "15s")
"""Each deploy changes the length of the lease, while the previous writer still holds its own."""
PAUSE_S = (0.0, 3.0)
"""Between a request and a fault, so that faults hit every step of a move."""
SECOND_FAULT_SHARE = 0.25
"""The share of rounds with faults on two hosts, which usually costs the quorum."""
POINT_AGE_S = 1.0
POINT_PRECISION_S = 2.0
"""A restore point's time is recorded up to this long after its data was taken."""
POLL_S = 0.5


@contextmanager
def partitioned(agent: Agent, cluster: Cluster, _rng: Random) -> Iterator[None]:
    """it is cut off from its peers, but not from the clients"""
    assert isinstance(agent.host, NamespaceHost)
    agent.host.drop(*(f"ip PEER {address}" for address in cluster.addresses if address != agent.host.address))
    yield
    agent.host.undrop()


FAULTS: tuple[Fault, ...] = (power_lost, partitioned, cut_off, host_frozen, agent_killed)


class VolumeSoak:
    def __init__(self, cluster: Cluster, seed: int, faults: tuple[Fault, ...], timeline: Timeline) -> None:
        self._cluster, self._rng, self._faults, self._timeline = cluster, Random(seed), faults, timeline
        self._ledgers = {name: Ledger(cluster, port) for port, name in enumerate(REPLICAS, FIRST_PORT)}
        self._volumes = {name: Volume(cluster, f"{STACK}_{name}") for name in REPLICAS}
        self._windows: set[tuple[float, float]] = set()
        self._version = 0
        self._began_at = inf
        self._requested_restores: set[float] = set()
        """The times of the points that the user has asked for."""
        self._developer = Developer(cluster, seed, timeline)

    def run(self, duration_s: float) -> int:
        """Run rounds on a started cluster, at least one, and return their number. Raises `Violation`."""
        rounds, end = 0, time.monotonic() + duration_s
        try:
            self._deploy(self._cluster.agents[0])
            self._developer.deploy()
            with ExitStack() as clients:
                for name, ledger in self._ledgers.items():
                    ledger.create()
                    self._volumes[name].wait_until_settled(REPLICAS[name] - 1)
                    clients.enter_context(ledger.writing())
                self._volumes["replicated"].wait_until_replicated()  # or a failover could lose the table
                self._began_at = time.time() + POINT_AGE_S
                while not rounds or time.monotonic() < end:
                    rounds += 1
                    with self._developer.working():
                        self._cause_trouble()
                    self._verify(rounds)
        except AssertionError as error:
            raise Violation(str(error)) from error
        return rounds

    def _cause_trouble(self) -> None:
        self._act()
        with ExitStack() as faults:
            for agent in self._rng.sample(self._cluster.agents, 2 if self._rng.random() < SECOND_FAULT_SHARE else 1):
                self._wait(self._rng.uniform(*PAUSE_S))
                fault = self._rng.choice(self._faults)
                self._timeline.tell(f"{agent.name}: {fault.__doc__}")
                faults.enter_context(fault(agent, self._cluster, self._rng))
            duration_s = self._rng.uniform(*FAULT_S)
            self._wait(duration_s / 2)
            self._act()
            self._wait(duration_s / 2)
        self._timeline.tell("the faults are over")

    def _wait(self, duration_s: float) -> None:
        """Collect the reported windows meanwhile, because a volume shows only its last one."""
        end = time.monotonic() + duration_s
        while time.monotonic() < end:
            for agent in self._cluster.alive():
                with suppress(ApiFailure, OSError):
                    if loss := agent.get(f"/v1/volumes/{STACK}_replicated")["last_loss"]:
                        self._windows.add((loss["since"], loss["until"]))
            time.sleep(POLL_S)

    def _act(self) -> None:
        requested, node = self._rng.choice(self._cluster.alive()), self._rng.choice(self._cluster.agents)
        volume = self._rng.choice(list(self._volumes.values()))
        clone = {"name": f"copy{self._rng.randrange(2)}", "ttl_s": self._rng.uniform(*FAULT_S)}
        what, request = self._rng.choice(
            (
                ("deploys", lambda: self._deploy(requested)),
                ("clones", lambda: requested.request("POST", f"/v1/stacks/{STACK}/clones", clone)),
                ("rolls back", lambda: requested.request("POST", f"/v1/stacks/{STACK}/rollback", {})),
                ("restores", lambda: self._restore(requested)),
                (f"drains {node.name}", lambda: requested.request("PUT", f"/v1/nodes/{node.name}/drain?force=1", {})),
                (f"moves {volume.name} to {node.name}", lambda: volume.start_move(node, requested)),
            )
        )
        try:
            request()
        except (ApiFailure, OSError) as error:
            what += f": refused: {str(error)[:160]}"
        except DeploymentHeld as held:  # its data is out of reach, and `_verify` waits until it has gone ahead
            what += f": {str(held)[:160]}"
        self._timeline.tell(f"through {requested.name}, a user {what}")

    def _restore(self, agent: Agent) -> None:
        """Restore the stack's most recent data."""
        at = time.time() - POINT_AGE_S
        points = agent.get(f"/v1/stacks/{STACK}/timeline?at={at}")["items"]
        if points and points[0]["taken_at"] > self._began_at:  # or the table would go
            self._requested_restores.add(points[0]["taken_at"])
            agent.request("POST", f"/v1/stacks/{STACK}/restore", {"id": points[0]["id"], "again": True})

    def _deploy(self, agent: Agent) -> None:
        self._version += 1
        compose: dict[str, Any] = {
            "services": {
                name: ledger.service(f"{name}:{DATA}", version=self._version) for name, ledger in self._ledgers.items()
            },
            "volumes": {
                name: {
                    "x-swarmlet": {"replicas": replicas, "lease": LEASES[self._version % len(LEASES)]}
                    | ({"snapshot_interval": "5s"} if replicas > 1 else {})
                }
                for name, replicas in REPLICAS.items()
            },
        }
        self._cluster.deploy(STACK, json.dumps(compose), agent)

    def _verify(self, number: int) -> None:
        self._cluster.wait_formed(SETTLED_WITHIN_S)
        first = self._cluster.agents[0]
        for node in first.get("/v1/nodes?consistency=linearizable")["items"]:
            if node["cordoned"]:
                first.cli("machine", "uncordon", node["name"])

        def has_settled() -> bool:
            deployments = first.get(f"/v1/stacks/{STACK}/deployments?consistency=linearizable")["items"]
            is_busy = any(deployment["progress"] or deployment["status"] == "held" for deployment in deployments)
            return not is_busy and not first.get("/v1/clones")["items"]

        eventually("no deployment waits, and clones are gone", has_settled, SETTLED_WITHIN_S, POLL_S)
        restore_windows = self._find_restore_windows(first)
        results = []
        for name, ledger in self._ledgers.items():
            primary = self._volumes[name].wait_until_settled(REPLICAS[name] - 1)
            ledger.wait_for_commit()
            windows = set(restore_windows)
            if REPLICAS[name] > 1:
                windows |= {*self._windows, *self._volumes[name].loss_windows()}
            lost = ledger.verify(windows)
            results.append(f"{name} on {primary.name} has {len(ledger.commits)} commits")
            results += [f"{len(lost)} were lost in a reported window"] if lost else []
        eventually("every acknowledged image is stored twice", self._has_all_images, SETTLED_WITHIN_S, POLL_S)
        self._developer.deploy()
        if stalls := self._cluster.stalls():
            raise Violation(f"an event loop stalled: {stalls[0]}")
        self._timeline.tell(f"round {number} is over: {', '.join(results)}")

    def _find_restore_windows(self, agent: Agent) -> set[tuple[float, float]]:
        """Return what the user's restores have undone. One that the cluster decides on must lose nothing."""
        deployments = agent.get(f"/v1/stacks/{STACK}/deployments?consistency=linearizable")["items"]
        return {
            (deployment["data_at"] - POINT_PRECISION_S, deployment["activated_at"])
            for deployment in deployments
            if deployment["data_at"] in self._requested_restores
        }

    def _has_all_images(self) -> bool:
        if problems := self._developer.find_lost_images(self._cluster):
            raise NotYet(*problems)
        return True
