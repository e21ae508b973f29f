"""Reading a SQLite database that an application is using, without taking a lock or creating a file.

A read lock would make the application's writes fail, and an application in exclusive mode never grants one. A copy
would need as much space as the database. So reads are optimistic: a result counts only if the files have not been
overwritten since the connection was opened, and is otherwise read again on a new connection. A long scan continues
after its last valid row, so it sees committed rows, though not all from one instant.

See https://sqlite.org/fileformat2.html, and "Use of WAL Without Shared-Memory" in https://sqlite.org/wal.html.
"""

import re
import sqlite3
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple, TypeVar

from swarmlet.features.rehearsals.disk.tree import read_head

T = TypeVar("T")
BUSY_TIMEOUT_S = 30.0
RETRY_S = 0.002
HEADER_BYTES = 100
WAL_HEADER_BYTES = 32
JOURNAL_MAGIC = bytes.fromhex("d9d505f920a163d7")
BUILT_IN_COLLATIONS = ("BINARY", "NOCASE", "RTRIM")
_COLLATION = re.compile(r"""\bCOLLATE\s*(?:["'`\[]([^"'`\]]+)|(\w+))""", re.IGNORECASE)


class DatabaseBusy(Exception):
    """A database was never without a half-written transaction for long enough to be read."""


class _Version(NamedTuple):
    """Changes whenever pages are overwritten. Appending to the write-ahead log overwrites none."""

    is_half_written: bool
    wal_header: bytes
    header: bytes
    """Includes a counter of commits, which is more exact than the time."""
    changed_ns: int


class SqliteReader:
    """One database file. Its connections return text as bytes, since it may not be valid UTF-8."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._connection: sqlite3.Connection | None = None
        self._version: _Version | None = None

    def read(self, query: Callable[[sqlite3.Connection], T]) -> T:
        """Repeat a query until its result is valid. Raises `DatabaseBusy`, `sqlite3.Error` or `OSError`."""
        deadline = time.monotonic() + BUSY_TIMEOUT_S
        while time.monotonic() < deadline:
            try:
                if connection := self._connection or self._connect():
                    result = query(connection)
                    if self._read_version() == self._version:
                        return result
            except (sqlite3.Error, UnicodeError):
                # A database that changes during a read can look damaged.
                if self._read_version() == self._version:
                    raise
            self.close()
            time.sleep(RETRY_S)
        raise DatabaseBusy

    def estimate(self, statement: str) -> int:
        """Return a number that a concurrent write may falsify. Such a write may also cause `sqlite3.DatabaseError`."""
        connection = self.read(lambda connection: connection)
        return int(connection.execute(statement).fetchone()[0])

    def close(self) -> None:
        """Close the connection. The next read opens another."""
        if self._connection:
            self._connection.close()
        self._connection = None

    def _connect(self) -> sqlite3.Connection | None:
        self._version = self._read_version()
        if self._version.is_half_written:
            return None
        # `immutable` ignores the log. The VFS without locks reads it, and in exclusive mode indexes it in private
        # memory. On closing, it tries to delete a log without commits, which the jail's read-only mount prevents.
        option = "vfs=unix-none" if self._version.wal_header else "immutable=1"
        connection = self._connection = sqlite3.connect(f"{self._path.as_uri()}?mode=ro&{option}", uri=True)
        connection.text_factory = bytes
        connection.execute("PRAGMA locking_mode = EXCLUSIVE")
        connection.execute("PRAGMA cell_size_check = ON")
        # SQLite opens no index whose collation it lacks, although no query here compares texts.
        for (statement,) in connection.execute("SELECT sql FROM sqlite_master WHERE sql LIKE '%collate%'").fetchall():
            for quoted_name, plain_name in _COLLATION.findall(statement.decode(errors="replace")):
                name = quoted_name or plain_name
                if name.upper() not in BUILT_IN_COLLATIONS:
                    connection.create_collation(name, lambda left, right: (left > right) - (left < right))
        return connection

    def _read_version(self) -> _Version:
        return _Version(
            # A writer completes the journal's header before it overwrites the first page.
            is_half_written=read_head(f"{self._path}-journal", len(JOURNAL_MAGIC)) == JOURNAL_MAGIC,
            wal_header=read_head(f"{self._path}-wal", WAL_HEADER_BYTES),
            header=read_head(self._path, HEADER_BYTES),
            changed_ns=self._path.lstat().st_ctime_ns,
        )
