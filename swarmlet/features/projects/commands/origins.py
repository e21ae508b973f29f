"""Find out where a project's files come from, which decides who may delete them later (`volumes.core.removals`).

Whatever cannot be determined leads to files being kept.
"""

import ctypes
import hashlib
import os
import re
import socket
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from swarmlet._util import strict_paths
from swarmlet.model.bundles import OriginKind
from swarmlet.model.repositories import MARK_CHARACTERS_MAX, MARKS_MAX, PATH_CHARACTERS_MAX, RepositoryPlace

GIT_TIMEOUT_S = 60
# A repository's configuration can name programs. Listing files would run its file system monitor, and in a partial
# clone its transport, which `GIT_ALLOW_PROTOCOL` forbids.
GIT = ("git", "-c", "core.fsmonitor=")
LIST_FILES = ("ls-files", "-z", "--recurse-submodules")
SUBMODULE_MODE = "160000"
SHA1_CHARACTERS = 40
LFS_POINTER = "version https://git-lfs.github.com/spec/v1\noid sha256:{digest}\nsize {size_bytes}\n"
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
    if not is_in_work_tree(directory):
        return OriginKind.DIRECTORY, set()
    listing = run_git(directory, *LIST_FILES, "--cached")
    if listing is None:
        return OriginKind.UNKNOWN, set()

    tracked_paths = set[str]()
    for file in listing.split("\0"):
        path = file
        while path and path not in tracked_paths:
            tracked_paths.add(path)
            path = path.rpartition("/")[0]
    return OriginKind.WORK_TREE, tracked_paths


def list_blob_ids(directory: Path) -> dict[str, str]:
    """Return the ids of the contents that Git has for the files below a directory of a work tree, by path."""
    blob_ids = {}
    for line in (run_git(directory, *LIST_FILES, "--stage") or "").split("\0")[:-1]:
        details, _, path = line.partition("\t")
        mode, blob_id, _stage = details.split()
        if mode != SUBMODULE_MODE:  # one that is not checked out
            blob_ids[path] = blob_id
    return blob_ids


def is_blob(content: bytes, blob_id: str) -> bool:
    """Return whether Git has this content under an id: as it is, with its own line ends, or in LFS.

    Git is not asked, since it would run the filters that the repository's configuration names.
    """
    if _hash_blob(content, blob_id) == blob_id or _hash_blob(content.replace(b"\r\n", b"\n"), blob_id) == blob_id:
        return True
    pointer = LFS_POINTER.format(digest=hashlib.sha256(content).hexdigest(), size_bytes=len(content))
    return _hash_blob(pointer.encode(), blob_id) == blob_id


def locate_project(folder: Path, *, is_name_implied: bool) -> RepositoryPlace | None:
    """Return what identifies a directory on this machine, and in every clone of its repository if it has one."""
    try:
        inode = (folder.stat().st_ino, _read_creation_time(folder))
    except OSError:
        return None
    place = _locate_in_repository(folder) or RepositoryPlace()
    return place.model_copy(
        update={
            "directory": identify_directory(folder),
            "machine": hashlib.sha256(b"swarmlet project\0" + _identify_machine()).hexdigest(),
            "inode": hashlib.sha256(repr(inode).encode()).hexdigest(),
            "is_name_implied": is_name_implied,
        }
    )


def _locate_in_repository(folder: Path) -> RepositoryPlace | None:
    facts = run_git(folder, "rev-parse", "--is-shallow-repository", "--show-prefix")
    if facts is None:
        return None
    is_shallow, _, path = facts.removesuffix("\n").partition("\n")
    first_commits = run_git(folder, "rev-list", "--max-parents=0", "HEAD", "--") if is_shallow == "false" else None

    names = set()
    for line in (run_git(folder, "config", "--get-regexp", r"^remote\..*\.url$") or "").splitlines():
        # Only the last part is sent, since a URL can have a password.
        last_part = re.split(r"[/:\\]", line.removesuffix("/").removesuffix(".git").removesuffix("/"))[-1]
        names.add(_make_valid(last_part.lower())[:MARK_CHARACTERS_MAX])
    return RepositoryPlace(
        first_commits=tuple((first_commits or "").split()[-MARKS_MAX:]),
        names=tuple(sorted(names)[:MARKS_MAX]),
        path=_make_valid(path)[:PATH_CHARACTERS_MAX],
    )


def is_in_work_tree(directory: Path) -> bool:
    """Return whether a directory is in a Git work tree. Raises `OSError`."""
    # Git's own failure would not tell a plain directory from a repository that it refuses to read.
    return any(strict_paths.lexists(parent / ".git") for parent in (directory, *directory.parents))


def run_git(directory: Path, *arguments: str) -> str | None:
    """Return the output of a Git command that only reads, or None if it fails."""
    # In a Git hook, variables such as `GIT_DIR` would select another repository.
    environment = dict(GIT_ENVIRONMENT)
    for name, value in os.environ.items():
        if not name.startswith("GIT_") or name.startswith("GIT_CONFIG_"):
            environment[name] = value
    try:
        process = subprocess.run(
            (*GIT, *arguments),
            cwd=directory,
            env=environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=GIT_TIMEOUT_S,
            check=True,
        )
    except (OSError, subprocess.SubprocessError):
        return None
    return os.fsdecode(process.stdout)


def _make_valid(text: str) -> str:
    """Replace the bytes of a file name that are not UTF-8."""
    return text.encode(errors="replace").decode()


def _hash_blob(content: bytes, other_id: str) -> str:
    """Return Git's id for a content, by the algorithm of another id."""
    algorithm = "sha1" if len(other_id) == SHA1_CHARACTERS else "sha256"
    return hashlib.new(algorithm, b"blob %d\0" % len(content) + content, usedforsecurity=False).hexdigest()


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
