"""The cluster's own restore happens if real traffic and real databases show that it loses nothing, and only then."""

import json
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from lab.cluster import Cluster, cluster, eventually
from lab.ledger import DATA, IMAGE
from tests.system.databases import IDLE, MARIADB, MARIADB_CLIENT, WITHIN_S, Stack, a_stack, image_store, output

pytestmark = [pytest.mark.full, pytest.mark.timeout(900)]

RESTORED = "the data was restored"
OFFER = "swarmlet restore shop --before 2"
POSTGRES = {"image": IMAGE, "environment": {"POSTGRES_PASSWORD": "secret"}, "volumes": [f"db:{DATA}"]}
PSQL = "PGPASSWORD=secret psql -h db -U postgres -qtA -c"


@pytest.fixture(scope="module")
def host() -> Iterator[Cluster]:
    with cluster(1, "podman", image_store()) as lab:
        lab.start()
        yield lab


@pytest.fixture
def shop(host: Cluster, tmp_path: Path) -> Iterator[Stack]:
    yield from a_stack(host, tmp_path)


def an_app(script: str, **keys: Any) -> dict[str, Any]:
    return {**IDLE, "command": ["sh", "-c", script], "volumes": ["data:/data"], **keys}


def deploy_with_postgres(shop: Stack, script: str, **keys: Any) -> subprocess.CompletedProcess[str]:
    app = an_app(script, image=IMAGE, pull_policy="missing", **keys)
    return shop.deploy({"app": app, "db": POSTGRES}, data={}, db={}, check=False)


@pytest.mark.parametrize(("has_unlogged_rows", "restart"), [(False, "no"), (False, "always"), (True, "no")])
def test_failed_migration_is_undone_unless_that_would_empty_a_table(
    shop: Stack, has_unlogged_rows: bool, restart: str
) -> None:
    deploy_with_postgres(shop, "sleep 3600")
    shop.shell("app", f"{PSQL} 'CREATE TABLE orders AS SELECT 1; CREATE UNLOGGED TABLE carts (id int)'")
    if has_unlogged_rows:
        shop.shell("app", f"{PSQL} 'INSERT INTO carts VALUES (1)'")

    migration = f"{PSQL} 'DELETE FROM orders'; exit 1"
    failed = deploy_with_postgres(shop, migration, healthcheck={"test": ["CMD", "false"]}, restart=restart)

    counts = shop.shell("app", f"{PSQL} 'SELECT (SELECT count(*) FROM orders), (SELECT count(*) FROM carts)'")
    if has_unlogged_rows:
        assert counts == "0|1" and OFFER in output(failed), output(failed)
        assert "the unlogged table postgres.carts" in output(failed)
        refused = shop.cli("restore", "shop", "--before", "2", "--dry-run", check=False)
        assert refused.returncode and "postgres.carts" in output(refused), output(refused)
        assert "has rows in unlogged tables" in output(refused)
    else:
        assert counts == "1|0" and RESTORED in output(failed), failed.stderr[-1000:]


def test_servers_that_keep_everything_on_disk_allow_the_restore(shop: Stack) -> None:
    servers = {
        "db": {**MARIADB, "volumes": ["db:/var/lib/mysql"]},
        "queue": {"image": "redis:7-alpine", "volumes": ["queue:/data"]},
    }
    shop.deploy({"app": an_app("sleep 3600"), **servers}, data={}, db={}, queue={})
    shop.shell("db", f"{MARIADB_CLIENT} 'CREATE TABLE IF NOT EXISTS orders (id int)'")
    shop.shell("queue", "redis-cli set job 1")

    failed = shop.deploy({"app": an_app("exit 1"), **servers}, data={}, db={}, queue={}, check=False)

    assert RESTORED in output(failed) and shop.shell("queue", "redis-cli get job") == "1", failed.stderr[-1000:]


def test_redis_that_never_saves_keeps_its_keys(shop: Stack) -> None:
    redis = {"image": "redis:7-alpine", "command": ["redis-server", "--save", ""], "volumes": ["db:/data"]}
    shop.deploy({"app": an_app("sleep 3600"), "db": redis}, data={}, db={})
    shop.shell("db", "redis-cli set session 1")

    failed = shop.deploy({"app": an_app("exit 1"), "db": redis}, data={}, db={}, check=False)

    assert "never saves" in output(failed) and shop.shell("db", "redis-cli get session") == "1", output(failed)


@pytest.mark.parametrize("contact", ["a probe", "a client", "a fetch", "exec"])
def test_only_probes_may_have_reached_a_task_that_never_becomes_ready(shop: Stack, contact: str) -> None:
    edge = Stack(shop.cluster, "edge", shop.directory)
    shared = {"networks": {"proxy": {"name": "proxy", "external": True}}}

    def deploy(stack: Stack, spec: dict[str, Any], *options: str) -> None:
        file = stack.directory / "compose.yaml"
        services = {stack.name: {**spec, "networks": ["proxy"]}}
        file.write_text(json.dumps({"services": services, "volumes": {"data": {}}, **shared}))
        stack.cli("deploy", stack.name, "-f", str(file), *options)

    deploy(edge, {**IDLE, "command": ["httpd", "-f", "-p", "80", "-h", "/etc"]})
    deploy(shop, an_app("sleep 3600"))
    fetch = "wget -qO- http://edge/hosts;" if contact == "a fetch" else ""
    # Other tasks reach a task that is not healthy yet by its name, but not one whose readiness probe fails.
    readiness = {"x-swarmlet": {"readiness": {"http": {"port": 80, "path": "/missing"}}}}
    health = {"healthcheck": {"test": ["CMD", "wget", "-q", "http://127.0.0.1/missing"], "start_period": "10m"}}
    script = f"{fetch} echo new >/data/row; exec httpd -f -v -p 80 -h /data"
    deploy(shop, an_app(script, **(readiness if contact == "a probe" else health)), "--detach")

    def is_probed() -> bool:
        logs = [output(shop.cli("logs", task["id"], check=False)) for task in shop.tasks("shop")]
        return any("response:404" in log for log in logs)

    eventually("it is probed", is_probed, WITHIN_S)
    if contact == "a client":
        assert edge.shell("edge", "wget -qO- http://shop/row") == "new"
    if contact == "exec":
        shop.shell("shop", "true")

    shop.cli("cancel", "shop", "2", check=False)

    def read_outcome() -> str:
        view = shop.cluster.alive()[0].get("/v1/stacks/shop/deployments/2")
        return str(view["notes"]) if view["status"] == "rolled back" else ""

    notes = eventually("it is rolled back", read_outcome, WITHIN_S)
    is_restored = contact == "a probe"
    assert (RESTORED if is_restored else OFFER) in notes, notes
    assert shop.shell("shop", "ls /data") == ("" if is_restored else "row")


def test_data_outlasts_the_removal_of_its_stack(shop: Stack) -> None:
    def read() -> str:
        return shop.shell("app", "echo $VERSION $(cat /data/f)")

    shop.deploy({"app": an_app("sleep 3600", environment={"VERSION": "1"})}, data={})
    shop.shell("app", "echo first >/data/f")
    shop.remove()
    shop.deploy({"app": an_app("sleep 3600", environment={"VERSION": "2"})}, data={})
    shop.shell("app", "echo second >/data/f")

    restored = shop.cli("restore", "shop", "--before", "1", "--yes")
    assert read() == "1 first"

    (command,) = re.findall(r"'swarmlet (restore [^']*)' brings it back", output(restored))
    shop.remove()
    shop.cli(*command.split(), "--yes")
    assert read() == "2 second"
