"""Stores crash records on a node's disk: one file per task, with an index line and a line of records.

- Each task keeps its latest records and its very first, which often caused the others.
- The node keeps at most `TASKS_MAX` tasks and `BYTES_MAX`, for `RETENTION_S`. Eviction takes from the service with the
  most tasks, and normal exits before failures, so neither a rollout nor a frequently failing job displaces a rare
  crash.
- Files are not fsynced, so they never delay the Raft log. A file corrupted by a power failure is dropped.
- A full disk can itself cause crashes, so up to `UNWRITTEN_MAX` records that cannot be written stay in memory.
- Records also stay in memory while the task's file is unreadable, since writing it would lose the earlier records.

The methods block and are thread-safe.
"""

import threading
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from urllib.parse import quote

import msgspec
import structlog

from swarmlet.model.evidence import CRASHES_PER_TASK_MAX, TaskEvidence, TaskSnapshot
from swarmlet.model.ids import TaskId
from swarmlet.model.objects import Task

CRASHES_DIR = "crashes"
TASKS_MAX = 500
BYTES_MAX = 16 << 20
RETENTION_S = 7 * 86_400
UNWRITTEN_MAX = 16

log = structlog.get_logger()


class CrashIndexEntry(msgspec.Struct, frozen=True):
    """The index entry for one task's crash records."""

    task: TaskId
    service: str
    created_at: float
    """When the task was created. A stack that is removed and redeployed may reuse a task id."""
    died_at: float
    """When the task last exited."""
    has_failed: bool
    """Whether any recorded exit was a failure."""
    size_bytes: int


class CrashArchive:
    """Size-limited on-disk archive of the crash records of a node's tasks."""

    def __init__(self, folder: Path) -> None:
        self.index: Mapping[TaskId, CrashIndexEntry] = {}
        """Replaced on each change rather than mutated, so the event loop may read it."""
        self._folder = folder
        self._lock = threading.Lock()
        self._unwritten: dict[TaskId, TaskEvidence] = {}
        """The records that are only in memory, because their task's file could not be read or written."""

    def load(self) -> None:
        """Load the index of crash records from disk, deleting corrupt files."""
        index = {}
        with self._lock, suppress(OSError):  # the directory does not exist before the first record
            for path in list(self._folder.iterdir()):
                try:
                    with path.open("rb") as file:
                        entry = msgspec.json.decode(file.readline(), type=CrashIndexEntry)
                    index[entry.task] = entry
                except OSError as error:
                    log.warning("crash_record_unreadable", file=path.name, error=error.strerror)
                except msgspec.DecodeError as error:
                    log.warning("crash_record_dropped", file=path.name, error=str(error))
                    path.unlink()
        self.index = index

    def read(self, task: TaskId) -> TaskEvidence | None:
        """Return the crash records for a task id, or None if there are none."""
        evidence, _ = self._load_records(self.index.get(task))
        return evidence

    def records_for_task(self, task: Task) -> TaskEvidence:
        """Return a task's crash records, which are empty if it has never exited."""
        evidence, _ = self._load_records(self._entry_of(task))
        return evidence or _empty_evidence(task)

    def add_record(self, task: Task, crash: TaskSnapshot) -> TaskEvidence:
        """Add a crash record and return all of the task's records.

        A run that already has a record keeps it, since a restarted agent finds exited containers again.
        """
        with self._lock:
            old_entry = self._entry_of(task)
            evidence, is_complete = self._load_records(old_entry)
            evidence = evidence or _empty_evidence(task)
            recorded_starts = [record.started_at for record in evidence.crashes]
            if crash.started_at is not None and crash.started_at in recorded_starts:
                return evidence

            evidence = _merge_records(evidence, [crash])
            self._unwritten[task.id] = evidence  # until `_write` succeeds
            body = evidence.model_dump_json(exclude_defaults=True).encode()
            has_failure_in_unreadable_file = not is_complete and old_entry is not None and old_entry.has_failed
            has_failed = has_failure_in_unreadable_file or any(record.is_failure for record in evidence.crashes)
            entry = CrashIndexEntry(task.id, task.service, task.created_at, crash.at, has_failed, len(body))
            self.index = {**self.index, task.id: entry}
            if is_complete:  # otherwise, writing would lose the records in the unreadable file
                self._write(entry, body)
            self._evict(task.id)
            return evidence

    def expire(self, now: float) -> None:
        """Delete the records of tasks whose last exit is older than the retention period."""
        with self._lock:
            for entry in self.index.values():
                if entry.died_at < now - RETENTION_S:
                    self._drop(entry.task)

    def _entry_of(self, task: Task) -> CrashIndexEntry | None:
        """Return a task's index entry, ignoring the entry of an earlier task that had the same id."""
        entry = self.index.get(task.id)
        return entry if entry is not None and entry.created_at == task.created_at else None

    def _load_records(self, entry: CrashIndexEntry | None) -> tuple[TaskEvidence | None, bool]:
        """Return a task's records from memory and disk, and whether they are complete.

        They are incomplete if an I/O error prevented reading the file. A corrupt file is treated as empty.
        """
        if entry is None:
            return None, True
        unwritten = self._unwritten.get(entry.task)
        try:
            index_line, _, body = self._path(entry.task).read_bytes().partition(b"\n")
            if msgspec.json.decode(index_line, type=CrashIndexEntry).created_at != entry.created_at:
                return unwritten, True  # the file belongs to an earlier task with the same id
            return _merge_records(TaskEvidence.model_validate_json(body), unwritten.crashes if unwritten else ()), True
        except FileNotFoundError:  # it was never written
            return unwritten, True
        except (OSError, ValueError, msgspec.DecodeError) as error:
            log.warning("crash_record_unreadable", task=entry.task, error=type(error).__name__)
            # After an I/O error, the file may still hold records. A corrupt file holds none that could be recovered.
            is_complete = not isinstance(error, OSError)
            return unwritten, is_complete

    def _write(self, entry: CrashIndexEntry, body: bytes) -> None:
        """Replace a task's file atomically. If that fails, its records stay in `_unwritten`."""
        temporary = self._folder / "new"
        try:
            self._folder.mkdir(mode=0o700, exist_ok=True)
            temporary.touch(mode=0o600)
            temporary.write_bytes(msgspec.json.encode(entry) + b"\n" + body)
            temporary.replace(self._path(entry.task))
            self._unwritten.pop(entry.task, None)
        except OSError as error:
            log.warning("crash_record_not_written", task=entry.task, error=error.strerror)

    def _evict(self, newest: TaskId) -> None:
        """Drop the records of tasks until the archive is within its limits. `newest` is the task just recorded."""
        if len(self._unwritten) > UNWRITTEN_MAX:
            oldest_unwritten_task = next(iter(self._unwritten))
            self._drop(oldest_unwritten_task)
        while len(self.index) > TASKS_MAX or sum(entry.size_bytes for entry in self.index.values()) > BYTES_MAX:
            others = [entry for entry in self.index.values() if entry.task != newest]
            # Evict from the service with the most tasks, its normal exits first and then its oldest. A rollout or a
            # frequently failing job then cannot displace the record of another service's rare crash.
            task_counts = Counter(entry.service for entry in others)
            ranks = [(-task_counts[entry.service], entry.has_failed, entry.died_at, entry.task) for entry in others]
            *_, victim = min(ranks)
            self._drop(victim)

    def _drop(self, task: TaskId) -> None:
        self.index = {id_: entry for id_, entry in self.index.items() if id_ != task}
        self._unwritten.pop(task, None)
        with suppress(OSError):  # the file may not exist; a leftover is indexed again at the next start
            self._path(task).unlink()

    def _path(self, task: TaskId) -> Path:
        return self._folder / f"{quote(task, safe='')}.json"


def _empty_evidence(task: Task) -> TaskEvidence:
    return TaskEvidence(task=task.id, service=task.service, revision=task.revision, slot=task.slot)


def _merge_records(evidence: TaskEvidence, later: Sequence[TaskSnapshot]) -> TaskEvidence:
    """Merge newer records into a task's evidence. `later` is ordered newest first and may contain duplicates."""
    crashes = [record for record in later if record not in evidence.crashes]
    crashes += evidence.crashes
    # Keep the latest records and the very first, whose crash often caused the others. The list is newest first.
    latest_count = CRASHES_PER_TASK_MAX - 1
    del crashes[latest_count:-1]  # everything between the latest records and the first
    return evidence.model_copy(update={"crashes": tuple(crashes)})
