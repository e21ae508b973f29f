"""The check of a real server's indexes, and its comparison."""

import pytest

from lab.database_servers import DatabaseServer
from swarmlet.features.rehearsals.core.comparison import DataComparison, Measurement, compare_data
from swarmlet.features.rehearsals.core.parts import join_parts, split_profile
from swarmlet.features.rehearsals.core.profiles import DatabaseProfile, VolumeProfile
from swarmlet.features.rehearsals.servers import profiling
from swarmlet.model.rehearsals import FindingKind
from tests.features.rehearsals.servers.conftest import Provider

pytestmark = [pytest.mark.root, pytest.mark.full]

USERS = """
CREATE COLLATION words (provider = icu, locale = 'en');
CREATE TABLE users (login text COLLATE "C" PRIMARY KEY, id serial);
INSERT INTO users SELECT name || n FROM unnest(ARRAY['anna', 'Bert', 'carl', 'Dora']) name, generate_series(1, 500) n;
"""
CHANGE_ORDER = """
UPDATE pg_attribute SET attcollation = c.oid FROM pg_collation c WHERE collname = 'words' AND attname = 'login';
UPDATE pg_index SET indcollation = (SELECT oid::text::oidvector FROM pg_collation WHERE collname = 'words')
WHERE indexrelid = 'users_pkey'::regclass;
"""
KEY = """
CREATE OR REPLACE FUNCTION key(id int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN {} END $$;
"""


def compare(before: list[DatabaseProfile], after: list[DatabaseProfile]) -> DataComparison:
    measurements = []
    for at, databases in enumerate((before, before, after)):
        parts = split_profile(VolumeProfile("data", tuple(databases)))
        measurements.append(Measurement(at, {"data": join_parts("data", parts)}))
    return compare_data(*measurements)


async def migrate(server: DatabaseServer, migration: str) -> DataComparison:
    before = await server.profile()
    server.run(migration)
    return compare(before, await server.profile(before))


def list_findings(comparison: DataComparison) -> list[tuple[FindingKind, str]]:
    return [(finding.kind, finding.subject) for finding in comparison.findings]


@pytest.fixture
def server(provide: Provider) -> DatabaseServer:
    server = provide("postgresql")
    server.run(USERS)
    return server


async def test_intact_indexes_are_not_mentioned_and_nothing_is_installed(postgresql: DatabaseServer) -> None:
    postgresql.run("CREATE TABLE users (login text PRIMARY KEY); INSERT INTO users VALUES ('anna')")
    comparison = await migrate(postgresql, "")
    assert not comparison.findings
    assert "index" not in str(comparison.not_checked)
    assert postgresql.run("SELECT count(*) FROM pg_proc WHERE probin LIKE '%amcheck'") == "0\n"


async def test_another_order_is_a_risk(server: DatabaseServer) -> None:
    assert list_findings(await migrate(server, CHANGE_ORDER)) == [(FindingKind.CHANGES_DATA, "users_pkey")]


async def test_rows_without_an_entry_are_a_risk(server: DatabaseServer) -> None:
    server.run(KEY.format("RETURN id;") + "CREATE INDEX by_key ON users (key(id))")
    comparison = await migrate(server, KEY.format("RETURN -id;"))
    assert list_findings(comparison) == [(FindingKind.CHANGES_DATA, "by_key")]


async def test_damage_under_the_current_release_is_only_noted(server: DatabaseServer) -> None:
    server.run(CHANGE_ORDER)
    assert list_findings(await migrate(server, "")) == [(FindingKind.NOTE, "users_pkey")]


async def test_without_amcheck_the_order_is_probed_and_vouches_for_nothing(server: DatabaseServer) -> None:
    server.run("""
        CREATE FUNCTION refuse() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'no'; END $$;
        CREATE EVENT TRIGGER no_functions ON ddl_command_start WHEN TAG IN ('CREATE FUNCTION')
        EXECUTE FUNCTION refuse();
        ALTER EVENT TRIGGER no_functions ENABLE ALWAYS;
    """)
    comparison = await migrate(server, "")
    assert not comparison.findings
    assert "users_pkey" in str(comparison.not_checked)
    assert list_findings(await migrate(server, CHANGE_ORDER)) == [(FindingKind.CHANGES_DATA, "users_pkey")]


async def test_other_kinds_and_slow_indexes_are_not_checked(
    server: DatabaseServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(profiling, "INDEX_CHECKS_S_MAX", 0.0)
    server.run(KEY.format("RETURN id;") + "CREATE INDEX slow ON users (key(id))")
    server.run("CREATE INDEX ranges ON users USING brin (id)")
    comparison = await migrate(server, KEY.format("PERFORM pg_sleep(3600); RETURN id;"))
    assert not comparison.findings
    assert "ranges" in str(comparison.not_checked) and "slow" in str(comparison.not_checked)


async def test_an_index_of_mysql_that_lacks_rows_is_a_risk(mysql: DatabaseServer) -> None:
    mysql.run("""
        CREATE TABLE intact (id int PRIMARY KEY);
        CREATE TABLE users (id int PRIMARY KEY, login varchar(20) UNIQUE) ENGINE = MyISAM;
        INSERT INTO users VALUES (1, 'anna'), (2, 'Bert');
        FLUSH TABLES;
    """)
    before = await mysql.profile()
    assert "index" not in str(compare(before, before).not_checked)
    mysql.run("FLUSH TABLES")
    (index_file,) = mysql.directory.glob("*/users.MYI")
    index_file.write_bytes(index_file.read_bytes().replace(b"anna", b"zora"))
    assert list_findings(compare(before, await mysql.profile(before))) == [(FindingKind.CHANGES_DATA, "users.*")]


async def test_the_indexes_of_mysql_are_not_checked_without_time(
    provide: Provider, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(profiling, "INDEX_CHECKS_S_MAX", 0.0)
    mysql = provide("mariadb")
    mysql.run("CREATE TABLE users (id int PRIMARY KEY)")
    assert "users.*" in str((await migrate(mysql, "")).not_checked)
