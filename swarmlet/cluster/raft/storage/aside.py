"""Puts a node's log aside and begins another in its place, as one step that a crash can't leave half done.

What is to be done is written down first (`aside.json`, replaced as a whole); then the old files are moved, the new log
is begun, and the note is removed. Whoever opens the data directory next finishes what the note says. Between the two a
log must never be opened: SQLite would take an old write-ahead log for that of a new database.
The files are kept in `aside/`, the latest `KEPT_MAX` of them, for people to look into.
"""

import shutil
import time
from contextlib import closing
from pathlib import Path

import structlog

from swarmlet._util.atomic_file import sync_directory
from swarmlet.cluster.raft.core.durable import RestoredState
from swarmlet.cluster.raft.storage.errors import DirectoryDamaged, DirectoryUnusable
from swarmlet.cluster.raft.storage.identity import read_object, write_object
from swarmlet.cluster.raft.storage.log_database import LogDatabase
from swarmlet.cluster.raft.storage.progress import Lineage, LogProgress, mark_path

NOTE_FILE = "aside.json"
ASIDE_DIRECTORY = "aside"
KEPT_MAX = 3

log = structlog.get_logger()


def set_log_aside(log_path: Path, reason: str, new: LogProgress) -> Path:
    """Where the old log is kept. Raises `DirectoryUnusable` and what the storage raises.

    `new`: what the new log begins with, which has no entries yet.
    """
    kept = f"{time.strftime('%Y%m%dT%H%M%S', time.gmtime())}-{reason}"
    write_object(log_path.parent / NOTE_FILE, {"kept": kept, **new._asdict()})
    finish_setting_aside(log_path)
    return log_path.parent / ASIDE_DIRECTORY / kept


def finish_setting_aside(log_path: Path) -> None:
    """Do what a note says, if there is one; as often as need be, with the same outcome."""
    note_path = log_path.parent / NOTE_FILE
    note = read_object(note_path)
    if note is None:
        return
    try:
        kept = log_path.parent / ASIDE_DIRECTORY / str(note.pop("kept"))
        new = LogProgress(**{**note, "lineage": Lineage(*note["lineage"])})
    except (KeyError, TypeError) as error:
        raise DirectoryDamaged(note_path, f"it is no note of this version ({error})") from error
    try:
        if not kept.exists():
            _move_all(log_path, kept)
        with closing(LogDatabase.open(log_path)) as database:
            database.load()
            if database.is_empty():
                database.initialize(RestoredState(new.hard_state, None, (), new.lost_tail), new.lineage)
        note_path.unlink()
        sync_directory(log_path.parent)
    except OSError as error:
        raise DirectoryUnusable(log_path.parent, error.strerror or str(error)) from error
    log.warning("log_set_aside", kept=str(kept))
    for old in sorted(path for path in kept.parent.iterdir() if path.is_dir())[:-KEPT_MAX]:
        shutil.rmtree(old, ignore_errors=True)


def _move_all(log_path: Path, kept: Path) -> None:
    """All of it, or it is begun again: the directory gets its name when all files are in it."""
    gathering = kept.with_name(kept.name + ".new")
    gathering.mkdir(mode=0o700, parents=True, exist_ok=True)
    of_sqlite = (log_path.with_name(log_path.name + suffix) for suffix in ("", "-wal", "-shm"))
    for file in (*of_sqlite, mark_path(log_path)):
        if file.exists():
            file.replace(gathering / file.name)
    sync_directory(log_path.parent)
    sync_directory(gathering)
    gathering.replace(kept)
    sync_directory(kept.parent)
