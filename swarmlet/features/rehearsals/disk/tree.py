"""Access to a directory tree that programs are changing.

A race can make these functions follow a link in place of a directory. The jail makes that harmless.
"""

import errno
import fcntl
import os
import re
import stat
import struct
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

VANISHED = (FileNotFoundError, NotADirectoryError)
_FLOCK = struct.Struct("hhqqi4x")


class Directory(NamedTuple):
    """The names in a directory."""

    path: Path
    subdirectories: set[str]
    """The walk skips the names that its caller removes."""
    files: set[str]
    """Regular files and symbolic links."""


def walk(root: Path) -> Iterator[Directory]:
    """Yield every directory before its subdirectories. Raises `OSError` for one that exists but cannot be read."""
    pending = [root]
    while pending:
        directory = Directory(pending.pop(), set(), set())
        try:
            with os.scandir(directory.path) as entries:
                for entry in entries:
                    # Lenient check: a `DirEntry` hides no error except that the entry has vanished.
                    if entry.is_dir(follow_symlinks=False):
                        directory.subdirectories.add(entry.name)
                    elif entry.is_symlink() or entry.is_file():  # Lenient check: as above
                        directory.files.add(entry.name)
        except VANISHED:
            if directory.path == root:
                raise
            continue
        yield directory
        pending += [directory.path / name for name in sorted(directory.subdirectories, reverse=True)]


def open_regular_file(path: Path | str) -> tuple[int, os.stat_result]:
    """Return a regular file's descriptor and status. Raises `OSError` for anything else, and never waits for a FIFO."""
    descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    status = os.fstat(descriptor)
    if not stat.S_ISREG(status.st_mode):
        os.close(descriptor)
        raise OSError(errno.EINVAL, "Is not a regular file")
    return descriptor, status


@contextmanager
def open_file(path: Path | str) -> Iterator[int]:
    """Yield the descriptor of `open_regular_file`, and close it afterwards."""
    descriptor, _ = open_regular_file(path)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def read_head(path: Path | str, size_bytes: int) -> bytes:
    """Return the start of a regular file, or nothing if it does not exist."""
    try:
        with open_file(path) as descriptor:
            return os.read(descriptor, size_bytes)
    except VANISHED:
        return b""


def is_locked(path: Path | str, offset: int) -> bool:
    """Return whether another process has a write lock on a byte. The file is opened anew, since it may be replaced."""
    with suppress(*VANISHED), open_file(path) as descriptor:
        reply = fcntl.fcntl(descriptor, fcntl.F_GETLK, _FLOCK.pack(fcntl.F_RDLCK, os.SEEK_SET, offset, 1, 0))
        lock_type: int = _FLOCK.unpack(reply)[0]
        return lock_type != fcntl.F_UNLCK
    return False


def escape_path(path: Path | str) -> str:
    """Return a path as valid Unicode. Different paths stay different."""
    return os.fsencode(path).replace(b"\\", rb"\x5c").decode(errors="backslashreplace")


def unescape_path(text: str) -> str:
    """Reverse `escape_path`."""
    return os.fsdecode(re.sub(rb"\\x([0-9a-f]{2})", lambda match: bytes([int(match[1], 16)]), text.encode()))
