"""The comparison of real servers' profiles before and after a migration."""

import pytest

from lab.database_servers import DatabaseServer
from swarmlet.features.rehearsals.core.comparison import Measurement, compare_data
from swarmlet.features.rehearsals.core.profiles import Engine, VolumeProfile
from swarmlet.model.rehearsals import Finding, FindingKind
from tests.features.rehearsals.servers.conftest import Provider

pytestmark = [pytest.mark.root, pytest.mark.full]

TABLE = "CREATE TABLE t (id int PRIMARY KEY, email varchar(40), price decimal(9, 2), seen timestamp(3) NULL);"
ARCHIVE = "CREATE TABLE archive AS SELECT * FROM t WHERE id < 50;"
DATA_RISKS = (FindingKind.LOSES_DATA, FindingKind.CHANGES_DATA)


@pytest.fixture(params=["postgresql", "mariadb"])
def server(request: pytest.FixtureRequest, provide: Provider) -> DatabaseServer:
    return provide(request.param)


@pytest.fixture(params=[pytest.param(100, id="whole"), pytest.param(8000, id="sampled")])
def shop(request: pytest.FixtureRequest, server: DatabaseServer) -> DatabaseServer:
    rows = [f"({id_}, '{id_}@example.com', {id_}.25, '2020-01-02 03:04:05.678')" for id_ in range(request.param)]
    server.run(f"{TABLE} INSERT INTO t VALUES {','.join(rows)}")
    return server


async def list_data_risks(server: DatabaseServer, migration: str) -> list[Finding]:
    before = await server.profile()
    server.run(migration)
    after = await server.profile(before)
    measurements = []
    for at, databases in enumerate((before, before, after)):
        measurements.append(Measurement(at, {"data": VolumeProfile("data", tuple(databases))}))
    return [finding for finding in compare_data(*measurements).findings if finding.kind in DATA_RISKS]


@pytest.mark.parametrize(
    ("column", "new_type", "is_risk"),
    [
        ("id", "bigint", False),
        ("email", "text", False),
        ("price", "decimal(12, 4)", False),
        ("seen", "timestamp(6)", False),
        ("price", "int", True),
        ("seen", "timestamp(0)", True),
        ("seen", "date", True),
    ],
)
async def test_a_new_type_is_a_risk_if_it_alters_values(
    shop: DatabaseServer, column: str, new_type: str, is_risk: bool
) -> None:
    clause = f"ALTER {column} TYPE" if shop.engine is Engine.POSTGRESQL else f"MODIFY {column}"
    risks = await list_data_risks(shop, f"ALTER TABLE t {clause} {new_type}")
    assert bool(risks) == is_risk, risks


@pytest.mark.parametrize(
    "migration",
    [
        "ALTER TABLE t RENAME TO users",
        "ALTER TABLE t RENAME COLUMN email TO address",
        "ALTER TABLE t RENAME COLUMN id TO number",
        "CREATE TABLE emails AS SELECT id, email FROM t; ALTER TABLE t DROP email",
        f"{ARCHIVE} DELETE FROM t WHERE id < 50",
    ],
)
async def test_a_rename_or_a_move_loses_nothing(shop: DatabaseServer, migration: str) -> None:
    assert await list_data_risks(shop, migration) == []


@pytest.mark.parametrize(
    "migration",
    [
        "ALTER TABLE t DROP email, ADD address text",
        "ALTER TABLE t RENAME TO users; DELETE FROM users WHERE id = 7",
        "ALTER TABLE t RENAME COLUMN email TO address; UPDATE t SET address = NULL WHERE id = 7",
        f"{ARCHIVE} DELETE FROM t WHERE id <= 50",
        f"{ARCHIVE} DELETE FROM t WHERE id < 50; ALTER TABLE archive DROP email",
    ],
)
async def test_an_incomplete_rename_or_move_is_a_risk(shop: DatabaseServer, migration: str) -> None:
    assert await list_data_risks(shop, migration)


@pytest.mark.parametrize("shop", [100], indirect=True)
async def test_a_single_rounded_value_in_a_whole_table_is_a_risk(shop: DatabaseServer) -> None:
    shop.run("UPDATE t SET price = id WHERE id <> 7")
    clause = "ALTER price TYPE" if shop.engine is Engine.POSTGRESQL else "MODIFY price"
    assert await list_data_risks(shop, f"ALTER TABLE t {clause} int")
