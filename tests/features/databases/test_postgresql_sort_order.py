"""The guard of the order of text, with real servers. An image is a directory of locales, in which `en_US` differs."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from lab import conda_tools
from lab.cluster import eventually
from lab.database_servers import AS_NOBODY
from lab.workspace import Workspace, run
from swarmlet.features.databases.engines.postgresql.sort_order import ORDER_FILE
from swarmlet.features.databases.scripts import build_guard
from swarmlet.model.spec import TaskTemplate
from swarmlet.node.runtime.preludes import add_prelude

pytestmark = [pytest.mark.full, pytest.mark.root]
TIMEOUT_S = 120.0
USERS = """
CREATE TABLE users (login text PRIMARY KEY, id serial UNIQUE);
INSERT INTO users SELECT name || n FROM unnest(ARRAY['anna', 'Bert', 'carl', 'Dora']) name, generate_series(1, 500) n;
"""
INSERT_AGAIN = """
WITH added AS (INSERT INTO users SELECT login FROM users ON CONFLICT DO NOTHING RETURNING 1) SELECT count(*) FROM added
"""
COUNT_FOUND = """
SET enable_seqscan = off;
SELECT count(*) FROM users wanted WHERE (SELECT count(*) FROM users u WHERE u.login = wanted.login) > 0
"""
# An earlier change of the order can leave such duplicates behind a unique index.
DUPLICATE_TAGS = """
CREATE TABLE tags AS SELECT unnest(ARRAY['a', 'B', 'B']) AS name;
CREATE INDEX tags_key ON tags (name);
UPDATE pg_index SET indisunique = true WHERE indexrelid = 'tags_key'::regclass;
"""
ENTRY_POINT = """#!/bin/sh
[ -s "$PGDATA/PG_VERSION" ] || initdb --no-sync --username=admin --locale=en_US.utf8 >/dev/null
exec "$@"
"""


class Refused(Exception):
    pass


class Server:
    """A data directory, and the process that a container would run on it."""

    def __init__(self, workspace: Workspace, programs: Path, images: Path) -> None:
        self.path = workspace.path
        self.directory = self.path / "data"
        self.log = ""
        self._workspace, self._programs, self._images = workspace, programs, images
        self._process: subprocess.Popen[bytes] | None = None
        shutil.chown(self.path, "nobody")
        self._entry_point = self.path / "docker-entrypoint.sh"
        self._entry_point.write_text(ENTRY_POINT)
        self._entry_point.chmod(0o755)
        self.version = subprocess.check_output([programs / "postgres", "-V"], text=True).split()[2].partition(".")[0]

    def spawn(self, image: str) -> subprocess.Popen[bytes]:
        self.stop()
        command = ("postgres", "-k", str(self.path), "-c", "listen_addresses=", "-c", "fsync=off")
        template = TaskTemplate(image="db", entrypoint=(str(self._entry_point),), command=command)
        variables = (f"PG_MAJOR={self.version}", f"PGDATA={self.directory}")
        template = add_prelude(template, build_guard(template, variables))
        environment = (f"PATH={self._programs}:{os.defpath}", f"LOCPATH={self.path}/locales", *variables)
        (self.path / "locales").unlink(missing_ok=True)
        (self.path / "locales").symlink_to(self._images / image)
        (self.path / "log").unlink(missing_ok=True)
        argv = [*AS_NOBODY, "env", "-iC/", *environment, *(template.entrypoint or ()), *(template.command or ())]
        self._process = self._workspace.spawn(argv, self.path / "log")
        return self._process

    def start(self, image: str) -> None:
        process = self.spawn(image)

        def has_ended_start() -> bool:
            return process.poll() is not None or "ready to accept connections" in self.read_log()

        eventually("the server has started or exited", has_ended_start, TIMEOUT_S, 0.05)
        self.log = self.read_log()
        if process.poll() is not None:
            raise Refused(self.log)

    def read_log(self) -> str:
        return (self.path / "log").read_text()

    def stop(self) -> None:
        if self._process:
            self._process.terminate()
            self._process.wait(TIMEOUT_S)

    def query(self, sql: str, database: str = "postgres") -> str:
        argv = (f"{self._programs}/psql", "-XAtq", "-vON_ERROR_STOP=1", f"-h{self.path}", "-Uadmin")
        environment = {"PGDATABASE": database}
        return subprocess.check_output(argv, input=sql, env=environment, text=True, timeout=TIMEOUT_S).strip()


@pytest.fixture(scope="module")
def images() -> Iterator[Path]:
    if not Path("/usr/share/i18n/locales/en_US").exists():
        pytest.skip("needs a Debian package: apt-get install locales")
    with closing(Workspace.create()) as workspace:
        path = workspace.path
        path.chmod(0o755)
        (path / "glibc").mkdir()
        (path / "no-locale").mkdir()
        run("localedef", "-ien_US", "-fUTF-8", f"{path}/glibc/en_US.utf8", timeout_s=TIMEOUT_S)
        shutil.copytree(path / "glibc", path / "updated-glibc")
        shutil.copytree("/usr/lib/locale/C.utf8", path / "bytewise/en_US.utf8")
        yield path


@pytest.fixture
def server(request: pytest.FixtureRequest, images: Path) -> Iterator[Server]:
    if name := getattr(request, "param", ""):
        if reason := conda_tools.why_unavailable(name):
            pytest.skip(reason)
        programs = conda_tools.install(name).parent
    else:
        programs = max(Path("/usr/lib/postgresql").glob("*/bin"))
    with closing(Workspace.create()) as workspace:
        server = Server(workspace, programs, images)
        server.start("glibc")
        eventually("the new cluster is recorded", (server.directory / ORDER_FILE).exists, TIMEOUT_S, 0.05)
        server.query(USERS)
        yield server
        server.stop()


@pytest.mark.parametrize("server", ["", "postgresql11", "postgresql18"], indirect=True)
def test_indexes_follow_another_order_and_the_way_back(server: Server) -> None:
    for image in ("bytewise", "glibc"):
        server.start(image)
        assert server.query(INSERT_AGAIN) == "0"
        assert "users_pkey" in server.log and "users_id_key" not in server.log


def test_an_image_with_the_same_order_checks_nothing(server: Server) -> None:
    server.start("updated-glibc")
    assert "swarmlet:" not in server.log


@pytest.mark.parametrize("image", ["glibc", "bytewise"])
def test_data_without_a_record_is_checked_once_and_rebuilt_only_if_wrong(server: Server, image: str) -> None:
    (server.directory / ORDER_FILE).unlink()
    server.start(image)
    assert server.query(INSERT_AGAIN) == "0"
    assert ("Rebuilding" in server.log) == (image == "bytewise")
    server.start(image)
    assert "swarmlet:" not in server.log


def test_every_kind_of_dependent_index_is_rebuilt_in_every_database(server: Server) -> None:
    name = "-my 'ö\\ *"
    server.query(f'CREATE DATABASE "{name}"')
    indexes = """
        CREATE INDEX by_range ON users USING brin (login);
        CREATE INDEX by_predicate ON users (id) WHERE login < 'b';
        CREATE TABLE documents AS SELECT to_jsonb(login) AS body FROM users;
        CREATE INDEX by_document ON documents (body);
        CREATE INDEX spared_bytes ON users (login COLLATE "C");
        CREATE INDEX spared_numbers ON users USING brin ((id + 1));
    """
    server.query(USERS + indexes, name)
    server.start("bytewise")
    assert server.query(INSERT_AGAIN, name) == "0"
    for index in ("by_range", "by_predicate", "by_document"):
        assert f"Rebuilding the index public.{index} in {name}." in server.log
    assert "spared" not in server.log


@pytest.mark.parametrize("version", ["'1.0'", "NULL"])
def test_the_recorded_versions_are_refreshed(server: Server, version: str) -> None:
    server.query(f"UPDATE pg_database SET datcollversion = {version} WHERE datallowconn")
    server.query(f"UPDATE pg_collation SET collversion = {version} WHERE collname = 'en-x-icu'")
    server.start("bytewise")
    versions = """
        SELECT bool_and((datcollversion = pg_database_collation_actual_version(oid)) IS TRUE) FROM pg_database
        WHERE datallowconn;
        SELECT collversion = pg_collation_actual_version(oid) FROM pg_collation WHERE collname = 'en-x-icu'
    """
    assert server.query(versions).split() == ["t", "t"]


def test_a_failed_rebuild_refuses_the_start_and_the_earlier_image_undoes_its_part(server: Server) -> None:
    server.query("CREATE DATABASE second")
    server.query(DUPLICATE_TAGS, "second")
    with pytest.raises(Refused, match=r"(?s)users_pkey.*could not create unique index.*was not started"):
        server.start("bytewise")
    server.start("glibc")
    assert server.query(INSERT_AGAIN) == "0"


def test_old_duplicates_are_reported_at_each_start_and_keep_no_server_down(server: Server) -> None:
    server.query(DUPLICATE_TAGS.replace("(name)", "(lower(name))"))
    (server.directory / ORDER_FILE).unlink()
    for _ in range(2):
        server.start("glibc")
        assert "tags_key has DUPLICATE ROWS" in server.log


def test_old_duplicates_leave_no_index_in_another_order(server: Server) -> None:
    server.query("""
        UPDATE pg_index SET indisready = false WHERE indexrelid = 'users_pkey'::regclass;
        INSERT INTO users VALUES ('anna1');
        UPDATE pg_index SET indisready = true WHERE indexrelid = 'users_pkey'::regclass;
    """)
    (server.directory / ORDER_FILE).unlink()
    server.start("bytewise")
    assert server.query(COUNT_FOUND) == "2001"
    assert server.query(INSERT_AGAIN) == "0"


def test_an_index_that_cannot_be_rebuilt_answers_no_query_until_it_can(server: Server) -> None:
    server.query("""
        CREATE FUNCTION gate(login text) RETURNS text IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
            IF (pg_stat_file('closed', true)).size = 0 THEN RAISE 'closed'; END IF;
            RETURN login;
        END $$;
        CREATE INDEX gated ON users (gate(login))
    """)
    count_found = COUNT_FOUND.replace("u.login", "gate(u.login)")
    is_valid = "SELECT indisvalid FROM pg_index WHERE indexrelid = 'gated'::regclass"
    (server.directory / ORDER_FILE).unlink()
    (server.directory / "closed").touch()
    server.start("bytewise")
    (server.directory / "closed").unlink()
    assert (server.query(count_found), server.query(is_valid)) == ("2000", "f")

    server.start("bytewise")
    assert (server.query(count_found), server.query(is_valid)) == ("2000", "t")


def test_data_that_could_not_be_checked_gets_no_other_image(server: Server) -> None:
    (server.directory / ORDER_FILE).unlink()
    (server.directory / "postgresql.auto.conf").write_text(f"include '{server.path}/generated.conf'")
    generate = f"touch {server.path}/generated.conf\nexec"
    (server.path / "docker-entrypoint.sh").write_text(ENTRY_POINT.replace("exec", generate))
    for _ in range(2):
        server.start("glibc")
        (server.path / "generated.conf").unlink()
        assert "NOT CHECKED" in server.log
    with pytest.raises(Refused, match="was not started"):
        server.start("bytewise")
    server.start("glibc")


def test_an_image_without_the_locale_is_refused_and_changes_nothing(server: Server) -> None:
    with pytest.raises(Refused, match="was not started"):
        server.start("no-locale")
    server.start("glibc")
    assert "swarmlet:" not in server.log


def test_a_stopped_rebuild_is_undone_by_the_earlier_image(server: Server) -> None:
    server.query("""
        CREATE FUNCTION gate(login text) RETURNS text IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
            WHILE (pg_stat_file('closed', true)).size = 0 LOOP
                PERFORM pg_sleep(0.1);
            END LOOP;
            RETURN login;
        END $$;
        CREATE INDEX gated ON users (gate(login))
    """)
    (server.directory / "closed").touch()
    server.spawn("bytewise")
    eventually("the rebuild waits", lambda: "public.gated" in server.read_log(), TIMEOUT_S, 0.05)
    server.stop()
    assert not (server.directory / "postmaster.pid").exists()

    (server.directory / "closed").unlink()
    server.start("glibc")
    assert "users_pkey" in server.log
    assert server.query(INSERT_AGAIN) == "0"
