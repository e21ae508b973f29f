"""Replaces a file as a whole: after a crash there is the old content or the new, never a mixture.

The way: write beside it, fsync, rename over it, fsync the directory (rename alone may come before the content).
"""

import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

_ONE_AT_A_TIME = threading.Lock()
"""The file beside has a fixed name, so that crashes leave one at most."""


def write_atomically(path: Path, content: bytes) -> None:
    """Raises `OSError`. Any thread of the one process that the directory belongs to may call it."""
    with _ONE_AT_A_TIME, replacing(path, path.with_name(path.name + ".new")) as file:
        file.write(content)


@contextmanager
def replacing(path: Path, beside: Path) -> Iterator[BinaryIO]:
    """A file for its owner only, written `beside`, that takes the path's place when the block ends well."""
    beside.unlink(missing_ok=True)
    try:
        with os.fdopen(os.open(beside, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600), "wb") as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        beside.replace(path)
    except BaseException:
        beside.unlink(missing_ok=True)
        raise
    sync_directory(path.parent)


def sync_directory(path: Path) -> None:
    """Makes sure that names created, renamed or removed in a directory survive a crash."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
