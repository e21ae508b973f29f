"""The client side of file copies: packs uploads, and safely unpacks archives from a possibly hostile task.

Unpacking follows these rules, in addition to those of `node.exec.archive`:

- The user chooses the destination. The archive's name for its root is ignored (CVE-2019-6111).
- No symbolic link below the destination's directory is followed: each path component is opened relative to the previous
  one (CVE-2019-1002101, CVE-2018-15664).
- A file is written under a temporary name and then renamed, so it is never partial or written through a link.
- Devices, pipes and links that point outside the copy are skipped and reported. Existing directories keep their modes
  (CVE-2018-20685, CVE-2021-41089).
"""

import os
import secrets
import stat
import tarfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from swarmlet._util.no_follow import open_regular_file
from swarmlet.api.schema import ApiModel
from swarmlet.errors import quote_for_message
from swarmlet.node.exec.archive import DEPTH_MAX, END_MARKER, BadArchive, TarEntry, TarStreamReader
from swarmlet.node.exec.frames import PAYLOAD_BYTES_MAX

SKIP_REASONS_MAX = 20
UNCACHE_EVERY_BYTES = 16 << 20
"""How often a large file is flushed and dropped from the page cache (posix_fadvise(2)).

The copy then keeps reusing the same memory. Otherwise it would fill the page cache, which is slow in a virtual machine
and evicts the cached files of tasks.
"""
OPEN_DIRECTORY_FLAGS = getattr(os, "O_PATH", os.O_RDONLY) | os.O_DIRECTORY


class CopyReport(ApiModel):
    """The numbers of files and bytes copied, and the entries skipped."""

    files: int = 0
    size_bytes: int = 0
    skipped: int = 0
    skipped_because: tuple[str, ...] = ()
    """The paths and reasons of the first skipped entries."""

    def skip(self, path: Sequence[str], reason: str) -> None:
        """Record a skipped entry."""
        self.skipped += 1
        if self.skipped <= SKIP_REASONS_MAX:
            self.skipped_because += (f"{quote_for_message('/'.join(path))} {reason}",)


def pack_archive(source: Path, report: CopyReport) -> Iterator[bytes]:
    """Yield a tar archive of `source`. Only `source` itself is dereferenced. Raises `OSError` or `BadArchive`."""
    # The archive's root keeps the name that the user gave, even if that is a symbolic link to another name.
    root_name = Path(os.path.normpath(source.absolute())).name
    yield from _pack_entry(source.resolve(), root_name, (), report)
    yield END_MARKER


def _pack_entry(file: Path, root: str, path: tuple[str, ...], report: CopyReport) -> Iterator[bytes]:
    """Yield the tar data of a file or link, or of a directory and its contents. `path` is relative to `root`."""
    info = file.lstat()
    entry = TarEntry(path, tarfile.REGTYPE, info.st_mode & 0o777, int(info.st_mtime))
    if stat.S_ISDIR(info.st_mode) and len(path) <= DEPTH_MAX:
        yield entry._replace(type=tarfile.DIRTYPE).header(root)
        for child in sorted(file.iterdir()):
            yield from _pack_entry(child, root, (*path, child.name), report)
    elif stat.S_ISLNK(info.st_mode):
        yield entry._replace(type=tarfile.SYMTYPE, link=str(file.readlink())).header(root)
    elif stat.S_ISREG(info.st_mode):
        entry = entry._replace(size_bytes=info.st_size)
        remaining_bytes = info.st_size
        with open_regular_file(file) as opened:
            yield entry.header(root)
            while remaining_bytes:
                if not (data := opened.read(min(remaining_bytes, PAYLOAD_BYTES_MAX))):
                    raise BadArchive(f"{quote_for_message(str(file))} shrank while it was read")
                remaining_bytes -= len(data)
                yield data
        yield entry.padding
        report.files += 1
        report.size_bytes += entry.size_bytes
    else:  # a special file, or a directory deeper than `DEPTH_MAX`
        report.skip((root, *path), "is not a file, directory or link")


class ArchiveExtractor:
    """Extracts an untrusted tar stream. Its methods raise `BadArchive`, and the caller must close it."""

    def __init__(self, destination: Path, size_bytes_max: int) -> None:
        """Create an unpacker that extracts the archive's root as `destination`."""
        self.report = CopyReport()
        self._destination = destination
        self._reader = TarStreamReader(size_bytes_max)
        self._path: tuple[str, ...] = ()
        self._extracted_inodes: set[tuple[int, int]] = set()
        """The (device, inode) of each extracted file. Hard links may point only to these."""
        self._file: BinaryIO | None = None
        self._remaining_bytes = 0
        """How much of the current file's content has not been written yet."""
        self._entry_resources = ExitStack()
        """The open descriptors of the current entry. Closing them renames a complete file into place."""

    def feed(self, data: bytes) -> None:
        """Extract the next chunk of the archive."""
        try:
            for part in self._reader.feed(data):
                # The reader yields each entry's header, then its content in pieces.
                if isinstance(part, TarEntry):
                    self._begin_entry(part)
                else:
                    self._write(part)
                if not self._remaining_bytes:
                    self._entry_resources.close()
        except OSError as error:
            raise BadArchive(f"{quote_for_message('/'.join(self._path))} can't be written: {error.strerror}") from None

    def finish(self) -> CopyReport:
        """Check that the archive is complete, and return the report."""
        self._reader.finish()
        return self.report

    def close(self) -> None:
        """Release open files and delete an incomplete one."""
        self._entry_resources.close()

    def _write(self, content: memoryview) -> None:
        """Append content to the current file, and drop the file from the page cache every `UNCACHE_EVERY_BYTES`."""
        assert self._file is not None, "only files have content"
        intervals_left = self._remaining_bytes // UNCACHE_EVERY_BYTES
        self._remaining_bytes -= self._file.write(content)
        has_finished_interval = self._remaining_bytes // UNCACHE_EVERY_BYTES < intervals_left
        if has_finished_interval and hasattr(os, "posix_fadvise"):
            # Otherwise a large copy would evict other programs' files from the page cache.
            os.posix_fadvise(self._file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def _begin_entry(self, entry: TarEntry) -> None:
        """Create the directory or link that a tar header describes, or open the file whose content follows."""
        path = (self._destination.name, *entry.path)
        self._path = path
        directory = self._entry_resources.enter_context(self._open_directory(path[:-1]))
        if entry.type == tarfile.DIRTYPE:
            with suppress(FileExistsError):
                os.mkdir(path[-1], entry.mode | stat.S_IRWXU, dir_fd=directory)
            # This fails if the name already existed as a file or symbolic link instead of a directory.
            os.close(os.open(path[-1], OPEN_DIRECTORY_FLAGS | os.O_NOFOLLOW, dir_fd=directory))
        elif entry.type == tarfile.REGTYPE:
            self._file = self._entry_resources.enter_context(self._new_file(entry, directory))
        elif entry.type == tarfile.LNKTYPE:
            self._create_hard_link((path[0], *entry.link.split("/")), directory)
        elif entry.type != tarfile.SYMTYPE:
            self.report.skip(path, "is not a file, directory or link")
        elif entry.link_stays_inside:
            with self._replacing(directory) as temporary_name:
                os.symlink(entry.link, temporary_name, dir_fd=directory)
        else:
            self.report.skip(path, f"is a link to {quote_for_message(entry.link)}, outside of the copy")

    @contextmanager
    def _new_file(self, entry: TarEntry, directory: int) -> Iterator[BinaryIO]:
        """Yield a temporary file for the entry's content. On exit, set its modification time and count it."""
        disk = os.statvfs(directory)
        is_size_known = disk.f_blocks > 0  # some virtual file systems report no size
        if is_size_known and entry.size_bytes > disk.f_bavail * disk.f_frsize:
            raise BadArchive(
                f"{quote_for_message('/'.join(self._path))} has {entry.size_bytes} bytes, more than the disk has free"
            )
        with self._replacing(directory) as temporary_name:
            descriptor = os.open(temporary_name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, entry.mode, dir_fd=directory)
            with os.fdopen(descriptor, "wb") as file:
                self._remaining_bytes = entry.size_bytes
                yield file
                file.flush()
                os.utime(descriptor, (entry.modified_at, entry.modified_at))
                info = os.fstat(descriptor)
        self._extracted_inodes.add((info.st_dev, info.st_ino))
        self.report.files += 1
        self.report.size_bytes += entry.size_bytes

    def _create_hard_link(self, target_path: tuple[str, ...], directory: int) -> None:
        """Create the current entry as a hard link to `target_path`, which must be a file from this archive."""
        with self._open_directory(target_path[:-1]) as source_directory, self._replacing(directory) as temporary_name:
            info = os.stat(target_path[-1], dir_fd=source_directory, follow_symlinks=False)
            if not stat.S_ISREG(info.st_mode) or (info.st_dev, info.st_ino) not in self._extracted_inodes:
                raise BadArchive(
                    f"{quote_for_message('/'.join(self._path))} is a hard link to a file that is not part of the copy"
                )
            os.link(
                target_path[-1],
                temporary_name,
                src_dir_fd=source_directory,
                dst_dir_fd=directory,
                follow_symlinks=False,
            )

    @contextmanager
    def _replacing(self, directory: int) -> Iterator[str]:
        """Yield a temporary name for the current entry, and rename it into place once complete."""
        temporary_name = f".swarmlet-{secrets.token_hex(8)}"
        name = self._path[-1]
        # Replace only regular files and symbolic links. Otherwise a copy run by root could replace /dev/null.
        with suppress(FileNotFoundError):
            if stat.S_IFMT(os.lstat(name, dir_fd=directory).st_mode) not in (stat.S_IFREG, stat.S_IFLNK):
                raise BadArchive(f"{quote_for_message('/'.join(self._path))} already exists and is not a regular file")
        try:
            yield temporary_name
            if not self._remaining_bytes:  # otherwise the archive ended within this file
                os.rename(temporary_name, name, src_dir_fd=directory, dst_dir_fd=directory)
        finally:
            with suppress(FileNotFoundError):
                os.unlink(temporary_name, dir_fd=directory)

    @contextmanager
    def _open_directory(self, path: Sequence[str]) -> Iterator[int]:
        """Yield a descriptor of a directory below the destination's parent, without following symbolic links."""
        descriptor = os.open(self._destination.parent, OPEN_DIRECTORY_FLAGS)
        try:
            for name in path:
                parent_descriptor = descriptor
                descriptor = os.open(name, OPEN_DIRECTORY_FLAGS | os.O_NOFOLLOW, dir_fd=parent_descriptor)
                os.close(parent_descriptor)
            yield descriptor
        finally:
            os.close(descriptor)
