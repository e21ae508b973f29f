"""The `Dialect` of PostgreSQL 11 and later."""

from collections.abc import Sequence
from urllib.parse import quote

from swarmlet.features.databases.engines.postgresql import indexes
from swarmlet.features.databases.sql import (
    Catalog,
    Client,
    ColumnRow,
    ConstraintRow,
    DatabaseRow,
    IndexRow,
    TableRow,
    ValueSql,
)

# The join skips the settings that a version lacks. SQL_ASCII databases may hold text that cannot be sent as UTF-8.
# The planner expects as many buckets as keys, so it would sort the rows, and count them in one process.
SETTINGS = """
SELECT count(set_config(name, value, false)) FROM pg_settings JOIN (VALUES
  ('idle_in_transaction_session_timeout', '0'), ('idle_session_timeout', '0'), ('transaction_timeout', '0'),
  ('lock_timeout', '0'), ('IntervalStyle', 'postgres'), ('extra_float_digits', '3'), ('bytea_output', 'hex'),
  ('lc_monetary', 'C'), ('quote_all_identifiers', 'off'), ('standard_conforming_strings', 'on'),
  ('client_encoding', CASE getdatabaseencoding() WHEN 'SQL_ASCII' THEN 'SQL_ASCII' ELSE 'UTF8' END),
  ('jit', 'off'), ('enable_sort', 'off'), ('parallel_tuple_cost', '0')
) AS wanted (name, value) USING (name);
"""
# A limit of -2 marks a database whose removal was interrupted.
IS_USER_DATABASE = "datallowconn AND datconnlimit <> -2 AND datname <> 'template1'"
# `tables` omits an extension's own tables, as pg_dump does. `parts` has each table itself and all of its partitions.
# A name with a dot is quoted, so that it differs from a qualified name. Large objects are data in the catalog.
WITH_TABLES = """
WITH RECURSIVE tables AS (
  SELECT c.oid, format('%s %I.%I', CASE relkind WHEN 'r' THEN 'ONLY' END, nspname, relname) AS source,
    CASE nspname WHEN 'public' THEN '' ELSE nspname || '.' END
      || CASE WHEN relname ~ '[."]' THEN quote_ident(relname) ELSE relname::text END AS name
  FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
  WHERE relkind IN ('r', 'p') AND NOT relispartition
    AND (nspname !~ '^(pg_|information_schema$)'
      OR c.oid = 'pg_largeobject'::regclass AND EXISTS (SELECT FROM pg_largeobject_metadata))
    AND c.oid NOT IN (SELECT objid FROM pg_depend WHERE classid = 'pg_class'::regclass AND deptype = 'e'
      EXCEPT SELECT unnest(extconfig) FROM pg_extension)
), parts AS (
  SELECT oid, name, source FROM tables
  UNION ALL SELECT c.oid, name, source FROM parts JOIN pg_inherits ON inhparent = parts.oid
    JOIN pg_class c ON c.oid = inhrelid AND relispartition
)
"""
TABLES = "SELECT name, source, COALESCE(sum(pg_table_size(oid)), 0) FROM parts GROUP BY 1, 2 ORDER BY 1"
# Version 11 has no `attgenerated`, so it is read through JSON.
COLUMNS = """
SELECT name, attname, format_type(atttypid, atttypmod), (NOT attnotnull AND NOT typnotnull)::int,
  (atthasdef OR attidentity <> '' OR typdefault IS NOT NULL)::int,
  (atthasdef AND COALESCE(to_json(a) ->> 'attgenerated', '') <> '')::int,
  CASE WHEN 'bytea'::regtype IN (atttypid, typbasetype) THEN 'binary'
    WHEN typcategory IN ('A', 'B', 'D', 'N', 'T') OR typname IN ('uuid', 'json', 'jsonb') THEN 'scalar' ELSE 'other' END
FROM tables JOIN pg_attribute a ON attrelid = tables.oid JOIN pg_type t ON t.oid = atttypid
WHERE attnum > 0 AND NOT attisdropped ORDER BY attnum
"""
# Exclusion constraints count as checks. An index that is not ready, after a failed build, has no effect.
CONSTRAINTS = """
SELECT name, id, kind, COALESCE(attname, ''), definition FROM (
  SELECT indrelid, indexrelid, CASE WHEN indisprimary THEN 'p' WHEN indisunique THEN 'u' ELSE 'i' END,
    (indkey::int2[])[0:indnkeyatts - 1],
    concat_ws(' ', pg_get_expr(indexprs, indrelid), 'WHERE ' || pg_get_expr(indpred, indrelid),
      CASE to_json(i) ->> 'indnullsnotdistinct' WHEN 'true' THEN 'NULLS NOT DISTINCT' END)
  FROM pg_index i WHERE indisready
  UNION ALL SELECT conrelid, oid, CASE contype WHEN 'f' THEN 'f' ELSE 'c' END, conkey,
    regexp_replace(pg_get_constraintdef(oid), '^FOREIGN KEY [(][^)]*[)] | NOT VALID$', '', 'g')
  FROM pg_constraint WHERE contype IN ('c', 'f', 'x') AND conparentid = 0
) AS rules (relation, id, kind, numbers, definition) JOIN tables ON tables.oid = relation
LEFT JOIN unnest(numbers) WITH ORDINALITY AS keys (number, place) ON true
LEFT JOIN pg_attribute ON attrelid = relation AND attnum = number ORDER BY id, place
"""


async def connect(client: Client, database: str) -> None:
    """Switch to a database, or with an empty name to that of the login."""
    await client.request(f"\\connect postgresql:///{quote(database, safe='')}\n{SETTINGS}")


class PostgresqlDialect:
    """The SQL that profiles PostgreSQL's tables."""

    async def list_databases(self, client: Client) -> list[DatabaseRow]:
        """Return the databases that may hold an application's data."""
        select = f"SELECT datname, pg_database_size(oid) FROM pg_database WHERE {IS_USER_DATABASE}"  # nosec # constants
        return await client.query(self.build_statement(select), DatabaseRow)

    async def open_database(self, client: Client, database: str) -> Catalog:
        """Begin to read a snapshot of a database, and return its catalog."""
        await connect(client, database)
        await client.request("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY;")
        tables = await client.query(self.build_statement(WITH_TABLES + TABLES), TableRow)
        columns = await client.query(self.build_statement(WITH_TABLES + COLUMNS), ColumnRow)
        constraints = await client.query(self.build_statement(WITH_TABLES + CONSTRAINTS), ConstraintRow)
        return Catalog(tables, columns, constraints)

    async def check_indexes(self, client: Client, catalog: Catalog, timeout_s: float) -> list[IndexRow]:
        """Check the indexes of the open database, after its tables have been read."""
        return await indexes.check_indexes(client, timeout_s)

    def build_statement(self, select: str) -> str:
        """Return the statement that prints a query's rows."""
        return f"COPY ({select}) TO STDOUT;"

    def build_value(self, column: ColumnRow, characters_max: int) -> ValueSql:
        """Return the expressions that read a column."""
        name = '"' + column.name.replace('"', '""') + '"'
        if column.storage == "binary":
            text = f"encode({name}, 'hex')"
            length = f"octet_length({name})"
        else:
            # Under a nondeterministic collation, different texts would have the same hash.
            text = f'({name}::text COLLATE "C")'
            length = f"octet_length({text})"
        presence = name if column.storage == "scalar" else f"NULLIF({length}, 0)"
        return ValueSql(text, f"(hashtext({text}) # hashtext(''))", presence)

    def combine_hashes(self, hashes: Sequence[str]) -> str:
        """Return the expression for the hash of several hashes."""
        return f"hashint4(hash_array(ARRAY[{', '.join(hashes)}]::int[]))"
