"""Raft's values as bytes on disk, each with the checksum that tells later whether they are still what was written.

A checksum (CRC-32) covers a whole record with its position in it, so that a record in a wrong place is found too.
SQLite checks what it writes to its write-ahead log, but not what it reads back from the database itself.

The tables' format has its number in SQLite's own `user_version`; 0 is a file without tables.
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

_ONE = "(only INTEGER PRIMARY KEY CHECK (only = 1), record BLOB NOT NULL, checksum INTEGER)"
_MANY = "(position INTEGER PRIMARY KEY, record BLOB NOT NULL, checksum INTEGER)"
TABLES = {"hard_state": _ONE, "progress": _ONE, "snapshot": _ONE, "snapshot_piece": _MANY, "log": _MANY}
APPLICATION_ID = 0x5357_4C54
"""'SWLT': lets `file` and people tell what the database is."""


def make_tables(connection: sqlite3.Connection, path: Path) -> None:
    """In a file that is new. Raises `LogUnusable` for one of another format, and SQLite's errors."""
    found: int = connection.execute("PRAGMA user_version").fetchone()[0]
    if found == LOG_FORMAT:
        return
    if found != 0:
        raise LogUnusable(
            f"{path} was written by another version (format {found}, this one knows {LOG_FORMAT}): run that version"
        )
    with connection:
        connection.execute("BEGIN IMMEDIATE")
        for table, columns in TABLES.items():
            connection.execute(f"CREATE TABLE {table} {columns}")
        connection.execute(f"PRAGMA application_id = {APPLICATION_ID}")
        connection.execute(f"PRAGMA user_version = {LOG_FORMAT}")


def checksum(record: bytes) -> int:
    return zlib.crc32(record)


def checked(record: object, stored_checksum: object, decode: Decode[T]) -> T | None:
    """The decoded record; None when it is damaged."""
    if not isinstance(record, bytes) or checksum(record) != stored_checksum:
        return None
    try:
        return decode(record)
    except (MsgspecError, UnicodeDecodeError):
        return None


decode_entry = Decoder(Entry).decode
decode_hard_state = Decoder(HardState).decode
decode_snapshot_header = Decoder(tuple[int, int, Membership, int]).decode
"""Last index and term, membership, and the size of the data, which has records of its own: a piece each."""


def piece_checksum(piece: bytes, last_index: int, position: int) -> int:
    """Covers which snapshot the piece belongs to, and where in it."""
    return zlib.crc32(piece, zlib.crc32(encode((last_index, position))))
