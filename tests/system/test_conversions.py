"""PostgreSQL goes from version 15 to 18 under writes, and back. Any failure leaves version 15 running on its data."""

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from subprocess import CompletedProcess
from typing import Any

import pytest

from lab import conda_tools, postgres_images
from lab.cluster import Agent, Cluster, eventually
from lab.distribution import CantBeHad
from lab.ledger import DATA, Ledger
from lab.volumes import boot, read_marker, volume_cluster, volumes_directory
from lab.workspace import run
from tests.system.databases import IDLE, WITHIN_S, Stack, a_stack, host_of, only_on, output
from tests.system.life_cycle import SECRET, Application

pytestmark = [pytest.mark.full, pytest.mark.timeout(600)]
RISK = "converts-data:shop_data"
PARENT = "/var/lib/postgresql"
WRITABLE = ["/tmp", "/run/postgresql:mode=1777"]
NEEDS_PRELOADED_LIBRARY = "ALTER TABLE notes ADD CHECK (current_setting('pg_stat_statements.max') <> '')"
# The load builds the index again, and so stays in its function for as long as the file exists in the container.
CREATE_GATE = """
    CREATE OR REPLACE FUNCTION gate(number int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
        WHILE current_setting('server_version_num')::int >= 180000 AND pg_stat_file('open', true) IS NULL LOOP
            PERFORM pg_sleep(0.1);
        END LOOP;
        RETURN number;
    END $$;
    CREATE TABLE IF NOT EXISTS gated AS SELECT 1 AS number;
    CREATE INDEX IF NOT EXISTS gated_index ON gated (gate(number))
"""


class Database:
    """The service `db` of a stack, at first with version 15."""

    def __init__(self, stack: Stack, home: Agent, **settings: Any) -> None:
        self.stack, self.home, self._settings = stack, home, settings
        self.ledger: Ledger = stack.ledger()
        self.deploy(postgres_images.OLD, DATA)
        self.ledger.create()

    def deploy(
        self, image: str, target: str, *options: str, check: bool = True, verb: str = "deploy", **variables: str
    ) -> CompletedProcess[str]:
        service = self.ledger.service(f"data:{target}", image=image, deploy=only_on(self.home))
        service["environment"] |= variables
        return self.stack.deploy({"db": service}, *options, check=check, verb=verb, data={"x-swarmlet": self._settings})

    def upgrade(self, *options: str, check: bool = True) -> CompletedProcess[str]:
        return self.deploy(postgres_images.NEW, PARENT, "--accept-risk", RISK, *options, check=check)

    def version(self) -> str:
        return self.ledger.query("SHOW server_version_num")[:2]

    def wait_for_outcome(self, number: int = 2) -> dict[str, Any]:
        def find() -> dict[str, Any] | None:
            deployment = self.stack.cluster.alive()[0].get(f"/v1/stacks/shop/deployments/{number}")
            return deployment if deployment["status"] in ("healthy", "rolled back", "failed") else None

        return dict(eventually(f"deployment {number} has ended", find, 2 * WITHIN_S, 0.5))

    @contextmanager
    def paused_in_load(self) -> Iterator[Path]:
        """Begin the upgrade, and yield the new cluster's directory while it is being loaded."""
        self.ledger.query(CREATE_GATE)
        copies = volumes_directory(self.home) / self.stack.volume().inspect()["id"]
        with self.ledger.writing():
            self.upgrade("--detach")
            pattern = "*/data/.swarmlet-conversion/available"
            (available,) = eventually("the load has begun", lambda: list(copies.glob(pattern)), WITHIN_S, 0.1)
            yield available.with_name("new")

    def check_is_unchanged(self, cause: str) -> None:
        deployment = self.wait_for_outcome()
        assert deployment["status"] == "rolled back", deployment
        assert re.search(f"the conversion has failed, so the data is unchanged: .*({cause})", deployment["reason"])
        assert self.version() == "15"
        self.ledger.verify()
        volume = self.stack.volume().inspect()
        assert volume["epoch"] == 1

        def has_no_incoming_copy() -> bool:
            return all(tree["kind"] != "incoming" for tree in read_marker(self.home, volume["id"])["trees"])

        eventually("the new copy is deleted", has_no_incoming_copy, WITHIN_S, 0.2)


@pytest.fixture(scope="module")
def hosts() -> Iterator[Cluster]:
    if reason := conda_tools.why_unavailable("postgresql18"):
        pytest.skip(reason)
    try:
        images = postgres_images.store()
    except CantBeHad as error:
        pytest.skip(str(error))
    with volume_cluster(images, can_lose_power=True) as lab:
        lab.start(timeout_s=60)
        yield lab


@pytest.fixture
def stack(hosts: Cluster, tmp_path: Path) -> Iterator[Stack]:
    yield from a_stack(hosts, tmp_path)


@pytest.fixture
def database(stack: Stack) -> Database:
    return Database(stack, stack.cluster.agents[2])


def test_database_goes_up_under_writes_and_back_by_restore(database: Database) -> None:
    stack, ledger = database.stack, database.ledger
    ledger.query("ALTER SYSTEM SET work_mem = '9MB'")

    refused = database.deploy(postgres_images.NEW, DATA, check=False)
    assert f"replace ':{DATA}' with ':{PARENT}'" in output(refused)
    assert RISK in output(database.deploy(postgres_images.NEW, PARENT, verb="plan", check=False))
    held = database.deploy(postgres_images.NEW, PARENT, check=False)
    assert RISK in output(held)
    assert "detaches-data" not in output(held)
    assert database.version() == "15"

    agent = stack.cluster.agents[0]
    number = str(max(item["number"] for item in agent.get("/v1/stacks/shop/deployments")["items"]))
    with ledger.writing():
        stack.cli("approve", "shop", number, "--accept-risk", RISK)
        ledger.wait_for_commit()
    assert (database.version(), ledger.query("SHOW work_mem")) == ("18", "9MB")
    ledger.verify()

    downgrade = database.deploy(postgres_images.OLD, DATA, check=False)
    assert "Data is not converted to an older version" in output(downgrade)
    stack.cli("rollback", "shop", check=False)
    assert database.version() == "18"

    conversion = agent.get(f"/v1/stacks/shop/deployments/{number}")
    stack.cli("restore", "shop", "--before", number, "--yes")
    assert database.version() == "15"
    converting_at = next(change["at"] for change in conversion["timeline"] if change["status"] == "converting")
    assert ledger.verify([(converting_at, float("inf"))]), "only the commits of version 18 are lost"


def test_btrfs_volume_keeps_its_old_path_with_pgdata(stack: Stack) -> None:
    database = Database(stack, stack.cluster.agents[2], btrfs=True)

    with database.ledger.writing():
        database.deploy(postgres_images.NEW, DATA, "--accept-risk", RISK, "--no-snapshot", PGDATA=DATA)

    assert database.version() == "18"
    database.ledger.verify()
    restored = output(stack.cli("restore", "shop", "--before", "2", "--yes"))
    assert "NOT restored" not in restored and f"stays mounted at {PARENT}," in restored
    assert database.version() == "15"


def test_moved_tag_of_a_replicated_database_with_a_secret_and_a_client(stack: Stack, tmp_path: Path) -> None:
    ledger, volume = stack.ledger(), stack.volume()
    (tmp_path / "setting").write_text("work_mem = 9MB")
    data = {"x-swarmlet": {"replicas": 2}}

    def deploy(image: str, *options: str, check: bool = True) -> CompletedProcess[str]:
        archive = tmp_path / "image.tar"
        archive.unlink(missing_ok=True)
        run(*host_of(stack.cluster.agents[0]).podman(), "save", f"--output={archive}", image, timeout_s=WITHIN_S)
        stack.cli("image", "push", str(archive), "shop/store:latest")
        database = ledger.service(f"data:{DATA}", image="swarmlet.internal/shop/store:latest", secrets=["setting"])
        database["environment"]["PGDATA"] = f"{DATA}/cluster"
        services = {"db": database, "app": {**IDLE, "depends_on": ["db"]}}
        compose = {"services": services, "volumes": {"data": data}, "secrets": {"setting": {"file": "./setting"}}}
        (tmp_path / "compose.yaml").write_text(json.dumps(compose))
        return stack.cli("deploy", "shop", "-f", str(tmp_path / "compose.yaml"), *options, check=check)

    deploy(postgres_images.OLD)
    ledger.create()
    stack.shell("db", "echo \"include '/run/secrets/setting'\" >>$PGDATA/postgresql.conf")

    assert RISK in output(deploy(postgres_images.NEW, check=False))
    with ledger.writing():
        stack.cli("approve", "shop", "2", "--accept-risk", RISK)

    assert (ledger.query("SHOW server_version_num")[:2], ledger.query("SHOW work_mem")) == ("18", "9MB")
    ledger.verify()
    volume.wait_until_settled(replicas=1)


@pytest.mark.parametrize(
    ("old", "new", "keys"),
    [
        (postgres_images.OLD, postgres_images.NEW, {"user": "4242:4242", "read_only": True, "tmpfs": WRITABLE}),
        (postgres_images.TUNED_OLD, postgres_images.TUNED_NEW, {}),
    ],
    ids=["numeric-user", "generated-configuration"],
)
def test_what_the_entry_point_prepares_is_prepared(stack: Stack, old: str, new: str, keys: dict[str, Any]) -> None:
    psql = "psql --host=127.0.0.1 --username=postgres -qAtc"
    variables = {"POSTGRES_PASSWORD_FILE": SECRET, "PGDATA": f"{PARENT}/cluster"}
    service = {"image": old, "environment": variables, "volumes": [f"data:{PARENT}"], **keys}
    database = Application(stack, service, f"{psql} \"INSERT INTO notes VALUES ('NOTE')\"", f"{psql} 'TABLE notes'")
    database.deploy()
    database.run(f"{psql} 'CREATE TABLE notes (note text)'")
    database.add("kept")
    if new == postgres_images.TUNED_NEW:
        database.run(f'{psql} "{NEEDS_PRELOADED_LIBRARY}"')

    database.service["image"] = new
    database.deploy("--accept-risk", RISK)

    assert database.list_notes() == ["kept"]
    assert database.run(f"{psql} 'SHOW server_version_num'")[0].startswith("18")


def test_rehearsal_converts_the_clone_and_reports_the_downtime(database: Database) -> None:
    database.deploy(postgres_images.NEW, PARENT, "--rehearse", "--apply", check=False)

    deployment = database.stack.cluster.agents[0].get("/v1/stacks/shop/deployments/2")
    assert (deployment["status"], [risk["id"] for risk in deployment["risks"]]) == ("held", [RISK])
    report = deployment["rehearsal"]
    assert report["outcome"] == "passed"
    assert report["downtime_s"] > 0
    assert database.version() == "15"


def test_missing_extension_leaves_the_old_version_running(database: Database) -> None:
    database.ledger.query("CREATE EXTENSION IF NOT EXISTS adminpack")

    with database.ledger.writing():
        database.upgrade(check=False)

    database.check_is_unchanged("lacks the extension adminpack")


def test_full_disk_leaves_the_old_version_running(stack: Stack) -> None:
    database = Database(stack, stack.cluster.agents[2], btrfs=True)
    # More than half of the pool, so that there is no room for a second copy.
    database.ledger.query(
        "CREATE UNLOGGED TABLE IF NOT EXISTS pages AS SELECT repeat('x', 1000) FROM generate_series(1, 500000)"
    )

    with database.ledger.writing():
        database.upgrade(check=False)

    database.check_is_unchanged("space|free")
    # A scan would write hint bits to every page that the snapshot shares, and so fill the pool itself.
    assert database.ledger.query("SELECT pg_relation_size('pages') > 500e6") == "t"


def test_power_cut_leaves_the_old_version_running(database: Database) -> None:
    with database.paused_in_load():
        database.home.lose_host()
        boot(database.stack.cluster, database.home)

    database.check_is_unchanged("interrupted|was lost")


def test_removal_of_the_stack_ends_the_conversion_and_keeps_the_data(database: Database) -> None:
    with database.paused_in_load():
        database.stack.remove()
        database.stack.volume().wait_until_settled()

    assert "with version 15 first" in output(database.deploy(postgres_images.NEW, DATA, check=False, PGDATA=DATA))
    database.deploy(postgres_images.OLD, DATA)
    database.ledger.verify()


def test_conversion_outlasts_its_leader(stack: Stack) -> None:
    leader = stack.cluster.leader()
    database = Database(stack, next(agent for agent in stack.cluster.agents if agent is not leader))

    with database.paused_in_load() as directory:
        leader.kill()
        (directory / "open").touch()
        assert database.wait_for_outcome()["status"] == "healthy"

    assert database.version() == "18"
    database.ledger.verify()
