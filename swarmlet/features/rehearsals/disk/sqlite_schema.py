"""The definitions of a SQLite database's tables."""

import re
import sqlite3
from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import Any, NamedTuple

from swarmlet.features.rehearsals.core.profiles import ColumnProfile, Constraint, ConstraintKind

_TOKEN = re.compile(
    r"""--[^\n]*|/\*.*?\*/|((?:'[^']*')+|(?:"[^"]*")+|(?:`[^`]*`)+|\[[^\]]*\]|\w+|[<>=!|]+|\S)""", re.DOTALL
)
_INDEX_SUFFIXES = {
    "fts": ("data", "idx", "docsize", "config", "segments", "segdir", "stat"),
    "rtree": ("node", "parent"),
}
"""The shadow tables that have the index of a virtual table, by the start of its module's name."""
_INTERNAL_COLUMNS = {("fts", "content"): ("id", "docid"), ("rtree", "rowid"): ("nodeno",)}
"""The shadow tables that have the rows of a virtual table, with their columns that a rebuild may change."""


class Table(NamedTuple):
    """The definition of a table, and the SQL that reads it."""

    name: str
    columns: tuple[ColumnProfile, ...]
    constraints: tuple[Constraint, ...]
    primary_key: tuple[str, ...]
    source: str
    """The `FROM` clause."""
    expressions: dict[str, str]
    """The text of each column, except of those that are computed by a function of the application."""
    rowid: str
    """A name of the row id; empty if the table has none."""


def read_tables(connection: sqlite3.Connection) -> list[Table]:
    """Return the tables. A virtual table is read through its shadow tables, since its module may be missing here."""
    rows = _query(connection, "SELECT name, sql FROM sqlite_master WHERE type = 'table' AND name NOT GLOB 'sqlite_*'")
    statements = {name: _split_tokens(statement) for name, statement in rows}
    modules = {}
    for name, tokens in statements.items():
        if tokens[1] == "virtual":
            module = "".join(tokens[5:6])  # CREATE VIRTUAL TABLE name USING module
            modules[name] = next(filter(module.startswith, _INDEX_SUFFIXES), module)

    tables = []
    for name, tokens in sorted(statements.items()):
        owner, _, suffix = name.rpartition("_")
        module = modules.get(owner, "")
        if name in modules or suffix in _INDEX_SUFFIXES.get(module, ()):
            continue
        table = _read_table(connection, name, tokens)
        if internal_columns := _INTERNAL_COLUMNS.get((module, suffix)):
            columns = tuple(column for column in table.columns if column.name not in internal_columns)
            table = table._replace(name=owner, columns=columns, constraints=(), primary_key=())
        tables.append(table)
    return tables


def _read_table(connection: sqlite3.Connection, table: str, tokens: Sequence[str]) -> Table:
    source = f"FROM {_quote(table)} AS source NOT INDEXED"
    rows = _query(connection, f"PRAGMA table_xinfo({_quote(table)})")
    key_by_position = {position: name for _, name, _, _, _, position, _ in rows if position}
    primary_key = tuple(name for _, name in sorted(key_by_position.items()))
    indexes = _query(connection, f"PRAGMA index_list({_quote(table)})")
    # Only an INTEGER PRIMARY KEY has no index. It is the row id, which SQLite assigns.
    has_key_index = any(origin == "pk" for _, _, _, origin, _ in indexes)

    columns = []
    expressions = {}
    for _, name, type_name, is_required, default, key_position, is_generated in rows:
        is_rowid = key_position > 0 and not has_key_index
        has_default = default is not None and default.upper() != "NULL"
        column = ColumnProfile(
            name,
            type_name,
            is_nullable=not (is_required or is_rowid),
            has_default=bool(has_default or is_rowid or is_generated),
            is_derived=bool(is_generated),
            totals=None,
        )
        columns.append(column)
        expression = f"CAST(source.{_quote(name)} AS TEXT)"
        if not is_generated or _can_select(connection, expression, source):
            expressions[name] = expression

    names = [column.name for column in columns]
    constraints = [Constraint(ConstraintKind.UNIQUE, primary_key)] if primary_key else []
    for _, index, is_unique, _, is_partial in indexes:
        constraints.append(_read_index(connection, index, names, is_unique=is_unique, is_partial=is_partial))
    constraints += _read_foreign_keys(connection, table)
    constraints += _find_checks(tokens, names)

    # A column can hide each of the row id's names.
    rowid = min({"rowid", "_rowid_", "oid"}.difference(map(str.lower, names)), default="")
    if rowid and not _can_select(connection, rowid, source):
        rowid = ""
    return Table(table, tuple(columns), tuple(dict.fromkeys(constraints)), primary_key, source, expressions, rowid)


def _read_index(
    connection: sqlite3.Connection, index: str, names: Sequence[str], *, is_unique: bool, is_partial: bool
) -> Constraint:
    kind = ConstraintKind.UNIQUE if is_unique else ConstraintKind.INDEX
    columns = []
    collations = []
    for _, _, column, _, collation, is_key in _query(connection, f"PRAGMA index_xinfo({_quote(index)})"):
        if is_key:
            columns.append(column)
            if collation.lower() != "binary":
                collations.append(f"collate {collation.lower()}")
    has_expression = None in columns
    if not (has_expression or is_partial):
        return Constraint(kind, tuple(columns), " ".join(collations))
    [(statement,)] = _query(connection, "SELECT sql FROM sqlite_master WHERE type = 'index' AND name = ?", index)
    tokens = _split_tokens(statement)
    definition = tokens[tokens.index("(") :]
    key = _find_columns(_take_parenthesized(definition), names) if has_expression else tuple(columns)
    return Constraint(kind, key, " ".join(definition))


def _read_foreign_keys(connection: sqlite3.Connection, table: str) -> Iterator[Constraint]:
    rows = _query(connection, f"PRAGMA foreign_key_list({_quote(table)})")
    for _, key_rows in groupby(rows, key=lambda row: row[0]):
        _, _, parents, columns, _, _, delete_actions, _ = zip(*key_rows, strict=True)
        yield Constraint(ConstraintKind.FOREIGN_KEY, columns, f"REFERENCES {parents[0]} ON DELETE {delete_actions[0]}")


def _find_checks(tokens: Sequence[str], names: Sequence[str]) -> Iterator[Constraint]:
    """Yield the checks in a `CREATE TABLE`, which no pragma lists."""
    for position in range(1, len(tokens)):
        if tokens[position - 1] == "check" and tokens[position] == "(":
            condition = _take_parenthesized(tokens[position:])
            yield Constraint(ConstraintKind.CHECK, _find_columns(condition, names), " ".join(condition))


def _take_parenthesized(tokens: Sequence[str]) -> Sequence[str]:
    """Return the tokens between the first, which opens a parenthesis, and the one that closes it."""
    depth = 0
    for position, token in enumerate(tokens):
        depth += {"(": 1, ")": -1}.get(token, 0)
        if depth == 0:
            return tokens[1:position]
    return tokens[1:]


def _find_columns(tokens: Sequence[str], names: Sequence[str]) -> tuple[str, ...]:
    return tuple(name for name in sorted(names) if name.lower() in tokens)


def _split_tokens(statement: str) -> list[str]:
    """Split SQL, and drop what a rebuild of a table may change: comments, spacing, case and the quotes of names."""
    tokens = []
    for token in filter(None, _TOKEN.findall(statement)):
        tokens.append(token if token.startswith("'") else token.strip('"`[]').lower())
    return tokens


def _can_select(connection: sqlite3.Connection, expression: str, source: str) -> bool:
    try:
        connection.execute(f"SELECT {expression} {source} LIMIT 0")
    except sqlite3.OperationalError as error:
        if error.sqlite_errorcode != sqlite3.SQLITE_ERROR:
            raise
        return False
    return True


def _query(connection: sqlite3.Connection, statement: str, *parameters: str) -> list[list[Any]]:
    rows = []
    for row in connection.execute(statement, parameters):
        rows.append([value.decode(errors="replace") if isinstance(value, bytes) else value for value in row])
    return rows


def _quote(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'
