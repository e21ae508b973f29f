"""Backups of real databases to S3, and their restores: of a volume, of a stack, and of a cluster on new hosts.

The tests build on each other.
"""

import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab import backup_servers, public_images
from lab.cluster import Agent, Cluster, eventually
from lab.distribution import CantBeHad
from lab.hosts import NamespaceHost
from tests.features.volumes.trees import write_tree

pytestmark = [pytest.mark.full, pytest.mark.can_lose_power]
COMPOSE = """
services:
  postgres:
    image: postgres:17
    environment: {POSTGRES_USER: Shop.owner, POSTGRES_DB: shop, POSTGRES_PASSWORD_FILE: /run/secrets/password}
    secrets: [password]
    volumes: [postgres:/var/lib/postgresql/data]
    healthcheck: {test: pg_isready -h 127.0.0.1, interval: 2s, start_period: 300s}
  mariadb:
    image: mariadb:11
    environment: {MARIADB_ROOT_PASSWORD: root-secret, MARIADB_DATABASE: shop}
    volumes: [mariadb:/var/lib/mysql]
    healthcheck: {test: mariadb -proot-secret -e 'SELECT 1' shop, interval: 2s, start_period: 300s}
  redis:
    image: redis:7-alpine
    command: [redis-server, /conf/redis.conf, --appendonly, "yes", --requirepass, redis-secret]
    volumes: [redis:/data, ./conf:/conf:ro]
  files:
    image: python:3
    command: [sleep, infinity]
    init: true
    volumes: [files:/files, hooked:/hooked]
secrets:
  password: {file: password}
volumes:
  postgres: {x-swarmlet: {backup: {schedule: "@yearly", method: postgres}}}
  mariadb: {x-swarmlet: {backup: {method: mysql}}}
  redis:
  files:
  hooked:
    x-swarmlet:
      backup:
        method: hook
        dump: cat /hooked/rows /hooked/more | gzip
        load: gunzip >/hooked/rows; touch /hooked/more
"""
PSQL, MARIADB = "psql -U Shop.owner -d shop -qAtc", "mariadb -proot-secret shop -Ne"
REDIS = "REDISCLI_AUTH=redis-secret redis-cli"
ACCESS = {
    "postgres": (
        "postgres",
        f"{PSQL} \"CREATE TABLE IF NOT EXISTS t (day text); INSERT INTO t VALUES ('DAY')\"",
        f"{PSQL} 'SELECT day FROM t'",
    ),
    "mariadb": (
        "mariadb",
        f"{MARIADB} \"CREATE TABLE IF NOT EXISTS t (day text); INSERT INTO t VALUES ('DAY')\"",
        f"{MARIADB} 'SELECT day FROM t'",
    ),
    "redis": ("redis", f"{REDIS} rpush t DAY", f"{REDIS} lrange t 0 -1"),
    "files": ("files", "echo DAY >>/files/rows", "cat /files/rows"),
    "hooked": ("files", "echo DAY >>/hooked/rows; touch /hooked/more", "cat /hooked/rows"),
}
"""By volume: its service, the command that adds a row, and the command that lists the rows."""
METHODS = {"postgres": "postgres", "mariadb": "mysql", "redis": "files", "files": "files", "hooked": "hook"}
SLOW_S = 600.0


@pytest.fixture(scope="module")
def images() -> Path:
    try:
        return public_images.store()
    except CantBeHad as reason:
        pytest.skip(str(reason))


@pytest.fixture(scope="module")
def url(three_hosts: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    if reason := backup_servers.why_no_s3():
        pytest.skip(reason)
    gateway = three_hosts.addresses[0].rpartition(".")[0] + ".254"
    keys = {"AWS_ACCESS_KEY_ID": backup_servers.ACCESS_KEY, "AWS_SECRET_ACCESS_KEY": backup_servers.SECRET_KEY}
    with (
        backup_servers.s3_server(tmp_path_factory.mktemp("s3"), gateway) as served,
        pytest.MonkeyPatch.context() as env,
    ):
        for name, value in keys.items():
            env.setenv(name, value)
        yield served


def shell(agent: Agent, volume: str, command: str) -> list[str]:
    return agent.cli("exec", f"shop.{ACCESS[volume][0]}", "--", "sh", "-c", command).stdout.split()


def add_rows(agent: Agent, day: str) -> None:
    for volume, (_, add, _) in ACCESS.items():
        shell(agent, volume, add.replace("DAY", day))


def read_rows(cluster: Cluster) -> dict[str, list[str]]:
    cluster.wait_converged("shop", SLOW_S, cluster.agents[0])
    return {volume: shell(cluster.agents[0], volume, read) for volume, (_, _, read) in ACCESS.items()}


def test_each_method_backs_up_and_passes_its_test_restore(three_hosts: Cluster, url: str, tmp_path: Path) -> None:
    agent = three_hosts.agents[0]
    (tmp_path / "compose.yaml").write_text(COMPOSE)
    write_tree(tmp_path, {"password": b"postgres-secret", "conf/redis.conf": b"databases 2"})
    agent.cli("backup", "repository", "set", "default", url)
    agent.cli("deploy", "--file", str(tmp_path / "compose.yaml"), "--timeout", "600", "shop", timeout_s=SLOW_S)
    add_rows(agent, "monday")

    view = json.loads(agent.cli("backup", "shop", "-o", "json", timeout_s=SLOW_S).stdout)

    newest = view["sets"][-1]
    assert {volume: newest["backups"][f"shop_{volume}"]["method"] for volume in METHODS} == METHODS
    assert not newest["is_one_instant"]
    assert (view["state"], view["last_test"]["has_started_services"]) == ("ok", True)


def test_a_dump_that_fails_halfway_is_no_backup(three_hosts: Cluster, url: str) -> None:
    agent = three_hosts.agents[0]
    shell(agent, "hooked", "rm /hooked/more")
    before = agent.get("/v1/volume-backups/shop_hooked")["backups"]

    failed = agent.cli("backup", "shop", check=False, timeout_s=SLOW_S)

    assert failed.returncode == 1
    assert "the dump command exited with status 1: cat: /hooked/more: No such file" in failed.stderr
    view = agent.get("/v1/volume-backups/shop_hooked")
    assert (view["state"], view["backups"]) == ("failed", before)
    assert 'swarmlet_backup_failed{step="backup",volume="shop_hooked"} 1' in agent.get("/metrics")


def test_every_backup_restores_into_its_running_service(three_hosts: Cluster, url: str) -> None:
    """coolify#11459: its own dump was refused by its own restore."""
    agent = three_hosts.agents[0]
    add_rows(agent, "tuesday")

    for volume in ("postgres", "mariadb", "redis", "files"):  # `hooked` is in the placement group of `files`
        agent.cli("restore", "--volume", f"shop_{volume}", "--from", "latest", "--yes", timeout_s=SLOW_S)

    assert read_rows(three_hosts) == {volume: ["monday"] for volume in ACCESS}


def test_a_stack_is_restored_after_its_removal_with_its_volumes(three_hosts: Cluster, url: str) -> None:
    agent = three_hosts.agents[0]
    agent.cli("rm", "shop", "--volumes", "--yes", "--force", timeout_s=SLOW_S)

    agent.cli("restore", "shop", "--at", "now", "--yes", timeout_s=SLOW_S)

    assert read_rows(three_hosts) == {volume: ["monday"] for volume in ACCESS}


def test_a_destroyed_cluster_is_restored_from_s3_and_its_password(
    three_hosts: Cluster, url: str, tmp_path: Path
) -> None:
    agent, password = three_hosts.agents[0], tmp_path / "password"
    shell(agent, "postgres", ACCESS["postgres"][1].replace("DAY", "wednesday"))
    agent.cli("backup", "shop", timeout_s=SLOW_S)
    newest = agent.get("/v1/volume-backups/shop_postgres")["finished_at"]
    eventually(
        "the state is saved", lambda: agent.get("/v1/backup-repositories")["items"][0]["state_saved_at"] > newest, 120
    )
    password.write_text(agent.cli("backup", "repository", "password", "default").stdout)
    for lost in three_hosts.agents:
        assert backup_servers.SECRET_KEY not in (logged := lost.log_file.read_text())
        assert password.read_text().strip() not in logged
        lost.lose_host()
        shutil.rmtree(lost.data_directory)
        shutil.rmtree(f"{lost.data_directory}-volumes", ignore_errors=True)
    assert isinstance(agent.host, NamespaceHost)
    agent.host.power_on()

    config = ("-c", str(agent.release.configs / "node1.toml"), *agent.settings([]))
    restored = agent.cli("cluster", "restore", url, "--password-file", str(password), *config)
    agent.start([])

    assert restored.stdout.count("the running cluster restores backup") == len(ACCESS)
    assert read_rows(three_hosts) == {volume: ["monday"] for volume in ACCESS} | {"postgres": ["monday", "wednesday"]}
