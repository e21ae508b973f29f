"""The profiles of a volume's SQLite databases, which share one budget."""

import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import NamedTuple

from swarmlet.features.rehearsals.core.profiles import DatabaseProfile, Engine
from swarmlet.features.rehearsals.core.sampling import TableFacts, plan_tables
from swarmlet.features.rehearsals.disk.messages import VolumePlan
from swarmlet.features.rehearsals.disk.sqlite_reader import DatabaseBusy, SqliteReader
from swarmlet.features.rehearsals.disk.sqlite_rows import measure_table, profile_table
from swarmlet.features.rehearsals.disk.sqlite_schema import Table, read_tables
from swarmlet.features.rehearsals.disk.tree import VANISHED, escape_path

TABLES_MAX = 5000


class _Survey(NamedTuple):
    size_bytes: int
    tables: list[Table]
    facts: list[TableFacts]


def profile_databases(root: Path, paths: Sequence[str], plan: VolumePlan) -> tuple[list[DatabaseProfile], list[str]]:
    """Return the profiles of the databases that can be read, and the errors of the others."""
    errors = set[str]()
    surveys = {}
    facts: list[TableFacts] = []
    for path in paths:
        with _open(root / path, plan.volume, errors) as reader:
            survey = _survey(reader, escape_path(path))
            if len(facts) + len(survey.facts) > TABLES_MAX:
                errors.add(
                    f"Volume {plan.volume} has more than {TABLES_MAX:,} SQLite tables, so some were not read. "
                    "Move old copies of databases off the volume."
                )
                break
            surveys[path] = survey
            facts += survey.facts

    table_plans = {(table.database, table.table): table for table in plan_tables(facts, plan.tables)}
    databases = []
    for path, survey in surveys.items():
        name = escape_path(path)
        with _open(root / path, plan.volume, errors) as reader:
            tables = [profile_table(reader, table, table_plans[name, table.name]) for table in survey.tables]
            databases.append(DatabaseProfile(Engine.SQLITE, name, survey.size_bytes, tuple(tables)))
    return databases, sorted(errors)


@contextmanager
def _open(path: Path, volume: str, errors: set[str]) -> Iterator[SqliteReader]:
    """Yield a reader, and record the block's failure without the path or SQLite's message, which may quote data."""
    subject = f"A SQLite database on volume {volume}"
    try:
        with closing(SqliteReader(path)) as reader:
            yield reader
    except VANISHED:
        pass  # it was deleted after the walk, so the profile rightly lacks it
    except DatabaseBusy:
        errors.add(f"{subject} stayed in the middle of a write. Check whether its service has crashed or is busy.")
    except (sqlite3.Error, OSError, ValueError, MemoryError) as error:
        cause = getattr(error, "sqlite_errorname", type(error).__name__)
        errors.add(
            f"{subject} could not be read by SQLite {sqlite3.sqlite_version} ({cause}). "
            "Check it with 'PRAGMA integrity_check'."
        )


def _survey(reader: SqliteReader, database: str) -> _Survey:
    size_bytes = reader.read(_read_used_bytes)
    tables = reader.read(read_tables)
    measurements = [measure_table(reader, table) for table in tables]
    # The first rows may be untypical, so their sizes only apportion the size of the database.
    scale = size_bytes / max(1, sum(rough_bytes for _, rough_bytes in measurements))
    facts = []
    for table, (row_count, rough_bytes) in zip(tables, measurements, strict=True):
        names = tuple(column.name for column in table.columns)
        facts.append(TableFacts(database, table.name, names, table.primary_key, row_count, int(rough_bytes * scale)))
    return _Survey(size_bytes, tables, facts)


def _read_used_bytes(connection: sqlite3.Connection) -> int:
    [(page_count,)] = connection.execute("PRAGMA page_count")
    [(free_count,)] = connection.execute("PRAGMA freelist_count")
    [(page_bytes,)] = connection.execute("PRAGMA page_size")
    return int((page_count - free_count) * page_bytes)
