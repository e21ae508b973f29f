"""The profiles of plain files.

A file's size alone decides which parts are hashed, so its digest is the same in every profile and on every volume.
"""

import codecs
import errno
import hashlib
import io
import os
import stat
from typing import IO, NamedTuple

from swarmlet.features.rehearsals.core.profiles import FILE_HEAD_BYTES, FileProfile
from swarmlet.features.rehearsals.disk.tree import open_file, open_regular_file
from swarmlet.features.volumes.storage.helper.merge import FILE, LINK, SENT_FILE_BYTES_MAX

FILES_MAX = 200_000
WHOLE_FILE_BYTES_MAX = 128 << 10
PIECE_BYTES = 4096
PIECE_COUNT = 4
DIGEST_BYTES = 12
READ_BYTES = 256 << 10


class Content(NamedTuple):
    """The parts of a file that its profile covers, or the target of a link."""

    status: os.stat_result
    pieces: bytes


class FileSample:
    """A bounded sample of a volume's files."""

    def __init__(self, divisor: int) -> None:
        self.divisor = divisor
        self.files: list[FileProfile] = []
        self.count = 0
        self.has_partial_digests = False

    def add(self, path: str, content: Content) -> None:
        """Count a file, and list it if its digest belongs to the sample."""
        status, pieces = content
        digest = _hash(_format_prefix(status.st_mode, status.st_size) + pieces)
        is_text = stat.S_ISREG(status.st_mode) and _is_text(pieces[:PIECE_BYTES])
        file = FileProfile(path, status.st_size, status.st_mtime_ns, digest, _hash(pieces[:FILE_HEAD_BYTES]), is_text)
        self.count += 1
        self.has_partial_digests |= status.st_size > WHOLE_FILE_BYTES_MAX
        if self._is_sampled(file):
            self.files.append(file)
        while len(self.files) > FILES_MAX:
            self.divisor *= 2
            self.files = list(filter(self._is_sampled, self.files))

    def _is_sampled(self, file: FileProfile) -> bool:
        return self.divisor == 1 or int.from_bytes(file.digest) % self.divisor == 0


def read_content(path: str) -> Content:
    """Read a link, a small file, or evenly spaced pieces from the start to the end of a large file."""
    # A volume may have millions of files, so this avoids a context manager and any call that it can do without.
    try:
        descriptor, status = open_regular_file(path)
    except OSError as error:
        if error.errno != errno.ELOOP:
            raise
        return Content(os.lstat(path), os.readlink(os.fsencode(path)))  # noqa: PTH115 - Path would normalize it
    try:
        if status.st_size <= WHOLE_FILE_BYTES_MAX:
            return Content(status, os.read(descriptor, status.st_size))
        pieces = b""
        for index in range(PIECE_COUNT):
            offset = (status.st_size - PIECE_BYTES) * index // (PIECE_COUNT - 1)
            pieces += os.pread(descriptor, PIECE_BYTES, offset)
        return Content(status, pieces)
    finally:
        os.close(descriptor)


def has_signature(path: str, content: Content, signature: str) -> bool:
    """Return whether a file or a link is exactly as the entry of a bundle describes it."""
    if stat.S_ISLNK(content.status.st_mode):
        return signature == LINK + os.fsdecode(content.pieces)
    if content.status.st_size > SENT_FILE_BYTES_MAX:
        return False
    with open_file(path) as descriptor, os.fdopen(descriptor, "rb", closefd=False) as file:
        return signature == FILE + hashlib.file_digest(file, "sha256").hexdigest()


def hash_whole_content(mode: int, size_bytes: int, content: IO[bytes]) -> bytes:
    """Hash all of a file, or a link's target. The result equals the profile's digest only if that covers all of it."""
    digest = hashlib.sha256(_format_prefix(mode, size_bytes))
    while chunk := content.read(READ_BYTES):
        digest.update(chunk)
    return digest.digest()[:DIGEST_BYTES]


def hash_whole_file(path: str, content: Content) -> bytes:
    """Return `hash_whole_content` of a file or a link, and read it again only if `content` has just pieces of it."""
    status = content.status
    if status.st_size <= WHOLE_FILE_BYTES_MAX:
        return hash_whole_content(status.st_mode, status.st_size, io.BytesIO(content.pieces))
    with open_file(path) as descriptor, os.fdopen(descriptor, "rb", closefd=False) as file:
        return hash_whole_content(status.st_mode, status.st_size, file)


def _format_prefix(mode: int, size_bytes: int) -> bytes:
    return b"%d %d " % (stat.S_IFMT(mode), size_bytes)


def _hash(content: bytes) -> bytes:
    return hashlib.sha256(content).digest()[:DIGEST_BYTES]


def _is_text(start: bytes) -> bool:
    try:
        codecs.utf_8_decode(start, "strict", False)  # not final, so it accepts a character that is cut off at the end
    except UnicodeDecodeError:
        return False
    return b"\0" not in start
