"""Atomic file replacement: after a crash the file has either the old or the new content.

Write a temporary file, fsync it, rename it over the target, then fsync the directory. Without the first fsync, the
rename could reach the disk before the content.
"""

import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

_WRITE_LOCK = threading.Lock()
"""The temporary file has a fixed name, so that crashes leave at most one behind. Writers must therefore take turns."""


def write_atomically(path: Path, content: bytes) -> None:
    """Replace a file's content atomically. Thread-safe, but only one process may use the directory.

    Raises `OSError`.
    """
    with _WRITE_LOCK, open_atomic_replacement(path, path.with_name(path.name + ".new")) as file:
        file.write(content)


@contextmanager
def open_atomic_replacement(path: Path, temporary_path: Path) -> Iterator[BinaryIO]:
    """Open a temporary file (mode 0600) at `temporary_path`, and rename it to `path` if the block succeeds."""
    temporary_path.unlink(missing_ok=True)
    try:
        with os.fdopen(
            os.open(temporary_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600), "wb"
        ) as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        temporary_path.replace(path)
    except BaseException:
        temporary_path.unlink(missing_ok=True)
        raise
    sync_directory(path.parent)


def sync_directory(path: Path) -> None:
    """Flush a directory to disk, so that created, renamed and removed entries survive a crash."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
