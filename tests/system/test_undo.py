"""Real applications get their data back after a destructive release, with default settings and ordinary files."""

import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from lab import backup_servers, conda_tools
from lab.cluster import ApiFailure, Cluster, eventually
from lab.volumes import volume_cluster
from tests.system.databases import WITHIN_S, image_store, output
from tests.system.upgrades import FILES, Application, Gitea, Ntfy, Shop, check_files, parse_customers

pytestmark = [pytest.mark.full, pytest.mark.timeout(1500), pytest.mark.parts(2)]
PSQL = ("psql", "--username=postgres", "--no-align", "--tuples-only", "--set=ON_ERROR_STOP=1", "--command")
ORDER_COUNT = 290_000
CREATE_ORDERS = f"""
    CREATE TABLE orders (number int, note text STORAGE PLAIN);
    INSERT INTO orders SELECT n, repeat(md5(n::text), 240) FROM generate_series(1, {ORDER_COUNT}) AS n
"""
"""Each row fills a page of 8 KiB."""
Install = Callable[[type[Application], str], Any]


@pytest.fixture(scope="module")
def hosts() -> Iterator[Cluster]:
    for program in ("gitea", "ntfy2.17", "ntfy2.21", "rclone"):
        if reason := conda_tools.why_unavailable(program):
            pytest.skip(reason)
    with volume_cluster(image_store(), pool_size="2GiB") as lab:
        lab.use_default_observation()
        lab.use_default_node_wait()
        lab.start(timeout_s=60)
        yield lab


@pytest.fixture
def install(hosts: Cluster, request: pytest.FixtureRequest) -> Iterator[Install]:
    """A function that deploys the old release of an application. All stacks are removed after the test."""
    # Backups outlive their stack, so each test has a name of its own.
    stack = f"app{request.session.items.index(request.node)}"

    def deploy_old_release(kind: type[Application], file: str) -> Application:
        application = kind(hosts, stack, file)
        application.install()
        application.build(application.new_version)
        return application

    yield deploy_old_release
    agent = hosts.agents[0]
    for remaining in agent.get("/v1/stacks")["items"]:
        agent.cli("rm", remaining["name"], "--volumes", "--yes", "--force", check=False)


def deploy_under_writes(application: Application) -> set[int]:
    """Deploy the new release while a client writes, and return the writes that were acknowledged before that."""
    with application.writing():
        earlier_writes = set(application.acknowledged)
        application.deploy(application.new_version)
    assert application.list_running_versions() == [application.new_version]
    return earlier_writes


def restore_and_check(application: Application, earlier_writes: set[int]) -> None:
    """Undo the second deployment, and check that the old release works, and that a repetition changes nothing."""
    restore = ("restore", application.stack, "--before", "2", "--yes")

    application.cli(*restore)

    assert application.get()["state"] == "healthy"
    assert application.list_running_versions() == [application.old_version]
    restored_writes = application.read()
    assert restored_writes >= earlier_writes
    later_write = application.write()
    history = application.get("/deployments")["items"]
    task_ids = {task["id"] for task in application.cluster.tasks()}

    application.cli(*restore)

    assert application.read() == restored_writes | {later_write}
    assert application.get("/deployments")["items"] == history
    assert {task["id"] for task in application.cluster.tasks()} == task_ids


@pytest.mark.parametrize("shape", ["init-service", "entry-point", "sqlite"])
def test_django_gets_its_rows_and_uploads_back(install: Install, shape: str) -> None:
    shop = install(Shop, f"shop-{shape}.yaml")

    earlier_writes = deploy_under_writes(shop)

    assert earlier_writes - parse_customers(shop.request("GET", "/customers")).keys(), "the release destroys rows"
    restore_and_check(shop, earlier_writes)


def test_database_of_more_than_two_gigabytes_is_restored(install: Install) -> None:
    shop = install(Shop, "shop-at-start.yaml")

    def query(statement: str) -> str:
        return str(shop.cli("exec", f"{shop.stack}.db", *PSQL, statement).stdout.strip())

    query(CREATE_ORDERS)
    assert int(query("SELECT pg_database_size('postgres')")) > 2 * 2**30

    earlier_writes = deploy_under_writes(shop)
    query("TRUNCATE orders")

    assert earlier_writes - parse_customers(shop.request("GET", "/customers")).keys(), "the release destroys rows"
    restore_and_check(shop, earlier_writes)
    assert int(query("SELECT count(*) FROM orders WHERE left(note, 32) = md5(number::text)")) == ORDER_COUNT


def test_gitea_gets_its_user_repository_and_packages_back(install: Install) -> None:
    gitea = install(Gitea, "gitea.yaml")

    earlier_writes = deploy_under_writes(gitea)

    with pytest.raises(ApiFailure, match=r"^404"):
        gitea.read()
    restore_and_check(gitea, earlier_writes)


def test_ntfy_returns_to_a_version_that_cannot_open_the_upgraded_databases(install: Install) -> None:
    ntfy = install(Ntfy, "ntfy.yaml")

    earlier_writes = deploy_under_writes(ntfy)

    assert "Migrating cache database schema" in output(ntfy.cli("logs", f"{ntfy.stack}.web"))
    restore_and_check(ntfy, earlier_writes)


def test_release_that_migrates_and_never_becomes_ready_is_undone_without_losing_a_write(install: Install) -> None:
    ntfy = install(Ntfy, "ntfy.yaml")
    ntfy.build("2.21-slim")

    with ntfy.writing():
        deployed = ntfy.deploy("2.21-slim", check=False)

        assert deployed.returncode == 1
        assert ntfy.get("/deployments/2")["status"] == "rolled back"
        ntfy.wait_for_writes(3)

    assert "Migrating cache database schema" in output(ntfy.cli("logs", f"{ntfy.stack}.web"))
    assert ntfy.get()["state"] == "healthy"
    assert ntfy.list_running_versions() == [ntfy.old_version]
    assert ntfy.read() >= ntfy.acknowledged


def test_release_that_crashes_after_it_took_writes_keeps_its_data_and_offers_the_restore(install: Install) -> None:
    ntfy = install(Ntfy, "ntfy.yaml")
    ntfy.build("2.21-fragile")
    earlier_writes = {ntfy.write() for _ in range(3)}

    with ThreadPoolExecutor() as executor:
        deploy = executor.submit(ntfy.deploy, "2.21-fragile", f"--file={FILES / 'long-observation.yaml'}", check=False)
        eventually("it is ready", lambda: ntfy.get("/deployments/2")["status"] == "observing", WITHIN_S, 0.2)
        eventually("the new release takes a write", ntfy.write, WITHIN_S, 0.2)
        ntfy.poison()
        deployed = deploy.result()

    assert deployed.returncode == 1
    assert f"swarmlet restore {ntfy.stack} --before 2" in output(deployed)
    assert [(entry["number"], entry["status"]) for entry in ntfy.get("/deployments")["items"]] == [
        (2, "failed"),
        (1, "healthy"),
    ]
    assert ntfy.old_version not in ntfy.list_running_versions()
    restore_and_check(ntfy, earlier_writes)


@pytest.fixture
def backup_destination(hosts: Cluster, tmp_path: Path) -> Iterator[None]:
    """An S3 server as the cluster's destination. It stays set, so the test that uses it is the module's last."""
    gateway = hosts.addresses[0].rpartition(".")[0] + ".254"
    keys = {"AWS_ACCESS_KEY_ID": backup_servers.ACCESS_KEY, "AWS_SECRET_ACCESS_KEY": backup_servers.SECRET_KEY}
    with backup_servers.s3_server(tmp_path, gateway) as url:
        hosts.agents[0].cli("backup", "repository", "set", "default", url, environment=keys)
        yield


@pytest.mark.usefixtures("backup_destination")
def test_copy_from_a_backup_runs_the_release_of_that_time_and_no_migration(install: Install) -> None:
    shop = install(Shop, "shop-init-service.yaml")
    with shop.writing():
        earlier_writes = set(shop.acknowledged)
        shop.cli("backup", shop.stack)
    # A time includes its whole second, and must choose the backup instead of the later snapshot.
    chosen_at = int(time.time())
    eventually("that second has ended", lambda: time.time() > chosen_at + 1)
    later_write = shop.write()
    shop.deploy(shop.new_version)
    production_rows = parse_customers(shop.request("GET", "/customers"))
    chosen_time = time.strftime("%Y-%m-%dT%H:%M:%S", time.localtime(chosen_at))

    restored = shop.cli("restore", shop.stack, "--at", chosen_time, "--as", "copy", "--yes")

    assert "backup" in output(restored)
    assert shop.list_running_versions("copy") == [shop.old_version]
    assert shop.cluster.tasks("copy.migrate", everything=True) == []
    customers = shop.cli("exec", "copy.web", "curl", "-fs", "localhost:8000/customers").stdout
    copied_writes = check_files(parse_customers(customers))
    assert copied_writes >= earlier_writes and later_write not in copied_writes
    assert shop.list_running_versions() == [shop.new_version]
    assert parse_customers(shop.request("GET", "/customers")) == production_rows
