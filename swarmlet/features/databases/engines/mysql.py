"""MySQL 5.7 and later, and MariaDB: their examination, their dumps, their profile and their locks.

Only MySQL from version N runs the text in `/*!N */`, and only MariaDB that in `/*M! */`.

CRC32 is the only fast hash, but it is linear: similar keys would crowd into some buckets, and changes to many values
could cancel out in their sum. A second CRC32, of the first one's decimal digits, removes that structure.
"""

import re
import zlib
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from swarmlet.features.databases.interface import (
    NOT_YET,
    Absent,
    DatabaseEngine,
    DataDirectory,
    Dump,
    Examiner,
    Profiling,
)
from swarmlet.features.databases.locks import ROWS_MAX, STATEMENT_CHARACTERS_MAX, HeldLock, Name, find_written_table
from swarmlet.features.databases.logins import Account, LoginsRefused, LoginTransfer
from swarmlet.features.databases.shell import DUMP_FUNCTIONS, LOGIN_FUNCTIONS
from swarmlet.features.databases.sql import (
    Catalog,
    Client,
    ColumnRow,
    ConstraintRow,
    DatabaseRow,
    IndexRow,
    IndexVerdict,
    ProfileFailed,
    TableRow,
    ValueSql,
)
from swarmlet.model.backups import BackupMethod
from swarmlet.model.databases import DatabaseKind

_EXAMINE = r"""
list_other_programs "mysqld mariadbd"
MYSQL_PWD=$(setting MARIADB_ROOT_PASSWORD MYSQL_ROOT_PASSWORD) "$(command -v mariadb || echo mysql)" \
  --host=localhost --user=root --batch --skip-column-names -e "
  SELECT CONCAT('volatile the ', engine, ' table ', table_schema, '.', table_name) FROM information_schema.tables
    WHERE table_schema NOT IN ('mysql', 'sys', 'performance_schema', 'information_schema')
    AND engine NOT IN ('InnoDB', 'Aria');
  SELECT 'volatile its last commits, which it saves late' FROM DUAL WHERE @@innodb_flush_log_at_trx_commit = 0;
  SELECT CONCAT('writer the event ', event_name) FROM information_schema.events
    WHERE status = 'ENABLED' AND @@event_scheduler = 'ON'" || unexamined "MySQL has refused the login"
"""

# Dumps and loads run with this client. Without `--host`, it would prefer `MYSQL_HOST`, which a service may share with
# its clients. That host is unreachable during a load, and may be another server.
_CLIENT = r"""
MYSQL_PWD=$(setting MARIADB_ROOT_PASSWORD MYSQL_ROOT_PASSWORD)
export MYSQL_PWD
client=$(command -v mariadb || echo mysql)
sql() { "$client" --host=localhost --user=root --batch --skip-column-names "$@"; }
"""
# Check that the dump would lose no files, no rows outside InnoDB and no FLOAT digits, and then dump all databases.
# `is_covered PATH` accepts the server's own files, and each database's directory, which has a file `db.opt`.
# `set --` puts an option into "$@" only if this dump program knows it.
_DUMP = r"""
directory=$(sql -e 'SELECT @@datadir') ||
  fail "A dump logs in as root, on the default socket. Set MYSQL_ROOT_PASSWORD, or use the method 'files'."
require_on_volume "${directory%/}"
is_covered() {
  case ${1##*/} in
    mysql | performance_schema | sys | aria_log* | ib_* | ibdata* | ibtmp* | undo[0-9]* | multi-master.info) ;;
    *_upgrade_info | ddl_recovery*.log | tc.log | *.pid | .my-healthcheck.cnf) ;;
    *) [ -f "$1/db.opt" ] ;;
  esac
}
if [ -n "$SWARMLET_IS_AUTOMATIC" ]; then
  require_no_other_files "${directory%/}"
  omitted=$(sql -e "SELECT CONCAT('the history or recent rows of ', table_name) FROM information_schema.tables
    WHERE table_schema NOT IN ('mysql', 'sys', 'performance_schema', 'information_schema')
    AND table_type NOT IN ('VIEW', 'SEQUENCE') AND (table_type <> 'BASE TABLE' OR engine <> 'InnoDB')
    UNION SELECT CONCAT('digits of the FLOAT column ', table_name, '.', column_name) FROM information_schema.columns
    WHERE table_schema NOT IN ('mysql', 'sys', 'performance_schema', 'information_schema') AND data_type = 'float'")
  require_none "$omitted"
fi
dump=$(command -v mariadb-dump || echo mysqldump)
case $("$dump" --help) in *set-gtid-purged*) set -- --set-gtid-purged=OFF ;; *) set -- ;; esac
"$dump" --host=localhost --user=root --all-databases --single-transaction --routines --events --hex-blob \
  --max-allowed-packet=1G "$@"
"""
# MariaDB's image stores a random password for its health check on the new volume. The dump restores the old password,
# so the script sets the new password again after loading. `check` is the file that holds it. The server is ready once
# it has networking, which the image's temporary server lacks.
_LOAD = r"""
is_ready() { [ "$(sql -e 'SELECT @@skip_networking')" = 0 ]; }
wait_until is_ready
check=$(sql -e 'SET GLOBAL max_allowed_packet = 1073741824; SELECT @@datadir')/.my-healthcheck.cnf
{
  cat
  echo 'FLUSH PRIVILEGES;'
  if [ -f "$check" ]; then
    password=$(sed -n 's/^password=//p' "$check")
    for host in localhost 127.0.0.1 ::1; do
      printf '%s\n' "SET sql_mode = 'NO_BACKSLASH_ESCAPES';"
      printf '%s\n' "ALTER USER IF EXISTS healthcheck@'$host' IDENTIFIED BY '$password';"
    done
  fi
} | sql --max-allowed-packet=1G >/dev/null
"""

# The health check of MariaDB's image has its password on the volume, so that account stays with its files.
_LIST_LOGINS = r"""
sql -e "SELECT CONCAT('version ', HEX(VERSION()));
  SELECT CONCAT('database ', HEX(schema_name)) FROM information_schema.schemata;
  SELECT CONCAT('account ', HEX(user), ' ', HEX(host), ' ', HEX(plugin), ' ', HEX(IFNULL(authentication_string, '')))
    FROM mysql.user WHERE host <> '' AND user NOT IN ('healthcheck', 'mariadb.sys') AND user NOT LIKE 'mysql.%';
  SELECT 'listed'"
"""
_PLAIN_NAME = re.compile(rb"[\w.%:/ -]*")

# A rehearsal's login makes no assumption about the image.
# MySQL hides the tables that a user may not read. A login therefore counts only if it may read everything, or as many
# whole databases as there are directories with tables. Errors 2002 and 2003 mean that nothing listens.
# Without `--host`, the client would prefer a host in its settings to a socket, and that host may be production's.
# The script's other arguments are options for the client.
_LOGIN = r"""
has_exited() { [ -z "$(tr -d '\0' <"/proc/$1/cmdline")" ]; }
pid=
for file in $(grep -lsxE 'mysqld|mariadbd' /proc/[0-9]*/comm); do
  file=${file#/proc/}
  file=${file%/comm}
  works_elsewhere "$file" || has_exited "$file" || pid=$file
done
[ -n "$pid" ] && [ -d "$directory" ] || give_up absent
[ -r "$directory" ] || give_up denied
find_client "$pid" mariadb mysql

count=0
for folder in "$directory"/*/; do
  case ${folder#"$directory"/} in mysql/ | sys/ | performance_schema/ | lost+found/ | '#'*) continue ;; esac
  if [ ! -r "$folder" ] || ls "$folder" | grep -qE '\.(frm|ibd|sdi)$'; then count=$((count + 1)); fi
done
may_read="privilege_type = 'SELECT' AND REPLACE(grantee, '''', '') = CURRENT_USER()"
question="SELECT CONCAT('directory=', @@datadir) FROM DUAL
  WHERE EXISTS (SELECT 1 FROM information_schema.user_privileges WHERE $may_read)
  OR $count <= (SELECT COUNT(DISTINCT t.table_schema) FROM information_schema.tables t
    JOIN information_schema.schema_privileges p ON HEX(t.table_schema) = HEX(REPLACE(p.table_schema, CHAR(92), ''))
    WHERE $may_read AND t.table_schema NOT IN ('mysql', 'sys', 'performance_schema'))"
options="--batch --skip-table --skip-column-names --unbuffered --quick --binary-mode --comments --skip-reconnect
  --skip-force --default-character-set=utf8mb4 --connect-timeout=20 --host=localhost $*"
outcome=absent
try() {
  export MYSQL_PWD="$2"
  answer=$("$client" $options "$address" --user="$1" -e "$question" </dev/null 2>&1)
  case $answer in
    *directory=*) [ "${answer#*directory=}" -ef "$directory" ] || return ;;
    *'ERROR 200'[23]*) return ;;
    *) outcome=denied; return ;;
  esac
  greet ready
  exec "$client" $options "$address" --user="$1"
}
root=$(setting MARIADB_ROOT_USER MYSQL_ROOT_USER)
root_password=$(setting MARIADB_ROOT_PASSWORD MYSQL_ROOT_PASSWORD MYSQL_PWD)
argument=$(tr '\0' '\n' <"/proc/$pid/cmdline" | grep -e '^--socket=')
sockets=$(sed -n 's|.* 00010000 [^/]*/|--socket=/|p' /proc/net/unix | grep -E 'mysql|maria' | grep -v mysqlx)
for address in $argument --host=localhost $sockets --host=127.0.0.1; do
  try "${root:-root}" "$root_password"
  try root ''
  try "$(id -un)" ''
  try "$(setting MARIADB_USER MYSQL_USER DB_USER DB_USERNAME)" "$(setting MARIADB_PASSWORD MYSQL_PASSWORD DB_PASSWORD)"
done
give_up $outcome
"""

# The queries of a profile.
EMPTY_HASH = zlib.crc32(b"0")
QUOTED_NAME_PATTERN = re.compile(r"`((?:[^`]|``){1,64})`")
SYSTEM_DATABASES = "('mysql', 'sys', 'performance_schema', 'information_schema')"
SETTINGS = """
SET NAMES utf8mb4;
SET sql_mode = '', time_zone = '+00:00', autocommit = 1, wait_timeout = 3600, net_write_timeout = 600,
  sql_select_limit = 18446744073709551615, sql_big_selects = 1, sql_quote_show_create = 1
  /*!50708 , max_execution_time = 0 */ /*!80003 , information_schema_stats_expiry = 0 */
  /*M! , max_statement_time = 0 */;
SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ;
"""
# The catalog compares names without regard to case, unless they are hexadecimal.
DATABASES = f"""
SELECT MIN(name), COALESCE(SUM(size), 0) FROM (
  SELECT schema_name AS name, 0 AS size FROM information_schema.schemata WHERE schema_name NOT IN {SYSTEM_DATABASES}
  UNION ALL SELECT table_schema, data_length + index_length FROM information_schema.tables
  WHERE table_schema NOT IN {SYSTEM_DATABASES}
) AS sizes GROUP BY HEX(name);
"""  # nosec # B608: only constants are inserted.
TABLES = """
SELECT table_name, CONCAT('`', REPLACE(table_schema, '`', '``'), '`.`', REPLACE(table_name, '`', '``'), '`'),
  COALESCE(data_length, 0)
FROM information_schema.tables WHERE table_schema = {database} AND table_type IN ('BASE TABLE', 'SYSTEM VERSIONED')
ORDER BY 1;
"""
# MariaDB prints the lack of a default as the word NULL.
COLUMNS = """
SELECT table_name, column_name, column_type, is_nullable = 'YES',
  column_default IS NOT NULL /*M! AND column_default <> 'NULL' */ OR LOWER(extra) REGEXP 'auto_increment|generated',
  LOWER(extra) REGEXP 'on update|(virtual|stored) generated',
  CASE WHEN data_type REGEXP 'blob|binary|geom|point|linestring|polygon|vector' THEN 'binary'
    WHEN data_type REGEXP 'int$|decimal|float|double|date|time|year' THEN 'scalar'
    WHEN data_type = 'bit' THEN 'bits' WHEN character_set_name LIKE 'utf8%' THEN 'utf8' ELSE 'other' END
FROM information_schema.columns WHERE table_schema = {database} ORDER BY ordinal_position;
"""
INDEXES = """
SELECT table_name, index_name, IF(index_name = 'PRIMARY', 'p', IF(non_unique, 'i', 'u')), COALESCE(column_name, ''),
  COALESCE(/*!80013 expression, */ CONCAT('prefix ', sub_part), '')
FROM information_schema.statistics WHERE table_schema = {database} ORDER BY seq_in_index, index_name;
"""
FOREIGN_KEYS = """
SELECT table_name, constraint_name, 'f', column_name,
  CONCAT('REFERENCES ', referenced_table_name, '(', referenced_column_name, ')')
FROM information_schema.key_column_usage WHERE table_schema = {database} AND referenced_table_name IS NOT NULL
ORDER BY ordinal_position, constraint_name;
"""
DELETE_RULES = """
SELECT table_name, constraint_name, 'f', '', CONCAT('ON DELETE ', delete_rule)
FROM information_schema.referential_constraints
WHERE constraint_schema = {database} AND delete_rule NOT IN ('RESTRICT', 'NO ACTION');
"""
CHECKS = """
SELECT '', '', '', '', '' FROM DUAL WHERE 0
/*!80016 UNION ALL SELECT table_name, constraint_name, 'c', '', check_clause FROM information_schema.check_constraints
  JOIN information_schema.table_constraints USING (constraint_schema, constraint_name)
  WHERE constraint_schema = {database} AND constraint_type = 'CHECK' AND enforced = 'YES' */
/*M!100310 UNION ALL SELECT table_name, constraint_name, 'c', '', check_clause FROM information_schema.check_constraints
  WHERE constraint_schema = {database} */;
"""
CHECKED_BYTES_PER_S = 10 << 20

# The queries for locks.
PROBED_TABLES_MAX = 64
BUSY_TABLES = f"SHOW OPEN TABLES WHERE In_use > 0 AND `Database` NOT IN {SYSTEM_DATABASES};"
# MySQL counts the changes of the clock's second, so only 2 proves that a statement is slow.
SLOW_STATEMENTS = f"""
SELECT COALESCE(db, ''), LEFT(info, {STATEMENT_CHARACTERS_MAX}) FROM information_schema.processlist
WHERE info IS NOT NULL AND (time >= 2 /*M! OR time_ms > 500 */) LIMIT {PROBED_TABLES_MAX};
"""  # nosec # B608: only constants are inserted.
# MySQL's shortest lock timeout is a second, so the time of the whole statement is limited instead.
READ = "SELECT /*+ MAX_EXECUTION_TIME(20) */ 1 FROM {database}.{table} WHERE 0"
TIMEOUT_CODES = ("1205", "3024")
RACE_CODES = ("1049", "1146", "1213", "1412")
"""The table was dropped or rebuilt during a probe, or the probe gave way to the migration."""


class CheckMessage(NamedTuple):
    """A row that CHECK TABLE prints."""

    table: str
    operation: str
    level: str
    text: str


class MysqlDialect:
    """The SQL that profiles the tables of MySQL and MariaDB."""

    async def list_databases(self, client: Client) -> list[DatabaseRow]:
        """Return the databases that may hold an application's data."""
        return await client.query(SETTINGS + DATABASES, DatabaseRow)

    async def open_database(self, client: Client, database: str) -> Catalog:
        """Begin to read a snapshot of a database, and return its catalog. Only InnoDB's tables have snapshots."""
        literal = f"_utf8 x'{database.encode().hex()}'"
        await client.request("START TRANSACTION WITH CONSISTENT SNAPSHOT, READ ONLY;")
        tables = await client.query(TABLES.format(database=literal), TableRow)
        columns = await client.query(COLUMNS.format(database=literal), ColumnRow)
        statements = INDEXES + FOREIGN_KEYS + DELETE_RULES + CHECKS
        constraints = await client.query(statements.format(database=literal), ConstraintRow)
        constraints += await client.compute(partial(_list_checked_columns, constraints))
        return Catalog(tables, columns, constraints)

    async def check_indexes(self, client: Client, catalog: Catalog, timeout_s: float) -> list[IndexRow]:
        """Check the indexes of as many tables as the time allows. The server gives one verdict for each table."""
        # No timeout ends a check, so the time is turned into a size.
        budget_bytes = timeout_s * CHECKED_BYTES_PER_S
        await client.request("ROLLBACK; SET lock_wait_timeout = 2;")
        indexed_names = {row.table for row in catalog.constraints if row.kind in ("p", "u", "i")}
        tables = [table for table in catalog.tables if table.name in indexed_names]
        rows = []
        for table in sorted(tables, key=lambda table: table.size_bytes):
            messages = []
            budget_bytes -= table.size_bytes
            if budget_bytes > 0:
                messages = await client.query(f"CHECK TABLE {table.source};", CheckMessage)
            rows.append(IndexRow(f"{table.name}.*", _judge_check(messages)))
        await client.request("SET lock_wait_timeout = DEFAULT;")
        return rows

    def build_statement(self, select: str) -> str:
        """Return the statement that prints a query's rows."""
        return f"{select};"

    def build_value(self, column: ColumnRow, characters_max: int) -> ValueSql:
        """Return the expressions that read a column."""
        name = quote_name(column.name)
        value = f"({name} + 0)" if column.storage == "bits" else name
        text = f"CONVERT({value} USING utf8mb4)"
        if column.storage == "binary":
            # The bytes themselves are hashed, since a function's result is NULL if it exceeds `max_allowed_packet`.
            text = f"LOWER(HEX(LEFT({name}, {characters_max})))"
        elif column.storage == "other":
            value = text
        presence = name if column.storage == "scalar" else f"IF(LENGTH({name}), 1, NULL)"
        return ValueSql(text, f"(CRC32(CRC32({value})) ^ {EMPTY_HASH})", presence)

    def combine_hashes(self, hashes: Sequence[str]) -> str:
        """Return the expression for the hash of several hashes."""
        return f"CRC32(CONCAT_WS(',', {', '.join(hashes)}))"


class MysqlProbe:
    """A prober of the tables that are in use. It asks for the table lock of a write, but locks and changes no row."""

    def __init__(self, client: Client) -> None:
        self._client = client

    async def prepare(self) -> None:
        """Keep the session from waiting for locks."""
        await self._client.request(SETTINGS + "SET lock_wait_timeout = 0;")

    async def observe(self) -> list[HeldLock]:
        """Return the tables that cannot be written."""
        busy_tables = await self._client.query(BUSY_TABLES, tuple[Name, Name, int, int], ROWS_MAX)
        statements = await self._client.query(SLOW_STATEMENTS, tuple[str, str], PROBED_TABLES_MAX)
        written_tables = []
        for default_database, statement in statements:
            path = [default_database.lower(), *find_written_table(statement)]
            written_tables.append(path[-2:])

        locks = []
        for database, table, _, _ in sorted(busy_tables)[:PROBED_TABLES_MAX]:
            read = READ.format(database=quote_name(database), table=quote_name(table))
            if await self._is_blocked(f"{read} FOR UPDATE"):
                locks.append(HeldLock(database, table, await self._is_blocked(read)))
            elif [database.lower(), table.lower()] in written_tables:
                locks.append(HeldLock(database, table, blocks_reads=False))

        # The client carries on after errors, so a failed query would look like an absence of locks.
        code = self._client.error_code
        if code and code not in TIMEOUT_CODES + RACE_CODES:
            raise ProfileFailed(f"A query for locks failed with the database's error {code}. See the database's log.")
        return locks

    async def _is_blocked(self, select: str) -> bool:
        errors = await self._client.query(f"{select}; SHOW ERRORS;", tuple[str, str, str], ROWS_MAX)
        return any(code in TIMEOUT_CODES for _, code, _ in errors)


def quote_name(name: str) -> str:
    """Quote an identifier."""
    return "`" + name.replace("`", "``") + "`"


def _judge_check(messages: list[CheckMessage]) -> IndexVerdict:
    """Return the verdict of CHECK TABLE. It also reports a lock's timeout as an error, which shows no damage."""
    texts = {message.text for message in messages}
    if "Corrupt" in texts:
        return "damaged"
    return "intact" if "OK" in texts else "unchecked"


def _list_checked_columns(constraints: list[ConstraintRow]) -> list[ConstraintRow]:
    """Return a row for each column that a check's condition names, since the catalog does not list them."""
    rows = []
    for row in constraints:
        if row.kind == "c":
            for name in dict.fromkeys(QUOTED_NAME_PATTERN.findall(row.definition)):
                rows.append(row._replace(column=name.replace("``", "`")))
    return rows


def _build_login_script(wanted: tuple[Account, ...], foreign: tuple[Account, ...]) -> str:
    statements = ["SET sql_log_bin = 0;"]
    for account in wanted:
        # Only MySQL has hashes that are no text, and only it takes them in hexadecimal.
        is_text = re.fullmatch(rb"[\w*+/=:$-]*", account.password_hash)
        password_hash = f"'{account.password_hash.decode()}'" if is_text else f"0x{account.password_hash.hex()}"
        statements.append(
            f"ALTER USER {_name_account(account)} IDENTIFIED WITH {_quote(account.method)} AS {password_hash};"
        )
    statements += [f"ALTER USER {_name_account(account)} ACCOUNT LOCK;" for account in foreign]
    changes = "\n".join(statements)
    return f"{_CLIENT}sql <<'SQL'\n{changes}\nSQL\n"


def _name_account(account: Account) -> str:
    return f"{_quote(account.name)}@{_quote(account.host)}"


def _quote(name: bytes) -> str:
    if not _PLAIN_NAME.fullmatch(name):
        raise LoginsRefused("the name of one of its users has unusual characters. Rename that user")
    return f"'{name.decode()}'"


ENGINE = DatabaseEngine(
    kind=DatabaseKind.MYSQL,
    name="MySQL",
    start_script=f"is_listening '[0-9A-F:]+' || exit {NOT_YET}",
    flush_script=Absent("InnoDB recovers from its log. The examination reports the tables and settings that do not."),
    examiner=Examiner("mysqld|mariadbd", _EXAMINE),
    dump=Dump(
        method=BackupMethod.MYSQL,
        images=("mysql", "mariadb"),
        dump_script=DUMP_FUNCTIONS + _CLIENT + _DUMP,
        load_script=DUMP_FUNCTIONS + _CLIENT + _LOAD,
    ),
    profiling=Profiling(
        login_script=LOGIN_FUNCTIONS + _LOGIN,
        dialect=MysqlDialect(),
        denied_codes=("1044", "1142", "1143"),
        disconnected_codes=("2006", "2013"),
        create_probe=MysqlProbe,
        # The probes are meant to fail, so the client must carry on after errors, and no error explains its exit.
        probe_options=("--force",),
        means_shutdown=lambda _code: True,
    ),
    conversion=Absent("A newer server upgrades the files in place."),
    build_guard=Absent("The server brings its own collations."),
    data_directory=DataDirectory("/var/lib/mysql", options=("--datadir",)),
    periodic_saves=Absent("It logs its commits."),
    logins=LoginTransfer(_CLIENT + _LIST_LOGINS, _build_login_script, are_versions_strict=False),
    has_logins_in_data=True,
    has_unlogged_tables=False,
)
