"""The definitions of a database's tables, assembled from the rows of its catalog."""

from collections import defaultdict
from dataclasses import dataclass, field

from swarmlet.features.databases.sql import Catalog, ColumnRow
from swarmlet.features.rehearsals.core.profiles import Constraint, ConstraintKind

CONSTRAINT_KINDS = {
    "p": ConstraintKind.UNIQUE,
    "u": ConstraintKind.UNIQUE,
    "c": ConstraintKind.CHECK,
    "f": ConstraintKind.FOREIGN_KEY,
    "i": ConstraintKind.INDEX,
}


@dataclass
class Table:
    """The definition of a table."""

    name: str
    source: str
    size_bytes: int
    columns: dict[str, ColumnRow] = field(default_factory=dict)
    constraints: list[Constraint] = field(default_factory=list)
    primary_key: tuple[str, ...] = ()


def assemble_tables(catalog: Catalog) -> list[Table]:
    """Join the rows of a catalog. The columns of anything but its tables, such as views, are left out."""
    tables_by_name = {row.name: Table(row.name, row.source, row.size_bytes) for row in catalog.tables}
    for column in catalog.columns:
        if table := tables_by_name.get(column.table):
            table.columns[column.name] = column

    groups = defaultdict(list)
    for row in catalog.constraints:
        groups[row.table, row.kind, row.name].append(row)
    for (table_name, kind, _), rows in groups.items():
        if table := tables_by_name.get(table_name):
            names = tuple(row.column for row in rows if row.column in table.columns)
            parts = dict.fromkeys(row.definition for row in rows if row.definition)
            table.constraints.append(Constraint(CONSTRAINT_KINDS[kind], names, ", ".join(parts)))
            if kind == "p":
                table.primary_key = names
    return list(tables_by_name.values())
