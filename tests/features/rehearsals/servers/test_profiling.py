"""Profiles of real servers."""

import asyncio
import os
import subprocess
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from lab.database_servers import DatabaseServer, start_server
from swarmlet.features.databases.sql import Greeting, ProfileFailed
from swarmlet.features.rehearsals.core.profiles import (
    SAMPLE_ROWS_MAX,
    ConstraintKind,
    DatabaseProfile,
    Engine,
    TableProfile,
)
from swarmlet.features.rehearsals.servers import profiling
from swarmlet.features.rehearsals.servers.measuring import PROFILINGS
from swarmlet.features.rehearsals.servers.session import ServerNotRunning

pytestmark = pytest.mark.root

HOSTILE_NAME = "-a=b' \"`;\\q\t\r\n:x {0} %s */ é\\"


async def read_tables(
    server: DatabaseServer, earlier: Sequence[DatabaseProfile] = (), database: str = "app"
) -> dict[str, TableProfile]:
    (profile,) = [profile for profile in await server.profile(earlier) if profile.name == database]
    return {table.name: table for table in profile.tables}


def insert_ids(server: DatabaseServer, ids: range) -> None:
    server.run("INSERT INTO t (id) VALUES " + ",".join(f"({number})" for number in ids))


async def test_columns_and_constraints_are_described(server: DatabaseServer) -> None:
    server.run("""CREATE TABLE t (a int, b int NOT NULL DEFAULT 1, c int UNIQUE, PRIMARY KEY (b, a));
        ALTER TABLE t ADD FOREIGN KEY (a) REFERENCES t (c); CREATE INDEX i ON t (a); CREATE VIEW v AS SELECT 1""")
    (table,) = (await read_tables(server)).values()
    assert [column.name for column in table.columns if column.is_nullable] == ["c"]
    assert [column.name for column in table.columns if column.has_default] == ["b"]
    assert (table.key, table.is_key_unique) == (("b", "a"), True)
    assert {(constraint.kind, *constraint.columns) for constraint in table.constraints} == {
        (ConstraintKind.UNIQUE, "b", "a"),
        (ConstraintKind.UNIQUE, "c"),
        (ConstraintKind.FOREIGN_KEY, "a"),
        (ConstraintKind.INDEX, "a"),
    }


async def test_null_empty_and_long_values_are_told_apart(server: DatabaseServer) -> None:
    server.run("""CREATE TABLE t (a text); INSERT INTO t VALUES (NULL), (''), ('NULL'), ('\t\r\n🐝'),
        (REPEAT('é', 300)), (REPEAT('é', 301)); CREATE TABLE filled AS SELECT a FROM t WHERE LENGTH(a) > 0""")
    tables = await read_tables(server)
    *short, (long,), (longer,) = tables["t"].sample
    assert short == [(None,), ("",), ("NULL",), ("\t\r\n🐝",)]
    assert long.startswith("é" * 256 + "#") and long != longer
    assert tables["t"].columns[0].totals == tables["filled"].columns[0].totals
    assert tables["t"].columns[0].totals.value_count == 4


async def test_hashes_depend_only_on_the_text(server: DatabaseServer) -> None:
    server.run("CREATE TABLE t (id int); CREATE TABLE moved (code varchar(9))")
    insert_ids(server, range(4000))
    server.run("INSERT INTO moved SELECT id FROM t ORDER BY id DESC")
    first, second = (await read_tables(server)).values()
    assert first.columns[0].totals == second.columns[0].totals
    assert first.bucket_counts == second.bucket_counts
    assert set(first.sample) == set(second.sample)
    assert first.sample_divisor == 4 and 900 < len(first.sample) < 1100


async def test_replacing_all_sequential_keys_changes_digest_and_buckets(server: DatabaseServer) -> None:
    server.run("CREATE TABLE t (id int PRIMARY KEY)")
    insert_ids(server, range(10_000, 20_000))
    before = (await read_tables(server))["t"]
    server.run("UPDATE t SET id = id + 10000")
    after = (await read_tables(server))["t"]
    assert before.columns[0].totals != after.columns[0].totals
    assert sorted(before.bucket_counts) != sorted(after.bucket_counts)


async def test_a_table_that_outgrows_its_plan_has_a_cut_sample(server: DatabaseServer) -> None:
    server.run("CREATE TABLE t (id int)")
    before = await server.profile()
    server.run("ALTER TABLE t ADD COLUMN added int")
    insert_ids(server, range(3000))
    table = (await read_tables(server, before))["t"]
    assert (table.key, table.row_count, len(table.sample), table.is_sample_cut) == (
        ("id",),
        3000,
        SAMPLE_ROWS_MAX,
        True,
    )


async def test_rows_are_counted_beyond_the_budgets(server: DatabaseServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(profiling, "SAMPLE_BYTES_MAX", 85)
    monkeypatch.setattr(profiling, "TOTALS_BYTES_MAX", 1)
    server.run("CREATE TABLE t (id int)")
    insert_ids(server, range(1000, 2400))
    table = (await read_tables(server))["t"]
    assert (table.row_count, len(table.sample), table.is_sample_cut, table.columns[0].totals) == (1400, 10, True, None)


async def test_hostile_names_are_read(server: DatabaseServer) -> None:
    mark = '"' if server.engine is Engine.POSTGRESQL else "`"
    name = mark + HOSTILE_NAME.replace(mark, mark * 2) + mark
    server.run(f"CREATE DATABASE {name}; CREATE TABLE {name} ({name} int PRIMARY KEY); INSERT INTO {name} VALUES (7)")
    try:
        assert await read_tables(server, database=HOSTILE_NAME) == {}
        (table,) = (await read_tables(server)).values()
        assert (table.key, table.sample) == ((HOSTILE_NAME,), (("7",),))
    finally:
        server.run(f"DROP DATABASE {name}")


async def test_the_widest_table_is_read(server: DatabaseServer) -> None:
    columns = ", ".join(f"c{number} smallint DEFAULT {number}" for number in range(1600))
    options = "ENGINE=MyISAM" if server.engine is Engine.MYSQL else ""
    server.run(f"CREATE TABLE t ({columns}) {options}; INSERT INTO t (c0) VALUES (0)")
    table = (await read_tables(server))["t"]
    assert table.sample == (tuple(map(str, range(1600))),)
    assert len({column.totals for column in table.columns}) == 1600


async def test_another_directory_has_no_server(server: DatabaseServer, tmp_path: Path) -> None:
    with pytest.raises(ServerNotRunning):
        await replace(server, directory=tmp_path).profile()


async def test_partitions_and_children_count_once(postgresql: DatabaseServer) -> None:
    postgresql.run("""CREATE TABLE t (id int) PARTITION BY LIST (id); CREATE TABLE part PARTITION OF t DEFAULT;
        CREATE SCHEMA s; CREATE TABLE "s.t" (); CREATE TABLE s.t (id int) INHERITS ("s.t");
        INSERT INTO t VALUES (1), (2), (3); INSERT INTO s.t VALUES (1), (2); INSERT INTO "s.t" DEFAULT VALUES""")
    tables = await read_tables(postgresql)
    assert {name: table.row_count for name, table in tables.items()} == {"t": 3, "s.t": 2, '"s.t"': 1}


async def test_settings_do_not_change_a_profile(postgresql: DatabaseServer) -> None:
    postgresql.run("""CREATE TYPE pair AS (a int, b int); CREATE TABLE t AS SELECT '\\x00ff'::bytea, now(), pi(),
        interval '1 day', '{}'::json, point(1, 2), ARRAY['a'::bytea], (1, NULL)::pair""")
    before = await read_tables(postgresql)
    settings = ("DateStyle = German", "TimeZone = 9", "IntervalStyle = iso_8601", "bytea_output = escape")
    for setting in (*settings, "extra_float_digits = -5", "search_path = nowhere", "statement_timeout = 1"):
        postgresql.run(f"ALTER ROLE admin IN DATABASE app SET {setting}", "postgres")
    assert await read_tables(postgresql) == before
    assert before["t"].sample[0][0] == "00ff"


async def test_invalid_text_is_escaped(postgresql: DatabaseServer) -> None:
    postgresql.run("DROP DATABASE app; CREATE DATABASE app ENCODING SQL_ASCII TEMPLATE template0", "postgres")
    postgresql.run(r"CREATE TABLE t AS SELECT E'a\xff'")
    assert (await read_tables(postgresql))["t"].sample == ((r"a\xff",),)


async def test_row_security_fails_instead_of_hiding_rows(postgresql: DatabaseServer) -> None:
    postgresql.run("CREATE USER shop PASSWORD 'p'; CREATE TABLE t AS SELECT 1; GRANT SELECT ON t TO shop")
    limited = replace(postgresql, environment={"POSTGRESQL_USERNAME": "shop", "POSTGRESQL_PASSWORD": "p"})
    assert (await read_tables(limited))["t"].row_count == 1
    postgresql.run("ALTER TABLE t ENABLE ROW LEVEL SECURITY")
    with pytest.raises(ProfileFailed, match="read all of its data"):
        await limited.profile()


@pytest.mark.full
async def test_without_credentials_the_servers_own_user_logs_in() -> None:
    with start_server("postgresql") as server:
        server.environment.clear()
        (server.directory / "pg_hba.conf").write_text("local all admin md5\nlocal all all peer\n")
        server.run("SELECT pg_reload_conf()")
        with pytest.raises(ProfileFailed, match="POSTGRES_PASSWORD"):
            await server.profile()
        server.run("CREATE USER nobody SUPERUSER; CREATE TABLE t ()")
        assert list(await read_tables(server)) == ["t"]


async def test_converting_the_character_set_keeps_the_hashes(mysql: DatabaseServer) -> None:
    mysql.run("""CREATE TABLE t (a varchar(9) PRIMARY KEY, b blob, c bit(8), d enum('u'), e json, f point, g float)
        CHARSET latin1; INSERT INTO t VALUES ('é', x'00ff', 5, 'u', '[1]', POINT(1, 2), 1.5)""")
    before = (await read_tables(mysql))["t"]
    mysql.run("ALTER TABLE t CONVERT TO CHARACTER SET utf8mb4")
    after = (await read_tables(mysql))["t"]
    assert [column.totals for column in before.columns] == [column.totals for column in after.columns]
    assert (before.sample, before.bucket_counts) == (after.sample, after.bucket_counts)
    assert before.sample[0][:5] == ("é", "00ff", "5", "u", "[1]")


async def test_columns_that_the_server_maintains_are_derived(mysql: DatabaseServer) -> None:
    mysql.run("CREATE TABLE t (a int, b int AS (a + 1), c datetime DEFAULT NOW(), d datetime ON UPDATE NOW())")
    table = (await read_tables(mysql))["t"]
    assert [column.name for column in table.columns if column.is_derived] == ["b", "d"]


async def test_an_application_user_suffices_only_if_it_sees_everything(mysql: DatabaseServer) -> None:
    mysql.run(r"""CREATE DATABASE my_shop; CREATE TABLE my_shop.t (a int);
        CREATE USER shop IDENTIFIED BY 'p'; GRANT ALL ON `my\_shop`.* TO shop""")
    credentials = {"MYSQL_ROOT_PASSWORD": "", "MYSQL_USER": "shop", "MYSQL_PASSWORD": "p"}
    limited = replace(mysql, environment=mysql.environment | credentials)
    assert list(await read_tables(limited, database="my_shop")) == ["t"]
    mysql.run("CREATE TABLE hidden (a int); CREATE TABLE shown (a int); GRANT SELECT ON shown TO shop")
    with pytest.raises(ProfileFailed, match="MYSQL_ROOT_PASSWORD"):
        await limited.profile()


async def test_a_host_in_the_clients_settings_is_never_contacted(server: DatabaseServer, tmp_path: Path) -> None:
    connections = []

    def refuse(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connections.append(writer)
        writer.close()

    async with await asyncio.start_server(refuse, "127.0.0.2") as production:
        host, port = production.sockets[0].getsockname()
        (tmp_path / ".my.cnf").write_text(f"[client]\nhost={host}\nport={port}\n")
        settings = dict.fromkeys(("PGHOST", "PGHOSTADDR", "MYSQL_HOST", "MARIADB_HOST"), host)
        settings |= {"PGPORT": str(port), "HOME": str(tmp_path)}
        try:
            await replace(server, environment=server.environment | settings).profile()
        finally:
            assert not connections


async def test_large_objects_are_read(postgresql: DatabaseServer) -> None:
    postgresql.run("SELECT lo_from_bytea(7, 'a')")
    assert (await read_tables(postgresql))["pg_catalog.pg_largeobject"].sample == (("7", "0", "61"),)


def test_a_server_that_has_exited_is_not_running(tmp_path: Path) -> None:
    (tmp_path / "mysqld").symlink_to("/bin/true")
    with subprocess.Popen([tmp_path / "mysqld"]) as zombie:
        os.waitid(os.P_PID, zombie.pid, os.WEXITED | os.WNOWAIT)
        command = ("sh", "-c", PROFILINGS[Engine.MYSQL].login_script, "swarmlet", tmp_path)
        login = subprocess.run(command, input="", capture_output=True, text=True, timeout=60, check=False)
    assert login.stdout.startswith(Greeting.ABSENT)
