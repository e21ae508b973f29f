"""The `LockProbe` of PostgreSQL."""

from typing import NamedTuple

from swarmlet.features.databases.engines.postgresql.dialect import WITH_TABLES, PostgresqlDialect, connect
from swarmlet.features.databases.locks import ROWS_MAX, HeldLock, Name, find_written_table
from swarmlet.features.databases.sql import TOO_LARGE, Client, ProfileFailed

NAMES_MAX = 100_000
NAMES = "SELECT oid, name FROM parts"
# The ids below 16384 are the catalog's.
LOCKS = """
SELECT d.datname, relation, virtualtransaction, mode,
  CASE WHEN mode = 'RowExclusiveLock' AND state = 'active' AND query_start < now() - interval '0.5 s'
    THEN query ELSE '' END
FROM pg_locks JOIN pg_database d ON d.oid = database LEFT JOIN pg_stat_activity USING (pid)
WHERE granted AND locktype = 'relation' AND relation >= 16384 AND datallowconn
  AND mode IN ('RowExclusiveLock', 'ShareLock', 'ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock')
"""
_DIALECT = PostgresqlDialect()


class _LockRow(NamedTuple):
    database: Name
    relation: int
    transaction: str
    mode: str
    slow_statement: str


class PostgresqlProbe:
    """The reader of PostgreSQL's granted locks.

    Other sessions do not see a migration's open transaction, so a table that it drops or renames keeps its name here.
    """

    def __init__(self, client: Client) -> None:
        self._client = client
        self._names: dict[tuple[str, int], str] = {}
        self._is_blocking: dict[_LockRow, bool] = {}
        """The locks of the last observation, without their statements."""

    async def prepare(self) -> None:
        """Learn the names that the tables have before the migration."""
        for database in await _DIALECT.list_databases(self._client):
            await self._load_names(database.name)

    async def observe(self) -> list[HeldLock]:
        """Return the tables that cannot be written."""
        rows = await self._client.query(_DIALECT.build_statement(LOCKS), _LockRow, ROWS_MAX)
        previous = self._is_blocking
        self._is_blocking = {}
        outdated_databases = set()
        locks = []
        for row in rows:
            await self._client.pause()  # matching thousands of statements at once would stall the event loop
            lock = row._replace(slow_statement="")
            name = self._names.get((row.database, row.relation))
            is_blocking = row.mode != "RowExclusiveLock" or previous.get(lock, False)
            if name is None:
                if lock not in previous:
                    outdated_databases.add(row.database)
            elif is_blocking or find_written_table(row.slow_statement)[-1] == name.lower().split(".")[-1]:
                # Row locks outlast their statement, until the transaction ends.
                is_blocking = True
                locks.append(HeldLock(row.database, name, row.mode == "AccessExclusiveLock"))
            self._is_blocking[lock] = is_blocking
        for database in outdated_databases:
            await self._load_names(database)
        return locks

    async def _load_names(self, database: str) -> None:
        await connect(self._client, database)
        statement = _DIALECT.build_statement(WITH_TABLES + NAMES)
        for relation, name in await self._client.query(statement, tuple[int, Name]):
            self._names.setdefault((database, relation), name)
        if len(self._names) > NAMES_MAX:
            raise ProfileFailed(TOO_LARGE)
        # A connection that stayed would keep a migration from dropping, renaming or copying the database.
        await connect(self._client, "")
        # Each statement has the encoding of its own database, so a conversion could fail.
        await self._client.request("SET client_encoding = SQL_ASCII;")
