"""The records of deaths on a node's disk: one file a task, with a line for the index and a line for the records.

Rules:
- A task keeps its latest deaths and its very first one, which often caused the others.
- The node keeps `TASKS_MAX` tasks, `BYTES_MAX` and `KEPT_S` at most. Then the service with most tasks loses one,
  an ordinary end before a failure: neither a rollout nor a job that fails each minute displaces a rare crash.
- Files are not synced, so they never delay the Raft log. A file that a power cut has torn is dropped.
- A full disk is a cause of deaths. Records that can't be written stay in memory, `UNWRITTEN_MAX` at most.
- So they do while the task's file can't be read, as without descriptors: writing it would lose the earlier ones.

The methods block, and any thread may call them.
"""

import threading
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from urllib.parse import quote

import msgspec
import structlog

from swarmlet.model.evidence import DEATHS_OF_A_TASK_MAX, TaskEvidence, TaskSnapshot
from swarmlet.model.ids import TaskId
from swarmlet.model.objects import Task

DEATHS_DIR = "deaths"
TASKS_MAX, BYTES_MAX, KEPT_S = 500, 16 << 20, 7 * 86_400
UNWRITTEN_MAX = 16

log = structlog.get_logger()


class ArchiveEntry(msgspec.Struct, frozen=True):
    task: TaskId
    service: str
    created_at: float
    """Of the task: a stack that is removed and deployed again may use an id again."""
    died_at: float
    has_failed: bool
    size_bytes: int


class DeathArchive:
    def __init__(self, folder: Path) -> None:
        self.index: Mapping[TaskId, ArchiveEntry] = {}
        """Replaced at each change, so the event loop may read it."""
        self._folder, self._lock = folder, threading.Lock()
        self._unwritten: dict[TaskId, TaskEvidence] = {}

    def load(self) -> None:
        found = {}
        with self._lock, suppress(OSError):  # there is no folder before the first death
            for path in list(self._folder.iterdir()):
                try:
                    with path.open("rb") as file:
                        entry = msgspec.json.decode(file.readline(), type=ArchiveEntry)
                    found[entry.task] = entry
                except OSError as error:
                    log.warning("death_record_unreadable", file=path.name, problem=error.strerror)
                except msgspec.DecodeError as error:
                    log.warning("death_record_dropped", file=path.name, problem=str(error))
                    path.unlink()
        self.index = found

    def read(self, task: TaskId) -> TaskEvidence | None:
        return self._recalled(self.index.get(task))[0]

    def of(self, task: Task) -> TaskEvidence:
        """Also of one that has never died."""
        return self._recalled(self._entry_of(task))[0] or _without_deaths(task)

    def add(self, task: Task, death: TaskSnapshot) -> TaskEvidence:
        """An agent that starts meets ended containers again: a run that has its record keeps that."""
        with self._lock:
            kept, is_whole = self._recalled(before := self._entry_of(task))
            kept = kept or _without_deaths(task)
            if death.started_at is not None and any(each.started_at == death.started_at for each in kept.deaths):
                return kept
            self._unwritten[task.id] = kept = _with_later(kept, [death])
            body = kept.model_dump_json(exclude_defaults=True).encode()
            has_failed_unread = not is_whole and before is not None and before.has_failed
            has_failed = has_failed_unread or any(each.is_failure for each in kept.deaths)
            entry = ArchiveEntry(task.id, task.service, task.created_at, death.at, has_failed, len(body))
            self.index = {**self.index, task.id: entry}
            if is_whole:
                self._write(entry, body)
            self._make_room(task.id)
            return kept

    def expire(self, now: float) -> None:
        with self._lock:
            for entry in self.index.values():
                if entry.died_at < now - KEPT_S:
                    self._drop(entry.task)

    def _entry_of(self, task: Task) -> ArchiveEntry | None:
        entry = self.index.get(task.id)
        return entry if entry is not None and entry.created_at == task.created_at else None

    def _recalled(self, entry: ArchiveEntry | None) -> tuple[TaskEvidence | None, bool]:
        """What memory and the file have of a task, and whether that is all there is."""
        if entry is None:
            return None, True
        unwritten = self._unwritten.get(entry.task)
        try:
            head, _, body = self._path(entry.task).read_bytes().partition(b"\n")
            if msgspec.json.decode(head, type=ArchiveEntry).created_at != entry.created_at:
                return unwritten, True
            return _with_later(TaskEvidence.model_validate_json(body), unwritten.deaths if unwritten else ()), True
        except FileNotFoundError:  # it was never written
            return unwritten, True
        except (OSError, ValueError, msgspec.DecodeError) as error:
            log.warning("death_record_unreadable", task=entry.task, problem=type(error).__name__)
            return unwritten, not isinstance(error, OSError)

    def _write(self, entry: ArchiveEntry, body: bytes) -> None:
        beside = self._folder / "new"
        try:
            self._folder.mkdir(mode=0o700, exist_ok=True)
            beside.touch(mode=0o600)
            beside.write_bytes(msgspec.json.encode(entry) + b"\n" + body)
            beside.replace(self._path(entry.task))
            self._unwritten.pop(entry.task, None)
        except OSError as error:
            log.warning("death_record_not_written", task=entry.task, problem=error.strerror)

    def _make_room(self, newest: TaskId) -> None:
        if len(self._unwritten) > UNWRITTEN_MAX:
            self._drop(next(iter(self._unwritten)))
        while len(self.index) > TASKS_MAX or sum(each.size_bytes for each in self.index.values()) > BYTES_MAX:
            others = [each for each in self.index.values() if each.task != newest]
            tasks = Counter(each.service for each in others)
            self._drop(min((-tasks[each.service], each.has_failed, each.died_at, each.task) for each in others)[-1])

    def _drop(self, task: TaskId) -> None:
        self.index = {id_: each for id_, each in self.index.items() if id_ != task}
        self._unwritten.pop(task, None)
        with suppress(OSError):  # it was never written, or the next start finds it again
            self._path(task).unlink()

    def _path(self, task: TaskId) -> Path:
        return self._folder / f"{quote(task, safe='')}.json"


def _without_deaths(task: Task) -> TaskEvidence:
    return TaskEvidence(task=task.id, service=task.service, revision=task.revision, slot=task.slot)


def _with_later(kept: TaskEvidence, later: Sequence[TaskSnapshot]) -> TaskEvidence:
    """`later`: newest first; it may repeat some that are kept."""
    deaths = [*(each for each in later if each not in kept.deaths), *kept.deaths]
    del deaths[DEATHS_OF_A_TASK_MAX - 1 : -1]
    return kept.model_copy(update={"deaths": tuple(deaths)})
