"""Recognition of the files of PostgreSQL, MySQL and MariaDB.

This is not a part of their engines in `features/databases`, whose table would load the whole model into the jail.
"""

import re
from collections.abc import Collection
from pathlib import Path

from swarmlet.features.rehearsals.core.profiles import Engine
from swarmlet.features.rehearsals.disk.messages import DataDirectory
from swarmlet.features.rehearsals.disk.tree import Directory, escape_path, is_locked, walk

_MYSQL_MARKERS = {"ibdata1", "mysql.ibd", "aria_log_control", "auto.cnf"}
_REMOVED_AT_SHUTDOWN = {"postmaster.pid", "ibtmp1"}
_MYSQL_FILE = re.compile(
    r".+\.(ibd|ibu|dblwr|MYD|MYI|MAD|MAI)|(ibdata|ibtmp|ib_logfile|undo_?|aria_log\.)\d+|#ib_redo\d+(_tmp)?"
)
_MYSQL_LOG = re.compile(r"(.+)\.(\d{6,}(\.idx)?|index|state)")
_POSTGRESQL_TABLESPACE = re.compile(r"PG_[\d.]+_\d{9}")


def find_data_directories(root: Path) -> list[DataDirectory]:
    """Return the servers' data directories at any depth."""
    data_directories = []
    for directory in walk(root):
        if engine := identify_engine(directory):
            path = escape_path(directory.path.relative_to(root))
            data_directories.append(DataDirectory(engine, path, _is_in_use(directory)))
    return data_directories


def is_server_directory(directory: Directory, engines: Collection[Engine]) -> bool:
    """Return whether a directory outside a data directory is a server's write-ahead log or tablespace."""
    if Engine.POSTGRESQL not in engines:
        return False
    return "archive_status" in directory.subdirectories or bool(_POSTGRESQL_TABLESPACE.fullmatch(directory.path.name))


def is_server_file(directory: Directory, name: str, engines: Collection[Engine]) -> bool:
    """Return whether a file outside a data directory is a server's log or tablespace."""
    if Engine.MYSQL not in engines:
        return False
    log = _MYSQL_LOG.fullmatch(name)
    is_indexed_log = log is not None and f"{log[1]}.index" in directory.files
    return is_indexed_log or bool(_MYSQL_FILE.fullmatch(name))


def identify_engine(directory: Directory) -> Engine | None:
    """Return the server whose data directory this is, if any."""
    if "PG_VERSION" in directory.files and "global" in directory.subdirectories:
        return Engine.POSTGRESQL
    if "mysql" in directory.subdirectories and directory.files & _MYSQL_MARKERS:
        return Engine.MYSQL
    return None


def _is_in_use(directory: Directory) -> bool:
    if directory.files & _REMOVED_AT_SHUTDOWN:
        return True
    # MySQL may keep its temporary tablespace elsewhere, but it locks its other files.
    return any(is_locked(directory.path / name, 0) for name in _MYSQL_MARKERS & directory.files)
