"""The soak's workload: a stack with every kind of service, and clients that write and read."""

import json
import threading
from itertools import chain
from pathlib import Path
from random import Random

from lab.cluster import Agent, ApiFailure, Cluster, eventually
from lab.register import read_registers, write_register
from lab.tasks import a_service, program
from soaking.timeline import Timeline, Violation
from tests.cluster.linearizability.lin_checker import UNKNOWN
from tests.cluster.linearizability.lin_clients import HttpClient
from tests.cluster.linearizability.lin_register import check_register

STACK = "soak"
ECHO_PORT = 7000
REPLICAS = (4, 6, 9)
REQUESTS_A_SECOND = 15
"""The request rate to the published port of all hosts in turn, including faulty ones."""
CLIENTS = 4
KEYS_A_ROUND = 3
PAUSE_MAX_S = 0.1
"""Gives thirty operations per second: enough to detect lost writes, while leaving CPU for recovery."""
ANSWERED_MIN = 50
"""The minimum responses per round, of about a thousand. A history without responses is trivially linearizable."""
MARKS_MAX = 500
BEAT = 'trap "" TERM; while :; do read up rest </proc/uptime; echo $$up >>/beats/$$SWARMLET_TASK; sleep 0.1; done'


def compose(version: int, replicas: int, beats: Path) -> str:
    return f"""
services:
  web:
    image: swarmlet-demo:latest
    command: [web]
    environment: {{VERSION: "{version}"}}
    ports: ["8080:8080"]
    stop_grace_period: 2s
    deploy: {{replicas: {replicas}}}
    healthcheck: {{interval: 1s, timeout: 1s, retries: 3}}
    x-swarmlet: {{health: {{http: {{port: 8080, path: /}}}}, replace_after: 6s}}
  everywhere:
    image: swarmlet-demo:latest
    command: [counter]
    deploy: {{mode: global}}
    healthcheck: {{test: [CMD, "true"], interval: 4s, timeout: 4s}}
  only:
    image: swarmlet-demo:latest
    command: [sh, -c, '{BEAT}']
    volumes: ["{beats}:/beats"]
    stop_grace_period: 1s
    x-swarmlet: {{exclusive: true, lease: 8s, pin_to_data: false}}  # the lab's hosts share that folder
  tidy:
    image: swarmlet-demo:latest
    command: [sh, -c, "sleep 1"]
    x-swarmlet: {{job: {{schedule: "*/20 * * * * *"}}}}
  echo: {json.dumps(a_service(*program("echo", ECHO_PORT)))}
  hidden: {json.dumps(a_service(*program("echo", "--record", ECHO_PORT), networks=["back"]))}
networks:
  back:
"""


class Operator:
    """A user who deploys, scales and rolls back during the faults. Rejected changes are retried later."""

    def __init__(self, cluster: Cluster, beats: Path, rng: Random, timeline: Timeline) -> None:
        self._cluster, self._beats, self._rng, self._timeline = cluster, beats, rng, timeline
        self._version = 0

    def deploy(self) -> None:
        self._version += 1
        replicas = self._rng.choice(REPLICAS)
        text = compose(self._version, replicas, self._beats)
        body = {"compose": text, "variables": {}, "files": {}}
        self._ask(f"deploys version {self._version} with {replicas} replicas", "PUT", f"/v1/stacks/{STACK}", body)

    def scale(self) -> None:
        replicas = self._rng.choice(REPLICAS)
        self._ask(f"scales to {replicas}", "PATCH", f"/v1/services/{STACK}.web", {"replicas": replicas})

    def roll_back(self) -> None:
        self._ask("rolls back", "POST", f"/v1/stacks/{STACK}/rollback", {"service": "web"})

    def act(self) -> None:
        self._rng.choice((self.deploy, self.deploy, self.scale, self.roll_back))()

    def _ask(self, what: str, method: str, path: str, body: object) -> None:
        requested: Agent = self._rng.choice(self._cluster.alive())
        try:
            requested.request(method, path, body, timeout_s=5.0)
        except (ApiFailure, OSError) as error:
            self._timeline.tell(f"a user {what}, through {requested.name}: refused: {str(error)[:160]}")
        else:
            self._timeline.tell(f"a user {what}, through {requested.name}")


class Clients:
    """Register clients for one round. They use their own keys, so that each round's history can be checked alone."""

    def __init__(self, cluster: Cluster, round_number: int, seed: int) -> None:
        self._end = threading.Event()
        keys = [f"round{round_number}-{number}" for number in range(KEYS_A_ROUND)]
        self._clients = [
            HttpClient(f"r{round_number}c{number}", cluster.agents, keys, seed + number, self._end, PAUSE_MAX_S)
            for number in range(CLIENTS)
        ]
        for client in self._clients:
            client.start()

    def finish(self) -> int:
        """Return the number of operations. Raises `Violation` if the responses are inconsistent or too few."""
        self._end.set()
        for client in self._clients:
            client.join(timeout=30)
            if not client.has_finished:
                raise Violation(f"client {client.name} hangs, or has ended with the error above")
        history = list(chain.from_iterable(client.history for client in self._clients))
        found = check_register(history)
        if found is not None:
            raise Violation(f"the clients' history is not linearizable: {found}")
        answered = sum(operation.outcome is not UNKNOWN for operation in history)
        if answered < ANSWERED_MIN:
            raise Violation(f"only {answered} of the clients' {len(history)} operations were answered")
        return len(history)


class Marks:
    """One write after each round that must survive all later rounds, since the clients' keys are not read again."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._written: set[str] = set()

    def add(self, round_number: int) -> None:
        """Write a round's mark after recovery. Raises `Violation` if a node has lost an earlier mark."""
        key = f"mark-{round_number % MARKS_MAX}"
        eventually("a write is accepted", lambda: write_register(self._cluster.agents[0], key, str(round_number)))
        for agent in self._cluster.agents:
            if lost := sorted(self._written - read_registers(agent).keys()):
                raise Violation(f"{agent.name} has lost writes of earlier rounds: {', '.join(lost)}")
        self._written.add(key)
