"""The durable Raft log as a SQLite database.

- With WAL and `synchronous=FULL`, a committed transaction is synced and a torn one is discarded entirely.
- A corrupt tail is truncated on loading, and the leader resends it. Since it may have been acknowledged, the loss is
  remembered (`RestoredState.lost_tail`) until the node has caught up.
- Corruption followed by valid records is an error, because those may have been committed with this node's vote.
- Loaded data is checked against the record of the last write (`progress`), so no loss goes unnoticed.
- Not thread-safe: the owner serializes access.

Sources: Raft (Ongaro and Ousterhout), §5.1 and §7; SQLite, "Write-Ahead Logging".
"""

import errno
import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import structlog

from swarmlet._util.atomic_file import sync_directory
from swarmlet.cluster.raft.core.durable import Entry, LostLogTail, RestoredState, Snapshot, encode
from swarmlet.cluster.raft.core.events import Persist
from swarmlet.cluster.raft.storage import records
from swarmlet.cluster.raft.storage.errors import DamagedLog, LogUnusable, StorageFailed
from swarmlet.cluster.raft.storage.progress import (
    NO_LINEAGE,
    LogLineage,
    LogProgress,
    ProgressFile,
    decode_progress,
    progress_file_path,
)
from swarmlet.cluster.raft.storage.records import Decode, T, make_tables
from swarmlet.model.chunked_bytes import combine_chunks, iter_chunks

SIZE_BYTES_MAX = 16 * 1024**3
"""Size limit. A log this large is no longer being compacted, and stopping beats filling the disk."""
PAGE_SIZE_BYTES = 4096
INDEX_MAX = 2**63 - 1
"""The largest SQLite INTEGER."""
ROWS_MAX = 64
"""Entries per INSERT. All sizes up to this fit sqlite3's cache of 128 prepared statements."""
WAL_SIZE_BYTES_KEPT = 64 * 1024 * 1024
"""Size to which the write-ahead log is truncated after a checkpoint."""
DISK_FULL_MESSAGE = "the disk is full, or the log has reached its size limit: free some space"
DISK_FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT)

PIECES_DROPPED_AT_ONCE = 2
"""Chunks of old snapshots (rows of the table `snapshot_piece`) deleted per step."""
ENTRIES_DROPPED_AT_ONCE = 500
"""Entries deleted per step. Ten thousand would delay writes by over 20 ms, on all nodes at once."""
_CHUNK_NUMBER_BITS = 20
"""A snapshot chunk's row key is the snapshot's last index, with the chunk number in this many low bits."""

PRAGMAS = (
    f"PRAGMA page_size = {PAGE_SIZE_BYTES}",
    "PRAGMA locking_mode = EXCLUSIVE",  # one process only, and no shared-memory file
    "PRAGMA journal_mode = WAL",
    "PRAGMA synchronous = FULL",
    "PRAGMA cache_size = -512",  # 512 KiB, not the default 2,000: the log is read once, then only appended to
    f"PRAGMA journal_size_limit = {WAL_SIZE_BYTES_KEPT}",
)

log = structlog.get_logger()


class LogDatabase:
    """Synchronous access to the SQLite database that holds the Raft log, hard state and snapshot."""

    def __init__(self, path: Path, connection: sqlite3.Connection, progress_file: ProgressFile) -> None:
        self._path = path
        self._connection = connection
        self.progress_file = progress_file
        """A second record of the last write, outside the database, which reveals writes that the database lost."""
        self._progress = LogProgress()
        self.lineage: LogLineage = NO_LINEAGE
        """The log's identity. A change is persisted with the next write."""
        self.lost_tail: LostLogTail | None = None
        """See `RestoredState.lost_tail`. Clearing it is persisted with the next write."""
        self._snapshot_index = 0
        self._compacted_to = 0
        self._has_unused_chunks = False
        """Whether chunks of older snapshots may still await deletion."""
        self._has_unused_entries = False
        """Whether entries up to `_compacted_to` may still await deletion. They are deleted in small batches."""

    @classmethod
    def open(cls, path: Path, size_bytes_max: int = SIZE_BYTES_MAX) -> "LogDatabase":
        """Open or create the database. Raises `LogUnusable`, `DamagedLog` or `StorageFailed`."""
        with translate_storage_errors(path, reading=True), ExitStack() as cleanup:
            connection = sqlite3.connect(path, timeout=0, isolation_level=None, check_same_thread=False)
            cleanup.callback(connection.close)
            for pragma in (*PRAGMAS, f"PRAGMA max_page_count = {size_bytes_max // PAGE_SIZE_BYTES}"):
                connection.execute(pragma).fetchall()
            make_tables(connection, path)
            path.chmod(0o600)
            progress_file = ProgressFile(progress_file_path(path))
            sync_directory(path.parent)
            cleanup.pop_all()  # success: keep the connection open
            return cls(path, connection, progress_file)

    def close(self) -> None:
        """Close the database, checkpointing the write-ahead log if the disk allows."""
        try:
            self.progress_file.close()
            self._connection.close()
        except sqlite3.Error as error:
            log.warning("log_close_failed", file=str(self._path), error=str(error))

    @property
    def has_garbage(self) -> bool:
        """Whether compacted entries or chunks of old snapshots may still await deletion."""
        return self._has_unused_entries or self._has_unused_chunks

    # Reading

    def load(self) -> RestoredState:
        """Read and verify the stored state, truncating a corrupt tail. Raises `DamagedLog` or `StorageFailed`."""
        with translate_storage_errors(self._path, reading=True):
            # Check the page structure now, so that a corrupt page is not first discovered during a write.
            (check_result,) = self._connection.execute("PRAGMA quick_check(1)").fetchone()
            if check_result != "ok":
                raise DamagedLog(self._path, "the database", f"is damaged ({' '.join(str(check_result).split())})")

            # The database and a separate progress file each record the last write. Comparing them with the data that is
            # actually there reveals lost writes.
            progress_in_database = self._read_single_row("progress", "the progress record", decode_progress)
            progress_in_file = self.progress_file.read()
            if progress_in_database is None and progress_in_file is not None:
                raise DamagedLog(
                    self._path, "the database", f"has lost all {progress_in_file.writes} writes it had acknowledged"
                )

            hard_state = self._read_single_row("hard_state", "the term and vote record", records.decode_hard_state)
            snapshot = self._read_snapshot()
            entries = self._read_entries(snapshot)

            # Summarize the data that was read, by treating all of it as one write to an empty log.
            as_one_write = Persist(sequence=0, hard_state=hard_state, entries=entries, snapshot=snapshot)
            loaded = _advance_progress(LogProgress(), as_one_write)
            progress_in_database = progress_in_database or LogProgress()
            self._check_complete(loaded, progress_in_database)
            return self._recover_state(loaded, progress_in_database, progress_in_file, snapshot, entries)

    def _check_complete(self, loaded: LogProgress, recorded: LogProgress) -> None:
        """Verify the loaded data against the progress row. Only the log's tail may be missing."""
        if (loaded.term, loaded.voted_for) != (recorded.term, recorded.voted_for):
            raise DamagedLog(self._path, "the term and vote record", "is missing or differs from the last one written")
        if loaded.snapshot_index != recorded.snapshot_index:
            raise DamagedLog(self._path, "the snapshot", f"of index {recorded.snapshot_index} is missing")
        if loaded.last_index > recorded.last_index:
            raise DamagedLog(self._path, f"log entry {recorded.last_index + 1}", "was truncated but has reappeared")

    def _recover_state(
        self,
        loaded: LogProgress,
        in_database: LogProgress,
        in_file: LogProgress | None,
        snapshot: Snapshot | None,
        entries: tuple[Entry, ...],
    ) -> RestoredState:
        """Compare the loaded state with the acknowledged writes, and persist any loss before continuing.

        Args:
            loaded: The progress computed from the data that was actually read.
            in_database: The progress that the database recorded with its last write.
            in_file: The progress in the separate file, which is written after each database sync.
        """
        is_database_behind = in_file is not None and in_file.writes > in_database.writes
        acknowledged = in_file if in_file is not None and is_database_behind else in_database
        lost = in_database.lost_tail  # an earlier loss, if any, which stays on record unless there is a new one
        # Acknowledged entries are lost if the database lacks whole writes or the end of its log.
        if is_database_behind or loaded.last_index < in_database.last_index:
            # Assume the worst: the furthest log end in either record, including the end of an earlier loss.
            lost = LostLogTail(
                max(in_database.last_index, acknowledged.last_index, in_database.lost_index, acknowledged.lost_index),
                max(in_database.term, acknowledged.term, in_database.lost_term, acknowledged.lost_term),
            )
            log.error(
                "log_tail_lost", file=str(self._path), acknowledged=lost.last_index, found=loaded.last_index,
                writes_lost=acknowledged.writes - in_database.writes,
            )  # fmt: skip

        self.lost_tail = lost
        self.lineage = acknowledged.lineage
        # Take the term and vote from the loaded data or from the last acknowledged write, whichever is newer. Within
        # one term, having voted is newer than not having voted.
        latest = max(loaded, acknowledged, key=lambda progress: (progress.term, progress.voted_for is not None))
        # Cap the commit index at the log's end. The entries that will replace a lost tail may never be committed, and a
        # restart must not apply them.
        commit_index = min(in_database.commit_index, loaded.last_index)
        self._progress = loaded._replace(writes=acknowledged.writes, commit_index=commit_index)
        if self.lost_tail is not None:
            self.write([Persist(sequence=0, hard_state=latest.hard_state)])  # every write also saves `lost_tail`
        return RestoredState(latest.hard_state, snapshot, entries, self.lost_tail, commit_index)

    def is_empty(self) -> bool:
        """Return whether the database has no hard state, snapshot or entries."""
        queries = ("SELECT 1 FROM hard_state LIMIT 1", "SELECT 1 FROM snapshot LIMIT 1", "SELECT 1 FROM log LIMIT 1")
        return not any(self._connection.execute(query).fetchone() for query in queries)

    def _read_single_row(self, table: str, description: str, decode: Decode[T]) -> T | None:
        """Return the decoded record of a one-row table, or None if it is empty. Raises `DamagedLog`."""
        row = self._connection.execute(f"SELECT record, checksum FROM {table}").fetchone()  # nosec B608 # our own name
        if row is None:
            return None
        record, stored_checksum = row
        decoded = records.decode_verified(record, stored_checksum, decode)
        if decoded is None:
            self._refuse_other_version(description, record, stored_checksum)
            raise DamagedLog(self._path, description, "is damaged")
        return decoded

    def _refuse_other_version(self, description: str, record: object, stored_checksum: object) -> None:
        """Raise `LogUnusable` if an undecodable record is intact. It must be neither called damaged nor truncated."""
        if records.is_intact(record, stored_checksum):
            raise LogUnusable(f"{self._path}: another version of swarmlet wrote {description}: run that version")

    def _read_snapshot(self) -> Snapshot | None:
        """Read and verify the stored snapshot, or return None if there is none. Raises `DamagedLog`."""
        header = self._read_single_row("snapshot", "the snapshot", records.decode_snapshot_header)
        if header is None:
            return None
        last_index, last_term, membership, size_bytes = header
        data = combine_chunks(self._read_snapshot_chunks(last_index))
        self._snapshot_index = last_index
        self._has_unused_chunks = True  # the previous process may have left chunks of older snapshots
        if len(data) != size_bytes:
            raise DamagedLog(self._path, "the snapshot", f"has {len(data)} bytes of {size_bytes}")
        return Snapshot(last_index, last_term, membership, data)

    def _read_snapshot_chunks(self, last_index: int) -> Iterator[bytes]:
        """Yield the verified chunks of the snapshot at `last_index`, in order. Raises `DamagedLog`."""
        query = "SELECT position, record, checksum FROM snapshot_piece WHERE position BETWEEN ? AND ? ORDER BY position"
        first, last = _chunk_key_range(last_index)
        for key, record, stored_checksum in self._connection.execute(query, (first, last)):
            position = key - first
            if (
                not isinstance(record, bytes)
                or records.snapshot_chunk_checksum(record, last_index, position) != stored_checksum
            ):
                raise DamagedLog(self._path, f"chunk {position} of the snapshot", "is damaged")
            yield record

    def _read_entries(self, snapshot: Snapshot | None) -> tuple[Entry, ...]:
        last_index = snapshot.last_index if snapshot else 0
        return (*self._entries_within_snapshot(last_index), *self._entries_after(last_index))

    def _entries_within_snapshot(self, last_index: int) -> list[Entry]:
        """Return the contiguous retained entries that end at the snapshot's last index.

        They only save lagging peers a snapshot transfer, so corrupt ones are simply dropped.
        """
        contiguous: list[Entry] = []
        last_damaged_index = 0
        # Start over after each corrupt entry or gap, so that only the last unbroken sequence remains.
        for position, entry in self._read_log_rows(1, last_index):
            follows_gap = bool(contiguous) and contiguous[-1].index + 1 != position
            if entry is None or follows_gap:
                contiguous.clear()
                last_damaged_index = position
            if entry is not None:
                contiguous.append(entry)
        if contiguous and contiguous[-1].index != last_index:
            contiguous.clear()
            last_damaged_index = last_index

        if last_damaged_index:
            log.warning("log_head_truncated", file=str(self._path), last_removed=last_damaged_index)
            first_kept = contiguous[0].index if contiguous else last_index + 1
            self._connection.execute("DELETE FROM log WHERE position < ?", (first_kept,))
        return contiguous

    def _entries_after(self, last_index: int) -> list[Entry]:
        """Return the entries after the snapshot. Truncate a corrupt tail; raise on any other corruption."""
        entries: list[Entry] = []
        first_damaged: int | None = None
        for position, entry in self._read_log_rows(last_index + 1, INDEX_MAX):
            expected = last_index + len(entries) + 1
            if first_damaged is None and (entry is None or position != expected):
                first_damaged = expected
            if entry is None:
                continue
            if first_damaged is None:
                entries.append(entry)
            else:
                # A valid entry follows the damage, so truncating here could discard committed entries.
                raise DamagedLog(
                    self._path, f"log entry {first_damaged}", f"is damaged or missing, before entry {position}"
                )

        if first_damaged is not None:
            log.warning("log_tail_truncated", file=str(self._path), first_removed=first_damaged)
            self._connection.execute("DELETE FROM log WHERE position >= ?", (first_damaged,))
        return entries

    def _read_log_rows(self, first: int, last: int) -> Iterator[tuple[int, Entry | None]]:
        """Yield (index, entry) in order, with None for a corrupt entry."""
        query = "SELECT position, record, checksum FROM log WHERE position BETWEEN ? AND ? ORDER BY position"
        for position, record, stored_checksum in self._connection.execute(query, (first, last)):
            entry = records.decode_verified(record, stored_checksum, records.decode_entry)
            if entry is None:
                self._refuse_other_version(f"log entry {position}", record, stored_checksum)
            yield position, entry if entry is not None and entry.index == position else None

    def check_free_space(self, size_bytes: int) -> None:
        """Raise `StorageFailed` if less than `size_bytes` is left under the log's size limit."""
        names = ("max_page_count", "page_count", "freelist_count")
        page_limit, allocated, reusable = (self._connection.execute(f"PRAGMA {name}").fetchone()[0] for name in names)
        available_pages = page_limit - allocated + reusable
        if available_pages * PAGE_SIZE_BYTES < size_bytes:
            raise StorageFailed(self._path, DISK_FULL_MESSAGE)

    # Writing

    def write(self, batch: Iterable[Persist]) -> None:
        """Apply the writes in order in one transaction. Raises `sqlite3.Error`, with nothing written."""
        progress = self._progress
        with self._transaction():
            for persist in batch:
                self._execute_write(persist)
                progress = _advance_progress(progress, persist)

            # Record the log's new end in the same transaction, so that the next start can detect missing data.
            lost = self.lost_tail or LostLogTail(last_index=0, term=0)  # zeros mean that nothing is lost
            progress = progress._replace(
                writes=progress.writes + 1, lost_index=lost.last_index, lost_term=lost.term, lineage=self.lineage
            )
            self._replace_single_row("progress", encode(progress))
            if self._has_unused_entries:
                self._drop_unused_entries()
        self._progress = progress
        self.progress_file.write(progress)

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        """Run the block in a SQLite write transaction, which is rolled back on any exception."""
        self._connection.execute("BEGIN IMMEDIATE")
        try:
            yield
            self._connection.execute("COMMIT")
        except BaseException:
            if self._connection.in_transaction:
                self._connection.execute("ROLLBACK")
            raise

    def initialize(self, restored: RestoredState, lineage: LogLineage) -> None:
        """Write the initial state to an empty database. Raises `StorageFailed`."""
        assert self.is_empty(), "a node that has a log must not be given another"
        first = Persist(
            sequence=0, hard_state=restored.hard_state, entries=restored.entries, snapshot=restored.snapshot
        )
        self.write_with_lineage(first, lineage, restored.lost_tail)

    def write_with_lineage(self, persist: Persist, lineage: LogLineage, lost_tail: LostLogTail | None = None) -> None:
        """Apply one write with a new lineage and sync the progress file too. Raises `StorageFailed`."""
        self.lineage = lineage
        self.lost_tail = lost_tail
        with translate_storage_errors(self._path):
            self.write([persist])
            self.progress_file.sync()

    def _execute_write(self, persist: Persist) -> None:
        """Run the SQL statements for one `Persist`, inside the caller's transaction."""
        execute = self._connection.execute
        if persist.hard_state is not None:
            self._replace_single_row("hard_state", encode(persist.hard_state))
        if persist.truncate_from is not None:
            execute("DELETE FROM log WHERE position >= ?", (persist.truncate_from,))
        for start in range(0, len(persist.entries), ROWS_MAX):
            self._insert_entries(persist.entries[start : start + ROWS_MAX])
        if persist.snapshot is not None:
            self._write_snapshot(persist.snapshot)
        if persist.compact_to is not None:
            self._compacted_to = persist.compact_to
            self._has_unused_entries = True

    def _write_snapshot(self, snapshot: Snapshot) -> None:
        """Write a snapshot's header, and also its chunks unless they were all written in advance (staged)."""
        header = (snapshot.last_index, snapshot.last_term, snapshot.membership, len(snapshot.data))
        self._replace_single_row("snapshot", encode(header))
        if not self._is_staged(snapshot):
            delete_chunks = "DELETE FROM snapshot_piece WHERE position BETWEEN ? AND ?"
            self._connection.execute(delete_chunks, _chunk_key_range(snapshot.last_index))
            self._insert_snapshot_chunks(snapshot.last_index, 0, iter_chunks(snapshot.data))
        self._snapshot_index = snapshot.last_index
        self._has_unused_chunks = True

    def _is_staged(self, snapshot: Snapshot) -> bool:
        """Return whether all chunks of a snapshot are already stored, with no gaps and the right total size."""
        query = "SELECT count(*), max(position), sum(length(record)) FROM snapshot_piece WHERE position BETWEEN ? AND ?"
        first, last = _chunk_key_range(snapshot.last_index)
        count, highest, size_bytes = self._connection.execute(query, (first, last)).fetchone()
        return bool(count) and highest == first + count - 1 and size_bytes == len(snapshot.data)

    def stage_snapshot_chunks(self, last_index: int, position: int, chunks: Iterable[bytes]) -> None:
        """Write chunks of a future snapshot in advance, so that committing the snapshot is quick.

        Replaces chunks staged for the same index and position. Raises `sqlite3.Error`.
        """
        with self._transaction():
            self._insert_snapshot_chunks(last_index, position, chunks)

    def _insert_snapshot_chunks(self, last_index: int, position: int, chunks: Iterable[bytes]) -> None:
        """Store consecutive chunks of the snapshot at `last_index`. `position` is the number of the first chunk."""
        first, last = _chunk_key_range(last_index)
        for number, chunk in enumerate(chunks, start=position):
            assert first + number <= last, "a snapshot is not so large"
            row = (first + number, chunk, records.snapshot_chunk_checksum(chunk, last_index, number))
            self._connection.execute("REPLACE INTO snapshot_piece VALUES (?, ?, ?)", row)

    def collect_garbage(self) -> None:
        """Delete a small batch of compacted entries or old snapshot chunks. Raises `sqlite3.Error`."""
        with self._transaction():
            if self._has_unused_entries:
                self._drop_unused_entries()
            else:
                self._drop_unused_chunks()

    def _drop_unused_entries(self) -> None:
        """Delete a batch of compacted entries. Any that a crash leaves behind are harmless."""
        (first,) = self._connection.execute("SELECT min(position) FROM log").fetchone()  # None if the log is empty
        last = min(self._compacted_to, (first or 0) + ENTRIES_DROPPED_AT_ONCE - 1)
        self._connection.execute("DELETE FROM log WHERE position <= ?", (last,))
        self._has_unused_entries = first is not None and last < self._compacted_to

    def _drop_unused_chunks(self) -> None:
        """Delete a small batch of the chunks of snapshots older than the current one."""
        first, _ = _chunk_key_range(self._snapshot_index)
        statement = (
            "DELETE FROM snapshot_piece WHERE position IN "
            "(SELECT position FROM snapshot_piece WHERE position < ? ORDER BY position LIMIT ?)"
        )
        deleted_count = self._connection.execute(statement, (first, PIECES_DROPPED_AT_ONCE)).rowcount
        self._has_unused_chunks = deleted_count == PIECES_DROPPED_AT_ONCE  # after a full batch, more may remain

    def _insert_entries(self, entries: Sequence[Entry]) -> None:
        """Insert entries with one statement, since each statement releases the GIL and may wait long for it."""
        values: list[int | bytes] = []
        for entry in entries:
            record = encode(entry)
            values += (entry.index, record, records.checksum(record))
        placeholders = ",".join(("(?,?,?)",) * len(entries))
        query = f"INSERT INTO log VALUES {placeholders}"  # nosec B608 # placeholders only
        self._connection.execute(query, values)

    def _replace_single_row(self, table: str, record: bytes) -> None:
        """Overwrite the record and checksum in a one-row table."""
        self._connection.execute(f"REPLACE INTO {table} VALUES (1, ?, ?)", (record, records.checksum(record)))


def _chunk_key_range(last_index: int) -> tuple[int, int]:
    """Return the first and last row key that the chunks of the snapshot at `last_index` can have."""
    first = last_index << _CHUNK_NUMBER_BITS
    return first, first + (1 << _CHUNK_NUMBER_BITS) - 1


def last_known_progress(path: Path) -> LogProgress | None:
    """Return the newest readable progress record of a possibly corrupt log, if any, without changing the log."""
    candidates: list[LogProgress] = []
    for read in (_read_progress_file, _read_progress_row):
        try:
            if (progress := read(path)) is not None:
                candidates.append(progress)
        except (sqlite3.Error, OSError, MemoryError) as error:
            log.info("log_progress_unreadable", file=str(path), error=str(error))
    return max(candidates, key=lambda progress: progress.writes, default=None)


def _read_progress_file(path: Path) -> LogProgress | None:
    with closing(ProgressFile(progress_file_path(path))) as progress_file:
        return progress_file.read()


def _read_progress_row(path: Path) -> LogProgress | None:
    with closing(sqlite3.connect(f"{path.absolute().as_uri()}?mode=ro", uri=True, timeout=0)) as connection:
        record, stored_checksum = connection.execute("SELECT record, checksum FROM progress").fetchone() or (None, None)
    return records.decode_verified(record, stored_checksum, decode_progress)


def _advance_progress(progress: LogProgress, persist: Persist) -> LogProgress:
    """Return the log's progress record as it is after applying one write."""
    term = progress.term
    voted_for = progress.voted_for
    snapshot_index = progress.snapshot_index
    last_index = progress.last_index

    if persist.hard_state is not None:
        term = persist.hard_state.term
        voted_for = persist.hard_state.voted_for
    if persist.truncate_from is not None:
        last_index = min(last_index, persist.truncate_from - 1)
    if persist.entries:
        last_index = persist.entries[-1].index
    if persist.snapshot is not None:
        snapshot_index = persist.snapshot.last_index
    return progress._replace(
        term=term,
        voted_for=voted_for,
        snapshot_index=snapshot_index,
        last_index=max(last_index, snapshot_index),
        commit_index=max(progress.commit_index, persist.commit_index),
    )


@contextmanager
def translate_storage_errors(path: Path, reading: bool = False) -> Iterator[None]:
    """Convert SQLite and OS errors in the block to storage errors."""
    try:
        yield
    except (sqlite3.Error, OSError, MemoryError) as error:
        raise to_storage_error(path, error, reading) from error


def to_storage_error(path: Path, error: Exception, reading: bool = False) -> StorageFailed | LogUnusable | DamagedLog:
    """Convert a SQLite or OS error to the matching storage error."""
    if isinstance(error, OSError):
        return StorageFailed(
            path, DISK_FULL_MESSAGE if error.errno in DISK_FULL_ERRNOS else error.strerror or str(error)
        )
    if isinstance(error, MemoryError) and reading:
        # SQLite reports a corrupt length field as MemoryError.
        return DamagedLog(path, "the database", "is damaged (a record of impossible size)")

    # The low byte of an extended result code is the primary code.
    match getattr(error, "sqlite_errorcode", 0) & 0xFF:
        case sqlite3.SQLITE_FULL:
            return StorageFailed(path, DISK_FULL_MESSAGE)
        case sqlite3.SQLITE_BUSY | sqlite3.SQLITE_LOCKED:
            return LogUnusable(f"{path} is open in another process: stop that process first")
        case sqlite3.SQLITE_CORRUPT | sqlite3.SQLITE_NOTADB:
            return DamagedLog(path, "the database", f"is damaged ({error})")
        case sqlite3.SQLITE_ERROR | sqlite3.SQLITE_TOOBIG if reading:
            # The statements are valid, so the schema or a record must be corrupt.
            return DamagedLog(path, "the database", f"is damaged ({error})")
        case _:
            return StorageFailed(path, str(error) if isinstance(error, sqlite3.Error) else repr(error))
