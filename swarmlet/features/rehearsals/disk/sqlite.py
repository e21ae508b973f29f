"""The profiles of a volume's SQLite databases, which share one budget.

A file that SQLite cannot read may be a damaged upload, which must not prevent every rehearsal. It counts as a plain
file for as long as nothing writes to it, since it cannot lose a row until then.
"""

import sqlite3
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from swarmlet.features.rehearsals.core.profiles import INDEX_CHECKS_S_MAX, DatabaseProfile, Engine
from swarmlet.features.rehearsals.core.sampling import TableFacts, plan_tables
from swarmlet.features.rehearsals.disk.messages import VolumePlan
from swarmlet.features.rehearsals.disk.sqlite_indexes import check_indexes
from swarmlet.features.rehearsals.disk.sqlite_reader import DatabaseBusy, SqliteReader
from swarmlet.features.rehearsals.disk.sqlite_rows import measure_table, profile_table
from swarmlet.features.rehearsals.disk.sqlite_schema import Table, read_tables
from swarmlet.features.rehearsals.disk.tree import VANISHED, escape_path

TABLES_MAX = 5000


class Failures(NamedTuple):
    """The fields of a `VolumeProfile` for the databases that were not read."""

    errors: set[str]
    unreadable_databases: dict[str, str]


class _Survey(NamedTuple):
    size_bytes: int
    tables: list[Table]
    facts: list[TableFacts]


def profile_databases(root: Path, paths: Sequence[str], plan: VolumePlan) -> tuple[list[DatabaseProfile], Failures]:
    """Return the profiles of the databases that can be read, and the failures of the others."""
    failures = Failures(set(), {})
    surveys = {}
    facts: list[TableFacts] = []
    for path in paths:
        name = escape_path(path)
        if stamp := plan.unreadable_databases.get(name):
            failures.unreadable_databases[name] = stamp
            if stamp != _read_stamp(root / path):
                failures.errors.add(_describe_unreadable(plan.volume, "although a service writes to it"))
            continue
        with _open(root / path, name, plan, failures) as reader:
            survey = _survey(reader, name)
            if len(facts) + len(survey.facts) > TABLES_MAX:
                failures.errors.add(
                    f"Volume {plan.volume} has more than {TABLES_MAX:,} SQLite tables, so some were not read. "
                    "Move old copies of databases off the volume."
                )
                break
            surveys[path] = survey
            facts += survey.facts

    table_plans = {(table.database, table.table): table for table in plan_tables(facts, plan.tables)}
    databases = []
    index_checks_s = INDEX_CHECKS_S_MAX
    for path, survey in surveys.items():
        name = escape_path(path)
        with _open(root / path, name, plan, failures) as reader:
            tables = [profile_table(reader, table, table_plans[name, table.name]) for table in survey.tables]
            began_at = time.monotonic()
            indexes = check_indexes(reader, ends_at=began_at + index_checks_s)
            index_checks_s -= time.monotonic() - began_at
            databases.append(DatabaseProfile(Engine.SQLITE, name, survey.size_bytes, tuple(tables), indexes))
    return databases, failures


@contextmanager
def _open(path: Path, name: str, plan: VolumePlan, failures: Failures) -> Iterator[SqliteReader]:
    """Yield a reader, and record the block's failure without the path or SQLite's message, which may quote data."""
    try:
        with closing(SqliteReader(path)) as reader:
            yield reader
    except VANISHED:
        pass  # it was deleted after the walk, so the profile rightly lacks it
    except DatabaseBusy:
        failures.errors.add(
            f"A SQLite database on volume {plan.volume} stayed in the middle of a write. "
            "Check whether its service has crashed or is busy."
        )
    except (sqlite3.Error, OSError, ValueError, MemoryError) as error:
        if any(table.database == name for table in plan.tables):
            cause = getattr(error, "sqlite_errorname", type(error).__name__)
            failures.errors.add(_describe_unreadable(plan.volume, cause))
        else:
            failures.unreadable_databases[name] = _read_stamp(path)


def _describe_unreadable(volume: str, detail: str) -> str:
    return (
        f"A SQLite database on volume {volume} could not be read by SQLite {sqlite3.sqlite_version} ({detail}). "
        "Check it with 'PRAGMA integrity_check'."
    )


def _read_stamp(path: Path) -> str:
    """Return a text that changes with each write to a database or its log."""
    versions = []
    for suffix in ("", "-wal"):
        with suppress(*VANISHED):
            status = Path(f"{path}{suffix}").lstat()
            versions.append((status.st_size, status.st_mtime_ns))
    return str(versions)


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
