"""The definitions of a database's tables, and the interface that hides the differences between the engines."""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Annotated, Literal, NamedTuple, Protocol

from msgspec import Meta

from swarmlet.features.rehearsals.core.profiles import Constraint, ConstraintKind
from swarmlet.features.rehearsals.servers.session import Session

Count = Annotated[int, Meta(ge=0, le=1 << 50)]
CONSTRAINT_KINDS = {
    "p": ConstraintKind.UNIQUE,
    "u": ConstraintKind.UNIQUE,
    "c": ConstraintKind.CHECK,
    "f": ConstraintKind.FOREIGN_KEY,
    "i": ConstraintKind.INDEX,
}


class DatabaseRow(NamedTuple):
    """A database of a server."""

    name: str
    size_bytes: Count


class TableRow(NamedTuple):
    """A table in the catalog."""

    name: str
    source: str
    """The SQL that follows FROM."""
    size_bytes: Count


class ColumnRow(NamedTuple):
    """A column in the catalog."""

    table: str
    name: str
    type: str
    is_nullable: bool
    has_default: bool
    is_derived: bool
    storage: Literal["scalar", "binary", "bits", "utf8", "other"]
    """Decides the cheapest way to hash the values. A scalar, such as a number or a date, is never empty."""


class ConstraintRow(NamedTuple):
    """One column of a constraint or an index."""

    table: str
    name: str
    kind: Literal["p", "u", "c", "f", "i"]
    """A key of `CONSTRAINT_KINDS`. "p" is the primary key."""
    column: str
    """Empty for an expression."""
    definition: str
    """This row's part of the definition."""


@dataclass
class Table:
    """The definition of a table."""

    name: str
    source: str
    size_bytes: int
    columns: dict[str, ColumnRow] = field(default_factory=dict)
    constraints: list[Constraint] = field(default_factory=list)
    primary_key: tuple[str, ...] = ()


class ValueSql(NamedTuple):
    """The expressions that read a column. All are NULL for NULL."""

    text: str
    """At least one character more of the text than a sample holds."""
    hash: str
    """32 bits, and 0 for the empty string."""
    presence: str
    """NULL for the empty string too."""


class Dialect(Protocol):
    """The SQL of an engine. The modules `postgresql` and `mysql` implement it."""

    async def list_databases(self, session: Session) -> list[DatabaseRow]:
        """Return the databases that may hold an application's data."""

    async def open_database(self, session: Session, database: str) -> list[Table]:
        """Begin to read a snapshot of a database, and return its tables."""

    def build_statement(self, select: str) -> str:
        """Return the statement that prints a query's rows."""

    def build_value(self, column: ColumnRow) -> ValueSql:
        """Return the expressions that read a column."""

    def combine_hashes(self, hashes: Sequence[str]) -> str:
        """Return the expression for the hash of several hashes."""


def assemble_tables(tables: list[TableRow], columns: list[ColumnRow], constraints: list[ConstraintRow]) -> list[Table]:
    """Join the rows of a catalog. The columns of anything but these tables, such as views, are left out."""
    tables_by_name = {row.name: Table(row.name, row.source, row.size_bytes) for row in tables}
    for column in columns:
        if table := tables_by_name.get(column.table):
            table.columns[column.name] = column

    groups = defaultdict(list)
    for row in constraints:
        groups[row.table, row.kind, row.name].append(row)
    for (table_name, kind, _), rows in groups.items():
        if table := tables_by_name.get(table_name):
            names = tuple(row.column for row in rows if row.column in table.columns)
            parts = dict.fromkeys(row.definition for row in rows if row.definition)
            table.constraints.append(Constraint(CONSTRAINT_KINDS[kind], names, ", ".join(parts)))
            if kind == "p":
                table.primary_key = names
    return list(tables_by_name.values())
