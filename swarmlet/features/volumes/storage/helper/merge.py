"""Apply the file changes of a deploy to a volume, without overwriting what its running programs have written.

`features.volumes.core.merge_plan` decides the steps.

- An entry is replaced or deleted only if it still has a version that a deploy wrote. Otherwise it is a conflict.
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

# A signature is a string that gives an entry's type, with a file's content hash or a link's target. These constants
# repeat those of `model.bundles`, which the helper does not import.
ABSENT = ""
DIRECTORY = "directory"
FILE = "file:"
LINK = "link:"
OTHER = "other"
TEMPORARY_NAME = ".swarmlet-incoming"
"""The temporary name under which an entry is written before it is renamed into place."""
UNFINISHED_FILL_NAME = ".swarmlet-unfinished"
"""Exists in a volume's root from before its first file is written until the last one is on the disk."""
BLOCK_BYTES = 1 << 20
SENT_FILE_BYTES_MAX = 100 << 20
"""A larger file cannot have come from a deploy, so it is not hashed."""
CONFLICTS_NAMED_MAX = 100
_OPEN_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
_PATH_BLOCKED_ERRORS = (errno.ENOTDIR, errno.ELOOP, errno.ENOTEMPTY, errno.EEXIST, errno.EISDIR, errno.EBUSY)
"""The errors which mean that an entry that a program has created is in the way of a step."""


class Step(NamedTuple):
    """The desired state of one path."""

    path: str
    signature: str
    replaces: Sequence[str] | None
    """The signatures on disk that this step may overwrite. Some also require a modification time (`add_time`).

    None allows any signature. It is used for a directory to which no program has written yet.
    """
    is_changed: bool
    """Whether the user has changed the entry, so that keeping a program's version is a conflict."""
    offset: int = 0
    """The position of the file's content in the stream that has the contents of all files."""
    size_bytes: int = 0
    mtime_ns: int = 0
    access: Sequence[int] = ()
    """The mode, owner and group of a new entry. -1 takes the owner or group of its directory."""
    access_changes: Sequence[Sequence[int]] = ()
    """Changes to an existing entry's `access`, each as (index in `access`, previously deployed value, new value)."""

    @property
    def writes_changed_entry(self) -> bool:
        """Whether the user has added or changed the entry, rather than deleted it or left it as it was."""
        return self.is_changed and self.signature != ABSENT


class Merge:
    """One run of steps. Raises `OSError` or `Refused`."""

    def __init__(self, root: Path, contents: BinaryIO) -> None:
        self._root = root
        self._contents = contents
        """The contents of all files, one after the other. The stream can only be read forwards."""
        self._offset = 0
        self._counts = dict.fromkeys(("added", "updated", "deleted"), 0)
        self._conflicts: list[str] = []

    def run(self, steps: Sequence[Step]) -> dict[str, object]:
        """Apply the steps, parents before children, and return the fields of a `model.volumes.Delivery`."""
        for step in reversed(steps):  # children are deleted before their parents
            if step.signature == ABSENT:
                self._run_in_parent(step, self._delete)

        for step in steps:
            if step.signature != ABSENT:
                self._run_in_parent(step, self._write_entry)

        conflicts = sorted(set(self._conflicts))
        return {**self._counts, "conflicts": conflicts[:CONFLICTS_NAMED_MAX], "conflict_count": len(conflicts)}

    def _run_in_parent(self, step: Step, action: Callable[[Step, int, str], None]) -> None:
        """Call an action with the descriptor of the step's parent directory and the entry's name in it.

        If the path is missing or blocked, a step that writes a changed entry becomes a conflict.
        """
        try:
            with self._open_parent(step) as parent:
                # The empty path is the volume's root directory.
                action(step, parent, step.path.rpartition("/")[2] or ".")
        except OSError as error:
            # A program has blocked or removed the path. Its change is kept, and the step is skipped.
            if error.errno not in (*_PATH_BLOCKED_ERRORS, errno.ENOENT):
                raise
            if step.writes_changed_entry:
                self._conflicts.append(step.path)

    @contextmanager
    def _open_parent(self, step: Step) -> Iterator[int]:
        """Yield a descriptor of the directory that contains the step's path, without following symbolic links."""
        with ExitStack() as descriptors:
            parent = os.open(self._root, _OPEN_DIRECTORY)
            descriptors.callback(os.close, parent)
            for name in step.path.split("/")[:-1]:
                if step.writes_changed_entry and _read_signature(parent, name) == ABSENT:
                    os.mkdir(name, 0o700, dir_fd=parent)  # a program has removed this directory
                    access = _inherit_owner(parent, (0o755, -1, -1))  # -1 takes the parent's owner and group
                    _set_access(parent, name, access)
                parent = os.open(name, _OPEN_DIRECTORY, dir_fd=parent)
                descriptors.callback(os.close, parent)
            yield parent

    def _delete(self, step: Step, parent: int, name: str) -> None:
        """Delete an entry, unless a program has modified it."""
        on_disk = _read_signature(parent, name)
        if on_disk == ABSENT:
            return
        if not _may_replace(step, on_disk, parent, name):
            if step.is_changed:  # the user has deleted what a program has modified
                self._conflicts.append(step.path)
        elif on_disk == DIRECTORY:
            os.rmdir(name, dir_fd=parent)  # fails harmlessly if a program has put files into the directory
        else:
            os.unlink(name, dir_fd=parent)
            self._counts["deleted"] += 1

    def _write_entry(self, step: Step, parent: int, name: str) -> None:
        """Create or replace an entry atomically, unless a program has modified it."""
        on_disk = _read_signature(parent, name)
        if on_disk == step.signature:
            if step.access_changes:
                _set_access(parent, name, _change_access(step, parent, name))
            return
        if not _may_replace(step, on_disk, parent, name):
            if step.is_changed:  # both the user and a program have changed the entry
                self._conflicts.append(step.path)
            return

        # An edited file starts from the mode and owner that it has on disk. Any other entry gets the deployed ones.
        is_edit = on_disk.startswith(FILE) and step.signature.startswith(FILE) and step.replaces is not None
        access = _change_access(step, parent, name) if is_edit else _inherit_owner(parent, step.access)
        try:
            self._stage(step, parent)
            _set_access(parent, TEMPORARY_NAME, access)
            os.utime(TEMPORARY_NAME, ns=(step.mtime_ns, step.mtime_ns), dir_fd=parent, follow_symlinks=False)
            # A program may have modified the entry while the new version was being written.
            if _read_signature(parent, name) != on_disk:
                self._conflicts.append(step.path)
                return
            # A rename cannot replace a directory with a file, nor a file with a directory.
            if on_disk != ABSENT and DIRECTORY in (on_disk, step.signature):
                _remove(parent, name)
            os.rename(TEMPORARY_NAME, name, src_dir_fd=parent, dst_dir_fd=parent)
        finally:
            _remove(parent, TEMPORARY_NAME)
        if step.signature != DIRECTORY:
            self._counts["added" if on_disk == ABSENT else "updated"] += 1

    def _stage(self, step: Step, parent: int) -> None:
        """Create the step's directory, link or file under `TEMPORARY_NAME`."""
        _remove(parent, TEMPORARY_NAME)  # left by a run that was killed
        if step.signature == DIRECTORY:
            os.mkdir(TEMPORARY_NAME, 0o700, dir_fd=parent)
        elif step.signature.startswith(LINK):
            os.symlink(step.signature.removeprefix(LINK), TEMPORARY_NAME, dir_fd=parent)
        else:
            with os.fdopen(
                os.open(TEMPORARY_NAME, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=parent), "wb"
            ) as file:
                self._copy_content(step, file)
                # Sync the file, or after a power cut the next merge would take it for a program's modification. That is
                # unnecessary in a new directory (`replaces` is None), where a repeated merge overwrites everything.
                if step.replaces is not None:
                    file.flush()
                    os.fsync(file)

    def _copy_content(self, step: Step, file: BinaryIO) -> None:
        """Copy the step's content from the stream into a file, and verify its hash."""
        # Skip the contents of the files that did not have to be written.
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
    """Return whether the entry on disk, which has the signature `on_disk`, is one that the step may overwrite."""
    if step.replaces is None or on_disk in step.replaces:
        return True
    # Some signatures in `replaces` match only together with the entry's modification time.
    return on_disk != ABSENT and add_time(on_disk, os.lstat(name, dir_fd=parent).st_mtime_ns) in step.replaces


def _read_signature(parent: int, name: str) -> str:
    """Return the signature of a directory entry: its type, with a file's content hash or a link's target."""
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


def _inherit_owner(parent: int, access: Sequence[int]) -> list[int]:
    """Return a mode, owner and group, in which an id of -1 is replaced by that of the parent directory."""
    mode, uid, gid = access
    directory = os.fstat(parent)
    return [mode, directory.st_uid if uid < 0 else uid, directory.st_gid if gid < 0 else gid]


def _change_access(step: Step, parent: int, name: str) -> list[int]:
    """Return an entry's mode, owner and group with the deploy's changes. A value that a program set is kept."""
    status = os.lstat(name, dir_fd=parent)
    # The mask keeps the permission, sticky and setgid bits, and drops setuid.
    access = [status.st_mode & 0o3777, status.st_uid, status.st_gid]
    for index, previously_deployed, new_value in step.access_changes:
        if previously_deployed in (-1, access[index]):  # -1 matches any present value
            access[index] = new_value
    return access


def _set_access(parent: int, name: str, access: Sequence[int]) -> None:
    """Set an entry's mode, owner and group without following a link. Files get no setuid, setgid or sticky bit."""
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
                mode |= stat.S_IRWXU  # without root, a later merge could not change a read-only directory
            os.fchmod(descriptor, mode)
        finally:
            os.close(descriptor)
