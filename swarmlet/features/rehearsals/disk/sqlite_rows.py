"""The contents of a SQLite table.

SQLite has no hash function, so every value passes through Python. To read a gigabyte in seconds, the rows are handled
in batches and by column, with built-in functions. A value's hash is Python's own (SipHash), whose seed the jail fixes.
CRC-32 would not do for sums: it is linear, so the same edit to many similar values often cancels out.
"""

import sqlite3
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any
from zlib import crc32

from msgspec.structs import replace

from swarmlet.features.rehearsals.core.profiles import (
    KEY_BUCKET_COUNT,
    SAMPLE_ROWS_MAX,
    SAMPLE_VALUE_CHARACTERS_MAX,
    ColumnTotals,
    SampleRow,
    TablePlan,
    TableProfile,
)
from swarmlet.features.rehearsals.disk.sqlite_reader import SqliteReader
from swarmlet.features.rehearsals.disk.sqlite_schema import Table

BATCH_ROWS_MAX = 1024
BATCH_COLUMN_BYTES_MAX = 64 << 20
VALUE_BYTES_MAX = 1_000_000_000
MEASURED_ROWS = 32

Row = tuple[Any, ...]
"""The row id or None, and then the values as bytes or None."""


def measure_table(reader: SqliteReader, table: Table) -> tuple[int, int]:
    """Return a table's number of rows, and a rough size in bytes."""
    measured_count = 0
    measured_bytes = 0
    for rows in _Scan(reader, table, list(table.expressions)):
        for _, *values in rows:
            measured_count += 1
            measured_bytes += len(values) + sum(map(len, filter(None, values)))
        if measured_count >= MEASURED_ROWS:
            break
    try:
        row_count = reader.estimate(f"SELECT count(*) {table.source}")
    except sqlite3.DatabaseError:
        row_count = sum(map(len, _Scan(reader, table, ())))  # slower, but not disturbed by writes
    return row_count, row_count * measured_bytes // max(1, measured_count)


def profile_table(reader: SqliteReader, table: Table, plan: TablePlan) -> TableProfile:
    """Read a table as planned."""
    names = [column.name for column in table.columns]
    # Without totals, only the sampled rows are needed in full, and their row ids find them.
    scanned_names = names if plan.has_totals or not table.rowid else list(plan.key)
    totals = {name: ColumnTotals(0, 0) for name in names if plan.has_totals and name in table.expressions}
    bucket_counts = [0] * KEY_BUCKET_COUNT
    sample: list[SampleRow] = []
    is_sample_cut = False
    for rows in _Scan(reader, table, scanned_names):
        _, *value_lists = zip(*rows, strict=True)
        values_by_name = dict(zip(scanned_names, value_lists, strict=True))
        for name, total in totals.items():
            values = list(filter(None, values_by_name[name]))
            totals[name] = ColumnTotals(total.value_count + len(values), total.digest + sum(map(hash, values)))

        key_hashes = _hash_keys([values_by_name[name] for name in plan.key])
        for row, key_hash in zip(rows, key_hashes, strict=True):
            bucket_counts[key_hash % KEY_BUCKET_COUNT] += 1
            if key_hash % plan.sample_divisor:
                continue
            if len(sample) >= SAMPLE_ROWS_MAX:
                is_sample_cut = True
            elif whole_row := row if scanned_names == names else reader.read(partial(_find_row, table, row[0])):
                sample.append(tuple(map(_format_value, whole_row[1:])))

    return TableProfile(
        table.name,
        columns=tuple(replace(column, totals=totals.get(column.name)) for column in table.columns),
        constraints=table.constraints,
        key=plan.key,
        is_key_unique=set(plan.key) == set(table.primary_key),
        row_count=sum(bucket_counts),
        bucket_counts=tuple(bucket_counts),
        sample_divisor=plan.sample_divisor,
        sample=tuple(sample),
        is_sample_cut=is_sample_cut,
    )


class _Scan:
    """The rows of a table in batches, which start small after an interruption so that they fit between two writes."""

    def __init__(self, reader: SqliteReader, table: Table, names: Sequence[str]) -> None:
        self._reader = reader
        self._rowid = table.rowid
        self._select = _build_select(table, names)
        self._cursor: sqlite3.Cursor | None = None
        self._batch_rows = 1
        self._row_count = 0
        self._last_rowid: int | None = None

    def __iter__(self) -> Iterator[list[Row]]:
        while rows := self._reader.read(self._fetch):
            self._row_count += len(rows)
            self._last_rowid = rows[-1][0]
            yield rows

    def _fetch(self, connection: sqlite3.Connection) -> list[Row]:
        if self._cursor and self._cursor.connection is connection:
            self._batch_rows = min(4 * self._batch_rows, BATCH_ROWS_MAX)
            # This bounds a batch's memory without measuring each row.
            connection.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, BATCH_COLUMN_BYTES_MAX // self._batch_rows)
            try:
                return self._cursor.fetchmany(self._batch_rows)
            except sqlite3.DataError:
                pass  # a value is too large for this batch
            finally:
                connection.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, VALUE_BYTES_MAX)

        if self._last_rowid is None:
            self._cursor = connection.execute(f"{self._select} LIMIT -1 OFFSET ?", [self._row_count])
        else:
            self._cursor = connection.execute(f"{self._select} WHERE {self._rowid} > ?", [self._last_rowid])
        self._batch_rows = 1
        return self._cursor.fetchmany(1)


def _find_row(table: Table, rowid: int, connection: sqlite3.Connection) -> Row | None:
    select = _build_select(table, [column.name for column in table.columns])
    return next(connection.execute(f"{select} WHERE {table.rowid} = ?", [rowid]), None)


def _build_select(table: Table, names: Sequence[str]) -> str:
    expressions = [table.rowid or "NULL"]
    expressions += [table.expressions.get(name, "NULL") for name in names]
    return f"SELECT {', '.join(expressions)} {table.source}"


def _hash_keys(key_columns: Sequence[Sequence[bytes | None]]) -> Iterator[int]:
    """Hash each row's key. The hash of a tuple of numbers mixes their bits, and needs no seed."""
    checksums = []
    for values in key_columns:
        checksums.append([crc32(value or b"") for value in values])
    return map(hash, zip(*checksums, strict=True))


def _format_value(value: bytes | None) -> str | None:
    """Format a value for a sample. Its content decides whether it is binary, since a column can mix types."""
    if value is None:
        return None
    start = value[: SAMPLE_VALUE_CHARACTERS_MAX + 1]
    try:
        text = start.hex() if b"\0" in value else value.decode()
    except UnicodeDecodeError:
        text = start.hex()
    return text if len(text) <= SAMPLE_VALUE_CHARACTERS_MAX else f"{text[:SAMPLE_VALUE_CHARACTERS_MAX]}#{hash(value)}"
