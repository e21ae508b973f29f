"""Read the files that a container has written outside its mounts, which its replacement will lack.

They are the regular files of its writable layer, except for disposable ones. The container may change the layer
meanwhile, so no link is followed.
"""

import os
import stat
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, NamedTuple

from msgspec import Struct, field

from swarmlet.model.database_files import DATABASE_MARKER, SQLITE_MAGIC
from swarmlet.model.disposable_paths import is_disposable_path

ENTRIES_MAX = 200_000
DEPTH_MAX = 64
EXAMPLES_MAX = 3
EXAMPLE_CHARS_MAX = 200
SQLITE_PAGE_BYTES_MIN = 512


class WritableLayer(Struct, frozen=True):
    """Where the engine keeps a container's own files."""

    directory: Path | None
    """None if the storage driver has no such directory."""
    mount_targets: Collection[str] = ()
    """The engine creates an empty file in the layer for each file that it mounts."""
    service: str = ""
    task: str = ""
    image_directories: Sequence[Path] = ()
    """The image's layers, uppermost first."""
    declared_ids: Collection[str] = ()
    """The user and group ids that the container's settings name (`account_files`)."""


class ContainerFiles(Struct):
    """The files that one container has added or changed."""

    count: int = 0
    size_bytes: int = 0
    examples: list[str] = field(default_factory=list)
    """The paths of the first files, shallowest first."""
    is_complete: bool = True
    """False if there may be more, because a part of the layer was not read."""
    database: str = ""
    """The path of a file that belongs to a database, if there is one."""
    changed_at: float = 0.0
    """When the last of them was changed, by the host's clock."""
    can_be_saved: bool = False
    """Whether the node would keep a copy of all of them (`saved_files`)."""


class LayerFile(NamedTuple):
    """A regular file of a layer. It can be opened until the walk goes on."""

    path: str
    """Its path in the container."""
    status: os.stat_result
    directory_fd: int

    @property
    def name(self) -> str:
        """The last component of its path."""
        return self.path.rpartition("/")[2]

    def open(self) -> BinaryIO:
        """Open the file for reading. Raises `OSError`, also if it has become another kind of file."""
        # Opening a device or a pipe can have effects, so the type is checked on a descriptor that opens nothing.
        handle = os.open(self.name, os.O_PATH | os.O_NOFOLLOW, dir_fd=self.directory_fd)
        try:
            if not stat.S_ISREG(os.fstat(handle).st_mode):
                raise FileNotFoundError(self.path)
            return Path(f"/proc/self/fd/{handle}").open("rb")
        finally:
            os.close(handle)


class LayerWalk:
    """One bounded pass over a layer. Blocks, and never raises `OSError`."""

    def __init__(self, layer: WritableLayer, ignored_paths: Collection[str] = ()) -> None:
        self.is_complete = layer.directory is not None
        """Whether the pass has found all files so far."""
        self._directory = layer.directory
        self._skipped_paths = {*layer.mount_targets, *ignored_paths}
        self._entry_count = 0

    def __iter__(self) -> Iterator[LayerFile]:
        """Yield the files."""
        if self._directory is not None:
            # The layer's own path is the engine's, and is a link for a container with a disk limit.
            yield from self._read_directory(str(self._directory.resolve()), parent_fd=None, path="")

    def _read_directory(self, name: str, parent_fd: int | None, path: str) -> Iterator[LayerFile]:
        """Yield the files below a directory, whose path in the container is `path`."""
        try:
            fd = os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent_fd)
            try:
                yield from self._read_entries(fd, path)
            finally:
                os.close(fd)
        except OSError:
            self.is_complete = False

    def _read_entries(self, fd: int, path: str) -> Iterator[LayerFile]:
        with os.scandir(fd) as entries:
            for entry in entries:
                self._entry_count += 1
                if self._entry_count > ENTRIES_MAX or path.count("/") > DEPTH_MAX:
                    self.is_complete = False
                    return
                entry_path = f"{path}/{entry.name}"
                if entry_path in self._skipped_paths or is_disposable_path(entry_path):
                    continue
                try:
                    status = entry.stat(follow_symlinks=False)
                except FileNotFoundError:
                    continue  # the container has just deleted it
                if stat.S_ISDIR(status.st_mode):
                    yield from self._read_directory(entry.name, fd, entry_path)
                elif stat.S_ISREG(status.st_mode):
                    yield LayerFile(entry_path, status, fd)


def measure_layer(layer: WritableLayer, ignored_paths: Collection[str] = ()) -> ContainerFiles:
    """Count the files in a writable layer. Blocks, and never raises `OSError`."""
    files = ContainerFiles()
    paths = []
    database_paths = []
    walk = LayerWalk(layer, ignored_paths)
    for file in walk:
        files.count += 1
        files.size_bytes += file.status.st_size
        files.changed_at = max(files.changed_at, file.status.st_ctime)
        paths.append(file.path)
        if _is_database_file(file):
            database_paths.append(file.path)

    paths.sort(key=lambda path: (path.count("/"), path))
    files.examples = [_shorten(path) for path in paths[:EXAMPLES_MAX]]
    files.database = _shorten(min(database_paths, default=""))
    files.is_complete = walk.is_complete
    return files


def _is_database_file(file: LayerFile) -> bool:
    if DATABASE_MARKER.fullmatch(file.name):
        return True
    # SQLite writes whole pages, which spares opening most other files.
    if file.status.st_size and not file.status.st_size % SQLITE_PAGE_BYTES_MIN:
        with suppress(OSError), file.open() as content:
            return content.read(len(SQLITE_MAGIC)) == SQLITE_MAGIC
    return False


def _shorten(path: str) -> str:
    """Return a path as valid text of a limited length."""
    return os.fsencode(path).decode(errors="replace")[:EXAMPLE_CHARS_MAX]
