"""Apply a deploy's changes to a directory that programs write as well.

`features.volumes.core.merge_plan` decides the steps.

- An entry is replaced or deleted only if it is still what some deploy has put there. Otherwise it is a conflict.
- No symbolic link is followed, because a running program can create one at any moment.
- Each step is atomic and can be repeated.
"""

import errno
import hashlib
import os
import stat
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, NamedTuple

from swarmlet.features.volumes.storage.helper import Refused

# The signatures of `model.bundles`, which the helper does not import.
ABSENT = ""
DIRECTORY = "directory"
FILE = "file:"
LINK = "link:"
OTHER = "other"
INCOMING = ".swarmlet-incoming"
BLOCK_BYTES = 1 << 20
SENT_FILE_BYTES_MAX = 100 << 20
"""A larger file is a program's, and is not worth reading."""
CONFLICTS_NAMED_MAX = 100
_OPEN_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
_BLOCKED = (errno.ENOTDIR, errno.ELOOP, errno.ENOTEMPTY, errno.EEXIST, errno.EISDIR, errno.EBUSY)
"""The errors that mean that something of a program's is in the way."""


class Step(NamedTuple):
    """The desired state of one path."""

    path: str
    signature: str
    replaces: Sequence[str] | None
    """The signatures that may be replaced, some with `add_time`. None allows all, where no program has written yet."""
    is_changed: bool
    """Whether the user has changed the entry, so that keeping a program's version is a conflict."""
    offset: int = 0
    size_bytes: int = 0
    mtime_ns: int = 0
    access: Sequence[int] = ()
    """The mode, owner and group of a new entry. -1 takes the owner or group of its directory."""
    access_changes: Sequence[Sequence[int]] = ()
    """For an existing entry: the index in `access`, the value that was sent before, and the new value."""


class Merge:
    """One run of steps. Raises `OSError` or `Refused`."""

    def __init__(self, root: Path, contents: BinaryIO) -> None:
        self._root = root
        self._contents = contents
        self._offset = 0
        self._counts = dict.fromkeys(("added", "updated", "deleted", "held_back"), 0)
        self._conflicts: list[str] = []

    def run(self, steps: Sequence[Step], deletions_max: int) -> dict[str, object]:
        """Apply the steps, parents before children, and return the fields of a `model.volumes.Delivery`."""
        deletions = [step for step in reversed(steps) if step.signature == ABSENT]
        deletable: list[Step] = []
        for step in deletions:
            self._try(step, lambda step, parent, name: deletable.extend(self._find_deletable(step, parent, name)))

        if len(deletable) > deletions_max:
            self._counts["held_back"] = len(deletable)
        else:
            for step in deletions:
                self._try(step, self._delete)

        for step in steps:
            if step.signature != ABSENT:
                self._try(step, self._put)

        conflicts = sorted(set(self._conflicts))
        return {**self._counts, "conflicts": conflicts[:CONFLICTS_NAMED_MAX], "conflict_count": len(conflicts)}

    def _try(self, step: Step, action: Callable[[Step, int, str], None]) -> None:
        """Call an action with the descriptor of a step's directory and its name there."""
        try:
            with self._open_parent(step) as parent:
                action(step, parent, step.path.rpartition("/")[2] or ".")
        except OSError as error:
            if error.errno not in (*_BLOCKED, errno.ENOENT):
                raise
            if step.is_changed and step.signature != ABSENT:
                self._conflicts.append(step.path)

    @contextmanager
    def _open_parent(self, step: Step) -> Iterator[int]:
        with ExitStack() as descriptors:
            parent = os.open(self._root, _OPEN_DIRECTORY)
            descriptors.callback(os.close, parent)
            for name in step.path.split("/")[:-1]:
                if step.is_changed and step.signature != ABSENT and _read_signature(parent, name) == ABSENT:
                    os.mkdir(name, 0o700, dir_fd=parent)  # a program has removed it
                    _set_access(parent, name, _inherit(parent, (0o755, -1, -1)))
                parent = os.open(name, _OPEN_DIRECTORY, dir_fd=parent)
                descriptors.callback(os.close, parent)
            yield parent

    def _find_deletable(self, step: Step, parent: int, name: str) -> list[Step]:
        on_disk = _read_signature(parent, name)
        return [step] if on_disk not in (ABSENT, DIRECTORY) and _may_replace(step, on_disk, parent, name) else []

    def _delete(self, step: Step, parent: int, name: str) -> None:
        on_disk = _read_signature(parent, name)
        if on_disk == ABSENT:
            return
        if not _may_replace(step, on_disk, parent, name):
            if step.is_changed:
                self._conflicts.append(step.path)
        elif on_disk == DIRECTORY:
            os.rmdir(name, dir_fd=parent)  # it stays if it has a program's files
        else:
            os.unlink(name, dir_fd=parent)
            self._counts["deleted"] += 1

    def _put(self, step: Step, parent: int, name: str) -> None:
        on_disk = _read_signature(parent, name)
        if on_disk == step.signature:
            if step.access_changes:
                _set_access(parent, name, _change_access(step, parent, name))
            return
        if not _may_replace(step, on_disk, parent, name):
            if step.is_changed:
                self._conflicts.append(step.path)
            return

        is_edit = on_disk.startswith(FILE) and step.signature.startswith(FILE) and step.replaces is not None
        access = _change_access(step, parent, name) if is_edit else _inherit(parent, step.access)
        try:
            self._stage(step, parent)
            _set_access(parent, INCOMING, access)
            os.utime(INCOMING, ns=(step.mtime_ns, step.mtime_ns), dir_fd=parent, follow_symlinks=False)
            if _read_signature(parent, name) != on_disk:  # staging can take long
                self._conflicts.append(step.path)
                return
            if on_disk != ABSENT and DIRECTORY in (on_disk, step.signature):
                _remove(parent, name)
            os.rename(INCOMING, name, src_dir_fd=parent, dst_dir_fd=parent)
        finally:
            _remove(parent, INCOMING)
        if step.signature != DIRECTORY:
            self._counts["added" if on_disk == ABSENT else "updated"] += 1

    def _stage(self, step: Step, parent: int) -> None:
        _remove(parent, INCOMING)  # left by a run that was killed
        if step.signature == DIRECTORY:
            os.mkdir(INCOMING, 0o700, dir_fd=parent)
        elif step.signature.startswith(LINK):
            os.symlink(step.signature.removeprefix(LINK), INCOMING, dir_fd=parent)
        else:
            with os.fdopen(os.open(INCOMING, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=parent), "wb") as file:
                self._copy_content(step, file)
                if step.replaces is not None:  # after a power cut, a partial file would pass for a program's
                    file.flush()
                    os.fsync(file)

    def _copy_content(self, step: Step, file: BinaryIO) -> None:
        for _ in self._read_until(step.offset):
            pass
        digest = hashlib.sha256()
        for block in self._read_until(step.offset + step.size_bytes):
            digest.update(block)
            file.write(block)
        if FILE + digest.hexdigest() != step.signature:
            raise Refused(f"the content of {step.path!r} is incomplete or damaged")

    def _read_until(self, offset: int) -> Iterator[bytes]:
        while self._offset < offset and (block := self._contents.read(min(BLOCK_BYTES, offset - self._offset))):
            self._offset += len(block)
            yield block


def add_time(signature: str, mtime_ns: int) -> str:
    """Return a signature that also requires a modification time."""
    return f"{mtime_ns} {signature}"


def _may_replace(step: Step, on_disk: str, parent: int, name: str) -> bool:
    if step.replaces is None or on_disk in step.replaces:
        return True
    return on_disk != ABSENT and add_time(on_disk, os.lstat(name, dir_fd=parent).st_mtime_ns) in step.replaces


def _read_signature(parent: int, name: str) -> str:
    try:
        status = os.lstat(name, dir_fd=parent)
    except FileNotFoundError:
        return ABSENT
    if stat.S_ISDIR(status.st_mode):
        return DIRECTORY
    if stat.S_ISLNK(status.st_mode):
        return LINK + os.readlink(name, dir_fd=parent)
    if not stat.S_ISREG(status.st_mode) or status.st_size > SENT_FILE_BYTES_MAX:
        return OTHER
    with os.fdopen(os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=parent), "rb") as file:
        return FILE + hashlib.file_digest(file, "sha256").hexdigest()


def _remove(parent: int, name: str) -> None:
    with suppress(FileNotFoundError):
        try:
            os.unlink(name, dir_fd=parent)
        except IsADirectoryError:
            os.rmdir(name, dir_fd=parent)


def _inherit(parent: int, access: Sequence[int]) -> list[int]:
    mode, uid, gid = access
    directory = os.fstat(parent)
    return [mode, directory.st_uid if uid < 0 else uid, directory.st_gid if gid < 0 else gid]


def _change_access(step: Step, parent: int, name: str) -> list[int]:
    """Return an entry's mode, owner and group with the user's changes, except where a program has set another."""
    status = os.lstat(name, dir_fd=parent)
    access = [status.st_mode & 0o3777, status.st_uid, status.st_gid]
    for index, before, after in step.access_changes:
        if before in (-1, access[index]):
            access[index] = after
    return access


def _set_access(parent: int, name: str, access: Sequence[int]) -> None:
    mode, uid, gid = access
    if os.geteuid() == 0:
        with suppress(OSError):  # a rootless node has only some ids
            os.chown(name, uid, gid, dir_fd=parent, follow_symlinks=False)
    if not stat.S_ISLNK(os.lstat(name, dir_fd=parent).st_mode):
        descriptor = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=parent)
        try:
            is_directory = stat.S_ISDIR(os.fstat(descriptor).st_mode)
            if not is_directory:
                mode &= 0o777
            elif os.geteuid() != 0:
                mode |= stat.S_IRWXU  # only root can fill or empty a directory that it may not write
            os.fchmod(descriptor, mode)
        finally:
            os.close(descriptor)
