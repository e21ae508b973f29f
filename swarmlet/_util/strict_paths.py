"""Path checks that raise `OSError` if the answer is unknown. All of them block.

Since Python 3.14, `Path.exists`, `is_file` and `is_dir` return False after any error, such as an I/O error or a denied
permission. Use these instead wherever an absent file leads to creating, replacing or omitting data.
`tests/test_lints.py` enforces that. Like their namesakes, only `lexists`, `is_symlink` and `is_mount` do not follow a
symlink.
"""

import errno
import stat
from pathlib import Path

ABSENT = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)


def exists(path: Path) -> bool:
    """Return whether there is anything at a path."""
    return _read_mode(path) is not None


def is_file(path: Path) -> bool:
    """Return whether there is a regular file at a path."""
    return stat.S_ISREG(_read_mode(path) or 0)


def is_dir(path: Path) -> bool:
    """Return whether there is a directory at a path."""
    return stat.S_ISDIR(_read_mode(path) or 0)


def lexists(path: Path) -> bool:
    """Return whether there is anything at a path, even a dangling symlink."""
    return _read_mode(path, follow_symlinks=False) is not None


def is_symlink(path: Path) -> bool:
    """Return whether there is a symlink at a path."""
    return stat.S_ISLNK(_read_mode(path, follow_symlinks=False) or 0)


def is_mount(path: Path) -> bool:
    """Return whether a directory is the root, or is on another file system than its parent."""
    if not stat.S_ISDIR(_read_mode(path, follow_symlinks=False) or 0):
        return False
    status = path.stat()
    parent_status = path.resolve().parent.stat()
    is_on_other_device = status.st_dev != parent_status.st_dev
    is_own_parent = status.st_ino == parent_status.st_ino  # on one device, only `/` is
    return is_on_other_device or is_own_parent


def _read_mode(path: Path, *, follow_symlinks: bool = True) -> int | None:
    """Return a path's `st_mode`, or None if nothing exists there. Raises `OSError` for any other failure."""
    try:
        return path.stat(follow_symlinks=follow_symlinks).st_mode
    except ValueError:  # no file has such a name, for example one with a null character
        return None
    except OSError as error:
        if error.errno in ABSENT:
            return None
        raise
