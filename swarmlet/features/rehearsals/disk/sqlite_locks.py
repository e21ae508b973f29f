"""Observation of SQLite's write locks, which are POSIX locks on fixed bytes. F_GETLK tests one without taking it.

See https://sqlite.org/lockingv3.html and https://sqlite.org/walformat.html#locks.
"""

import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from swarmlet.features.databases.locks import HeldLock
from swarmlet.features.rehearsals.core.locks import LockTracker
from swarmlet.features.rehearsals.core.profiles import TableLock
from swarmlet.features.rehearsals.disk.tree import is_locked, read_head, unescape_path

INTERVAL_S = 0.02
OBSERVATIONS_PER_REPORT = 10
PENDING_BYTE = 1 << 30
RESERVED_BYTE = PENDING_BYTE + 1
SHARED_BYTE = PENDING_BYTE + 2
WAL_WRITE_BYTE = 120
JOURNAL_HEADER_BYTES = 28


def watch_sqlite(root: Path, databases: Sequence[str]) -> Iterator[list[TableLock]]:
    """Yield the longest lock so far on each database, several times a second and without end."""
    paths = {database: root / unescape_path(database) for database in databases}
    # An application in exclusive mode keeps its lock while it is idle. Only its journal shows when it writes.
    exclusive_databases = set(databases)
    for _ in range(OBSERVATIONS_PER_REPORT):
        exclusive_databases = {name for name in exclusive_databases if is_locked(paths[name], SHARED_BYTE)}
        time.sleep(INTERVAL_S)

    tracker = LockTracker()
    while True:
        yield tracker.list_locks()
        for _ in range(OBSERVATIONS_PER_REPORT):
            locks = []
            for database, path in paths.items():
                if is_locked(path, SHARED_BYTE):
                    if database not in exclusive_databases or any(read_head(f"{path}-journal", JOURNAL_HEADER_BYTES)):
                        locks.append(HeldLock(database, "", blocks_reads=True))
                elif is_locked(path, RESERVED_BYTE) or is_locked(f"{path}-shm", WAL_WRITE_BYTE):
                    locks.append(HeldLock(database, "", blocks_reads=False))
            tracker.observe(time.monotonic(), locks)
            time.sleep(INTERVAL_S)
