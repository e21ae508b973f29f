"""The table schema and checksummed record encoding of the Raft log database.

A CRC-32 covers each record including its position, so misplaced records are detected too. SQLite checksums its
write-ahead log but not the database file. The schema version is stored in SQLite's `user_version`; 0 means a new file.
"""

import sqlite3
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from msgspec import MsgspecError
from msgspec.msgpack import Decoder

from swarmlet.cluster.raft.core.durable import Entry, HardState, Membership, encode
from swarmlet.cluster.raft.storage.errors import LogUnusable
from swarmlet.model.releases.versions import LOG_FORMAT

T = TypeVar("T")
Decode = Callable[[bytes], T]

_SINGLE_ROW_COLUMNS = "(only INTEGER PRIMARY KEY CHECK (only = 1), record BLOB NOT NULL, checksum INTEGER)"
_MULTI_ROW_COLUMNS = "(position INTEGER PRIMARY KEY, record BLOB NOT NULL, checksum INTEGER)"
TABLES = {
    "hard_state": _SINGLE_ROW_COLUMNS,
    "progress": _SINGLE_ROW_COLUMNS,
    "snapshot": _SINGLE_ROW_COLUMNS,
    "snapshot_piece": _MULTI_ROW_COLUMNS,
    "log": _MULTI_ROW_COLUMNS,
}
APPLICATION_ID = 0x5357_4C54
"""'SWLT', which identifies the database to tools such as `file`."""


def make_tables(connection: sqlite3.Connection, path: Path) -> None:
    """Create the tables in a new database. Raises `LogUnusable` for another format, or SQLite's errors."""
    format_version: int = connection.execute("PRAGMA user_version").fetchone()[0]
    if format_version == LOG_FORMAT:
        return
    if format_version != 0:
        raise LogUnusable(
            f"{path} was written by another version (format {format_version}, this one knows {LOG_FORMAT}): "
            "run that version"
        )
    with connection:
        connection.execute("BEGIN IMMEDIATE")
        for table, columns in TABLES.items():
            connection.execute(f"CREATE TABLE {table} {columns}")
        connection.execute(f"PRAGMA application_id = {APPLICATION_ID}")
        connection.execute(f"PRAGMA user_version = {LOG_FORMAT}")


def checksum(record: bytes) -> int:
    """Return the CRC-32 of a record."""
    return zlib.crc32(record)


def decode_verified(record: object, stored_checksum: object, decode: Decode[T]) -> T | None:
    """Verify and decode a record, or return None if it is corrupt."""
    if not isinstance(record, bytes) or checksum(record) != stored_checksum:
        return None
    try:
        return decode(record)
    except (MsgspecError, UnicodeDecodeError):
        return None


def is_intact(record: object, stored_checksum: object) -> bool:
    """Return whether a record is as it was written. If it cannot be decoded even so, another version wrote it."""
    return isinstance(record, bytes) and bool(record) and checksum(record) == stored_checksum


decode_entry = Decoder(Entry).decode
decode_hard_state = Decoder(HardState).decode
decode_snapshot_header = Decoder(tuple[int, int, Membership, int]).decode
"""Decoder of (last index, last term, membership, data size). The data is stored in separate chunks."""


def snapshot_chunk_checksum(piece: bytes, last_index: int, position: int) -> int:
    """Return the CRC-32 of a snapshot chunk, covering its snapshot's index and its position."""
    return zlib.crc32(piece, zlib.crc32(encode((last_index, position))))
