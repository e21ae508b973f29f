"""Delete directory trees whose depth a tenant controls. `shutil.rmtree` recurses, and fails at about 1,000 levels."""

import os
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path


def remove_tree(root: Path) -> None:
    """Delete as much of a directory as possible, without following links. Blocks, and never raises `OSError`.

    Subdirectories are moved up to the root before they are emptied, so neither paths nor open descriptors grow.
    """
    with suppress(OSError):
        with _open_directory(root) as root_fd:
            pending = _flatten(root_fd, root_fd)  # the directories left to delete, all directly below the root
            while pending:
                name = pending.pop()
                with suppress(OSError):
                    with _open_directory(name, root_fd) as fd:
                        pending += _flatten(fd, root_fd)
                    os.rmdir(name, dir_fd=root_fd)
        root.rmdir()


def _flatten(fd: int, root_fd: int) -> list[str]:
    """Delete a directory's files, move its subdirectories to the root, and return their new names."""
    moved = []
    for entry in list(os.scandir(fd)):
        with suppress(OSError):
            if entry.is_dir(follow_symlinks=False):
                name = uuid.uuid4().hex
                os.rename(entry.name, name, src_dir_fd=fd, dst_dir_fd=root_fd)
                moved.append(name)
            else:
                os.unlink(entry.name, dir_fd=fd)
    return moved


@contextmanager
def _open_directory(path: Path | str, parent_fd: int | None = None) -> Iterator[int]:
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent_fd)
    try:
        yield fd
    finally:
        os.close(fd)
