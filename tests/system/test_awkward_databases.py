"""Databases whose entry points prepare their start keep their data, also where swarmlet starts them by itself."""

import re
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from lab.cluster import Cluster
from lab.ledger import DATA
from lab.volumes import volume_cluster
from tests.system.databases import Stack, a_stack, image_store
from tests.system.life_cycle import PASSWORD, SECRET, Application

pytestmark = [pytest.mark.full, pytest.mark.parts(3)]
NUMERIC_USER = "4242:4242"
TABLE = "CREATE TABLE notes (id serial, note text)"
ADD = "INSERT INTO notes (note) VALUES ('NOTE')"
LIST = "SELECT note FROM notes ORDER BY id"
HEALTH = {"interval": "1s", "start_period": "300s"}
MARIADB = shlex.join(["mariadb", "--host=127.0.0.1", "--user=root", f"--password={PASSWORD}", "shop", "-Ne"])


@pytest.fixture(scope="module")
def hosts() -> Iterator[Cluster]:
    with volume_cluster(image_store(), "2GiB") as lab:
        lab.start(timeout_s=60)
        yield lab


@pytest.fixture
def stack(hosts: Cluster, tmp_path: Path) -> Iterator[Stack]:
    yield from a_stack(hosts, tmp_path)


def build_psql(sql: str, port: int = 5432) -> str:
    return shlex.join(["psql", "--host=127.0.0.1", f"--port={port}", "--username=owner", "shop", "-qAtc", sql])


def deploy_postgres(stack: Stack, image: str, settings: dict[str, Any], port: int = 5432, **keys: Any) -> Application:
    # A file of variables that an application shares with its database often names the database's host.
    variables = {"POSTGRES_USER": "owner", "POSTGRES_DB": "shop", "POSTGRES_PASSWORD_FILE": SECRET, "PGHOST": "app"}
    health = {"test": f"pg_isready -h 127.0.0.1 -p {port} -U owner", **HEALTH}
    service = {"image": image, "environment": variables, "volumes": [f"data:{DATA}"], "healthcheck": health, **keys}
    database = Application(stack, service, build_psql(ADD, port), build_psql(LIST, port), settings)
    database.deploy()
    database.run(build_psql(TABLE, port))
    return database


def check_update(database: Application) -> None:
    """Check an update, whose rehearsal must have read the tables."""
    report = database.check_update(environment=database.service["environment"] | {"RELEASE": "2"})
    assert re.search(r"rows? in \d+ (PostgreSQL|MySQL) table", " ".join(report["checked"])), report


@pytest.mark.parametrize("image", ["postgis/postgis:17-3.5", "tuned/postgres:17"])
def test_replicated_postgresql_with_a_prepared_start(stack: Stack, image: str) -> None:
    database = deploy_postgres(stack, image, {"replicas": 2, "backup": {"method": "postgres"}})

    database.check_replica()
    database.check_backup("postgres")
    check_update(database)


def test_replicated_mariadb_does_not_get_its_dropped_samples_back(stack: Stack) -> None:
    service = {
        "image": "samples/mariadb:11",
        "environment": {"MARIADB_ROOT_PASSWORD_FILE": SECRET, "MARIADB_DATABASE": "shop", "MYSQL_HOST": "app"},
        "volumes": ["data:/var/lib/mysql"],
        "healthcheck": {"test": "healthcheck.sh", **HEALTH},
    }
    settings = {"replicas": 2, "backup": {"method": "mysql"}}
    database = Application(stack, service, f'{MARIADB} "{ADD}"', f'{MARIADB} "{LIST}"', settings)
    database.deploy()
    database.run(f'{MARIADB} "{TABLE}; DROP TABLE samples"')

    database.check_replica()
    database.check_backup("mysql")
    check_update(database)

    assert database.run(f"{MARIADB} 'SHOW TABLES'") == ["notes"]


def test_postgresql_with_a_numeric_user_and_another_port(stack: Stack) -> None:
    keys: dict[str, Any] = {"user": NUMERIC_USER, "volumes": [f"./data:{DATA}"], "command": "postgres -p 5433"}
    database = deploy_postgres(stack, "postgres:17", {}, 5433, **keys)

    database.check_backup("postgres")
    check_update(database)


def test_mariadb_with_a_numeric_user(stack: Stack) -> None:
    service = {
        "image": "mariadb:11",
        "user": NUMERIC_USER,
        "environment": {"MYSQL_ROOT_PASSWORD_FILE": SECRET, "MYSQL_DATABASE": "shop"},
        "volumes": ["./data:/var/lib/mysql"],
        "healthcheck": {"test": "healthcheck.sh", **HEALTH},
    }
    database = Application(stack, service, f'{MARIADB} "{ADD}"', f'{MARIADB} "{LIST}"')
    database.deploy()
    database.run(f'{MARIADB} "{TABLE}"')

    database.check_backup("mysql")
    check_update(database)


def test_dump_with_an_extension_that_an_init_script_has_configured(stack: Stack) -> None:
    database = deploy_postgres(stack, "cron/postgres:17", {"backup": {"method": "postgres"}})
    database.run(build_psql("SELECT cron.schedule('0 0 1 1 *', 'VACUUM')"))

    database.check_backup("postgres")

    assert database.run(build_psql("SELECT command FROM cron.job")) == ["VACUUM"]
    assert database.run(build_psql("SHOW max_worker_processes")) == ["8"]
