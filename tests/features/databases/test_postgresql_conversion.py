"""The scripts of a conversion, with real servers of three major versions and without containers."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from lab import conda_tools
from lab.database_servers import AS_NOBODY
from lab.workspace import Workspace
from swarmlet.features.databases.engines.postgresql import conversion as scripts
from swarmlet.model.databases import DatabaseConversion, DatabaseLayout
from swarmlet.model.spec import TaskTemplate

pytestmark = [pytest.mark.full, pytest.mark.root]
TIMEOUT_S = 120.0
DEBIAN = max((path.name for path in Path("/usr/lib/postgresql").glob("*")), default="")
ADMIN = "the.admin"
SCHEMA = r"""
CREATE ROLE boss CREATEROLE SUPERUSER;
CREATE ROLE readers;
CREATE ROLE app LOGIN PASSWORD 'secret' CONNECTION LIMIT 7;
SET ROLE boss; GRANT readers TO app; RESET ROLE;
ALTER ROLE app SET work_mem = '9MB';
ALTER DATABASE postgres SET statement_timeout = '1ms';
CREATE DATABASE "old latin" ENCODING LATIN1 TEMPLATE template0;
CREATE DATABASE shop;
ALTER SYSTEM SET maintenance_work_mem = '77MB';
\connect shop
CREATE EXTENSION hstore;
CREATE TABLE orders (id serial PRIMARY KEY, t text, price float8, at timestamptz, tags hstore);
INSERT INTO orders (t, price, at, tags) SELECT 'é' || n, n / 10.0, now(), 'a=>b' FROM generate_series(1, 1000) AS n;
INSERT INTO orders (t) VALUES ('CREATE ROLE "the.admin";');
CREATE TABLE late_orders (reason text) INHERITS (orders);
ALTER TABLE orders ADD COLUMN added int DEFAULT 5;
INSERT INTO late_orders (reason) VALUES ('snow');
CREATE UNLOGGED TABLE sessions AS SELECT 1 AS id;
CREATE TABLE no_columns ();
CREATE MATERIALIZED VIEW total AS SELECT count(*) FROM orders;
DELETE FROM orders WHERE id = 1;
SELECT lo_from_bytea(4711, 'picture');
ALTER DATABASE shop SET default_transaction_read_only = on;
"""


class ScriptFailed(Exception):
    pass


class Volume:
    """A directory that both versions see at the same path."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.root = path / "volume"
        self.root.mkdir()
        for directory in (path, self.root):
            shutil.chown(directory, "nobody")
        self.tools = os.defpath
        self.version = ""
        self.directory = self.root

    def create(self, version: str, sql: str, directory: str = "") -> None:
        self.version, self.directory = version, self.root / directory
        self.run(version, "initdb", "--no-sync", f"--username={ADMIN}", "-EUTF8", "--no-locale", str(self.directory))
        self.query(sql)

    def query(self, sql: str, database: str = "postgres", user: str = ADMIN) -> str:
        client = ("psql", "-XAtq", "-vON_ERROR_STOP=1", f"-h{self.path}", f"-U{user}", database)
        with self._serving():
            return self.run(self.version, *client, stdin=sql, PGPASSWORD="secret")

    def append(self, file: str, line: str) -> None:
        with (self.directory / file).open("a") as opened:
            opened.write(f"{line}\n")

    def convert(self, version: str, directory: str = "", command: tuple[str, ...] = ()) -> None:
        old = DatabaseLayout(version=self.version, target=str(self.root), directory=str(self.directory))
        new = DatabaseLayout(version=version, target=str(self.root), directory=str(self.root / directory))
        conversion = DatabaseConversion(service="db", old=old, new=new)

        def run_script(script: str, layout: DatabaseLayout) -> None:
            built = scripts.build_command(script, conversion, TaskTemplate(image="db", command=command))
            self.run(layout.version, *built.argv, **built.environment)

        try:
            run_script(scripts.START_OLD, old)
            run_script(scripts.LOAD, new)
        finally:
            self._stop_servers()
        run_script(scripts.INSTALL, new)
        self.version, self.directory = version, Path(new.directory)

    def run(self, version: str, *argv: str, stdin: str = "", **variables: str) -> str:
        is_debian = version == DEBIAN
        programs = (
            f"/usr/lib/postgresql/{DEBIAN}/bin" if is_debian else conda_tools.install(f"postgresql{version}").parent
        )
        environment = {"PATH": f"{programs}:{self.tools}", **variables}
        done = subprocess.run(
            (*AS_NOBODY, *argv),
            input=stdin,
            env=environment,
            cwd="/",
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )
        if done.returncode:
            raise ScriptFailed(done.stderr)
        return done.stdout.strip()

    @contextmanager
    def _serving(self) -> Iterator[None]:
        options = f"-k {self.path} -h '' -F"
        self.run(self.version, "pg_ctl", "start", f"-D{self.directory}", f"-l{self.path}/log", f"-o{options}")
        try:
            yield
        finally:
            self._stop_servers()

    def _stop_servers(self) -> None:
        """Do what the end of a container does."""
        for pid_file in list(self.root.rglob("postmaster.pid")):
            self.run(self.version, "pg_ctl", "stop", f"-D{pid_file.parent}")


@pytest.fixture
def volume() -> Iterator[Volume]:
    if not DEBIAN:
        pytest.skip("needs a Debian package: apt-get install postgresql")
    if reason := conda_tools.why_unavailable("postgresql11") or conda_tools.why_unavailable("postgresql18"):
        pytest.skip(reason)
    with closing(Workspace.create()) as workspace:
        yield Volume(workspace.path)


@pytest.mark.parametrize(
    ("old", "old_directory", "new", "new_directory"),
    [("11", "", DEBIAN, ""), ("11", "11/docker", "18", "18/docker"), (DEBIAN, "", "18", "18/docker")],
)
def test_everything_carries_over(volume: Volume, old: str, old_directory: str, new: str, new_directory: str) -> None:
    volume.create(old, SCHEMA, old_directory)
    rules = f'local all "{ADMIN}" trust\nlocal all all md5\n'
    (volume.directory / "pg_hba.conf").write_text(rules)
    volume.append("tuning.conf", "random_page_cost = 1.5")
    volume.append("postgresql.conf", "include 'tuning.conf'")

    volume.convert(new, new_directory)

    assert [path.parent for path in volume.root.rglob("pg_hba.conf")] == [volume.root / new_directory]
    assert (volume.directory / "PG_VERSION").read_text().strip() == new
    assert (volume.directory / "pg_hba.conf").read_text() == rules
    settings = "SHOW work_mem; SHOW maintenance_work_mem; SHOW random_page_cost; SHOW default_transaction_read_only"
    assert volume.query(settings, "shop", user="app").split() == ["9MB", "77MB", "1.5", "on"]
    contents = "SELECT count(*) FROM orders; TABLE sessions; SELECT encode(lo_get(4711), 'escape')"
    assert volume.query(contents, "shop").split() == ["1001", "1", "picture"]
    assert volume.query("SHOW server_encoding", "old latin") == "LATIN1"
    may_create = volume.query("SELECT has_schema_privilege('app', 'public', 'CREATE')", "shop")
    assert may_create == ("t" if old == "11" else "f")


@pytest.mark.needs("busybox-static")
def test_tools_of_an_alpine_image_suffice(volume: Volume) -> None:
    volume.create("11", SCHEMA)
    applets = volume.path / "applets"
    applets.mkdir()
    subprocess.run(("/bin/busybox", "--install", "-s", applets), check=True)
    (applets / "setpriv").unlink(missing_ok=True)  # it lacks the options that `AS_NOBODY` needs
    volume.tools = f"{applets}:{os.defpath}"

    volume.convert("18", "18/docker")

    assert volume.query("SELECT count(*) FROM orders", "shop") == "1001"


def test_settings_of_the_command_apply_to_both_servers(volume: Volume) -> None:
    volume.create("11", "SELECT 1")

    with pytest.raises(ScriptFailed, match=r'(?s)18 does not start.*unrecognized .* "wal_keep_segments"'):
        volume.convert("18", command=("postgres", "-c", "wal_keep_segments=8"))


@pytest.mark.parametrize("server", ["postgres", '"$(pg_config --bindir)/postgres"'], ids=["by-name", "by-path"])
def test_configuration_that_the_entry_point_generates_applies(volume: Volume, server: str) -> None:
    volume.create("11", "CREATE TABLE orders AS SELECT 1 AS id")
    generated = volume.path / "generated.conf"
    script = f"""
        echo "listen_addresses = ''" >{generated}
        echo "unix_socket_directories = '{volume.path}'" >>{generated}
        exec {server} -c config_file={generated} -c "cluster_name=it's $PWD"
    """

    volume.convert("18", command=("sh", "-ec", script))

    assert volume.query("TABLE orders") == "1"


def test_settings_that_the_entry_point_adds_apply(volume: Volume) -> None:
    volume.create("11", "SELECT 1")

    with pytest.raises(ScriptFailed, match=r'(?s)18 does not start.*unrecognized .* "wal_keep_segments"'):
        volume.convert("18", command=("sh", "-c", 'count=8; exec postgres -c "wal_keep_segments=$count"'))


@pytest.mark.parametrize(
    ("sql", "cause"),
    [
        ("CREATE EXTENSION adminpack", "the new image lacks the extension adminpack"),
        ("SELECT pg_create_physical_replication_slot('standby')", "would omit the replication slot standby"),
        ("CREATE DATABASE closed ALLOW_CONNECTIONS false", "would omit the closed database closed"),
        ("ALTER SYSTEM SET vacuum_defer_cleanup_age = 5", "unrecognized configuration parameter"),
        ("CREATE TABLE times (at abstime)", 'type "abstime" does not exist'),
    ],
)
def test_what_cannot_carry_over_is_named(volume: Volume, sql: str, cause: str) -> None:
    volume.create("11", sql)

    with pytest.raises(ScriptFailed, match=cause):
        volume.convert("18")


def test_rows_that_the_load_has_changed_are_found(volume: Volume) -> None:
    # The function is not as immutable as it claims, so the load computes another value.
    sql = """
        CREATE FUNCTION major() RETURNS text IMMUTABLE LANGUAGE sql AS $$ SELECT current_setting('server_version') $$;
        CREATE TABLE facts (id int, version text GENERATED ALWAYS AS (public.major()) STORED);
        INSERT INTO facts VALUES (1);
    """
    volume.create(DEBIAN, sql)

    with pytest.raises(ScriptFailed, match=r"public\.facts in postgres differs from the original"):
        volume.convert("18")


def test_rule_that_the_new_version_rejects_is_named(volume: Volume) -> None:
    volume.create("11", "SELECT 1")
    volume.append("pg_hba.conf", "local all all crypt")

    with pytest.raises(ScriptFailed, match='invalid authentication method "crypt"'):
        volume.convert("18")
