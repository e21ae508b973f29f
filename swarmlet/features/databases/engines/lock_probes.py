"""The queries that tell which tables cannot be written at this moment."""

from typing import NamedTuple

from swarmlet.features.databases.engines import mysql
from swarmlet.features.databases.engines.postgresql import dialect as postgresql
from swarmlet.features.databases.locks import ROWS_MAX, STATEMENT_CHARACTERS_MAX, HeldLock, Name, find_written_table
from swarmlet.features.databases.sql import TOO_LARGE, Client, ProfileFailed

NAMES_MAX = 100_000
PROBED_TABLES_MAX = 64

POSTGRESQL_NAMES = "SELECT oid, name FROM parts"
# The ids below 16384 are the catalog's.
POSTGRESQL_LOCKS = """
SELECT d.datname, relation, virtualtransaction, mode,
  CASE WHEN mode = 'RowExclusiveLock' AND state = 'active' AND query_start < now() - interval '0.5 s'
    THEN query ELSE '' END
FROM pg_locks JOIN pg_database d ON d.oid = database LEFT JOIN pg_stat_activity USING (pid)
WHERE granted AND locktype = 'relation' AND relation >= 16384 AND datallowconn
  AND mode IN ('RowExclusiveLock', 'ShareLock', 'ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock')
"""
MYSQL_BUSY_TABLES = f"SHOW OPEN TABLES WHERE In_use > 0 AND `Database` NOT IN {mysql.SYSTEM_DATABASES};"
# MySQL counts the changes of the clock's second, so only 2 proves that a statement is slow.
MYSQL_SLOW_STATEMENTS = f"""
SELECT COALESCE(db, ''), LEFT(info, {STATEMENT_CHARACTERS_MAX}) FROM information_schema.processlist
WHERE info IS NOT NULL AND (time >= 2 /*M! OR time_ms > 500 */) LIMIT {PROBED_TABLES_MAX};
"""  # nosec # B608: only constants are inserted.
# MySQL's shortest lock timeout is a second, so the time of the whole statement is limited instead.
MYSQL_READ = "SELECT /*+ MAX_EXECUTION_TIME(20) */ 1 FROM {database}.{table} WHERE 0"
MYSQL_TIMEOUT_CODES = ("1205", "3024")
MYSQL_RACE_CODES = ("1049", "1146", "1213", "1412")
"""The table was dropped or rebuilt during a probe, or the probe gave way to the migration."""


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
        for database in await postgresql.list_databases(self._client):
            await self._load_names(database.name)

    async def observe(self) -> list[HeldLock]:
        """Return the tables that cannot be written."""
        rows = await self._client.query(postgresql.build_statement(POSTGRESQL_LOCKS), _LockRow, ROWS_MAX)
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
        await postgresql.connect(self._client, database)
        statement = postgresql.build_statement(postgresql.WITH_TABLES + POSTGRESQL_NAMES)
        for relation, name in await self._client.query(statement, tuple[int, Name]):
            self._names.setdefault((database, relation), name)
        if len(self._names) > NAMES_MAX:
            raise ProfileFailed(TOO_LARGE)
        # A connection that stayed would keep a migration from dropping, renaming or copying the database.
        await postgresql.connect(self._client, "")
        # Each statement has the encoding of its own database, so a conversion could fail.
        await self._client.request("SET client_encoding = SQL_ASCII;")


class MysqlProbe:
    """A prober of the tables that are in use. It asks for the table lock of a write, but locks and changes no row."""

    def __init__(self, client: Client) -> None:
        self._client = client

    async def prepare(self) -> None:
        """Keep the session from waiting for locks."""
        await self._client.request(mysql.SETTINGS + "SET lock_wait_timeout = 0;")

    async def observe(self) -> list[HeldLock]:
        """Return the tables that cannot be written."""
        busy_tables = await self._client.query(MYSQL_BUSY_TABLES, tuple[Name, Name, int, int], ROWS_MAX)
        statements = await self._client.query(MYSQL_SLOW_STATEMENTS, tuple[str, str], PROBED_TABLES_MAX)
        written_tables = []
        for default_database, statement in statements:
            path = [default_database.lower(), *find_written_table(statement)]
            written_tables.append(path[-2:])

        locks = []
        for database, table, _, _ in sorted(busy_tables)[:PROBED_TABLES_MAX]:
            read = MYSQL_READ.format(database=mysql.quote_name(database), table=mysql.quote_name(table))
            if await self._is_blocked(f"{read} FOR UPDATE"):
                locks.append(HeldLock(database, table, await self._is_blocked(read)))
            elif [database.lower(), table.lower()] in written_tables:
                locks.append(HeldLock(database, table, blocks_reads=False))

        # The client carries on after errors, so a failed query would look like an absence of locks.
        code = self._client.error_code
        if code and code not in MYSQL_TIMEOUT_CODES + MYSQL_RACE_CODES:
            raise ProfileFailed(f"A query for locks failed with the database's error {code}. See the database's log.")
        return locks

    async def _is_blocked(self, select: str) -> bool:
        errors = await self._client.query(f"{select}; SHOW ERRORS;", tuple[str, str, str], ROWS_MAX)
        return any(code in MYSQL_TIMEOUT_CODES for _, code, _ in errors)
