"""A node's archive of task logs: compressed blocks of lines in SQLite. Every call blocks, and raises `ArchiveFailed`.

- A gap is a block without lines, which records why the lines of some period are missing.
- Blocks are committed together with the cursors of their containers, so a crash neither loses nor repeats lines.
- When the archive is full, the largest stack loses its oldest blocks. Each stack therefore keeps an equal share.
- The deleted blocks of a stack are replaced by one gap without a service. The gap takes the highest id of those blocks,
  so it is shipped to the external log sink only if the sink has not received all of them.
"""

import shutil
import sqlite3
import threading
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from msgspec import DecodeError, Struct, msgpack
from msgspec.structs import astuple

from swarmlet._util import strict_paths
from swarmlet.errors import SwarmletError
from swarmlet.model.volumes import compute_reserve_bytes

RETENTION_S = 7 * 86_400
EXPIRY_S = 3600
"""How often expired blocks are deleted."""
CAPACITY_BYTES_MIN = 16 << 20
"""The archive shrinks to this size while the disk has less than its reserve."""
EVICTIONS_MAX = 64
"""How many batches of old blocks one write may delete to make room."""
ROW_BYTES = 150
"""The estimated size of a database row without its body."""
READ_BYTES = 64 << 10
"""The size of the blocks of one task that are read at once."""
EXPIRED = "earlier lines were deleted after seven days"
EVICTED = "earlier lines were deleted for lack of space"
_SCHEMA = """
PRAGMA auto_vacuum = FULL; PRAGMA journal_mode = WAL; PRAGMA journal_size_limit = 4194304;
CREATE TABLE IF NOT EXISTS blocks (
    id INTEGER PRIMARY KEY AUTOINCREMENT, stack, service, task, slot, revision, first_at, last_at, gap, size, body);
CREATE INDEX IF NOT EXISTS by_time ON blocks (stack, last_at, id, first_at, size);
CREATE INDEX IF NOT EXISTS by_task ON blocks (stack, task);
CREATE TABLE IF NOT EXISTS positions (name PRIMARY KEY, value);
"""


class ArchiveFailed(SwarmletError):
    """The log archive cannot be read or written."""


class Source(Struct, frozen=True, array_like=True, gc=False):
    """The task that has written a log."""

    stack: str
    service: str
    task: str
    slot: int
    revision: int = 0


class Cursor(Struct, frozen=True):
    """The position in a container's log: the time of the last archived line, and the number of lines at that time."""

    source: Source
    at: float
    count: int = 0


class Lines(NamedTuple):
    """A block's lines, stored by column. `text` joins them with newlines, so that one regex search covers all."""

    times: Sequence[float] = ()
    streams: Sequence[str] = ()
    text: bytes = b""

    def compress(self) -> bytes:
        """Return the body of a block."""
        return zlib.compress(msgpack.encode(self), level=3)


class Block(NamedTuple):
    """Consecutive log lines of one task, or else a gap: the reason why the lines of that period are missing."""

    source: Source
    first_at: float
    last_at: float
    gap: str = ""
    """The reason why lines are missing, or "" if the block has lines."""
    body: bytes = b""
    """The compressed `Lines`."""
    id: int = 0

    def decompress(self) -> "Lines | None":
        """Return the lines, or None if there are none or they are damaged."""
        try:
            return msgpack.decode(zlib.decompress(self.body), type=Lines)
        except zlib.error:
            return None

    def describe_gap(self) -> str:
        """Return the reason why the block has no lines."""
        return self.gap or "lines are missing, because a part of the log archive is damaged"


class TaskBlocks(NamedTuple):
    """The range of a task's blocks, and the period of their lines."""

    source: Source
    first_id: int
    last_id: int
    first_at: float
    last_at: float


class LogArchive:
    """The archive's database, which is created by the first write. Thread-safe."""

    def __init__(self, directory: Path) -> None:
        self.path = directory / "logs.db"
        self.size_bytes_max = CAPACITY_BYTES_MIN
        self.cursors: dict[str, Cursor] = {}
        """How far each container's log has been archived, by container id."""
        self.shipped = 0
        """The id of the last block that the external log sink has received."""
        self.has_file = False
        self._database: sqlite3.Connection | None = None
        self._lock = threading.Lock()
        self._last_expiry_at = 0.0
        """When expired blocks were last deleted."""

    def load(self) -> None:
        """Read the containers' cursors and the shipping position, if the database exists."""
        try:
            self.has_file = strict_paths.exists(self.path)
        except OSError:
            self.has_file = True  # so that each search tries to open it, and reports the error
        if self.has_file:
            with self._transaction() as database:
                saved = dict(database.execute("SELECT name, value FROM positions"))
                self.shipped = saved.get("shipped", 0)
                self.cursors = msgpack.decode(saved.get("cursors", msgpack.encode({})), type=dict[str, Cursor])

    def close(self) -> None:
        """Close the database."""
        with self._lock:
            if self._database is not None:
                self._database.close()

    def write(self, blocks: Iterable[Block], cursors: Mapping[str, Cursor], now: float) -> None:
        """Make room, add blocks and replace the cursors of all containers."""
        rows = []
        for block in blocks:
            size_bytes = len(block.body) + ROW_BYTES
            rows.append((*astuple(block.source), block.first_at, block.last_at, block.gap, size_bytes, block.body))

        if abs(now - self._last_expiry_at) >= EXPIRY_S:  # `abs`, because the clock may have been set back
            self._delete_expired(now)
        for _ in range(EVICTIONS_MAX):  # in small transactions, which a full disk may still accept
            if not self._evict_if_full():
                break

        with self._transaction() as database:
            # The id is assigned by SQLite. Each row has the block's source, period, gap, size and body.
            database.executemany("INSERT INTO blocks VALUES (NULL, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)", rows)
            database.execute("REPLACE INTO positions VALUES ('cursors', ?)", [msgpack.encode(cursors)])
        self.cursors = dict(cursors)

    def mark_shipped(self, block_id: int) -> None:
        """Record the last block that the sink has received. The position advances in memory even if saving fails."""
        self.shipped = block_id
        with self._transaction() as database:
            database.execute("REPLACE INTO positions VALUES ('shipped', ?)", [block_id])

    def read_last_id(self) -> int:
        """Return the id of the newest block that was ever written, or 0."""
        if not self.has_file:
            return 0
        with self._transaction() as database:
            (last_id,) = database.execute("SELECT max(seq) FROM sqlite_sequence").fetchone()
        return int(last_id or 0)

    def list_tasks(self, stack: str, after_id: int, last_id: int) -> list[TaskBlocks]:
        """Return the tasks of a stack that have blocks after one id and up to another."""
        if after_id >= last_id or not self.has_file:
            return []
        # The index would make a follower visit all of the stack's blocks to find the few new ones.
        table = "blocks NOT INDEXED" if after_id else "blocks INDEXED BY by_task"
        query = f"""
            SELECT first.service, first.task, first.slot, first.id, last.id, first.first_at, last.last_at
            FROM (SELECT min(id) AS first_id, max(id) AS last_id FROM {table}
                  WHERE stack = ? AND task != '' AND id > ? AND id <= ? GROUP BY task)
            JOIN blocks AS first ON first.id = first_id JOIN blocks AS last ON last.id = last_id ORDER BY first.id
        """  # nosec B608
        with self._transaction() as database:
            rows = database.execute(query, (stack, after_id, last_id)).fetchall()
        return [TaskBlocks(Source(stack, service, task, slot), *extent) for service, task, slot, *extent in rows]

    def list_deletions(self, stack: str, after_id: int) -> list[Block]:
        """Return the gaps that have replaced a stack's blocks after an id."""
        return self.select("stack = ? AND task = '' AND id > ? ORDER BY id", (stack, after_id), READ_BYTES)

    def read_blocks(
        self, source: Source, ids: tuple[int, int], period: tuple[float, float], is_reversed: bool
    ) -> Iterator[Block]:
        """Yield a task's blocks that lie in a range of ids and overlap a period, in the order of their writing."""
        first_id, last_id = ids
        # The plus sign keeps SQLite from using the index by time, whose rows it would have to sort.
        condition = "stack = ? AND task = ? AND id BETWEEN ? AND ? AND +last_at >= ? AND first_at <= ? ORDER BY id"
        if is_reversed:
            condition += " DESC"
        while blocks := self.select(condition, (source.stack, source.task, first_id, last_id, *period), READ_BYTES):
            yield from blocks
            if is_reversed:
                last_id = blocks[-1].id - 1
            else:
                first_id = blocks[-1].id + 1

    def select(self, condition: str, parameters: Sequence[Any], bytes_max: int) -> list[Block]:
        """Return the blocks that an SQL `WHERE ... ORDER BY ...` selects, until their size reaches `bytes_max`."""
        blocks: list[Block] = []
        if self.has_file:
            with self._transaction() as database:
                rows = database.execute(f"SELECT * FROM blocks WHERE {condition}", parameters)  # nosec B608
                for block_id, *source, first_at, last_at, gap, size_bytes, body in rows:
                    blocks.append(Block(Source(*source), first_at, last_at, gap, body, block_id))
                    bytes_max -= size_bytes
                    if bytes_max <= 0:
                        break
                rows.close()
        return blocks

    @contextmanager
    def _transaction(self) -> Iterator[sqlite3.Connection]:
        """Lock the database, creating it on first use, and run the block in a transaction."""
        try:
            with self._lock:
                if self._database is None:
                    self.path.parent.mkdir(0o700, exist_ok=True)
                    database = sqlite3.connect(self.path, check_same_thread=False)
                    self._database = database.executescript(_SCHEMA).connection
                    self.has_file = True
                with self._database:
                    yield self._database
        except (OSError, sqlite3.Error, DecodeError, UnicodeDecodeError) as error:
            raise ArchiveFailed(f"the log archive {self.path} has failed: {error}") from None

    def _delete_expired(self, now: float) -> None:
        """Replace each stack's blocks that are older than the retention with a gap, and delete very old gaps."""
        with self._transaction() as database:
            # The gaps that replace deleted blocks have no service, and do not expire with the lines.
            query = "SELECT DISTINCT stack FROM blocks INDEXED BY by_time WHERE last_at < ? AND service != ''"
            for (stack,) in database.execute(query, [now - RETENTION_S]).fetchall():
                _delete_until(database, stack, now - RETENTION_S, EXPIRED)
            # Those gaps are deleted after four retention periods.
            database.execute("DELETE FROM blocks INDEXED BY by_time WHERE last_at < ?", [now - 4 * RETENTION_S])
        self._last_expiry_at = now

    def _evict_if_full(self) -> bool:
        """Delete one batch of old blocks if the archive exceeds its capacity, and return whether it did."""
        with self._transaction() as database:
            size_query = "SELECT page_count * page_size FROM pragma_page_count, pragma_page_size"
            (used_bytes,) = database.execute(size_query).fetchone()
            # The capacity is the configured size, or less if the archive would otherwise use the disk's reserve.
            disk = shutil.disk_usage(self.path)
            available_bytes = used_bytes + disk.free - compute_reserve_bytes(disk.total)
            capacity_bytes = min(self.size_bytes_max, max(available_bytes, CAPACITY_BYTES_MIN))
            if used_bytes <= capacity_bytes:
                return False

            # The largest stack loses its oldest blocks: about 3 % of the archive, and about 8 MiB at most.
            (stack,) = database.execute("SELECT stack FROM blocks GROUP BY stack ORDER BY sum(size) DESC").fetchone()
            bytes_to_free = min(used_bytes // 32, 8 << 20)
            until = 0.0
            oldest = database.execute("SELECT last_at, size FROM blocks WHERE stack = ? ORDER BY last_at", [stack])
            while bytes_to_free > 0 and (row := oldest.fetchone()):
                until, size_bytes = row
                bytes_to_free -= size_bytes
            oldest.close()
            _delete_until(database, stack, until, EVICTED)
        return True


def _delete_until(database: sqlite3.Connection, stack: str, until: float, reason: str) -> None:
    """Replace a stack's blocks that end at or before `until` with one gap, which takes their highest id."""
    selection = stack, until
    last_id, last_at = database.execute(
        "SELECT max(id), max(last_at) FROM blocks WHERE stack = ? AND last_at <= ?", selection
    ).fetchone()
    database.execute("DELETE FROM blocks WHERE stack = ? AND last_at <= ?", selection)
    # The gap has no service, task, slot, revision or body, and its period begins at time 0.
    gap_row = last_id, stack, last_at, reason, ROW_BYTES
    database.execute("INSERT INTO blocks VALUES (?, ?, '', '', 0, 0, 0, ?, ?, ?, x'')", gap_row)
