"""Keep a copy of a container's files outside volumes when the container is removed.

Compose deletes these files with each update of a service, and most are made again at the next start. Nothing tells a
cache from a key, so the node saves them all, whatever has removed the container.

- Each copy is a tar file, `SERVICE/TIME-TASK.tar`, named after the last change of its files.
- The copies share a part of the disk. Beyond it, the service that uses the most loses its oldest copy, so that one
  service's caches do not displace another's key.
- A container is removed even if its copy fails, since that may be the only way to free a full disk. A deploy that
  would need such a copy is held beforehand (`api.container_losses`).
"""

import asyncio
import shutil
import tarfile
import threading
import time
from collections import Counter
from collections.abc import AsyncGenerator, Generator, Iterable, Iterator
from contextlib import closing
from pathlib import Path, PurePosixPath
from typing import BinaryIO, NamedTuple

import structlog

from swarmlet._util.atomic_file import open_atomic_replacement
from swarmlet.model.volumes import compute_reserve_bytes
from swarmlet.node.container_files import ContainerFiles, LayerFile, LayerWalk, WritableLayer, measure_layer
from swarmlet.node.exec.archive import BLOCK_BYTES, END_MARKER, TarEntry, TarStreamReader

KEPT_DAYS = 30
DISK_SHARE = 0.05
COPY_BYTES_MIN = 1 << 20
"""Each copy counts as at least this large, which limits their number."""
ROOT = "files"
"""The directory in each archive that has the copy."""
CHUNK_BYTES = 64 << 10
SWEEP_INTERVAL_S = 3600.0

log = structlog.get_logger()


class SavedCopy(NamedTuple):
    """The files of one removed container."""

    path: Path
    size_bytes: int
    saved_at: float

    @property
    def service(self) -> str:
        """The id of the container's service."""
        return self.path.parent.name


def select_deletions(copies: Iterable[SavedCopy], budget_bytes: int, now: float) -> Iterator[SavedCopy]:
    """Yield the copies that have expired, and then those that must go for the rest to fit a budget."""
    by_service: dict[str, list[SavedCopy]] = {}
    used_bytes = Counter[str]()
    for copy in sorted(copies, key=lambda copy: copy.saved_at):
        if now - copy.saved_at > KEPT_DAYS * 86_400:
            yield copy
        else:
            by_service.setdefault(copy.service, []).append(copy)
            used_bytes[copy.service] += copy.size_bytes

    while used_bytes.total() > max(budget_bytes, 0):
        ((service, _),) = used_bytes.most_common(1)
        oldest = by_service[service].pop(0)
        used_bytes[service] -= oldest.size_bytes
        yield oldest


class SavedFiles:
    """This node's copies of the files of removed containers."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._lock = threading.Lock()

    def can_save(self, files: ContainerFiles) -> bool:
        """Return whether all of a container's files would get a copy. Blocks."""
        return files.is_complete and _estimate_copy_bytes(files) <= self._compute_budget_bytes(self._list_copies())

    def save(self, layer: WritableLayer) -> None:
        """Copy the files of a stopped container, unless they have a copy. Blocks, and logs its failures."""
        files = measure_layer(layer)
        if not files.count:
            return
        changed_at = time.strftime("%Y-%m-%dT%H%M%SZ", time.gmtime(files.changed_at))
        path = self._directory / layer.service / f"{changed_at}-{layer.task}.tar"
        try:
            with self._lock:
                if path.exists():
                    path.touch()
                elif self._make_room(_estimate_copy_bytes(files)):
                    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
                    with open_atomic_replacement(path, self._directory / "unfinished") as archive:
                        _write_archive(archive, layer, path.stem)
                else:
                    log.warning("container_files_not_saved", task=layer.task, reason="the disk has no room for them")
        except OSError as error:
            log.warning("container_files_not_saved", task=layer.task, reason=str(error))

    async def read(self, service: str, path: str) -> AsyncGenerator[bytes, None]:
        """Yield the tar entries of what each copy of a service has at a path, without the root and the end marker."""
        copies = await asyncio.to_thread(self._list_copies)
        for copy in sorted(copy for copy in copies if copy.service == service):
            with closing(_read_entries(copy.path, PurePosixPath(path).parts[1:])) as chunks:
                while (chunk := await asyncio.to_thread(next, chunks, None)) is not None:
                    yield chunk

    async def run_sweeps(self) -> None:
        """Delete the copies that have expired, and those whose space the disk needs."""
        while True:
            await asyncio.to_thread(self._sweep)
            await asyncio.sleep(SWEEP_INTERVAL_S)

    def _sweep(self) -> None:
        with self._lock:
            self._make_room(0)

    def _make_room(self, needed_bytes: int) -> bool:
        """Delete copies so that another one fits. Return False, and delete none, if it never would."""
        copies = self._list_copies()
        budget_bytes = self._compute_budget_bytes(copies)
        if needed_bytes > budget_bytes:
            return False
        for copy in select_deletions(copies, budget_bytes - needed_bytes, time.time()):  # Host clock: that of files.
            log.info("container_files_deleted", service=copy.service, copy=copy.path.stem)
            copy.path.unlink()
            if not any(copy.path.parent.iterdir()):
                copy.path.parent.rmdir()
        return True

    def _compute_budget_bytes(self, copies: Iterable[SavedCopy]) -> int:
        disk = shutil.disk_usage(self._directory.parent)
        spare_bytes = disk.free - compute_reserve_bytes(disk.total) + sum(copy.size_bytes for copy in copies)
        return max(min(int(DISK_SHARE * disk.total), spare_bytes), 0)

    def _list_copies(self) -> list[SavedCopy]:
        copies = []
        for path in self._directory.glob("*/*.tar"):
            try:
                status = path.stat()
            except FileNotFoundError:
                continue  # another thread has just deleted it
            copies.append(SavedCopy(path, max(status.st_size, COPY_BYTES_MIN), status.st_mtime))
        return copies


def _estimate_copy_bytes(files: ContainerFiles) -> int:
    """Return the size of an archive, with a header, a long name and padding for each file."""
    return max(files.size_bytes + 4 * BLOCK_BYTES * files.count, COPY_BYTES_MIN)


def build_directory_entry(*path: str) -> bytes:
    """Return the tar entry of a directory below `ROOT`."""
    return TarEntry(path, tarfile.DIRTYPE, mode=0o700, modified_at=0).header(ROOT)


def _write_archive(archive: BinaryIO, layer: WritableLayer, name: str) -> None:
    archive.write(build_directory_entry())
    written_directories = set[tuple[str, ...]]()
    for file in LayerWalk(layer):
        path = (name, *PurePosixPath(file.path).parts[1:])
        for depth in range(1, len(path)):
            if path[:depth] not in written_directories:
                written_directories.add(path[:depth])
                archive.write(build_directory_entry(*path[:depth]))
        _write_file(archive, file, path)
    archive.write(END_MARKER)


def _write_file(archive: BinaryIO, file: LayerFile, path: tuple[str, ...]) -> None:
    status = file.status
    entry = TarEntry(path, tarfile.REGTYPE, status.st_mode & 0o777, int(status.st_mtime), status.st_size)
    archive.write(entry.header(ROOT))
    remaining_bytes = entry.size_bytes
    with file.open() as content:
        while remaining_bytes:
            chunk = content.read(min(remaining_bytes, CHUNK_BYTES))
            if not chunk:
                raise OSError(f"{file.path} has shrunk while it was read")
            remaining_bytes -= archive.write(chunk)
    archive.write(entry.padding)


def _read_entries(archive_path: Path, wanted: tuple[str, ...]) -> Generator[bytes, None, None]:
    """Yield an archive's entries at or below a path in the container, and the directories that lead there."""
    reader = TarStreamReader(size_bytes_max=archive_path.stat().st_size)
    is_wanted = False
    padding = b""
    with archive_path.open("rb") as archive:
        while chunk := archive.read(CHUNK_BYTES):
            output = bytearray()
            for part in reader.feed(chunk):
                if isinstance(part, TarEntry):
                    # The first component is the copy's name.
                    is_wanted = bool(part.path) and all(a == b for a, b in zip(part.path[1:], wanted, strict=False))
                    output += padding + (part.header(ROOT) if is_wanted else b"")
                    padding = part.padding if is_wanted else b""
                elif is_wanted:
                    output += part
            yield bytes(output)
    reader.finish()
    yield padding
