"""Fixtures and helpers for the modules that test volumes with real databases, under the default policy."""

import json
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from lab import image, public_images
from lab.cluster import Agent, Cluster, NotYet, eventually
from lab.distribution import CantBeHad
from lab.hosts import NamespaceHost
from lab.ledger import DATA, Ledger
from lab.volumes import SHORT_LEASE, Volume, boot

WITHIN_S = 120.0
IDLE = {"image": image.NAME, "pull_policy": "never", "command": ["sleep", "3600"], "stop_grace_period": "0s"}
MARIADB = {"image": "mariadb:11", "environment": {"MARIADB_ROOT_PASSWORD": "root-password", "MARIADB_DATABASE": "shop"}}
MARIADB_CLIENT = "mariadb 2>/dev/null --host=127.0.0.1 --password=root-password --skip-column-names shop -e"
_PORTS = count(6001)


def image_store() -> Path:
    try:
        return public_images.store()
    except CantBeHad as reason:
        pytest.skip(str(reason))


def host_of(agent: Agent) -> NamespaceHost:
    assert isinstance(agent.host, NamespaceHost)
    return agent.host


def only_on(agent: Agent, operator: str = "==") -> dict[str, Any]:
    return {"placement": {"constraints": [f"node.hostname{operator}{agent.name}"]}}


def output(done: subprocess.CompletedProcess[str]) -> str:
    """Return everything that a command printed, without line wrapping."""
    return " ".join((done.stdout + done.stderr).split())


class Stack:
    """A stack that is deployed with the CLI from its own project directory."""

    def __init__(self, cluster: Cluster, name: str, directory: Path) -> None:
        self.cluster, self.name, self.directory = cluster, name, directory

    def cli(self, *argv: str, check: bool = True, timeout_s: float = 3 * WITHIN_S) -> subprocess.CompletedProcess[str]:
        return self.cluster.alive()[0].cli(*argv, check=check, timeout_s=timeout_s)

    def deploy(
        self, services: dict[str, Any], *options: str, check: bool = True, verb: str = "deploy", **volumes: Any
    ) -> subprocess.CompletedProcess[str]:
        file = self.directory / "compose.yaml"
        file.write_text(json.dumps({"services": services, "volumes": volumes}))
        return self.cli(verb, self.name, "-f", str(file), *options, check=check)

    def remove(self, *options: str) -> None:
        self.cli("rm", self.name, "--yes", *options, "--force")

    def ledger(self) -> Ledger:
        return Ledger(self.cluster, next(_PORTS))

    def volume(self, name: str = "data") -> Volume:
        return Volume(self.cluster, f"{self.name}_{name}")

    def start_database(self, replicas: int = 1, **settings: Any) -> tuple[Ledger, Volume]:
        """Deploy PostgreSQL as the service `db` on the volume `data`, and wait for its replicas."""
        ledger, volume = self.ledger(), self.volume()
        declared = {"x-swarmlet": {"replicas": replicas, "lease": SHORT_LEASE, **settings}}
        self.deploy({"db": ledger.service(f"data:{DATA}")}, data=declared)
        ledger.create()
        if replicas > 1:
            volume.wait_until_replicated()
        volume.wait_until_settled(replicas - 1)
        return ledger, volume

    def tasks(self, service: str = "db", agent: Agent | None = None) -> list[dict[str, Any]]:
        return self.cluster.tasks(f"{self.name}.{service}", agent)

    def shell(self, service: str, script: str) -> str:
        """Run a script in a task of a service, waiting for one if necessary."""

        def attempt() -> list[str]:
            done = self.cli("exec", f"{self.name}.{service}", "sh", "-ec", script, check=False)
            if done.returncode:
                raise NotYet(output(done))
            return [done.stdout.strip()]

        return str(eventually(f"{service} runs {script!r}", attempt, WITHIN_S, 0.5)[0])

    def wait_for_problem(self, text: str, service: str = "db", agent: Agent | None = None) -> str:
        def find() -> str:
            problem = (agent or self.cluster.alive()[0]).get(f"/v1/services/{self.name}.{service}")["problem"]
            return str(problem) if text in problem else ""

        return str(eventually(f"{service} reports {text!r}", find, WITHIN_S, 0.1))


def a_stack(cluster: Cluster, directory: Path) -> Iterator[Stack]:
    """Yield a stack, then repair the cluster and delete all stacks and volumes, so that the next test can use it."""
    yield Stack(cluster, "shop", directory)
    for agent in cluster.agents:
        host_of(agent).heal()
        with suppress(RuntimeError):
            host_of(agent).undrop()
        if agent not in cluster.alive():
            agent.host.halt()
            boot(cluster, agent)
    cluster.wait_formed(WITHIN_S)
    first = cluster.agents[0]
    for node in first.get("/v1/nodes")["items"]:
        if node["cordoned"]:
            first.cli("machine", "uncordon", node["name"])
    for stack in first.get("/v1/stacks")["items"]:
        if stack["purpose"] != "backup-test":  # it is removed when its test has ended
            first.cli("rm", stack["name"], "--yes", "--force")

    def is_empty() -> bool:
        names = [volume["name"] for volume in first.get("/v1/volumes")["items"]]
        for name in names:
            first.cli("volume", "rm", name, "--yes", "--force", check=False)
        return not names

    eventually("no volume is left", is_empty, WITHIN_S, 0.2)
    # The backups of a removed volume would hold the deploy that creates the next one.
    for view in first.get("/v1/stack-backups")["items"]:
        for backup_set in view["sets"]:
            first.cli("backup", "rm", view["stack"], backup_set["id"], "--yes", "--force", check=False)
