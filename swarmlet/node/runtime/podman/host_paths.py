"""Paths of this host that tasks mount: made where the engine misses them, as Docker does it, and remembered.

Rules:
- Only the engine looks for them. On a file system that hangs, whoever looks is stuck.
- Those that tasks may write to are known after their end, as volumes are: later tasks are placed where the data is.
  What is on a network's file system is everywhere.
"""

import errno
import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import structlog

from swarmlet.model.image_cache import KEYS_MAX, volume_key
from swarmlet.model.spec import NETWORK_FILE_SYSTEMS, Mount
from swarmlet.node.runtime.interface import ContainerFailed, check_lacks

MOUNTS = Path("/proc/self/mounts")

log = structlog.get_logger()


def missed(mounts: Iterable[Mount], refusal: str) -> Mount | None:
    """The one whose path does not exist, by the engine's words."""
    return next((each for each in mounts if f"statfs {each.source}: no such file" in refusal), None)


def make(mount: Mount) -> None:
    """Raises `ContainerFailed` and `HostLacks`."""
    source = Path(mount.source)
    try:
        missing = [each for each in (source, *source.parents) if not each.exists()]
        source.mkdir(parents=True, exist_ok=True)
        for each in missing:
            each.chmod(0o755, follow_symlinks=False)  # the agent's umask is for its own files
    except OSError as error:
        message = f"{mount.source}, to be mounted on {mount.target}, can't be made on this node: {error.strerror}"
        check_lacks(message)
        if error.errno == errno.EROFS:
            message += "; make it there by hand, the agent's unit keeps it from writing to /etc, /usr and homes"
        raise ContainerFailed(message) from None
    log.info("podman.mounted_path_made", path=mount.source)


class HostPaths:
    """Those that tasks may have written to. All methods block for a moment."""

    def __init__(self, folder: Path) -> None:
        """`folder`: for a link to each."""
        self._folder = folder

    def remember(self, mounts: Iterable[Mount]) -> None:
        """What can't be written is forgotten: it is only a help."""
        with suppress(OSError):
            self._folder.mkdir(parents=True, exist_ok=True)
            for mount in mounts:
                if mount.is_written_path and _file_system(mount.source) not in NETWORK_FILE_SYSTEMS:
                    _link(self._folder / volume_key(mount.source), mount.source)

    def known(self) -> list[str]:
        """The latest ones."""
        links = sorted(self._folder.glob("*"), key=lambda link: link.lstat().st_mtime, reverse=True)
        for link in links[KEYS_MAX:]:
            link.unlink()
        return [str(link.readlink()) for link in links[:KEYS_MAX]]


def _file_system(path: str) -> str:
    """Its kind, without a look at it."""
    found = {"/": ""}
    for line in MOUNTS.read_text().splitlines():
        _, at, kind, *_ = line.split(" ")
        found[at] = kind.removeprefix("fuse.")
    return found[max((at for at in found if f"{path}/".startswith(f"{at.rstrip('/')}/")), key=len)]


def _link(link: Path, source: str) -> None:
    try:
        link.symlink_to(source)
    except FileExistsError:
        os.utime(link, follow_symlinks=False)  # it is among the latest
