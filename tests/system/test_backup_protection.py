"""Backups tell the truth about real databases, can be restored beside them, and do not hurt them."""

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from lab import disk
from lab.cluster import Cluster, NotYet, cluster, eventually
from lab.ledger import DATA, PASSWORD
from lab.volumes import SHORT_LEASE, boot, read_marker, volume_cluster, volumes_directory
from lab.workspace import run
from tests.system.databases import IDLE, WITHIN_S, Stack, a_stack, host_of, image_store, output
from tests.system.recorded_writes import DATABASES, SECOND, read_rows, run_client

pytestmark = [pytest.mark.full, pytest.mark.parts(4)]

POSTGRES, REDIS = DATABASES["postgres"], DATABASES["redis"]
BACKED_UP: dict[str, Any] = {"x-swarmlet": {"backup": {}}}
REPLICATED = {"x-swarmlet": {"replicas": 2, "sync_interval": "1s", "lease": SHORT_LEASE}}
NOT_BACKED_UP = {"x-swarmlet": {"backup": False}}
ONLY_REPLICATED = {"x-swarmlet": REPLICATED["x-swarmlet"] | {"backup": False}}
SMALL_DISK_MIB = 1024
POWER_CUTS = 20
UNLOADABLE = """
CREATE TABLE allowed AS SELECT 1 AS n;
CREATE FUNCTION is_allowed(k int) RETURNS bool AS 'BEGIN RETURN k IN (SELECT n FROM allowed); END' LANGUAGE plpgsql;
CREATE TABLE checked (k int CHECK (is_allowed(k)));
INSERT INTO checked VALUES (1)
"""
"""A dump is loaded with an empty search path, so the check cannot find its table."""


@pytest.fixture(scope="module")
def hosts() -> Iterator[Cluster]:
    with volume_cluster(image_store(), can_lose_power=True) as lab:
        lab.start()
        lab.agents[0].cli("backup", "repository", "set", "default", "nodes")
        yield lab


@pytest.fixture
def shop(hosts: Cluster, tmp_path: Path) -> Iterator[Stack]:
    yield from a_stack(hosts, tmp_path)
    # The backups of a removed volume would postpone the first backup of the next one.
    for view in hosts.agents[0].get("/v1/stack-backups")["items"]:
        for backup_set in view["sets"]:
            hosts.agents[0].cli("backup", "rm", view["stack"], backup_set["id"], "--yes", "--force", check=False)


def backups_of(shop: Stack, volume: str = "data") -> dict[str, Any]:
    return dict(shop.cluster.alive()[0].get(f"/v1/volume-backups/shop_{volume}"))


def wait_for_first_backup(shop: Stack, *also: str) -> dict[str, Any]:
    def find() -> dict[str, Any]:
        view = backups_of(shop)
        if view["state"] not in ("ok", "partial", "suspect", "failed", *also) or view["cluster_state"] != "saved":
            raise NotYet(view)
        return view

    return dict(eventually("the first backup has been tested", find, 3 * WITHIN_S, 0.5))


def test_a_dump_follows_the_deploy_and_restores_beside_production_with_its_access_rules(shop: Stack) -> None:
    web = IDLE | {"ports": ["6900:80"], "healthcheck": {"test": "true"}}
    shop.deploy({"db": POSTGRES.service | {"volumes": [f"data:{DATA}"]}, "web": web}, data={})
    first = wait_for_first_backup(shop)
    assert (first["state"], first["backups"][0]["method"], first["last_test"]["has_started_services"]) == (
        "ok",
        "postgres",
        True,
    )
    run_client(shop, "db", POSTGRES, "write(1); cursor.execute(\"ALTER SYSTEM SET work_mem = '7MB'\")")
    shop.shell("db", f"echo 'host all mallory all reject' >>{DATA}/pg_hba.conf")
    shop.cli("backup", "shop")
    run_client(shop, "db", POSTGRES, "write(2)")

    shop.cli("restore", "shop", "--at", "now", "--as", "drill")
    shop.cli("restore", "--volume", "shop_data", "--from", "latest", "--as", "shop_yesterday")
    dump = shop.cli("backup", "download", "shop_data", "-").stdout

    drill = Stack(shop.cluster, "drill", shop.directory)
    assert (read_rows(drill, "db", POSTGRES), read_rows(shop, "db", POSTGRES)) == ({1}, {1, 2})
    assert drill.shell("db", f"tail -n 1 {DATA}/pg_hba.conf; psql -U postgres -Atc 'SHOW work_mem'").split("\n") == [
        "host all mallory all reject",
        "7MB",
    ]
    address = shop.shell("db", "hostname -i").split()[0]
    assert "accepting" in shop.shell("db", f"pg_isready -h {address}")
    assert "no response" in drill.shell("db", f"pg_isready -t 2 -h {address} || true")
    assert "accepting" in drill.shell("db", "pg_isready -h db")
    assert not shop.cluster.agents[0].get("/v1/services/drill.web")["ports"]
    assert "PostgreSQL database cluster dump complete" in dump
    assert shop.volume("yesterday").inspect()["state"] == "ready"


def test_loading_a_dump_follows_no_link_in_a_host_path(shop: Stack) -> None:
    directories = [host_of(agent).srv / "shop/conf" for agent in shop.cluster.agents]
    for directory in directories:
        directory.mkdir(parents=True)
    shop.cli("policy", "allow", "shop", "/srv/shop")
    mounts = [f"data:{DATA}", "/srv/shop/conf:/conf:ro"]
    shop.deploy({"db": POSTGRES.service | {"volumes": mounts}}, data=BACKED_UP)
    assert wait_for_first_backup(shop)["state"] == "ok"

    for directory in directories:
        directory.rmdir()
        directory.symlink_to("/etc")
    restored = shop.cli("restore", "--volume", "shop_data", "--from", "latest", "--as", "shop_copy", check=False)

    assert "/srv/shop/conf is a symbolic link" in output(restored)


def test_unlogged_rows_beside_other_volumes_are_dumped_and_restored(shop: Stack) -> None:
    web = IDLE | {"volumes": ["uploads:/uploads"]}
    shop.deploy({"db": POSTGRES.service | {"volumes": [f"data:{DATA}"]}, "web": web}, data={}, uploads={})
    wait_for_first_backup(shop)
    shop.shell("db", "psql -U postgres -c 'CREATE UNLOGGED TABLE carts (id serial PRIMARY KEY, items text)'")
    assert "unlogged" not in output(shop.cli("backup", "shop"))

    shop.shell("db", "psql -U postgres -c 'INSERT INTO carts DEFAULT VALUES'")

    shop.cli("volume", "snapshot", "shop_data", "running")
    refused = shop.cli("restore", "--volume", "shop_data", "--from", "running", "--yes", check=False)
    assert refused.returncode and "has rows in unlogged tables" in output(refused)

    def has_tested_dump() -> bool:
        view = backups_of(shop)
        return bool(view["state"] == "ok" and view["backups"][-1]["method"] == "postgres")

    shop.cli("backup", "shop")
    eventually("a dump has followed the backup of the files", has_tested_dump, 3 * WITHIN_S, 0.5)
    shop.shell("db", "psql -U postgres -c 'DELETE FROM carts'")
    shop.cli("restore", "shop", "--at", "now", "--yes")

    assert shop.shell("db", "psql -U postgres -tAc 'SELECT count(*) FROM carts'") == "1"


def test_files_replace_a_dump_that_would_omit_something(shop: Stack) -> None:
    shop.deploy({"db": POSTGRES.service | {"volumes": [f"data:{DATA}"]}}, data={})
    wait_for_first_backup(shop)
    run_client(shop, "db", POSTGRES, "write(1)")
    shop.shell("db", f"echo key >{DATA}/server.key")

    backup = output(shop.cli("backup", "shop"))

    assert "(files, " in backup and f"a dump would omit {DATA}/server.key" in backup
    assert shop.cli("backup", "download", "shop_data", "-", "--path", "server.key").stdout == "key\n"


@pytest.mark.parametrize(
    ("name", "program", "cause"),
    [
        ("postgres", "cursor.execute('CREATE MATERIALIZED VIEW v AS SELECT random()')", "materialized view v"),
        ("postgres", f"cursor.execute({UNLOADABLE!r})", "its test restore failed"),
        ("mariadb", "sql('CREATE TABLE m (f FLOAT)')", "FLOAT column m.f"),
    ],
)
def test_files_replace_a_dump_that_would_not_restore_the_same_data(
    shop: Stack, name: str, program: str, cause: str
) -> None:
    database = DATABASES[name]
    shop.deploy({"db": database.service | {"volumes": [f"data:{database.data}"]}}, data={})
    wait_for_first_backup(shop)
    run_client(shop, "db", database, program)

    backup = output(shop.cli("backup", "shop"))

    assert "(files, " in backup and cause in backup


def test_redis_is_flushed_through_its_socket_unless_it_is_only_a_cache(shop: Stack) -> None:
    command = ["redis-server", "--port", "0", "--unixsocket", "/data/redis.sock"]
    shop.deploy({"db": REDIS.service | {"command": command, "volumes": ["data:/data"]}}, data={})
    shop.shell("db", "redis-cli -s /data/redis.sock set day monday")

    shop.cli("backup", "shop")
    shop.shell("db", "rm /data/dump.rdb; redis-cli -s /data/redis.sock config set save ''")
    shop.cli("volume", "snapshot", "shop_data")

    assert shop.shell("db", "ls /data") == "redis.sock"


def test_redis_is_flushed_with_the_password_in_its_configuration_file(shop: Stack) -> None:
    (shop.directory / "redis.conf").write_text('requirepass "secret"\n')
    mounts = ["data:/data", "./redis.conf:/etc/redis.conf:ro"]
    services = {"db": REDIS.service | {"command": ["/etc/redis.conf"], "volumes": mounts}}
    shop.deploy(services, "--accept-risk=loses-writes:shop.db", data=REPLICATED)
    wait_for_first_backup(shop)
    run_client(shop, "db", REDIS, "write(1)")
    shop.cli("backup", "shop")
    run_client(shop, "db", REDIS, "write(2); connection.config_set('requirepass', 'unknown')")

    suspect = shop.cli("backup", "shop", check=False)

    assert suspect.returncode == 1 and "it may lack data of shop.db (cannot log in" in output(suspect)
    shop.cli("restore", "--volume", "shop_data", "--from", backups_of(shop)["backups"][-2]["id"], "--yes")
    assert read_rows(shop, "db", REDIS) == {1}


def test_a_backup_whose_volumes_do_not_fit_together_fails_its_test(shop: Stack) -> None:
    service = POSTGRES.service | POSTGRES.with_second_volume | {"volumes": [f"data:{DATA}", f"second:{SECOND}"]}
    shop.deploy({"db": service}, data={}, second={})
    wait_for_first_backup(shop)
    old_wal, wal = str(shop.directory / "old.tar"), str(shop.directory / "new.tar")
    run_client(shop, "db", POSTGRES, "write(1)")
    shop.cli("volume", "export", "shop_second", old_wal)
    run_client(shop, "db", POSTGRES, "write(2); cursor.execute('SELECT pg_switch_wal()')")
    shop.cli("stop", "shop")
    shop.cli("volume", "export", "shop_second", wal)
    shop.cli("volume", "import", "shop_second", old_wal, "--replace", "--yes")
    shop.cli("backup", "shop")
    shop.cli("volume", "import", "shop_second", wal, "--replace", "--yes")
    shop.cli("start", "shop")

    failed = shop.cli("backup", "test", "shop", check=False)

    assert failed.returncode == 1 and "db did not start on the restored data" in output(failed)
    assert backups_of(shop, "second")["state"] == "failed"
    assert read_rows(shop, "db", POSTGRES) == {1, 2}
    agent = shop.cluster.agents[0]
    eventually("the copy is removed", lambda: len(agent.get("/v1/volumes")["items"]) == 2, WITHIN_S, 0.5)


def test_a_stack_is_restored_from_its_own_repository_with_an_empty_cache(shop: Stack) -> None:
    for agent in shop.cluster.agents:
        (host_of(agent).srv / "usb").mkdir()
    shop.cli("backup", "repository", "set", "usb", "/srv/usb")
    app = IDLE | {"command": ["sh", "-c", "echo start | tee -a /data/log >>/cache/log; exec sleep 3600"]}
    services = {"app": app | {"volumes": ["data:/data", "cache:/cache"]}}
    volumes = {"data": {"x-swarmlet": {"backup": {"repository": "usb"}}}, "cache": {"x-swarmlet": {"backup": False}}}
    shop.deploy(services, **volumes)
    # The lab's directory is on the volume's own disk.
    assert "are on one disk" in wait_for_first_backup(shop, "degraded")["problem"]
    assert "and kept" not in output(shop.cli("rm", "shop", "--volumes", "--force", "--dry-run"))
    shop.remove("--volumes")
    assert "risk starts-empty:shop_data (needs approval)" in output(shop.deploy(services, verb="plan", **volumes))

    restored = output(shop.cli("restore", "shop", "--at", "now", "--yes"))

    assert "shop: restored to" in restored and "warning" not in restored
    assert shop.shell("app", "wc -l </data/log; wc -l </cache/log").split() == ["2", "1"]


def test_a_backup_does_not_interrupt_a_job(shop: Stack) -> None:
    script = "echo start >>/data/log; until [ -e /data/done ]; do sleep 0.2; done"
    job = IDLE | {"command": ["sh", "-c", script], "volumes": ["data:/data"], "deploy": {"mode": "replicated-job"}}
    shop.deploy({"app": IDLE | {"volumes": ["data:/data"]}, "job": job}, "--detach", data={})
    shop.shell("app", "test -e /data/log")

    assert "frozen for" in output(shop.cli("backup", "shop"))

    assert shop.shell("app", "touch /data/done; cat /data/log") == "start"
    shop.cluster.wait_converged("shop", WITHIN_S)


def test_a_freeze_ends_when_the_agent_dies(shop: Stack) -> None:
    shop.deploy({"app": IDLE | {"volumes": ["data:/data"]}}, data=NOT_BACKED_UP)
    shop.shell(
        "app", "head -c 300m /dev/urandom >/data/large; (while echo >>/data/large; do sleep 0.1; done) >&- 2>&- &"
    )
    home = shop.volume().primary()
    records = volumes_directory(home) / "frozen.cgroups"
    shop.cli("volume", "snapshot", "shop_data", "--detach")
    (record,) = eventually("the task is frozen", lambda: list(records.glob("*")), WITHIN_S, 0.002)

    home.kill()

    eventually("it is thawed", lambda: not record.exists(), WITHIN_S, 0.05)
    container = record.name.rpartition("libpod-")[2].removesuffix(".scope")
    assert run(*host_of(home).podman(), "exec", container, "echo", "alive").strip() == "alive"
    home.start(shop.cluster.addresses)


@pytest.fixture
def cramped_shop(tmp_path: Path) -> Iterator[Stack]:
    """A stack on a single host that keeps its volumes on a small tmpfs."""
    with cluster(1, "podman", image_store()) as lab:
        lab.policy_level = None
        disk.mount(lab.agents[0], SMALL_DISK_MIB, volumes_directory(lab.agents[0]))
        lab.start()
        yield Stack(lab, "shop", tmp_path)


def test_on_a_nearly_full_disk_a_backup_fails_and_the_database_keeps_writing(cramped_shop: Stack) -> None:
    shop = cramped_shop
    ledger, (home,) = shop.ledger(), shop.cluster.agents
    directory = volumes_directory(home)
    services = {"db": ledger.service(f"data:{DATA}"), "app": IDLE | {"volumes": ["files:/files"]}}
    # Without CONFIG, a backup does not learn that this disk is a tmpfs, which it would report instead.
    command = [*REDIS.service["command"], "--rename-command", "CONFIG", "HIDDEN"]
    cache = Stack(shop.cluster, "cache", shop.directory)
    cache.deploy({"db": REDIS.service | {"command": command, "volumes": ["data:/data"]}}, data={})
    shop.deploy(services, data=NOT_BACKED_UP, files={})
    run_client(cache, "db", REDIS, "import os; [connection.set(n, os.urandom(1 << 20)) for n in range(160)]")
    (host_of(home).srv / "backups").mkdir()
    shop.cli("backup", "repository", "set", "disk", "/srv/backups")
    ledger.create()
    shop.shell("app", "head -c 200m /dev/urandom >/files/large")

    disk.leave_free(home, 150, directory)
    try:
        with ledger.writing():
            failed = shop.cli("backup", "shop", "--repository", "disk", check=False)
            assert failed.returncode == 1 and "are kept for the services" in output(failed)
            assert shutil.disk_usage(directory).free > 120 << 20
            suspect = shop.cli("backup", "cache", "--repository", "disk", check=False)
            assert suspect.returncode == 1 and "its disk has no room to save it" in output(suspect)
            run_client(cache, "db", REDIS, "write(1)")
    finally:
        disk.free(home, directory)
    ledger.verify()
    assert "No space left" not in shop.cli("logs", "shop.db").stdout
    assert "is in repository disk" in output(shop.cli("backup", "shop", "--repository", "disk"))


def test_a_database_is_not_replicated_until_it_has_initialized(shop: Stack) -> None:
    (shop.directory / "wait.sql").write_text("\\! until [ -e /tmp/go ]; do sleep 0.2; done\n")
    mounts = [f"data:{DATA}", "./wait.sql:/docker-entrypoint-initdb.d/wait.sql:ro"]
    shop.deploy({"db": POSTGRES.service | {"volumes": mounts}}, data=ONLY_REPLICATED)
    volume = shop.volume()
    eventually(
        "the volume says what it waits for",
        lambda: "once its services have started" in " ".join(volume.inspect()["problems"]),
        WITHIN_S,
    )
    assert not any(read_marker(agent, volume.inspect()["id"]) for agent in volume.others())

    shop.shell("db", "touch /tmp/go")

    volume.wait_until_settled(replicas=1)


def test_postgres_on_two_replicated_volumes_starts_after_every_power_cut(shop: Stack) -> None:
    ledger, volume = shop.ledger(), shop.volume()
    service = ledger.service(f"data:{DATA}", f"second:{SECOND}")
    service["environment"]["POSTGRES_INITDB_WALDIR"] = f"{SECOND}/wal"
    checkpoints = "while sleep 0.5; do psql -h db -U postgres -c CHECKPOINT; done >/dev/null 2>&1"
    client = {
        "image": "postgres:17",
        "command": ["sh", "-c", checkpoints],
        "environment": {"PGPASSWORD": PASSWORD, "PGCONNECT_TIMEOUT": "2"},
        "stop_grace_period": "0s",
        "deploy": {"mode": "global"},
        "x-swarmlet": {"pin_to_data": False},
    }
    shop.deploy({"db": service, "checkpoints": client}, data=ONLY_REPLICATED, second=ONLY_REPLICATED)
    ledger.create()

    with ledger.writing():
        for _ in range(POWER_CUTS):
            for member in (volume, shop.volume("second")):
                member.wait_until_settled(replicas=1)
                member.wait_until_replicated()
            primary = volume.primary()
            primary.lose_host()
            ledger.wait_for_commit()
            ledger.verify(volume.loss_windows())
            assert volume.primary() is not primary
            boot(shop.cluster, primary)
            shop.cluster.wait_formed(WITHIN_S)
