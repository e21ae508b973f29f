"""A voter and two workers with Podman. Only the worker that runs a task ever sees the task's twenty secrets."""

import json
import os
import socket
import ssl
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

import pytest
from msgspec import msgpack

from lab import image
from lab.cluster import SWARMLET, Agent, Cluster, cluster, eventually, unix_connection
from lab.hosts import NamespaceHost
from lab.rpcs import raw_call
from lab.stolen_node import id_of, posing_as
from lab.tasks import Container, containers
from lab.workspace import run
from swarmlet.cluster.transport import RemoteError
from swarmlet.features.ingress.certificates.key_rpc import HTTPS_KEYS_RPC
from swarmlet.features.secrets.calls import VALUE_KEYS_RPC, KeyRequest
from swarmlet.node.runtime.secret_files import is_on_tmpfs
from tests.system.secret_leaks import Planted, in_memory, on_disk, on_tmpfs, processes_of

pytestmark = pytest.mark.full

COUNT, WITHIN_S = 20, 90
HOST = "shop.example"
SCRIPT = """#!/bin/sh
held=$$(cat /run/secrets/*)
trap 'wc -c </run/secrets/s0 >/tmp/reloaded' HUP
touch /tmp/started
httpd -p 8080
while :; do sleep 600 & wait; done
"""
ANSWERS = (
    "status", "stacks", "services", "tasks?all=1", "nodes", "secrets", "configs", "audit", "services/shop.app/config",
    "services/shop.app/history", "stacks/shop/export/kubernetes", "objects/templates",
    "objects/secret_values", "crashes?all=1", "diagnose", "diagnose/bundle?target=shop", "alerts?all=1", "doctor",
)  # fmt: skip


class Shop(NamedTuple):
    hosts: Cluster
    planted: Planted
    folder: Path
    begun: int
    """The store revision before the first secret."""
    said: list[str]
    """The output of all commands so far."""

    def cli(self, *arguments: str) -> str:
        """Run a command through the idle worker, which forwards changes to the voter."""
        variables = {f"S{at}": value for at, value in enumerate(self.planted.values)}
        peer = {"SWARMLET_ADDR": f"unix://{self.hosts.agents[1].socket}", "SWARMLET_TOKEN": self.hosts.token}
        environment = {**os.environ, **variables, **peer}
        self.said.append(run(str(SWARMLET), *arguments, env=environment, timeout_s=180))
        return self.said[-1]

    def container(self) -> Container:
        def started() -> Container:
            return next(
                container for container in containers(self.hosts, "shop.app") if container.file("/tmp/started").exists()
            )

        found: Container = eventually("the task runs", started, WITHIN_S, 0.2)
        return found


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    folder, planted = tmp_path_factory.mktemp("shop"), Planted(COUNT + 2)
    for at, value in enumerate(planted.values):
        (folder / f"s{at}").write_text(value)
    declared: dict[str, object] = {
        f"s{at}": {"file": f"s{at}"} if at % 2 else {"environment": f"S{at}"} for at in range(2, COUNT)
    }
    declared |= {"s0": {"external": True}, "s1": {"external": True}}
    app = {
        "image": image.NAME,
        "command": ["/start"],
        "secrets": list(declared),
        "configs": [{"source": "start", "mode": "0555"}],
        "healthcheck": {"test": ["CMD", "cat", "/run/secrets/s3"]},  # records include this check's output
        "stop_grace_period": "0s",
        "deploy": {"placement": {"constraints": ["node.hostname == node3"]}},
        "x-swarmlet": {"ingress": {"host": HOST, "port": 8080}},
    }
    stack = {"services": {"app": app}, "secrets": declared, "configs": {"start": {"content": SCRIPT}}}
    (folder / "compose.yaml").write_text(json.dumps(stack))
    with cluster(3, workers=2, can_lose_power=True) as hosts:
        hosts.agents[0].own_settings["ingress.nodes"] = '["node1", "node3"]'
        hosts.start()
        created = Shop(hosts, planted, folder, hosts.agents[0].get("/v1/status")["revision"], [])
        created.cli("secret", "create", "s0", "--stack", "shop", "--file", str(folder / "s0"))
        created.cli("secret", "create", "s1", "--stack", "sh*", "--command", "printenv S1")
        created.cli("plan", "shop", "-f", str(folder / "compose.yaml"))
        created.cli("deploy", "shop", "-f", str(folder / "compose.yaml"))
        yield created


def values_in(container: Container) -> list[str]:
    return [container.file(f"/run/secrets/s{at}").read_text() for at in range(COUNT)]


@pytest.mark.cluster
def test_a_worker_gives_its_task_all_values_and_rotates_them_by_signal_or_by_rollout(shop: Shop) -> None:
    first, values = shop.container(), shop.planted.values
    assert values_in(first) == values[:COUNT]
    assert "nothing changed" in shop.cli("deploy", "shop", "-f", str(shop.folder / "compose.yaml"))

    shop.cli("secret", "rotate", "s0", "--command", "printenv S20", "--signal", "HUP")
    eventually("the same process is signalled", first.file("/tmp/reloaded").exists, WITHIN_S)
    assert values_in(first)[0] == values[20]

    shop.cli("secret", "rotate", "s1", "--command", "printenv S21")
    second = shop.container()
    assert second.task == first.task and values_in(second)[:2] == values[20:]
    eventually("the old files go", lambda: all(second.task in path for path, _ in on_tmpfs(second.agent)), WITHIN_S)


def events_of(agent: Agent, since: int) -> bytes:
    last, found = agent.get("/v1/status")["revision"], b""
    with closing(unix_connection(agent.socket, WITHIN_S)) as connection:
        connection.request("GET", "/v1/events", headers={"Last-Event-ID": str(since)})
        response = connection.getresponse()
        assert response.status == 200, response.read()
        while f"id: {last}\n".encode() not in found:
            found += response.readline() or pytest.fail("the events broke off")
    return found


def test_t6_3_secrets_are_found_only_on_the_node_that_runs_their_task(shop: Shop) -> None:
    voter, idle, runner = shop.hosts.agents
    found_in, task = shop.planted.found_in, shop.container()
    voter.add_backup_recipient()
    shop.cli("cluster", "backup", "save", str(shop.folder / "backup"))
    shop.cli("inspect", "shop")
    assert voter.cli("secret", "reveal", "shop:s3").stdout == shop.planted.values[3]
    assert isinstance(runner.host, NamespaceHost)
    snapshot = f"tasks/{task.task}/snapshot"
    eventually("the probe is quoted", lambda: "${secret}" in str(voter.get(f"/v1/{snapshot}")), WITHIN_S, 0.5)
    reported = {
        path: json.dumps(voter.request("GET", f"/v1/{path}", timeout_s=WITHIN_S)).encode()
        for path in (*ANSWERS, snapshot)
    }
    reported |= {
        "commands": "".join(shop.said).encode(),
        "events": events_of(voter, shop.begun),
        "metrics": voter.get("/metrics").encode(),
        "backup": (shop.folder / "backup").read_bytes(),
        "the engine": run(*runner.host.podman(), "inspect", task.id).encode(),
    }

    assert found_in(reported.items()) == set()
    assert [found_in(on_disk(agent)) for agent in shop.hosts.agents] == [set()] * 3
    for agent in (voter, idle):
        assert agent.process is not None and agent.process.pid in processes_of(agent)
        assert found_in(on_tmpfs(agent)) == set()
        assert found_in(content for pid in processes_of(agent) for content in in_memory(pid)) == set()

    # Positive control: the same search finds the secrets where they should be.
    places = {path for path, _ in found_in(on_tmpfs(runner)) if task.task in path}
    assert len(places) == COUNT and all(is_on_tmpfs(Path(place)) for place in places)
    kinds = {place.partition(" of ")[0] for place, _ in found_in(in_memory(task.pid))}
    assert kinds >= ({"memory", "core dump"} if os.environ.get("SWARMLET_CORE_DUMPS") else {"memory"})
    control = Planted(1)
    in_clear = {"image": image.NAME, "working_dir": f"/{control.values[0]}", "deploy": {"replicas": 0}}
    voter.request("PUT", "/v1/stacks/control", {"compose": json.dumps({"services": {"web": in_clear}})})
    assert voter.process is not None
    assert control.found_in(in_memory(voter.process.pid)) and control.found_in(on_disk(voter))


async def test_t6_6_only_workers_listed_as_ingress_nodes_get_https_certificates(shop: Shop) -> None:
    voter, unnamed, named = shop.hosts.agents
    trusting = ssl.create_default_context(cadata=voter.get("/v1/certificate-authority")["certificate"])

    def shakes_hands(agent: Agent) -> bool:
        with socket.create_connection((agent.host.address, 443), 10) as plain:
            trusting.wrap_socket(plain, server_hostname=HOST).close()
        return True

    eventually("the named one serves HTTPS", lambda: shakes_hands(named), WITHIN_S)
    with pytest.raises(OSError):
        shakes_hands(unnamed)
    async with posing_as(unnamed, shop.hosts) as thief:
        with pytest.raises(RemoteError, match="does not list node2"):
            await thief.call(id_of(voter), HTTPS_KEYS_RPC, KeyRequest(0, [HOST]), WITHIN_S)


async def test_t6_5_a_thief_with_the_keys_of_another_worker_is_refused_and_audited(shop: Shop) -> None:
    voter, stolen, _ = shop.hosts.agents
    tries = {msgpack.encode(KeyRequest(0, shop.container().task)): "not assigned to this node", b"\xc1": "is malformed"}

    async with posing_as(stolen, shop.hosts) as thief:
        for body, reported in tries.items():
            with pytest.raises(RemoteError, match=reported):
                await thief.call(id_of(voter), raw_call(VALUE_KEYS_RPC.name), body, WITHIN_S)

    assert "not assigned to this node" in str(voter.get("/v1/audit"))


def test_secrets_survive_voter_and_agent_crashes_and_return_after_a_reboot(shop: Shop) -> None:
    voter, _, runner = shop.hosts.agents
    assert isinstance(runner.host, NamespaceHost)
    first = shop.container()
    expected = values_in(first)

    voter.kill()
    first.kill()
    second = eventually("it is restarted without a voter", first.again, WITHIN_S, 0.2)
    assert values_in(second) == expected

    runner.kill()
    run(*runner.host.podman(), "restart", "--time", "0", first.id)
    assert values_in(eventually("it is restarted without an agent", second.again, WITHIN_S, 0.2)) == expected

    runner.host.power_off()
    assert not on_tmpfs(runner)
    runner.host.power_on()
    for agent in (runner, voter):
        agent.start(shop.hosts.addresses)
    eventually("it has them after the reboot", lambda: values_in(shop.container()) == expected, WITHIN_S)

    voter.cli("rm", "shop", "--yes", "--force")
    eventually("they go with the task", lambda: not on_tmpfs(runner), WITHIN_S)
    eventually("and with the stack", lambda: len(voter.get("/v1/objects/secret_values")["items"]) == 2, WITHIN_S)
