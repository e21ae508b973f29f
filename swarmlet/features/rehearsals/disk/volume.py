"""The profile of everything on a volume that no database server holds."""

import os
import stat
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from swarmlet.features.rehearsals.core.profiles import VolumeProfile
from swarmlet.features.rehearsals.disk.files import FileSample, has_signature, hash_whole_file, read_content
from swarmlet.features.rehearsals.disk.messages import FindCopies, ReadVolume, VolumePlan
from swarmlet.features.rehearsals.disk.server_files import identify_engine, is_server_directory, is_server_file
from swarmlet.features.rehearsals.disk.sqlite import profile_databases
from swarmlet.features.rehearsals.disk.tree import VANISHED, escape_path, unescape_path, walk

SQLITE_HEADER = b"SQLite format 3\0"
SQLITE_SUFFIXES = ("wal", "shm", "journal")


def profile_directory(root: Path, request: ReadVolume) -> VolumeProfile:
    """Profile the files and the SQLite databases below a directory. Raises `OSError`."""
    plan = request.plan
    sample = FileSample(plan.file_divisor)
    database_paths = set[str]()
    prefix = f"{root}/"
    for relative_path in _list_files(root, request):
        stem, _, suffix = relative_path.rpartition("-")
        if suffix in SQLITE_SUFFIXES and stem in database_paths:
            continue
        path = prefix + relative_path
        signature = plan.delivered.get(relative_path)
        try:
            content = read_content(path)
            if content.pieces.startswith(SQLITE_HEADER):
                database_paths.add(relative_path)
            elif signature is None or not has_signature(path, content, signature):
                sample.add(escape_path(relative_path), content)
        except VANISHED:
            continue

    databases, failures = profile_databases(root, sorted(database_paths), plan)
    for name in failures.unreadable_databases:
        with suppress(*VANISHED):
            sample.add(name, read_content(f"{root}/{unescape_path(name)}"))
    return VolumeProfile(
        plan.volume,
        databases=tuple(databases),
        unreadable_databases=failures.unreadable_databases,
        files=tuple(sample.files),
        file_count=sample.count,
        file_divisor=sample.divisor,
        are_files_sampled=sample.has_partial_digests,
        errors=tuple(sorted(failures.errors)),
    )


def find_copies(root: Path, request: FindCopies) -> VolumeProfile:
    """Profile the files below a directory whose whole content is one of the requested ones. Raises `OSError`."""
    if request.paths is None:
        relative_paths = _list_files(root, ReadVolume(VolumePlan("")))
    else:
        relative_paths = map(unescape_path, request.paths)
    digests = set(request.digests)
    sizes = set(request.sizes)
    sample = FileSample(divisor=1)
    for relative_path in relative_paths:
        path = f"{root}/{relative_path}"
        with suppress(*VANISHED):
            status = os.lstat(path)
            is_readable = stat.S_ISREG(status.st_mode) or stat.S_ISLNK(status.st_mode)
            if not is_readable or status.st_size not in sizes:
                continue
            content = read_content(path)
            if hash_whole_file(path, content) in digests:
                sample.add(escape_path(relative_path), content)
    return VolumeProfile("", files=tuple(sample.files), file_count=sample.count, file_divisor=sample.divisor)


def _list_files(root: Path, request: ReadVolume) -> Iterator[str]:
    """Yield the relative paths of the files that belong to no server. A SQLite database precedes its other files."""
    idle_directories = set[Path]()
    for directory in walk(root):
        relative_path = directory.path.relative_to(root)
        if escape_path(relative_path) in request.served_directories:
            directory.subdirectories.clear()
            continue
        # All files of an idle data directory count, although they look like those of a running server.
        if identify_engine(directory) or directory.path.parent in idle_directories:
            idle_directories.add(directory.path)
        engines = () if directory.path in idle_directories else request.engines
        if is_server_directory(directory, engines):
            directory.subdirectories.clear()
            continue
        prefix = f"{relative_path}/".removeprefix("./")
        for name in sorted(directory.files):
            if not is_server_file(directory, name, engines):
                yield prefix + name
