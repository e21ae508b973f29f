"""Find out where a project's files come from, which decides who may delete them later (`volumes.core.removals`).

Whatever cannot be determined leads to files being kept.
"""

import ctypes
import hashlib
import os
import socket
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from swarmlet._util import strict_paths
from swarmlet.model.bundles import OriginKind

GIT_TIMEOUT_S = 60
# A repository's configuration can name programs. Listing files would run its file system monitor, and in a partial
# clone its transport, which `GIT_ALLOW_PROTOCOL` forbids.
LIST_FILES = ("git", "-c", "core.fsmonitor=", "ls-files", "-z", "--cached", "--recurse-submodules")
GIT_ENVIRONMENT = {"GIT_ALLOW_PROTOCOL": "", "GIT_OPTIONAL_LOCKS": "0"}
MACHINE_ID = Path("/etc/machine-id")

# From statx(2). The structure has the same layout on every architecture.
AT_FDCWD = -100
STATX_BTIME = 0x800
STATX_BYTES = 256
STATX_MASK_FIELD = slice(0, 4)
STATX_BTIME_FIELD = slice(80, 92)


def identify_directory(folder: Path) -> str:
    """Return a hash that identifies a directory of this machine. Raises `OSError`.

    The hash changes if the directory is deleted and made again, as far as the file system can tell.
    """
    # File systems reuse the numbers of inodes at once, so the time of creation is needed too.
    facts = (_identify_machine(), os.fsencode(folder), folder.stat().st_ino, _read_creation_time(folder))
    return hashlib.sha256(repr(facts).encode()).hexdigest()


def list_tracked_paths(directory: Path) -> tuple[OriginKind, set[str]]:
    """Return whether a directory is in a Git work tree, and the paths in it that Git tracks. Raises `OSError`.

    A directory counts as tracked if a file below it is.
    """
    # Git's own failure would not tell a plain directory from a repository that it refuses to read.
    if not any(strict_paths.lexists(parent / ".git") for parent in (directory, *directory.parents)):
        return OriginKind.DIRECTORY, set()

    # In a Git hook, variables such as `GIT_DIR` would select another repository.
    environment = dict(GIT_ENVIRONMENT)
    for name, value in os.environ.items():
        if not name.startswith("GIT_") or name.startswith("GIT_CONFIG_"):
            environment[name] = value
    try:
        listed = subprocess.run(
            LIST_FILES,
            cwd=directory,
            env=environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=GIT_TIMEOUT_S,
            check=True,
        )
    except (OSError, subprocess.SubprocessError):
        return OriginKind.UNKNOWN, set()

    tracked_paths = set[str]()
    for file in os.fsdecode(listed.stdout).split("\0"):
        path = file
        while path and path not in tracked_paths:
            tracked_paths.add(path)
            path = path.rpartition("/")[0]
    return OriginKind.WORK_TREE, tracked_paths


def _identify_machine() -> bytes:
    with suppress(OSError):
        if machine_id := MACHINE_ID.read_bytes().strip():
            return machine_id
    return os.fsencode(socket.gethostname())


def _read_creation_time(path: Path) -> str:
    """Return the time at which a path was created in some stable form, or an empty string if it is unknown."""
    if sys.platform != "linux":
        return str(getattr(path.stat(), "st_birthtime", ""))
    # Python's `stat` lacks this time on Linux.
    statx = getattr(ctypes.CDLL(None), "statx", None)
    status = ctypes.create_string_buffer(STATX_BYTES)
    if statx is None or statx(AT_FDCWD, os.fsencode(path), 0, STATX_BTIME, status) != 0:
        return ""
    filled_fields = int.from_bytes(status.raw[STATX_MASK_FIELD], sys.byteorder)
    return status.raw[STATX_BTIME_FIELD].hex() if filled_fields & STATX_BTIME else ""
