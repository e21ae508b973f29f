"""Databases whose entry points prepare their start keep their data, also where swarmlet starts them by itself."""

import os
import re
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from lab.cluster import Cluster
from lab.ledger import DATA
from lab.volumes import volume_cluster
from lab.workspace import run
from tests.system.databases import WITHIN_S, Stack, a_stack, host_of, image_store
from tests.system.life_cycle import PASSWORD, SECRET, Application

pytestmark = [pytest.mark.full, pytest.mark.parts(4)]
USER_ID = 4242
NUMERIC_USER = f"{USER_ID}:{USER_ID}"
MARIADB_DATA = "/var/lib/mysql"
TABLE = "CREATE TABLE notes (id serial, note text)"
ADD = "INSERT INTO notes (note) VALUES ('NOTE')"
LIST = "SELECT note FROM notes ORDER BY id"
HEALTH = {"interval": "1s", "start_period": "300s"}
MYSQL_VARIABLES = {"MYSQL_ROOT_PASSWORD_FILE": SECRET, "MYSQL_DATABASE": "shop"}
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


def deploy_mariadb(stack: Stack, image: str, settings: dict[str, Any], **keys: Any) -> Application:
    health = {"test": "healthcheck.sh", **HEALTH}
    service = {"image": image, "volumes": [f"data:{MARIADB_DATA}"], "healthcheck": health, **keys}
    database = Application(stack, service, f'{MARIADB} "{ADD}"', f'{MARIADB} "{LIST}"', settings)
    database.deploy()
    database.run(f'{MARIADB} "{TABLE}"')
    return database


def prepare_own_volume(stack: Stack, target: str) -> dict[str, Any]:
    """Create the volume `data` for the numeric user, and return its mount. The image would give it to its own user."""
    directory = stack.directory / "empty"
    directory.mkdir(mode=0o700)
    os.chown(directory, USER_ID, USER_ID)
    stack.cli("volume", "import", stack.volume().name, str(directory))
    return {"type": "volume", "source": "data", "target": target, "volume": {"nocopy": True}}


def build_next_release(stack: Stack, image: str) -> str:
    """Give every host a later release of an image, which has the file `/release`. Return its name."""
    name = f"docker.io/{image if '/' in image else f'library/{image}'}"
    context = stack.directory / "release"
    context.mkdir()
    (context / "release").write_text("2")
    (context / "Containerfile").write_text(f"FROM {name}\nCOPY release /\n")
    options = ("--pull=never", "--layers=false", "--timestamp=0", f"--tag={name}-r2")
    for agent in stack.cluster.agents:
        run(*host_of(agent).podman(), "build", *options, str(context), timeout_s=WITHIN_S)
    return f"{image}-r2"


def check_update(database: Application) -> None:
    """Check an update of the image, whose rehearsal must have read the tables."""
    report = database.check_update(image=build_next_release(database.stack, database.service["image"]))
    assert re.search(r"rows? in \d+ (PostgreSQL|MySQL) table", " ".join(report["checked"])), report
    assert database.run("cat /release") == ["2"]


def check_life_cycle(database: Application, method: str) -> None:
    database.check_replica()
    database.check_backup(method)
    check_update(database)
    database.stack.volume().wait_until_settled(replicas=1)
    assert database.list_notes() == ["replicated", "saved", "updated"]


def replicate_with(method: str) -> dict[str, Any]:
    return {"replicas": 2, "backup": {"method": method}}


@pytest.mark.parametrize("image", ["postgis/postgis:17-3.5", "tuned/postgres:17"])
def test_replicated_postgresql_with_a_prepared_start(stack: Stack, image: str) -> None:
    database = deploy_postgres(stack, image, replicate_with("postgres"))

    check_life_cycle(database, "postgres")


def test_replicated_postgresql_with_an_extension_that_an_init_script_has_configured(stack: Stack) -> None:
    database = deploy_postgres(stack, "cron/postgres:17", replicate_with("postgres"))
    database.run(build_psql("SELECT cron.schedule('0 0 1 1 *', 'VACUUM')"))

    check_life_cycle(database, "postgres")

    assert database.run(build_psql("SELECT command FROM cron.job")) == ["VACUUM"]
    assert database.run(build_psql("SHOW max_worker_processes")) == ["8"]


def test_replicated_mariadb_does_not_get_its_dropped_samples_back(stack: Stack) -> None:
    variables = {"MARIADB_ROOT_PASSWORD_FILE": SECRET, "MARIADB_DATABASE": "shop", "MYSQL_HOST": "app"}
    database = deploy_mariadb(stack, "samples/mariadb:11", replicate_with("mysql"), environment=variables)
    database.run(f"{MARIADB} 'DROP TABLE samples'")

    check_life_cycle(database, "mysql")

    assert database.run(f"{MARIADB} 'SHOW TABLES'") == ["notes"]


def test_replicated_postgresql_with_a_numeric_user_and_another_port(stack: Stack) -> None:
    mount = prepare_own_volume(stack, DATA)
    keys: dict[str, Any] = {"user": NUMERIC_USER, "volumes": [mount], "command": "postgres -p 5433"}
    database = deploy_postgres(stack, "postgres:17", replicate_with("postgres"), 5433, **keys)

    check_life_cycle(database, "postgres")


def test_replicated_mariadb_with_a_numeric_user(stack: Stack) -> None:
    mount = prepare_own_volume(stack, MARIADB_DATA)
    keys: dict[str, Any] = {"user": NUMERIC_USER, "volumes": [mount], "environment": MYSQL_VARIABLES}
    database = deploy_mariadb(stack, "mariadb:11", replicate_with("mysql"), **keys)

    check_life_cycle(database, "mysql")


def test_postgresql_with_a_numeric_user_in_a_relative_directory(stack: Stack) -> None:
    """Such a directory has no settings, and so no replicas."""
    keys: dict[str, Any] = {"user": NUMERIC_USER, "volumes": [f"./data:{DATA}"], "command": "postgres -p 5433"}
    database = deploy_postgres(stack, "postgres:17", {}, 5433, **keys)

    database.check_backup("postgres")
    check_update(database)


def test_mariadb_with_a_numeric_user_in_a_relative_directory(stack: Stack) -> None:
    keys: dict[str, Any] = {"user": NUMERIC_USER, "volumes": [f"./data:{MARIADB_DATA}"], "environment": MYSQL_VARIABLES}
    database = deploy_mariadb(stack, "mariadb:11", {}, **keys)

    database.check_backup("mysql")
    check_update(database)
