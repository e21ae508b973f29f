"""One node's blobs: content-addressed files, and the uploads that become them.

    blobs/HEX        verified and synced before it got this name
    checksums/HEX    the size, and a CRC-32 for each chunk; rebuilt from the blob if it is missing or damaged
    uploads/ID       incomplete; does not survive a restart
    quarantine/HEX   failed verification; kept for a while, for manual recovery

Every chunk is checked as it is read, so disk corruption is never served. All file I/O and hashing run in the store's
own threads, so that a slow disk delays no other component. Directories are created on first use.

Host clock: it sets and reads the files' modification times.
"""

import asyncio
import errno
import hashlib
import os
import re
import secrets
import shutil
import struct
import threading
import time
import zlib
from collections.abc import AsyncGenerator, AsyncIterable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TypeVar

import structlog

from swarmlet._util import strict_paths
from swarmlet._util.atomic_file import sync_directory
from swarmlet._util.waiting import ChangeSignal
from swarmlet.features.images.blob_errors import (
    BlobMissing,
    DigestMismatch,
    DiskFull,
    StorageFailed,
    TooManyTransfers,
    TransferFailed,
    UploadUnavailable,
)
from swarmlet.model.image_reference import DIGEST_PATTERN

CHUNK_BYTES = 1 << 20
THREADS_MAX = 4
UPLOADS_MAX = 512
WRITERS_MAX = 16
"""How many uploads may buffer whole chunks at once. The others write each piece as it arrives, to bound memory."""
DISK_TIMEOUT_S = 120.0
UPLOAD_IDLE_S = 3600.0
UPLOAD_STALL_S = 60.0
QUARANTINE_S = 7 * 86400.0
# A checksums file has the blob's size, followed by one CRC for each chunk.
_SIZE_FIELD = struct.Struct("!Q")
_CRC_FIELD = struct.Struct("!I")

T = TypeVar("T")
log = structlog.get_logger()


class BlobStore:
    """The blobs on this node's disk. All methods may raise `StorageFailed`, of which `DiskFull` is a kind."""

    def __init__(self, directory: Path, min_free_bytes: int = 0) -> None:
        self.directory = directory
        self.min_free_bytes = min_free_bytes
        self.uploads: dict[str, Upload] = {}
        """The unfinished uploads, by id."""
        self.changed = ChangeSignal()
        """Notified when a blob is added or found missing, an upload starts, or the disk is full."""
        self.counters = {"bytes_written": 0, "bytes_read": 0, "quarantined": 0}
        self.writer_count = 0
        """The number of uploads that are receiving a stream."""
        self.lock = threading.Lock()
        """Taken to delete a blob or to mark it as used, so that a blob in use is not deleted."""
        self._threads = ThreadPoolExecutor(THREADS_MAX, "images")

    def start_upload(self, repository: str = "") -> "Upload":
        """Start an empty upload. Raises `TooManyTransfers`."""
        if len(self.uploads) >= UPLOADS_MAX:
            raise TooManyTransfers(UPLOADS_MAX)
        upload = Upload(self, repository)
        self.uploads[upload.id] = upload
        self.changed.notify()
        return upload

    async def put(self, content: bytes, digest: str = "") -> str:
        """Store a small blob and return its digest. Raises `DigestMismatch` if it is not `digest`."""
        upload = self.start_upload()
        try:
            await upload.write(content)
            return await upload.finish(digest)
        finally:
            await upload.discard()

    async def size_of(self, digest: str) -> int | None:
        """Return a blob's size and mark it as recently used, or return None if it is not here."""
        try:
            return await self.run(self._touch, digest)
        except BlobMissing:
            self.changed.notify()  # tells the maintenance loop that a copy may be lost
            return None

    async def read(self, digest: str, start: int = 0, end: int | None = None) -> AsyncGenerator[bytes, None]:
        """Yield the verified bytes of a blob from `start` up to, but excluding, `end`.

        Raises:
            BlobMissing: If the blob is not here, or turns out to be corrupt and is quarantined.
        """
        while end is None or start < end:
            # Whole chunks are read, because each has one checksum. The requested range is then cut out.
            index, skip_bytes = divmod(start, CHUNK_BYTES)
            try:
                chunk = await self.run(self._read_chunk, digest, index)
            except BlobMissing:
                self.changed.notify()  # tells the maintenance loop that a copy may be lost
                raise
            stop = None if end is None else skip_bytes + end - start
            if piece := chunk[skip_bytes:stop]:
                self.counters["bytes_read"] += len(piece)
                yield piece
            if len(chunk) < CHUNK_BYTES:
                return
            start = (index + 1) * CHUNK_BYTES

    async def list_blobs(self) -> dict[str, float]:
        """Return the Unix time of each blob's last use, by digest."""
        modified_times = await self.run(_list_files, self.directory / "blobs")
        used_at_by_digest = {}
        for name, modified_at in modified_times.items():
            digest = f"sha256:{name}"
            if re.fullmatch(DIGEST_PATTERN, digest):
                used_at_by_digest[digest] = modified_at
        return used_at_by_digest

    async def delete(self, digest: str, unused_since: float) -> None:
        """Delete a blob, unless it was used after a Unix time."""

        def delete() -> None:
            with self.lock, suppress(FileNotFoundError):
                if self.path_of(digest).stat().st_mtime <= unused_since:
                    self.path_of(digest).unlink()
                    self.path_of(digest, "checksums").unlink()

        await self.run(delete)

    async def delete_leftovers(self) -> bool:
        """Delete abandoned uploads and old quarantined files, and return whether uploads or quarantined files exist."""
        for upload in list(self.uploads.values()):
            if not upload.is_busy and time.monotonic() - upload.active_at > UPLOAD_IDLE_S:
                await upload.discard()

        uploads = self.directory / "uploads"
        quarantine = self.directory / "quarantine"
        # A file that belongs to no open upload is a leftover, for example from before a restart.
        stale = [uploads / name for name in await self.run(_list_files, uploads) if name not in self.uploads]
        quarantined = await self.run(_list_files, quarantine)
        for name, quarantined_at in quarantined.items():
            if time.time() - quarantined_at > QUARANTINE_S:
                stale.append(quarantine / name)
        for path in stale:
            await self.run(partial(path.unlink, missing_ok=True))
        return bool(self.uploads or quarantined)

    async def free_fraction(self) -> float:
        """Return the share of the disk that images may still use, from 0 to 1."""
        free_bytes, total_bytes = await self.measure_disk()
        return free_bytes / max(1, total_bytes)

    async def measure_disk(self) -> tuple[int, int]:
        """Return the bytes that images may still use, and the size of the disk."""
        # The directory may not exist yet, so its nearest existing ancestor is measured.
        paths = (self.directory, *self.directory.absolute().parents)
        usage = await self.run(lambda: shutil.disk_usage(next(filter(strict_paths.exists, paths))))
        return max(0, usage.free - self.min_free_bytes), usage.total

    def close(self) -> None:
        """Release the threads once their current work is done."""
        self._threads.shutdown(wait=False, cancel_futures=True)

    def path_of(self, digest: str, kind: str = "blobs") -> Path:
        """Return where a blob is stored. Reading that file directly skips verification."""
        if not re.fullmatch(DIGEST_PATTERN, digest):
            raise BlobMissing(digest)
        return self.directory / kind / digest.removeprefix("sha256:")

    async def run(self, work: Callable[..., T], *arguments: object) -> T:
        """Run blocking file operations in the store's threads."""
        try:
            async with asyncio.timeout(DISK_TIMEOUT_S):
                return await asyncio.get_running_loop().run_in_executor(self._threads, work, *arguments)
        except OSError as error:
            raise StorageFailed.from_os_error(self.directory, error) from None

    def _touch(self, digest: str) -> int:
        """Mark a blob as used and return its size. The blob is verified if its recorded size differs."""
        try:
            with self.lock, suppress(OSError):  # a read-only disk can still serve
                os.utime(self.path_of(digest), (time.time(),) * 2)  # the access and modification times
            size_bytes = self.path_of(digest).stat().st_size
            recorded_size = _read_range(self.path_of(digest, "checksums"), 0, _SIZE_FIELD.size)
            if recorded_size != _SIZE_FIELD.pack(size_bytes):
                self._verify(digest)
        except FileNotFoundError:
            raise BlobMissing(digest) from None
        return size_bytes

    def _read_chunk(self, digest: str, index: int) -> bytes:
        """Return one chunk of a blob after checking its CRC, or b"" beyond the blob's end. Raises `BlobMissing`."""
        path = self.path_of(digest)
        checksums_path = self.path_of(digest, "checksums")
        chunk = _read_range(path, index * CHUNK_BYTES, CHUNK_BYTES)  # None if the file is missing or unreadable
        # A chunk that starts beyond the blob's end has no CRC to check. `_touch` returns the blob's size.
        if chunk == b"" and index * CHUNK_BYTES > self._touch(digest):
            return b""

        crc = _CRC_FIELD.pack(zlib.crc32(chunk or b""))
        crc_offset = _SIZE_FIELD.size + index * _CRC_FIELD.size
        if chunk is None or _read_range(checksums_path, crc_offset, _CRC_FIELD.size) != crc:
            # The checksums file may be damaged rather than the blob, and this may be the only copy. So the whole blob
            # is verified against its digest before it is given up.
            expected = self._verify(digest)[crc_offset : crc_offset + _CRC_FIELD.size]
            if chunk is None or expected != crc:
                raise BlobMissing(digest)
        return chunk

    def _verify(self, digest: str) -> bytes:
        """Verify a blob against its digest, and rewrite and return its checksums.

        A corrupt blob is moved to the quarantine directory, and `BlobMissing` is raised.
        """
        hasher = _Hasher()
        path = self.path_of(digest)
        while chunk := _read_range(path, hasher.size_bytes, CHUNK_BYTES):
            hasher.update(chunk)
        was_read_to_end = chunk is not None  # b"" is the end of the file, and None is a failed read
        if was_read_to_end and hasher.digest == digest:
            with suppress(OSError):
                _write_checksums(self.path_of(digest, "checksums"), hasher.checksums)
            return hasher.checksums

        # A corrupt blob is kept for a while, for manual recovery.
        if strict_paths.exists(path):
            with suppress(FileNotFoundError):
                (self.directory / "quarantine").mkdir(0o700, exist_ok=True)
                path.replace(self.path_of(digest, "quarantine"))
                os.utime(self.path_of(digest, "quarantine"))
                self.counters["quarantined"] += 1
                log.error("blob_quarantined", digest=digest, directory=str(self.directory))
                self.path_of(digest, "checksums").unlink()
        raise BlobMissing(digest)


class Upload:
    """A blob that is being written. It is discarded if the disk fails, or if it is left idle for an hour."""

    def __init__(self, store: BlobStore, repository: str) -> None:
        self.id = secrets.token_hex(16)
        self.repository = repository
        self.size_bytes = 0
        """The bytes accepted so far, which is the offset at which a client resumes."""
        self.digest = ""
        """The content's digest, set once the upload has become a blob."""
        self.is_busy = False
        """Whether a request is appending to the upload or finishing it."""
        self.active_at = time.monotonic()
        self.changed = ChangeSignal()
        """Notified when more can be read, and when the upload is finished or discarded."""
        self._store = store
        self._path = store.directory / "uploads" / self.id
        self._hasher = _Hasher()
        """Covers the bytes that have been written to the file."""
        self._buffer: list[bytes] = []
        self._flushed_bytes = 0
        """How many of `size_bytes` have been handed to background writes. The rest are in the buffer."""
        self._writing: asyncio.Task[StorageFailed | None] | None = None
        """The latest background write, which returns its error instead of raising it."""

    @property
    def is_open(self) -> bool:
        """Whether it is neither finished nor discarded."""
        return self.id in self._store.uploads

    async def append(
        self, chunks: AsyncIterable[bytes], size_bytes_max: int | None = None, stall_s: float = UPLOAD_STALL_S
    ) -> None:
        """Append a stream. If the stream fails, the bytes received so far are kept, so that it can be resumed.

        Raises:
            UploadUnavailable: If it has ended, or another request is writing to it.
            TransferFailed: If the stream stalls, or the upload would exceed `size_bytes_max`.
        """
        self._check_available()
        source = aiter(chunks)
        self.is_busy = True
        self._store.writer_count += 1
        try:
            while True:
                try:
                    async with asyncio.timeout(stall_s):
                        chunk = await anext(source, None)
                except TimeoutError:
                    raise TransferFailed(f"no data arrived for {stall_s:g} s") from None
                if chunk is None:
                    return
                if size_bytes_max is not None and self.size_bytes + len(chunk) > size_bytes_max:
                    raise TransferFailed(f"it is larger than the expected {size_bytes_max} bytes")
                await self.write(chunk)
        finally:
            self._store.writer_count -= 1
            self.is_busy = False
            await self._flush()
            await self._wait_written()

    async def write(self, chunk: bytes) -> None:
        """Buffer bytes for writing in the background. A write error may be raised by a later call."""
        self._buffer.append(chunk)
        self.size_bytes += len(chunk)
        self.active_at = time.monotonic()
        has_whole_chunk = self.size_bytes - self._flushed_bytes >= CHUNK_BYTES
        must_save_memory = self._store.writer_count > WRITERS_MAX
        if has_whole_chunk or must_save_memory:
            await self._flush()

    async def finish(self, digest: str = "") -> str:
        """Verify and sync the upload, make it a blob, and return its digest. The upload ends even if this fails.

        Raises:
            DigestMismatch: If `digest` is given and the content has another.
            UploadUnavailable: If it has ended, or another request is writing to it.
        """
        self._check_available()
        self.is_busy = True
        try:
            await self._flush()
            await self._wait_written()
            if digest and digest != self._hasher.digest:
                raise DigestMismatch(digest, self._hasher.digest)
            await self._store.run(self._publish)
            self.digest = self._hasher.digest
            self._store.changed.notify()
            return self.digest
        finally:
            await self.discard()

    async def discard(self) -> None:
        """End the upload and delete its file. Does nothing if it has already ended."""
        if self._store.uploads.pop(self.id, None):
            self._buffer.clear()
            self.changed.notify()
            if self._writing:
                await asyncio.wait([self._writing])
            with suppress(StorageFailed):
                await self._store.run(partial(self._path.unlink, missing_ok=True))

    async def read_unverified(self, start: int) -> bytes:
        """Return some of the bytes written from an offset, for a peer that verifies them. Empty if there are none."""
        size_bytes = min(CHUNK_BYTES, self._hasher.size_bytes - start)
        chunk = await self._store.run(_read_range, self._path, start, size_bytes) if size_bytes > 0 else None
        return chunk or b""

    def _check_available(self) -> None:
        if self.is_busy or not self.is_open:
            raise UploadUnavailable(is_busy=self.is_open)  # if it is still open, the cause is that it is busy

    async def _flush(self) -> None:
        """Wait for the previous background write, and start writing the buffer."""
        await self._wait_written()
        if self._buffer and self.is_open:
            pieces = self._buffer
            self._buffer = []
            self._flushed_bytes = self.size_bytes
            self._writing = asyncio.create_task(self._write_in_thread(pieces))

    async def _wait_written(self) -> None:
        """Wait for the background write. Raise its error, or `UploadUnavailable` if the upload has ended."""
        if self._writing and (error := await asyncio.shield(self._writing)):
            await self.discard()
            self._store.changed.notify()
            raise error
        if not self.is_open:
            raise UploadUnavailable(is_busy=False)

    async def _write_in_thread(self, pieces: list[bytes]) -> StorageFailed | None:
        """Write pieces to the file and wake its readers. Return the error if that fails."""
        try:
            written_bytes = await self._store.run(self._write_pieces, pieces)
        except StorageFailed as error:
            return error
        self._store.counters["bytes_written"] += written_bytes
        self.changed.notify()
        return None

    def _open(self) -> int:
        """Return a descriptor for appending to the upload's file. Only the first write may create the file."""
        has_written = self._hasher.size_bytes > 0
        if has_written:
            return os.open(self._path, os.O_WRONLY | os.O_APPEND)
        if not strict_paths.exists(self._path.parent):
            self._store.directory.mkdir(0o700, parents=True, exist_ok=True)
            self._path.parent.mkdir(0o700, exist_ok=True)
            sync_directory(self._store.directory.parent)
        return os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o600)

    def _write_pieces(self, pieces: list[bytes]) -> int:
        """Append pieces to the file and hash them, unless that would use the disk's reserved space."""
        content = b"".join(pieces)
        with os.fdopen(self._open(), "ab") as file:
            if shutil.disk_usage(self._path).free - len(content) < self._store.min_free_bytes:
                raise DiskFull(self._store.directory)
            file.write(content)
            file.flush()
            # This starts the writeback. One large final sync would delay Raft's syncs on the same disk.
            os.posix_fadvise(file.fileno(), self._hasher.size_bytes, len(content), os.POSIX_FADV_DONTNEED)
        self._hasher.update(content)
        return len(content)

    def _publish(self) -> None:
        """Sync the upload's file, write its checksums, and atomically rename it to its digest."""
        with os.fdopen(self._open(), "ab") as file:
            os.fsync(file.fileno())
        path = self._store.path_of(self._hasher.digest)
        if not strict_paths.exists(path.parent):
            path.parent.mkdir(0o700, exist_ok=True)
            sync_directory(self._store.directory)
        _write_checksums(self._store.path_of(self._hasher.digest, "checksums"), self._hasher.checksums)
        with self._store.lock:
            # The modification time is the blob's last use. It is set to now, so that `delete` spares the new blob.
            now = time.time()
            os.utime(self._path, (now, now))
            self._path.replace(path)
        sync_directory(path.parent)


class _Hasher:
    """Computes a blob's digest and checksums from pieces of any size."""

    def __init__(self) -> None:
        self.size_bytes = 0
        self._sha256 = hashlib.sha256()
        self._crcs = bytearray()
        """The packed CRCs of the complete chunks."""
        self._crc = 0
        """The running CRC of the incomplete last chunk."""

    @property
    def digest(self) -> str:
        return f"sha256:{self._sha256.hexdigest()}"

    @property
    def checksums(self) -> bytes:
        """The content of the blob's checksums file.

        The last CRC is always that of an incomplete chunk, which may be empty. This reveals a truncated blob.
        """
        return _SIZE_FIELD.pack(self.size_bytes) + self._crcs + _CRC_FIELD.pack(self._crc)

    def update(self, content: bytes) -> None:
        """Add content, splitting it at the chunk boundaries for the CRCs."""
        self._sha256.update(content)
        rest = memoryview(content)
        while piece := rest[: CHUNK_BYTES - self.size_bytes % CHUNK_BYTES]:
            self._crc = zlib.crc32(piece, self._crc)
            rest = rest[len(piece) :]
            self.size_bytes += len(piece)
            if self.size_bytes % CHUNK_BYTES == 0:
                self._crcs += _CRC_FIELD.pack(self._crc)
                self._crc = 0


def _read_range(path: Path, start: int, size_bytes: int) -> bytes | None:
    """Return part of a file, or None if the file is missing or the disk cannot read that part."""
    try:
        with path.open("rb", buffering=0) as file:
            return os.pread(file.fileno(), size_bytes, start)
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.EIO):
            return None
        raise


def _write_checksums(path: Path, checksums: bytes) -> None:
    """Overwrite a checksums file in place. It is truncated last, so that a concurrent reader never sees it empty."""
    path.parent.mkdir(0o700, exist_ok=True)
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
        file.write(checksums)
        file.truncate()


def _list_files(directory: Path) -> dict[str, float]:
    """Return the modification time of each file in a directory, by name. A missing directory has no files."""
    modified_times = {}
    with suppress(FileNotFoundError), os.scandir(directory) as entries:
        for entry in entries:
            with suppress(FileNotFoundError):
                modified_times[entry.name] = entry.stat().st_mtime
    return modified_times
