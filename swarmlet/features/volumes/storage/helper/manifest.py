"""The manifest of a tree: a summary of everything that a backup must bring back.

It is computed without restic, from the source and again from a restored copy, so that it checks restic too.
"""

import hashlib
import os
import re
import stat
from collections.abc import Sequence
from fnmatch import fnmatchcase
from pathlib import Path

from swarmlet._util import strict_paths
from swarmlet.features.volumes.storage.helper.digest import hash_file, walk_tree
from swarmlet.features.volumes.storage.helper.linux import run

HOLE_BYTES_MIN = 1 << 20
"""A file counts as sparse if its holes add up to this size."""
DATABASE_ID_PATTERNS = {
    b"/global/pg_control": rb"(.{8})",  # PostgreSQL's system identifier
    b"/auto.cnf": rb"\[auto\]\s+server-uuid=(\S+)",  # MySQL's server UUID
    b"/aria_log_control": rb"\xfe\xfe\x0c.(.{16})",  # MariaDB's Aria UUID
}
"""The files in which databases keep the identifier that they choose when they are initialized, by the path's end."""
INIT_FORK_PATTERN = re.compile(rb"(?P<table>(?:(?P<cluster>.*)/base|.*/PG_\d+_\d+)/\d+/\d+)_init", re.DOTALL)
"""Matches the file that marks an unlogged relation of PostgreSQL, in its data directory or in a tablespace."""
DATABASE_ID_BYTES_MAX = 256
DATABASE_IDS_MAX = 16
"""As in `model.backups`, which the helper does not import."""


def compute_manifest(root: Path, exclusions: Sequence[str]) -> dict[str, object]:
    """Return the fields of a `model.backups.Manifest` for a tree that does not change."""
    digest = hashlib.sha256()
    file_count = 0
    size_bytes = 0
    is_sparse = False
    database_ids = set()
    unlogged_table_count = 0
    prefix_length = len(os.fsencode(root)) + 1  # cutting off the root and its slash makes a path relative

    def is_included(path: bytes) -> bool:
        return not is_excluded(os.fsdecode(path[prefix_length:]), exclusions)

    for path, status in walk_tree(root, is_live=False, is_included=is_included):
        if stat.S_ISSOCK(status.st_mode):
            continue  # restic skips sockets, which are useless without their process
        fields: list[object] = [path[prefix_length:], status.st_mode]
        if os.geteuid() == 0:  # other users cannot restore owners
            fields += [status.st_uid, status.st_gid]
        if stat.S_ISREG(status.st_mode):
            fields += [status.st_size, hash_file(path)]
            file_count += 1
            size_bytes += status.st_size
            # `st_blocks` counts the allocated units of 512 bytes, so the difference is the size of the file's holes.
            is_sparse |= status.st_size - status.st_blocks * 512 >= HOLE_BYTES_MIN
            if database_id := _read_database_id(path):
                database_ids.add(database_id)
            unlogged_table_count += _marks_unlogged_rows(path, status)
        elif stat.S_ISLNK(status.st_mode):
            fields.append(os.readlink(path))  # noqa: PTH115 - Path would normalize the target
        digest.update(repr(fields).encode())
    return {
        "digest": digest.hexdigest()[:32],
        "file_count": file_count,
        "size_bytes": size_bytes,
        "is_sparse": is_sparse,
        "database_ids": sorted(database_ids)[:DATABASE_IDS_MAX],
        "unlogged_table_count": unlogged_table_count,
    }


def count_unlogged_tables(root: Path) -> int:
    """Return the `unlogged_table_count` of a tree that does not change, without reading any file."""
    count = 0
    for path, status in walk_tree(root, is_live=False):
        count += stat.S_ISREG(status.st_mode) and _marks_unlogged_rows(path, status)
    return count


def find_last_write(root: Path, now: float) -> float:
    """Return the Unix time of the last change to a tree. A file that claims a time after `now` is ignored."""
    times = (status.st_mtime for _path, status in walk_tree(root, is_live=True))
    return max((time for time in times if time <= now), default=now)


def _marks_unlogged_rows(path: bytes, status: os.stat_result) -> bool:
    """Return whether a file marks a table that has pages, and that PostgreSQL would empty at its next start."""
    match = INIT_FORK_PATTERN.fullmatch(path)
    if match is None or status.st_size:  # the marker of an index or a sequence has a page
        return False
    # A server that was shut down has removed this file, and keeps its unlogged tables.
    if match["cluster"] and not strict_paths.lexists(Path(os.fsdecode(match["cluster"]), "postmaster.pid")):
        return False
    table = Path(os.fsdecode(match["table"]))
    return strict_paths.lexists(table) and table.lstat().st_size > 0


def _read_database_id(path: bytes) -> str:
    """Return the digest of a database's identifier if a regular file holds one, or else an empty string."""
    for suffix, pattern in DATABASE_ID_PATTERNS.items():
        if path.endswith(suffix):
            with Path(os.fsdecode(path)).open("rb") as file:
                match = re.match(pattern, file.read(DATABASE_ID_BYTES_MAX), re.DOTALL)
            return hashlib.sha256(match[1]).hexdigest()[:16] if match else ""
    return ""


def is_excluded(path: str, exclusions: Sequence[str]) -> bool:
    """Return whether a relative path matches one of the glob patterns.

    A pattern without a slash is compared with the last component of the path, and any other with the whole path.
    """
    parts = path.split("/")
    for pattern in exclusions:
        pattern_parts = pattern.lstrip("/").split("/")
        compared = parts if "/" in pattern else parts[-1:]
        if len(compared) == len(pattern_parts) and all(map(fnmatchcase, compared, pattern_parts)):
            return True
    return False


def restore_holes(root: Path) -> None:
    """Free the blocks of zeros in a restored tree, which restic before 0.15 writes out."""
    for path, status in walk_tree(root, is_live=False):
        # Executable files are skipped, because changing a file clears its capabilities.
        if stat.S_ISREG(status.st_mode) and status.st_size >= HOLE_BYTES_MIN and not status.st_mode & 0o111:
            run("fallocate", "--dig-holes", os.fsdecode(path))
            os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
