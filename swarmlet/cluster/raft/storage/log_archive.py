"""Crash-safe replacement of a node's Raft log with an empty one, archiving the old log.

The intent is first recorded atomically in `aside.json`. Then the old files are moved, the new log is created and the
intent file is removed. An interrupted operation is completed when the data directory is reopened. The log must not be
opened before that, or SQLite would apply the old write-ahead log to the new database.

The latest `ARCHIVES_MAX` archived logs stay in `aside/` for inspection.
"""

import shutil
import time
from contextlib import closing
from pathlib import Path

import structlog

from swarmlet._util import strict_paths
from swarmlet._util.atomic_file import sync_directory
from swarmlet.cluster.raft.core.durable import RestoredState
from swarmlet.cluster.raft.storage.errors import DirectoryDamaged, DirectoryUnusable
from swarmlet.cluster.raft.storage.identity import read_json_object, write_json_object
from swarmlet.cluster.raft.storage.log_database import LogDatabase
from swarmlet.cluster.raft.storage.progress import LogLineage, LogProgress, progress_file_path

INTENT_FILE = "aside.json"
ARCHIVE_DIRECTORY = "aside"
ARCHIVES_MAX = 3

log = structlog.get_logger()


def archive_raft_log(log_path: Path, reason: str, new_progress: LogProgress) -> Path:
    """Archive the Raft log, start an empty one with the state `new_progress`, and return the archive's path.

    Raises `DirectoryUnusable` and the storage's errors.
    """
    archive_name = f"{time.strftime('%Y%m%dT%H%M%S', time.gmtime())}-{reason}"
    write_json_object(log_path.parent / INTENT_FILE, {"kept": archive_name, **new_progress._asdict()})
    finish_log_archiving(log_path)
    return log_path.parent / ARCHIVE_DIRECTORY / archive_name


def finish_log_archiving(log_path: Path) -> None:
    """Complete a pending archiving of the Raft log, if there is one. Idempotent."""
    intent_path = log_path.parent / INTENT_FILE
    intent = read_json_object(intent_path)
    if intent is None:
        return
    try:
        # The intent file holds the archive's name under "kept". All its other fields describe the new log.
        archive = log_path.parent / ARCHIVE_DIRECTORY / str(intent.pop("kept"))
        new_progress = LogProgress(**{**intent, "lineage": LogLineage(*intent["lineage"])})
    except (KeyError, TypeError) as error:
        raise DirectoryDamaged(intent_path, f"its format is not valid for this version ({error})") from error
    try:
        # A crash may have interrupted an earlier attempt, so skip the steps that are already done.
        if not strict_paths.exists(archive):
            _move_log_files(log_path, archive)
        with closing(LogDatabase.open(log_path)) as database:
            database.load()
            if database.is_empty():
                empty_log = RestoredState(
                    new_progress.hard_state, snapshot=None, entries=(), lost_tail=new_progress.lost_tail
                )
                database.initialize(empty_log, new_progress.lineage)
        intent_path.unlink()
        sync_directory(log_path.parent)
    except OSError as error:
        raise DirectoryUnusable(log_path.parent, error.strerror or str(error)) from error
    log.warning("log_archived", path=str(archive))

    # Delete all but the newest archives. Their names start with a timestamp.
    archives = sorted(path for path in archive.parent.iterdir() if strict_paths.is_dir(path))
    for old_archive in archives[:-ARCHIVES_MAX]:
        shutil.rmtree(old_archive, ignore_errors=True)


def _move_log_files(log_path: Path, archive: Path) -> None:
    """Move the log's files into the archive directory, which gets its final name only when all are there."""
    staging = archive.with_name(archive.name + ".new")
    staging.mkdir(mode=0o700, parents=True, exist_ok=True)
    sqlite_files = (log_path.with_name(log_path.name + suffix) for suffix in ("", "-wal", "-shm"))
    for file in (*sqlite_files, progress_file_path(log_path)):
        if strict_paths.exists(file):
            file.replace(staging / file.name)
    sync_directory(log_path.parent)
    sync_directory(staging)
    staging.replace(archive)
    sync_directory(archive.parent)
