"""The client's disk in a copy: it packs what goes to a task, and unpacks what a hostile task may have sent.

Rules of unpacking, beside those of `sessions.archive` (decision record 0197):
- The user names the destination. The archive's own name for its root counts for nothing (CVE-2019-6111).
- No symbolic link is followed below the destination's directory, whoever made it and whenever: each step of a path is
  opened relative to the one before (CVE-2019-1002101, CVE-2018-15664).
- A file is written under another name and then renamed. So it is whole or absent, and never written through a link.
- Links that lead out of the copy, devices and pipes are skipped and named. Directories that are there keep their modes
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

from swarmlet.api.schema import Schema
from swarmlet.errors import shown
from swarmlet.node.exec.archive import DEPTH_MAX, END_MARKER, ArchiveReader, BadArchive, TarEntry
from swarmlet.node.exec.frames import PAYLOAD_BYTES_MAX

SKIPPED_NAMED_MAX = 20
UNCACHE_EVERY_BYTES = 16 << 20
"""So often the kernel is asked to write a large file out, and to free the pages that it has written (posix_fadvise(2)).
The copy then reuses a few pages: new ones are dear in a virtual machine, and would displace what tasks have cached."""
DIRECTORY = os.O_PATH | os.O_DIRECTORY


class CopyReport(Schema):
    files: int = 0
    size_bytes: int = 0
    skipped: int = 0
    skipped_because: tuple[str, ...] = ()
    """Of the first ones."""

    def skip(self, path: Sequence[str], why: str) -> None:
        self.skipped += 1
        if self.skipped <= SKIPPED_NAMED_MAX:
            self.skipped_because += (f"{shown('/'.join(path))} {why}",)


def packed(source: Path, report: CopyReport) -> Iterator[bytes]:
    """A tar archive. Only `source` itself is followed if it is a link. Raises `OSError` and `BadArchive`."""
    yield from _packed(source.resolve(), Path(os.path.normpath(source.absolute())).name, (), report)
    yield END_MARKER


def _packed(file: Path, root: str, path: tuple[str, ...], report: CopyReport) -> Iterator[bytes]:
    found = file.lstat()
    entry = TarEntry(path, tarfile.REGTYPE, found.st_mode & 0o777, int(found.st_mtime))
    if stat.S_ISDIR(found.st_mode) and len(path) <= DEPTH_MAX:
        yield entry._replace(type=tarfile.DIRTYPE).header(root)
        for each in sorted(file.iterdir()):
            yield from _packed(each, root, (*path, each.name), report)
    elif stat.S_ISLNK(found.st_mode):
        yield entry._replace(type=tarfile.SYMTYPE, link=str(file.readlink())).header(root)
    elif stat.S_ISREG(found.st_mode):
        entry, left_bytes = entry._replace(size_bytes=found.st_size), found.st_size
        with file.open("rb", buffering=0) as opened:
            yield entry.header(root)
            while left_bytes:
                if not (data := opened.read(min(left_bytes, PAYLOAD_BYTES_MAX))):
                    raise BadArchive(f"{shown(str(file))} shrank while it was read")
                left_bytes -= len(data)
                yield data
        yield entry.padding
        report.files, report.size_bytes = report.files + 1, report.size_bytes + entry.size_bytes
    else:
        report.skip((root, *path), "is no file, directory or link")


class Unpacker:
    """Its methods raise `BadArchive`. The caller closes it."""

    def __init__(self, destination: Path, size_bytes_max: int) -> None:
        """`destination`: what the archive's root becomes."""
        self.report = CopyReport()
        self._destination, self._reader = destination, ArchiveReader(size_bytes_max)
        self._path: tuple[str, ...] = ()
        self._written: set[tuple[int, int]] = set()
        """Devices and inodes: hard links may lead only to these."""
        self._file: BinaryIO | None = None
        self._left_bytes = 0
        self._writing = ExitStack()

    def feed(self, data: bytes) -> None:
        try:
            for part in self._reader.feed(data):
                if isinstance(part, TarEntry):
                    self._begin(part)
                else:
                    self._write(part)
                if not self._left_bytes:
                    self._writing.close()
        except OSError as error:
            raise BadArchive(f"{shown('/'.join(self._path))} can't be written: {error.strerror}") from None

    def finish(self) -> CopyReport:
        self._reader.finish()
        return self.report

    def close(self) -> None:
        """Removes a file that is incomplete."""
        self._writing.close()

    def _write(self, content: memoryview) -> None:
        assert self._file is not None, "only files have content"
        steps_left = self._left_bytes // UNCACHE_EVERY_BYTES
        self._left_bytes -= self._file.write(content)
        if self._left_bytes // UNCACHE_EVERY_BYTES < steps_left:
            os.posix_fadvise(self._file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def _begin(self, entry: TarEntry) -> None:
        path = self._path = (self._destination.name, *entry.path)
        directory = self._writing.enter_context(self._directory(path[:-1]))
        if entry.type == tarfile.DIRTYPE:
            with suppress(FileExistsError):
                os.mkdir(path[-1], entry.mode | stat.S_IRWXU, dir_fd=directory)
            os.close(os.open(path[-1], DIRECTORY | os.O_NOFOLLOW, dir_fd=directory))
        elif entry.type == tarfile.REGTYPE:
            self._file = self._writing.enter_context(self._new_file(entry, directory))
        elif entry.type == tarfile.LNKTYPE:
            self._link((path[0], *entry.link.split("/")), directory)
        elif entry.type != tarfile.SYMTYPE:
            self.report.skip(path, "is no file, directory or link")
        elif entry.link_stays_inside:
            with self._replacing(directory) as temporary:
                os.symlink(entry.link, temporary, dir_fd=directory)
        else:
            self.report.skip(path, f"is a link to {shown(entry.link)}, outside of the copy")

    @contextmanager
    def _new_file(self, entry: TarEntry, directory: int) -> Iterator[BinaryIO]:
        disk = os.statvfs(directory)
        if disk.f_blocks and entry.size_bytes > disk.f_bavail * disk.f_frsize:
            raise BadArchive(f"{shown('/'.join(self._path))} has {entry.size_bytes} bytes, more than the disk has free")
        with self._replacing(directory) as temporary:
            made = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, entry.mode, dir_fd=directory)
            with os.fdopen(made, "wb") as file:
                self._left_bytes = entry.size_bytes
                yield file
                file.flush()
                os.utime(made, (entry.modified_at, entry.modified_at))
                found = os.fstat(made)
        self._written.add((found.st_dev, found.st_ino))
        self.report.files += 1
        self.report.size_bytes += entry.size_bytes

    def _link(self, other: tuple[str, ...], directory: int) -> None:
        with self._directory(other[:-1]) as beside, self._replacing(directory) as temporary:
            found = os.stat(other[-1], dir_fd=beside, follow_symlinks=False)
            if not stat.S_ISREG(found.st_mode) or (found.st_dev, found.st_ino) not in self._written:
                raise BadArchive(f"{shown('/'.join(self._path))} is a hard link to no file of the copy")
            os.link(other[-1], temporary, src_dir_fd=beside, dst_dir_fd=directory, follow_symlinks=False)

    @contextmanager
    def _replacing(self, directory: int) -> Iterator[str]:
        """A name for the present entry until it is whole."""
        temporary, name = f".swarmlet-{secrets.token_hex(8)}", self._path[-1]
        with suppress(FileNotFoundError):  # root could replace /dev/null
            if stat.S_IFMT(os.lstat(name, dir_fd=directory).st_mode) not in (stat.S_IFREG, stat.S_IFLNK):
                raise BadArchive(f"{shown('/'.join(self._path))} is in the way, and it is no file")
        try:
            yield temporary
            if not self._left_bytes:
                os.rename(temporary, name, src_dir_fd=directory, dst_dir_fd=directory)
        finally:
            with suppress(FileNotFoundError):
                os.unlink(temporary, dir_fd=directory)

    @contextmanager
    def _directory(self, path: Sequence[str]) -> Iterator[int]:
        opened = os.open(self._destination.parent, DIRECTORY)
        try:
            for name in path:
                opened, above = os.open(name, DIRECTORY | os.O_NOFOLLOW, dir_fd=opened), opened
                os.close(above)
            yield opened
        finally:
            os.close(opened)
