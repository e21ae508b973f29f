"""The `Dialect` of MySQL 5.7 and later, and of MariaDB.

Only MySQL from version N runs the text in `/*!N */`, and only MariaDB that in `/*M! */`.

CRC32 is the only fast hash, but it is linear: similar keys would crowd into some buckets, and changes to many values
could cancel out in their sum. A second CRC32, of the first one's decimal digits, removes that structure.
"""

import re
import zlib
from collections.abc import Sequence
from functools import partial

from swarmlet.features.databases.sql import Catalog, Client, ColumnRow, ConstraintRow, DatabaseRow, TableRow, ValueSql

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


async def list_databases(client: Client) -> list[DatabaseRow]:
    """Return the databases that may hold an application's data."""
    return await client.query(SETTINGS + DATABASES, DatabaseRow)


async def open_database(client: Client, database: str) -> Catalog:
    """Begin to read a snapshot of a database, and return its catalog. Only InnoDB's tables have snapshots."""
    literal = f"_utf8 x'{database.encode().hex()}'"
    await client.request("START TRANSACTION WITH CONSISTENT SNAPSHOT, READ ONLY;")
    tables = await client.query(TABLES.format(database=literal), TableRow)
    columns = await client.query(COLUMNS.format(database=literal), ColumnRow)
    statements = INDEXES + FOREIGN_KEYS + DELETE_RULES + CHECKS
    constraints = await client.query(statements.format(database=literal), ConstraintRow)
    constraints += await client.compute(partial(_list_checked_columns, constraints))
    return Catalog(tables, columns, constraints)


def build_statement(select: str) -> str:
    """Return the statement that prints a query's rows."""
    return f"{select};"


def build_value(column: ColumnRow, characters_max: int) -> ValueSql:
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


def combine_hashes(hashes: Sequence[str]) -> str:
    """Return the expression for the hash of several hashes."""
    return f"CRC32(CONCAT_WS(',', {', '.join(hashes)}))"


def quote_name(name: str) -> str:
    """Quote an identifier."""
    return "`" + name.replace("`", "``") + "`"


def _list_checked_columns(constraints: list[ConstraintRow]) -> list[ConstraintRow]:
    """Return a row for each column that a check's condition names, since the catalog does not list them."""
    rows = []
    for row in constraints:
        if row.kind == "c":
            for name in dict.fromkeys(QUOTED_NAME_PATTERN.findall(row.definition)):
                rows.append(row._replace(column=name.replace("``", "`")))
    return rows
