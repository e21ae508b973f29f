"""Measure the files that a container has written outside its mounts, which are lost when it is replaced.

They are the regular files of its writable layer, except for disposable ones. The container may change the layer
meanwhile, so no link is followed.
"""

import os
import stat
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from msgspec import Struct, field

from swarmlet.model.disposable_paths import is_disposable_path

ENTRIES_MAX = 200_000
DEPTH_MAX = 64
EXAMPLES_MAX = 3
EXAMPLE_CHARS_MAX = 200


class WritableLayer(Struct, frozen=True):
    """Where the engine keeps a container's own files."""

    directory: Path | None
    """None if the storage driver has no such directory."""
    mount_targets: Collection[str] = ()
    """The engine creates an empty file in the layer for each file that it mounts."""


class ContainerFiles(Struct):
    """The files that one container has added or changed."""

    count: int = 0
    size_bytes: int = 0
    examples: list[str] = field(default_factory=list)
    """The paths of the first files, shallowest first."""
    is_complete: bool = True
    """False if there may be more, because a part of the layer was not read."""


def measure_layer(layer: WritableLayer) -> ContainerFiles:
    """Count the files in a writable layer. Blocks, and never raises `OSError`."""
    if layer.directory is None:
        return ContainerFiles(is_complete=False)
    walk = _LayerWalk(set(layer.mount_targets))
    # The layer's own path is the engine's, and is a link for a container with a disk limit.
    walk.read_directory(str(layer.directory.resolve()), parent_fd=None, path="")
    walk.paths.sort(key=lambda path: (path.count("/"), path))
    walk.files.examples = [_shorten(path) for path in walk.paths[:EXAMPLES_MAX]]
    return walk.files


class _LayerWalk:
    """One bounded pass over a layer."""

    def __init__(self, skipped_paths: Collection[str]) -> None:
        self.files = ContainerFiles()
        self.paths: list[str] = []
        self._skipped_paths = skipped_paths
        self._entry_count = 0

    def read_directory(self, name: str, parent_fd: int | None, path: str) -> None:
        """Add the files below a directory, whose path in the container is `path`."""
        try:
            fd = os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent_fd)
            try:
                self._read_entries(fd, path)
            finally:
                os.close(fd)
        except OSError:
            self.files.is_complete = False

    def _read_entries(self, fd: int, path: str) -> None:
        with os.scandir(fd) as entries:
            for entry in entries:
                self._entry_count += 1
                if self._entry_count > ENTRIES_MAX or path.count("/") > DEPTH_MAX:
                    self.files.is_complete = False
                    return
                entry_path = f"{path}/{entry.name}"
                if entry_path not in self._skipped_paths and not is_disposable_path(entry_path):
                    with suppress(FileNotFoundError):  # the container has just deleted it
                        self._add_entry(entry, fd, entry_path)

    def _add_entry(self, entry: os.DirEntry[str], parent_fd: int, path: str) -> None:
        status = entry.stat(follow_symlinks=False)
        if stat.S_ISDIR(status.st_mode):
            self.read_directory(entry.name, parent_fd, path)
        elif stat.S_ISREG(status.st_mode):
            self.files.count += 1
            self.files.size_bytes += status.st_size
            self.paths.append(path)


def _shorten(path: str) -> str:
    """Return a path as valid text of a limited length."""
    return os.fsencode(path).decode(errors="replace")[:EXAMPLE_CHARS_MAX]
