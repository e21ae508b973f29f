"""The check of a SQLite database's indexes against their tables. See `PRAGMA integrity_check` in SQLite's manual.

An index with a collation of the application cannot be checked, since only that program has its code. Neither can one
with an expression, since an application may replace even `lower`.
"""

import re
import sqlite3
import time
from collections import defaultdict
from functools import partial

from swarmlet.features.rehearsals.core.profiles import IndexCheck
from swarmlet.features.rehearsals.disk.sqlite_reader import BUILT_IN_COLLATIONS, DatabaseBusy, SqliteReader

MESSAGES_MAX = 100
"""SQLite ends the check of a table after this many."""
STEPS_PER_CLOCK_READING = 10_000
_DAMAGE = re.compile(r"(?:missing from|entries in|non-unique entry in|at end-of-record for) index (.*)", re.DOTALL)
_INDEXES = """
SELECT tables.name, indexes.name, columns.coll, columns.cid = -2 FROM sqlite_master AS tables,
  pragma_index_list(tables.name) AS indexes, pragma_index_xinfo(indexes.name) AS columns
WHERE tables.type = 'table' AND tables.rootpage > 0
"""


def check_indexes(reader: SqliteReader, ends_at: float) -> IndexCheck:
    """Check as many indexes as possible before a monotonic time."""
    names_by_table = defaultdict[str, set[str]](set)
    unchecked = set[str]()
    for *texts, is_expression in reader.read(lambda connection: connection.execute(_INDEXES).fetchall()):
        table, index, collation = (text.decode(errors="replace") for text in texts)
        names_by_table[table].add(index)
        if is_expression or collation.upper() not in BUILT_IN_COLLATIONS:
            unchecked.add(index)

    damaged = set[str]()
    for table, names in names_by_table.items():
        try:
            messages = reader.read(partial(_check_table, table=table, ends_at=ends_at))
        except (sqlite3.Error, UnicodeError, DatabaseBusy):
            unchecked |= names
            continue
        damaged.update(match[1] for match in map(_DAMAGE.search, messages) if match)
        # One index can use up the messages.
        if len(messages) >= MESSAGES_MAX:
            unchecked |= names - damaged
    return IndexCheck(tuple(sorted(damaged - unchecked)), tuple(sorted(unchecked)))


def _check_table(connection: sqlite3.Connection, table: str, ends_at: float) -> list[str]:
    connection.set_progress_handler(lambda: time.monotonic() >= ends_at, STEPS_PER_CLOCK_READING)
    try:
        rows = connection.execute("SELECT * FROM pragma_integrity_check(?)", (table,))
        return [message.decode(errors="replace") for (message,) in rows]
    finally:
        connection.set_progress_handler(None, 0)
