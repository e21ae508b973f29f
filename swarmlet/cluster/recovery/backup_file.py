"""The backup file format: a checksummed snapshot of the committed cluster state.

Layout (big-endian): the 8 bytes `SWLTBKUP`, a series of frames, and the SHA-256 of everything before it. A frame has a
kind (1 byte), a length (4 bytes), a CRC-32 of kind and content (4 bytes), and the content. The frames are one header
(JSON), any number of state chunks (as in a snapshot, `store.codec`), any number of chunks of image files
(`features.images.backup`), and one trailer (JSON with the byte count).
"""

import hashlib
import json
import os
import struct
import zlib
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import BinaryIO

from msgspec import Struct
from msgspec.structs import asdict

from swarmlet._util.atomic_file import open_atomic_replacement
from swarmlet.errors import SwarmletError, quote_for_message
from swarmlet.model.releases.versions import BACKUP_FORMAT, GUARDED_BACKUP_FORMAT, GUARDED_LEVEL, SUPPORTED_LEVEL

MAGIC = b"SWLTBKUP"
FRAME = struct.Struct(">BII")
"""The header of a frame: its kind, the length of its content, and its CRC-32."""

# The kinds of frame: the backup's header, a chunk of the state, the trailer, and a chunk of the image files.
HEAD = 1
PIECE = 2
END = 3
IMAGES = 4

PIECE_BYTES_MAX = 16 * 1024 * 1024
JSON_BYTES_MAX = 64 * 1024
DIGEST_BYTES = 32
Take = Callable[[bytes], object]
"""A callback that receives each chunk while a backup is read, before the file's checksum has been verified."""


def discard_chunk(_chunk: bytes) -> None:
    """Ignore a chunk that the reader does not need."""


class BadBackup(SwarmletError):
    """A backup file is unreadable, corrupt, of another format, or cannot be decrypted."""

    def __init__(self, problem: str) -> None:
        super().__init__(f"this backup can't be used: {problem}")


class BackupHeader(Struct, frozen=True):
    """The metadata at the start of a backup file."""

    cluster: str
    node: str
    """Name of the node that produced the backup."""
    revision: int
    index: int
    term: int
    taken_at: float
    """Unix time."""
    version: str
    """Version of the agent that produced the backup."""
    state_keys: dict[str, str] = {}
    """Plaintext state keys in hex, by ID. Only versions 1 and 2 wrote them, into a backup without a recipient."""
    data_keys: dict[str, str] = {}
    """Plaintext data keys in hex, by ID. Only a backup that restic encrypts as a whole has them."""

    def public_fields(self) -> dict[str, object]:
        """Return the header fields that are safe to display, without the keys."""
        return {name: value for name, value in asdict(self).items() if not name.endswith("_keys")}


class BackupEncoder:
    """Produces the bytes of a backup file: call `start`, then `add` for each chunk, then `finish`."""

    def __init__(self, feature_level: int) -> None:
        self._format = GUARDED_BACKUP_FORMAT if feature_level >= GUARDED_LEVEL else BACKUP_FORMAT
        self._digest = hashlib.sha256()
        self._size_bytes = 0

    def start(self, header: BackupHeader) -> bytes:
        """Return the beginning of the file."""
        return self._add_to_checksum(
            MAGIC + _frame(HEAD, json.dumps({"format": self._format, **asdict(header)}).encode())
        )

    def add(self, kind: int, chunk: bytes) -> bytes:
        """Return the frame for a chunk of the state (`PIECE`) or of the image files (`IMAGES`)."""
        self._size_bytes += len(chunk)
        return self._add_to_checksum(_frame(kind, chunk))

    def finish(self) -> bytes:
        """Return the end of the file."""
        return self._add_to_checksum(_frame(END, _encode_trailer(self._size_bytes))) + self._digest.digest()

    def _add_to_checksum(self, part: bytes) -> bytes:
        """Add bytes to the checksum of the whole file, and return them unchanged."""
        self._digest.update(part)
        return part


def encode_backup(
    header: BackupHeader, state_chunks: Iterable[bytes], feature_level: int = SUPPORTED_LEVEL
) -> Iterator[bytes]:
    """Lazily yield the bytes of a backup file without images, given its header and state chunks."""
    encoder = BackupEncoder(feature_level)
    yield encoder.start(header)
    yield from (encoder.add(PIECE, chunk) for chunk in state_chunks)
    yield encoder.finish()


def read_backup(path: Path, take_images: Take = discard_chunk) -> tuple[BackupHeader, list[bytes]]:
    """Read and verify a backup, and return its header and state chunks. Raises `BadBackup`, also for I/O errors."""
    state_chunks: list[bytes] = []
    try:
        with path.open("rb") as file:
            # The call returns the header, and fills `state_chunks` through the callback.
            return _read_verified(file, state_chunks.append, take_images), state_chunks
    except OSError as error:
        raise BadBackup(f"{path}: {error.strerror or error}") from error


def save_backup(path: Path, parts: Iterable[bytes], take_images: Take = discard_chunk) -> BackupHeader:
    """Write and verify a backup atomically, with mode 0600. Raises `BadBackup` or `OSError`."""
    temporary_path = path.with_name(f".{path.name}.{os.getpid()}.new")
    with open_atomic_replacement(path, temporary_path) as file:
        file.writelines(parts)
        file.flush()
        # Read the file back and verify it before it replaces an earlier backup at `path`.
        with temporary_path.open("rb") as written:
            return _read_verified(written, take_state=discard_chunk, take_images=take_images)


def _read_verified(file: BinaryIO, take_state: Take, take_images: Take) -> BackupHeader:
    """Read and verify a whole backup, passing each state chunk to `take_state`. Raises `BadBackup`."""
    if file.read(len(MAGIC)) != MAGIC:
        raise BadBackup("it is not a swarmlet backup")
    digest = hashlib.sha256(MAGIC)
    kind, content = _read_frame(file, digest)
    if kind != HEAD:
        raise BadBackup("it is damaged: its header is missing")
    header = _parse_header(content)

    size_bytes = 0
    kind, content = _read_frame(file, digest)
    while kind in (PIECE, IMAGES):  # a chunk of the cluster state, or of the image files
        size_bytes += len(content)
        if kind == PIECE:
            take_state(content)
        else:
            take_images(content)
        kind, content = _read_frame(file, digest)

    # The trailer repeats the total size of the chunks, and the SHA-256 after it covers all the preceding bytes.
    if kind != END or content != _encode_trailer(size_bytes):
        raise BadBackup("it is damaged: chunks are missing, or there are two headers")
    if _read_exactly(file, DIGEST_BYTES) != digest.digest():
        raise BadBackup("it is damaged: its checksum does not match")
    if file.read(1):
        raise BadBackup("it has trailing data")
    return header


def _read_frame(file: BinaryIO, digest: "hashlib._Hash") -> tuple[int, bytes]:
    """Read and verify the next frame, add it to the file's checksum, and return its kind and content."""
    frame_header = _read_exactly(file, FRAME.size)
    kind, length, stored_checksum = FRAME.unpack(frame_header)
    length_max = JSON_BYTES_MAX if kind in (HEAD, END) else PIECE_BYTES_MAX
    if kind not in (HEAD, PIECE, END, IMAGES) or length > length_max:
        raise BadBackup("it is damaged: a frame is invalid")

    content = _read_exactly(file, length)
    if _checksum(kind, content) != stored_checksum:
        raise BadBackup("it is damaged: a frame's checksum does not match")
    digest.update(frame_header)
    digest.update(content)
    return kind, content


def _read_exactly(file: BinaryIO, length: int) -> bytes:
    content = file.read(length)
    if len(content) < length:
        raise BadBackup("it is truncated: it was not completely written or copied")
    return content


def _parse_header(content: bytes) -> BackupHeader:
    try:
        fields = json.loads(content)
        file_format = fields.pop("format")
        if file_format not in (BACKUP_FORMAT, GUARDED_BACKUP_FORMAT):
            relation = "a newer" if file_format > BACKUP_FORMAT else "an older"
            raise BadBackup(
                f"it was written by {relation} version of swarmlet "
                f"(format {file_format}; this version reads formats {BACKUP_FORMAT} and {GUARDED_BACKUP_FORMAT}): "
                "use the version that wrote it"
            )
        if unknown_names := sorted(fields.keys() - set(BackupHeader.__struct_fields__)):
            raise BadBackup(
                f"another version of swarmlet wrote it, since its header has {quote_for_message(unknown_names[0])}: "
                "use the version that wrote it"
            )
        return BackupHeader(**fields)
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        raise BadBackup(f"its header can't be read ({error})") from error


def _encode_trailer(size_bytes: int) -> bytes:
    return json.dumps({"size_bytes": size_bytes}).encode()


def _frame(kind: int, content: bytes) -> bytes:
    return FRAME.pack(kind, len(content), _checksum(kind, content)) + content


def _checksum(kind: int, content: bytes) -> int:
    return zlib.crc32(content, zlib.crc32(bytes((kind,))))
