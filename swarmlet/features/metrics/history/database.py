"""One node's metrics history in SQLite. All methods block, and only one thread may call them at a time.

- A step is a time bucket of 15 s, 5 min or 15 min. A point holds one subject's (service's or host's) metrics in a step.
- A sample is added to all resolutions in one transaction, so there is no compaction and no state in memory.
- Steps expire in the order in which they were written, not by age: a clock that jumps ahead erases nothing.
- SQLite does not detect damage within a value, so each point has a checksum. A corrupt file is deleted.
"""

import sqlite3
import zlib
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import msgspec

from swarmlet.errors import SwarmletError
from swarmlet.features.metrics.history.points import HOST, RETENTION_S, SAMPLE_S, Point

HISTORY_FILE = "metrics.db"
SIZE_BYTES_MAX = 64 * 2**20
_SCHEMA = """
PRAGMA synchronous = NORMAL;
PRAGMA foreign_keys = ON;
CREATE TABLE IF NOT EXISTS steps (id INTEGER PRIMARY KEY, step_s, start, last_sample, UNIQUE (step_s, start));
CREATE TABLE IF NOT EXISTS points (
    step INTEGER REFERENCES steps ON DELETE CASCADE, subject TEXT, point BLOB, checksum, PRIMARY KEY (step, subject)
) WITHOUT ROWID;
"""
_TRANSIENT_ERRORS = tuple(f"SQLITE_{name}" for name in ("FULL", "IOERR", "CANTOPEN", "BUSY", "PERM"))
_RAW_DEFLATE = -9
"""zlib's `wbits` for a window of 512 bytes. The minus sign omits zlib's header and checksum."""
_DECODER = msgspec.msgpack.Decoder(Point)


class HistoryUnavailable(SwarmletError):
    """A node cannot read or write its metrics history."""


class HistoryDatabase:
    """The file that holds a node's points. It is open only during a call."""

    def __init__(self, path: Path, size_bytes_max: int = SIZE_BYTES_MAX) -> None:
        self._path = path
        self._size_bytes_max = size_bytes_max

    def append(self, at: int, sample: Mapping[str, Point]) -> None:
        """Add the sample that starts at a Unix time, and drop old steps. Raises `HistoryUnavailable`."""
        with self._transaction() as database:
            # Drop the oldest steps until the file is within its size limit.
            while _measure_used_bytes(database) > self._size_bytes_max:
                if not database.execute("DELETE FROM steps WHERE id = (SELECT min(id) FROM steps)").rowcount:
                    # The file is too large even without steps, so it is corrupt. This error gets it deleted.
                    raise ValueError("points without a step")

            # Merge the sample into the current time bucket (step) of each resolution.
            for step_s in RETENTION_S:
                start = at - at % step_s
                step_id = _open_step(database, step_s, start, at)
                rows = database.execute("SELECT subject, point, checksum FROM points WHERE step = ?", (step_id,))
                points = defaultdict[str, Point](Point)
                for subject, encoded, checksum in rows:
                    points[subject] = _decode(start, subject, encoded, checksum)

                for subject, point in sample.items():
                    samples_into_step = (at - start) // SAMPLE_S
                    points[subject].merge(point, position=samples_into_step)
                new_rows = []
                for subject in sorted(sample):
                    new_rows.append((step_id, subject, *_encode(start, subject, points[subject])))
                database.executemany("REPLACE INTO points VALUES (?, ?, ?, ?)", new_rows)

    def read(self, subject: str, steps: range) -> dict[int, Point]:
        """Return the points of `HOST`, a service or a whole stack, by start time. Raises `HistoryUnavailable`."""
        is_stack = subject != HOST and "." not in subject
        # The range of subjects to read. A stack's services are named "STACK.NAME", and "/" follows "." in ASCII.
        subjects = (f"{subject}.", f"{subject}/") if is_stack else (subject, subject)
        points = defaultdict[int, Point](Point)
        with self._transaction() as database:
            for row in database.execute(
                "SELECT start, subject, point, checksum FROM steps CROSS JOIN points ON step = id"
                " WHERE step_s = ? AND start >= ? AND start < ? AND subject BETWEEN ? AND ?",
                (steps.step, steps.start, steps.stop, *subjects),
            ):
                start = row[0]
                points[start].merge(_decode(*row))
        return dict(points)

    @contextmanager
    def _transaction(self) -> Iterator[sqlite3.Connection]:
        """Open the database for one transaction. Raises `HistoryUnavailable`, and deletes the file if it is corrupt."""
        try:
            if not self._path.exists():
                self._path.touch(0o600)
            with closing(sqlite3.connect(self._path, timeout=1)) as database, database:
                database.executescript(_SCHEMA)
                yield database
        except (OSError, sqlite3.Error, ValueError, msgspec.DecodeError) as error:
            problem = f"is not accessible ({error}): check the disk"
            # Corruption can appear as almost any error, even SQLITE_READONLY, so every error that is not known to be
            # transient deletes the file. On a disk that really is read-only, the deletion fails and the file stays.
            error_name = getattr(error, "sqlite_errorname", "")
            is_transient = isinstance(error, OSError) or error_name.startswith(_TRANSIENT_ERRORS)
            if not is_transient:
                with suppress(OSError):
                    self._path.unlink()
                    problem = "was corrupt, so the node starts a new history"
            raise HistoryUnavailable(f"{self._path.name} {problem}") from error


def _open_step(database: sqlite3.Connection, step_s: int, start: int, at: int) -> int:
    """Return the id of the step (time bucket) for the sample at `at`, creating the step if necessary."""
    key = step_s, start, at
    # If the step already has this sample or a later one, the clock was set back. The step then starts again empty.
    database.execute("DELETE FROM steps WHERE step_s = ? AND start = ? AND last_sample >= ?", key)
    ((step_id,),) = database.execute(
        "INSERT INTO steps VALUES (NULL, ?, ?, ?)"
        " ON CONFLICT DO UPDATE SET last_sample = excluded.last_sample RETURNING id",
        key,
    )
    # Keep only as many of the newest steps as this resolution's retention period needs, plus the one being filled.
    database.execute(
        "DELETE FROM steps WHERE id IN (SELECT id FROM steps WHERE step_s = ? ORDER BY id DESC LIMIT -1 OFFSET ?)",
        (step_s, RETENTION_S[step_s] // step_s + 1),
    )
    return int(step_id)


def _measure_used_bytes(database: sqlite3.Connection) -> int:
    ((used_bytes,),) = database.execute(
        "SELECT (page_count - freelist_count) * page_size"
        " FROM pragma_page_count, pragma_freelist_count, pragma_page_size"
    )
    return int(used_bytes)


def _encode(start: int, subject: str, point: Point) -> tuple[bytes, int]:
    """Return a point as compressed bytes, and their checksum."""
    # The metrics usually have identical `sample_bits`, which compress well.
    data = zlib.compress(msgspec.msgpack.encode(point), 1, wbits=_RAW_DEFLATE)
    return data, _checksum(start, subject, data)


def _decode(start: int, subject: str, data: object, checksum: int) -> Point:
    if not isinstance(data, bytes) or checksum != _checksum(start, subject, data):
        raise ValueError("wrong checksum")
    return _DECODER.decode(zlib.decompress(data, wbits=_RAW_DEFLATE))


def _checksum(start: int, subject: str, data: bytes) -> int:
    return zlib.crc32(f"{start} {subject}".encode() + data)
