"""Open a path that others may change at any moment, without following symbolic links.

Checking a name and then using it leaves a gap in which a link can replace any of its components (CVE-2017-1002101,
CVE-2018-15664). Here each component is opened relative to the previous one, and the caller uses the descriptor.

openat2(2) with RESOLVE_NO_SYMLINKS does the same, but cannot name the link or create missing directories.
"""

import errno
import io
import os
import stat
from contextlib import suppress
from pathlib import Path, PurePosixPath

NEW_DIRECTORY_MODE = 0o755
_O_PATH = getattr(os, "O_PATH", os.O_RDONLY)
"""The flag that opens a path without reading it. The CLI also runs on macOS, which has no O_PATH."""


class LinkFound(OSError):
    """A component of a path is a symbolic link. `filename` is the path up to that component."""

    def __init__(self, path: str) -> None:
        super().__init__(errno.ELOOP, "Is a symbolic link", path)


def open_host_path(path: str, *, creates_directories: bool = False) -> int:
    """Return an `O_PATH` descriptor of an absolute path, which the caller closes. Blocks.

    Only a link in `/` itself is followed, such as `/srv -> /mnt/disk`, since no task is given that directory.

    Args:
        creates_directories: Whether to create missing components, including the last, as directories.

    Raises:
        LinkFound: If any other component is a link, also in the destination of that link.
        OSError: If a component is missing or cannot be opened or created.
    """
    descriptor = os.open("/", _O_PATH | os.O_DIRECTORY)
    opened_path = PurePosixPath("/")
    for name in _split_resolving_root_link(path):
        parent = descriptor
        opened_path /= name
        try:
            descriptor = _open_component(parent, opened_path, creates_directories)
        finally:
            os.close(parent)
    return descriptor


def open_regular_file(real_path: Path) -> io.BufferedReader:
    """Open a file for reading that was found by a walk from a resolved directory.

    Raises:
        OSError: If it is missing, or if it or a parent has been replaced by a link or a special file.
    """
    directory = open_host_path(str(real_path.parent))
    try:
        # Without O_NONBLOCK, opening a named pipe would block until it has a writer.
        descriptor = os.open(real_path.name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=directory)
    except OSError as error:
        raise OSError(error.errno, error.strerror, str(real_path)) from None
    finally:
        os.close(directory)
    if not stat.S_ISREG(os.fstat(descriptor).st_mode):
        os.close(descriptor)
        raise OSError(errno.EINVAL, "Is not a regular file", str(real_path))
    return os.fdopen(descriptor, "rb")


def _split_resolving_root_link(path: str) -> list[str]:
    """Return the components of a path, with a link in `/` replaced by its destination."""
    names = _list_names(path)
    if ".." in names:
        raise OSError(errno.EINVAL, "Has '..'", path)
    if not names:
        return []
    try:
        destination = os.readlink(f"/{names[0]}")  # noqa: PTH115
    except OSError:
        # The first component is not a link. Any other problem is reported when the component is opened.
        return names
    return _list_names(os.path.normpath(f"/{destination}")) + names[1:]


def _list_names(path: str) -> list[str]:
    return [name for name in path.split("/") if name not in ("", ".")]


def _open_component(parent: int, path: PurePosixPath, creates_directory: bool) -> int:
    """Open the last component of `path` in the directory `parent`. Raises `LinkFound` if it is a symbolic link."""
    try:
        # Without O_DIRECTORY, O_PATH would not trigger an automount.
        return os.open(path.name, _O_PATH | os.O_NOFOLLOW | os.O_DIRECTORY, dir_fd=parent)
    except FileNotFoundError:
        if not creates_directory:
            raise
        _create_directory(parent, path.name)
    except NotADirectoryError:
        pass  # a link, or a file to mount

    # Open the entry whatever its type, and then check the descriptor, which can't be swapped for a link any more.
    descriptor = os.open(path.name, _O_PATH | os.O_NOFOLLOW, dir_fd=parent)
    if stat.S_ISLNK(os.fstat(descriptor).st_mode):
        os.close(descriptor)
        raise LinkFound(str(path))
    return descriptor


def _create_directory(parent: int, name: str) -> None:
    # Another process may create or replace the entry concurrently. The caller detects that when it opens the entry.
    with suppress(FileExistsError, NotADirectoryError):
        os.mkdir(name, NEW_DIRECTORY_MODE, dir_fd=parent)
        descriptor = os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent)
        try:
            os.fchmod(descriptor, NEW_DIRECTORY_MODE)  # overrides the agent's restrictive umask
        finally:
            os.close(descriptor)
