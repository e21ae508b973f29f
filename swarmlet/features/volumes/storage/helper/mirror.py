"""Copying a plain directory into a snapshot that shares its unchanged files with the previous snapshot, the base.

Each pass makes the snapshot equal to the live data, and leaves an index of the files' states. A file is unchanged only
if its inode and change time (ctime) are in an index (see `digest.py`), or if all its bytes have been compared.

`rsync --link-dest` was rejected. It trusts size and modification time, changes the mode and owner of shared files in
place, and keeps files linked that are no longer linked in the source.

Invariants:
- A file that has another link is never written or given new metadata. It is replaced.
- Two paths of a snapshot have the same inode only if they do in the live data. Only the first path of an inode is in
  the index, and a file is shared only with the same path of the base, so no two files can claim one inode of the base.
- A directory is made before its entries, so no path into the snapshot leads through a symbolic link.
"""

import errno
import fcntl
import json
import os
import shutil
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Self

from swarmlet.features.volumes.storage.helper import Refused
from swarmlet.features.volumes.storage.helper.digest import BLOCK_BYTES, CACHED_FILES_MAX, read_attributes

INDEX_NAME = "index.json"
UNPROVEN = ""
"""Stands in the index for the state of a file that might change again without getting a new ctime."""
INDEX_ENTRY_BYTES = 128
LINKS_MAX = 30_000
"""Less than half of the links that ext4 allows for one inode."""
FICLONE = 0x40049409
RACE_ERRORS = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.EINVAL, errno.ENXIO, errno.ENODATA, errno.EAGAIN)
"""The errors from reading a file that a running program has just deleted, replaced or leased."""


@dataclass
class Cost:
    """The work that a pass has to do."""

    size_bytes: int = 0
    """The size of all live data on disk."""
    copy_bytes: int = 0
    """The space that the snapshot still needs."""
    read_bytes: int = 0
    """The size of the files that must be copied or compared."""
    entry_count: int = 0
    """The files and directories that the snapshot lacks, even if they only need a link."""


class Mirror:
    """One pass from live data into a snapshot. Paths are strings, because `Path` is too slow for a frozen volume."""

    def __init__(self, live: Path, snapshot: Path | None, base: Path | None, boot_id: str) -> None:
        """Prepare a pass between the directories of trees. Only `estimate` works without a `snapshot`."""
        self._live_root = f"{live}/data"
        self._snapshot = snapshot
        self._snapshot_root = f"{snapshot}/data"
        self._base = base
        self._base_root = f"{base}/data"
        self._boot_id = boot_id
        self._first_paths: dict[tuple[int, int], str] = {}
        """The first path of each live inode that has several, by device and inode number."""
        self._directories: dict[str, os.stat_result] = {}
        """The live status of each directory."""
        self._stale_directories: set[str] = set()
        """The directories whose metadata must be set, once their entries no longer change."""

    @classmethod
    def between(cls, source: Path, target: Path | None, index_directory: Path | None) -> Self:
        """Prepare a pass between two directories that are not trees. The index must not outlive this boot."""
        mirror = cls(source, index_directory, base=None, boot_id="")
        mirror._live_root = str(source)
        mirror._snapshot_root = str(target)
        return mirror

    def estimate(self) -> Cost:
        """Measure the next pass without reading any file."""
        cost = Cost()
        earlier_index = _read_index(self._snapshot, self._boot_id)
        for path, status, _names in _walk(self._live_root, is_final=False):
            if self._find_first_path(path, status) != path:
                continue
            size_bytes = status.st_blocks * 512
            cost.size_bytes += size_bytes
            state = _describe_state(status)
            if earlier_index.get(path) == state:
                continue

            cost.entry_count += 1
            cost.copy_bytes += INDEX_ENTRY_BYTES
            if self._is_proven_by_base(path, status, state):
                continue

            cost.read_bytes += size_bytes
            # A file that looks unchanged nearly always is. If it is not, the caller's watch on the free space applies.
            if not self._is_shareable(path, status):
                present = _find_status(self._snapshot_root + path) if self._snapshot else None
                present_bytes = present.st_blocks * 512 if present and present.st_nlink == 1 else 0
                cost.copy_bytes += max(0, size_bytes - present_bytes)
        return cost

    def run(self, *, is_final: bool, settled_before_ns: int, count: Callable[[int], None]) -> None:
        """Update the snapshot.

        Args:
            is_final: Whether the writers are frozen. Otherwise, files that vanish meanwhile are skipped.
            settled_before_ns: A file with an earlier ctime is certain to get a new one with its next change.
            count: Gets the size of each block that is read.
        """
        assert self._snapshot is not None
        earlier_index = _read_index(self._snapshot, self._boot_id)
        # After an interrupted pass, the old index would no longer describe the snapshot.
        (self._snapshot / INDEX_NAME).unlink(missing_ok=True)
        index: dict[str, str] = {}
        for path, status, names in _walk(self._live_root, is_final=is_final):
            state = _describe_state(status)
            is_current = earlier_index.pop(path, None) == state
            if stat.S_ISDIR(status.st_mode):
                self._update_directory(path, status, names, is_current=is_current)
            elif (first_path := self._find_first_path(path, status)) != path:
                self._link(self._snapshot_root + first_path, path)
                continue
            elif not is_current and self._link_proven_file(path, status, state):
                is_current = True
            elif not is_current:
                try:
                    is_current = self._update_file(path, status, count, is_final=is_final)
                except OSError as error:
                    if is_final or error.errno not in RACE_ERRORS:
                        raise
                    self._first_paths.pop((status.st_dev, status.st_ino), None)  # there is no copy to link to
                    continue
            if len(index) < CACHED_FILES_MAX:
                is_proven = is_current or status.st_ctime_ns < settled_before_ns
                index[path] = state if is_proven else UNPROVEN

        for path in self._stale_directories:
            try:
                _copy_metadata(self._live_root + path, self._directories[path], self._snapshot_root + path)
            except OSError as error:
                if is_final or error.errno not in RACE_ERRORS:
                    raise
                index.pop(path, None)
        (self._snapshot / INDEX_NAME).write_text(json.dumps({"boot_id": self._boot_id, "states": index}))

    @cached_property
    def _base_index(self) -> dict[str, str]:
        return _read_index(self._base, self._boot_id)

    def _find_first_path(self, path: str, status: os.stat_result) -> str:
        """Return the first path at which this pass has seen a live inode."""
        if status.st_nlink == 1 or stat.S_ISDIR(status.st_mode):
            return path
        return self._first_paths.setdefault((status.st_dev, status.st_ino), path)

    def _update_directory(self, path: str, status: os.stat_result, names: list[str], *, is_current: bool) -> None:
        """Create a directory if necessary, and delete the entries that the live directory lacks."""
        target = self._snapshot_root + path
        self._directories[path] = status
        if not is_current:
            self._stale_directories.add(path)
            present = _find_status(target)
            if not (present and stat.S_ISDIR(present.st_mode)):
                self._remove(path)
                os.mkdir(target)
        for name in set(os.listdir(target)).difference(names):
            self._remove(f"{path}/{name}")

    def _is_proven_by_base(self, path: str, status: os.stat_result, state: str) -> bool:
        """Return whether a regular file has not changed since the base was taken."""
        return self._base_index.get(path) == state and stat.S_ISREG(status.st_mode)

    def _link_proven_file(self, path: str, status: os.stat_result, state: str) -> bool:
        """Share an unchanged file with one system call. Return False for any case that `_update_file` must examine."""
        if status.st_nlink > 1 or not self._is_proven_by_base(path, status, state):
            return False
        try:
            os.link(self._base_root + path, self._snapshot_root + path, follow_symlinks=False)
        except OSError:
            return False
        self._stale_directories.add(path.rpartition("/")[0])
        return True

    def _update_file(self, path: str, status: os.stat_result, count: Callable[[int], None], *, is_final: bool) -> bool:
        """Share or copy anything but a directory. Return whether the base's index has proved it to be unchanged."""
        source = self._live_root + path
        target = self._snapshot_root + path
        if not stat.S_ISREG(status.st_mode):
            self._remove(path)
            if stat.S_ISLNK(status.st_mode):
                os.symlink(os.readlink(source), target)
            else:
                os.mknod(target, status.st_mode, status.st_rdev)
            _copy_metadata(source, status, target)
            return False

        is_shareable = self._is_shareable(path, status)
        if is_shareable and self._is_proven_by_base(path, status, _describe_state(status)):
            self._link(self._base_root + path, path)
            return True

        with _open(source, os.O_RDONLY) as live_file:
            _require_same_file(live_file, status)
            # An entry point's `chown -R`, a restore or a reboot voids the proof, but leaves the files as they were.
            if is_shareable and self._equals_base(path, live_file, status.st_size, count):
                self._link(self._base_root + path, path)
            else:
                self._copy_file(path, status, live_file, count)
            if is_final and _describe_state(os.fstat(live_file)) != _describe_state(status):
                raise Refused(f"{path} has changed during the freeze: check that no program of the host writes to it")
        return False

    def _is_shareable(self, path: str, status: os.stat_result) -> bool:
        """Return whether the base has a file at a path that differs from the live file at most in its content."""
        if not stat.S_ISREG(status.st_mode) or path not in self._base_index:
            return False
        base_status = _find_status(self._base_root + path)
        if base_status is None or base_status.st_nlink + status.st_nlink > LINKS_MAX:
            return False
        return _list_metadata(base_status) == _list_metadata(status)

    def _equals_base(self, path: str, live_file: int, size_bytes: int, count: Callable[[int], None]) -> bool:
        """Compare the extended attributes and every byte of a live file with those in the base."""
        if read_attributes(self._live_root + path) != read_attributes(self._base_root + path):
            return False
        with _open(self._base_root + path, os.O_RDONLY) as base_file:
            extents = _list_extents(live_file, size_bytes) + _list_extents(base_file, size_bytes)
            for offset, length in _split_into_blocks(extents):
                count(length)
                if os.pread(live_file, length, offset) != os.pread(base_file, length, offset):
                    return False
        return True

    def _copy_file(self, path: str, status: os.stat_result, live_file: int, count: Callable[[int], None]) -> None:
        """Copy a regular file, over the result of an earlier pass if no other path shares that."""
        target = self._snapshot_root + path
        present = _find_status(target)
        is_private = present is not None and stat.S_ISREG(present.st_mode) and present.st_nlink == 1
        if not is_private:
            self._remove(path)
        with _open(target, os.O_RDWR | os.O_CREAT) as copy:
            _copy_content(live_file, copy, status.st_size, count)
        _copy_metadata(self._live_root + path, status, target)

    def _link(self, original: str, path: str) -> None:
        """Make a path of the snapshot a hard link to a file of this snapshot or of the base."""
        target = self._snapshot_root + path
        present = _find_status(target)
        if present is None or not os.path.samestat(present, os.lstat(original)):
            self._remove(path)
            os.link(original, target, follow_symlinks=False)

    def _remove(self, path: str) -> None:
        """Clear a path of the snapshot. This, or what the caller creates there, changes the time of its directory."""
        parent, _, _ = path.rpartition("/")
        self._stale_directories.add(parent)
        try:
            os.unlink(self._snapshot_root + path)
        except FileNotFoundError:
            pass
        except IsADirectoryError:
            shutil.rmtree(self._snapshot_root + path)


def _read_index(tree: Path | None, boot_id: str) -> dict[str, str]:
    """Return the state that each path of a snapshot had in the live data. A missing or cut index is empty."""
    if tree is None:
        return {}
    try:
        index = json.loads((tree / INDEX_NAME).read_bytes())
    except (FileNotFoundError, ValueError):
        return {}
    # A power cut can keep a file's new content and lose its new ctime, which fdatasync does not store. It can also
    # lose the copies of an unfinished snapshot.
    return index["states"] if index["boot_id"] == boot_id else dict.fromkeys(index["states"], UNPROVEN)


def _walk(root: str, *, is_final: bool) -> Iterator[tuple[str, os.stat_result, list[str]]]:
    """Yield each entry's path below `root`, its status and the names in it, in an order that depends only on names."""
    pending = [""]  # the stack of a depth-first walk
    while pending:
        path = pending.pop()
        try:
            status = os.lstat(root + path)
            names = sorted(os.listdir(root + path)) if stat.S_ISDIR(status.st_mode) else []
        except OSError as error:
            if is_final or error.errno not in RACE_ERRORS:
                raise
            continue
        yield path, status, names
        for name in names:
            pending.append(f"{path}/{name}")


def _describe_state(status: os.stat_result) -> str:
    """Return a value that identifies a live file, and changes with its content, metadata and number of links."""
    return f"{status.st_dev}:{status.st_ino}:{status.st_ctime_ns}"


def _list_metadata(status: os.stat_result) -> tuple[int, ...]:
    owner = (status.st_uid, status.st_gid) if os.geteuid() == 0 else ()  # only root can copy files with their owners
    return status.st_mode, status.st_size, status.st_mtime_ns, *owner


def _find_status(path: str) -> os.stat_result | None:
    try:
        return os.lstat(path)
    except (FileNotFoundError, NotADirectoryError):
        return None


@contextmanager
def _open(path: str, flags: int) -> Iterator[int]:
    """Open a regular file. The flags guard against a link or a pipe that a running program has put in its place."""
    descriptor = os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK, 0o600)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _require_same_file(descriptor: int, status: os.stat_result) -> None:
    """Raise `FileNotFoundError` if a file was replaced between reading its status and opening it."""
    opened = os.fstat(descriptor)
    if not (os.path.samestat(opened, status) and stat.S_ISREG(opened.st_mode)):
        raise FileNotFoundError(errno.ENOENT, "a file was replaced while it was being copied")


def _copy_content(source: int, target: int, size_bytes: int, count: Callable[[int], None]) -> None:
    """Make two files equal: with a reflink if the file system has them, or else by writing the blocks that differ."""
    os.ftruncate(target, size_bytes)
    with suppress(OSError):
        fcntl.ioctl(target, FICLONE, source)
        return
    target_extents = _list_extents(target, size_bytes)
    for offset, length in _split_into_blocks(_list_extents(source, size_bytes) + target_extents):
        count(length)
        block = os.pread(source, length, offset)
        present_block = os.pread(target, len(block), offset) if target_extents else bytes(len(block))
        if block != present_block and os.pwrite(target, block, offset) != len(block):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def _list_extents(descriptor: int, size_bytes: int) -> list[tuple[int, int]]:
    """Return the start and end of each part of a file that is not a hole.

    On ext4, this also waits for a slow `write` call, which has set the file's ctime before it began.
    """
    extents = []
    end = 0
    while end < size_bytes:
        try:
            start = os.lseek(descriptor, end, os.SEEK_DATA)
            end = os.lseek(descriptor, start, os.SEEK_HOLE)
        except OSError as error:
            if error.errno != errno.ENXIO:  # which means that only a hole follows
                raise
            break
        extents.append((start, min(end, size_bytes)))
    return extents


def _split_into_blocks(extents: list[tuple[int, int]]) -> Iterator[tuple[int, int]]:
    """Yield the offsets and lengths of blocks that cover extents once, even where the extents overlap."""
    covered_end = 0
    for start, end in sorted(extents):
        for offset in range(max(start, covered_end), end, BLOCK_BYTES):
            yield offset, min(BLOCK_BYTES, end - offset)
        covered_end = max(covered_end, end)


def _copy_metadata(source: str, status: os.stat_result, target: str) -> None:
    """Copy a file's owner, extended attributes, mode and times."""
    # The owner comes first, because setting it clears the file's capabilities and its set-user-ID bit.
    if os.geteuid() == 0:
        os.lchown(target, status.st_uid, status.st_gid)
    attributes = dict(read_attributes(source))
    for name, _value in read_attributes(target):  # from an earlier pass, or inherited from the directory's ACL
        if name not in attributes:
            os.removexattr(target, name, follow_symlinks=False)
    try:
        for name, value in attributes.items():
            os.setxattr(target, name, value, follow_symlinks=False)
    except PermissionError:
        # The source may now be of another type. A link cannot take `user.*` attributes, nor a file a default ACL.
        if _describe_state(os.lstat(source)) != _describe_state(status):
            raise FileNotFoundError(errno.ENOENT, "a file was replaced while it was being copied") from None
        raise
    if not stat.S_ISLNK(status.st_mode):
        os.chmod(target, stat.S_IMODE(status.st_mode))
    os.utime(target, ns=(status.st_atime_ns, status.st_mtime_ns), follow_symlinks=False)
