"""Path checks that raise `OSError` if the answer is unknown. All of them follow symlinks and block.

Since Python 3.14, `Path.exists`, `is_file` and `is_dir` return False after any error, such as an I/O error or a denied
permission. Use these instead wherever an absent file leads to creating, replacing or omitting data.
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


def _read_mode(path: Path) -> int | None:
    try:
        return path.stat().st_mode
    except ValueError:  # no file has such a name, for example one with a null character
        return None
    except OSError as error:
        if error.errno in ABSENT:
            return None
        raise
