"""The queries that tell which tables cannot be written at this moment.

A clone has no traffic, so no session waits for a lock. The probes therefore look for the locks that a write would meet.
Neither engine lists row locks cheaply. An UPDATE or DELETE is taken to lock its table once it has run for a while,
which spares a backfill in small batches.
"""

import asyncio
import re
from typing import Annotated, NamedTuple

from msgspec import Meta

from swarmlet.features.rehearsals.core.locks import HeldLock
from swarmlet.features.rehearsals.servers import mysql, postgresql
from swarmlet.features.rehearsals.servers.session import TOO_LARGE, ProfileFailed, Session

NAMES_MAX = 100_000
ROWS_MAX = 20_000
STATEMENT_CHARACTERS_MAX = 1024
PROBED_TABLES_MAX = 64
COMMENT_PATTERN = re.compile(r"--[^\n]*|/\*.*?\*/", re.DOTALL)
# In a text with several statements, any of them could be the slow one.
WRITE_PATTERN = re.compile(r"(?:UPDATE|DELETE\s+FROM)\s+(?:ONLY\s+|IGNORE\s+)?([^\s;]++)[^;]*+;?", re.IGNORECASE)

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

Name = Annotated[str, Meta(max_length=512)]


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

    def __init__(self, session: Session) -> None:
        self._session = session
        self._names: dict[tuple[str, int], str] = {}
        self._is_blocking: dict[_LockRow, bool] = {}
        """The locks of the last observation, without their statements."""

    async def prepare(self) -> None:
        """Learn the names that the tables have before the migration."""
        for database in await postgresql.list_databases(self._session):
            await self._load_names(database.name)

    async def observe(self) -> list[HeldLock]:
        """Return the tables that cannot be written."""
        rows = await self._session.query(postgresql.build_statement(POSTGRESQL_LOCKS), _LockRow, ROWS_MAX)
        previous = self._is_blocking
        self._is_blocking = {}
        outdated_databases = set()
        locks = []
        for row in rows:
            await asyncio.sleep(0)  # matching thousands of statements at once would stall the event loop
            lock = row._replace(slow_statement="")
            name = self._names.get((row.database, row.relation))
            is_blocking = row.mode != "RowExclusiveLock" or previous.get(lock, False)
            if name is None:
                if lock not in previous:
                    outdated_databases.add(row.database)
            elif is_blocking or _find_written_table(row.slow_statement)[-1] == name.lower().split(".")[-1]:
                # Row locks outlast their statement, until the transaction ends.
                is_blocking = True
                locks.append(HeldLock(row.database, name, row.mode == "AccessExclusiveLock"))
            self._is_blocking[lock] = is_blocking
        for database in outdated_databases:
            await self._load_names(database)
        return locks

    async def _load_names(self, database: str) -> None:
        await postgresql.connect(self._session, database)
        statement = postgresql.build_statement(postgresql.WITH_TABLES + POSTGRESQL_NAMES)
        for relation, name in await self._session.query(statement, tuple[int, Name]):
            self._names.setdefault((database, relation), name)
        if len(self._names) > NAMES_MAX:
            raise ProfileFailed(TOO_LARGE)
        # A connection that stayed would keep a migration from dropping, renaming or copying the database.
        await postgresql.connect(self._session, "")
        # Each statement has the encoding of its own database, so a conversion could fail.
        await self._session.request("SET client_encoding = SQL_ASCII;")


class MysqlProbe:
    """A prober of the tables that are in use. It asks for the table lock of a write, but locks and changes no row."""

    def __init__(self, session: Session) -> None:
        self._session = session

    async def prepare(self) -> None:
        """Keep the session from waiting for locks."""
        await self._session.request(mysql.SETTINGS + "SET lock_wait_timeout = 0;")

    async def observe(self) -> list[HeldLock]:
        """Return the tables that cannot be written."""
        busy_tables = await self._session.query(MYSQL_BUSY_TABLES, tuple[Name, Name, int, int], ROWS_MAX)
        statements = await self._session.query(MYSQL_SLOW_STATEMENTS, tuple[str, str], PROBED_TABLES_MAX)
        written_tables = []
        for default_database, statement in statements:
            path = [default_database.lower(), *_find_written_table(statement)]
            written_tables.append(path[-2:])

        locks = []
        for database, table, _, _ in sorted(busy_tables)[:PROBED_TABLES_MAX]:
            read = MYSQL_READ.format(database=mysql.quote_name(database), table=mysql.quote_name(table))
            if await self._is_blocked(f"{read} FOR UPDATE"):
                locks.append(HeldLock(database, table, await self._is_blocked(read)))
            elif [database.lower(), table.lower()] in written_tables:
                locks.append(HeldLock(database, table, blocks_reads=False))

        # The client carries on after errors, so a failed query would look like an absence of locks.
        code = self._session.error_code
        if code and code not in MYSQL_TIMEOUT_CODES + MYSQL_RACE_CODES:
            raise ProfileFailed(f"A query for locks failed with the database's error {code}. See the database's log.")
        return locks

    async def _is_blocked(self, select: str) -> bool:
        errors = await self._session.query(f"{select}; SHOW ERRORS;", tuple[str, str, str], ROWS_MAX)
        return any(code in MYSQL_TIMEOUT_CODES for _, code, _ in errors)


def _find_written_table(statement: str) -> list[str]:
    """Return the lowercase parts of the table's name in an UPDATE or a DELETE, or else one empty part."""
    code = COMMENT_PATTERN.sub(" ", statement[:STATEMENT_CHARACTERS_MAX]).strip()
    match = WRITE_PATTERN.fullmatch(code)
    name = match[1].lower() if match else ""
    return [part.strip('"`') for part in name.split(".")]
