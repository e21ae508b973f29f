"""Importing the large optional libraries that an installed release keeps as wheels, by unpacking them on first use.

The wheels are on every host, so a node that becomes leader needs no network to get them. They are unpacked outside the
release, which the agent must not change. An unpacked wheel is complete or absent, also after a power cut.
"""

import shutil
import subprocess
import tempfile
import zipfile
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path

PACKED = Path(__file__).parents[2] / ".packed"
"""Written by `features/machines/release/unpack.py`. An installation by pip has no such directory."""
LIBRARIES = "libraries"
"""The directory for unpacked wheels, within a node's data directory."""
RESERVE_BYTES = 64 << 20
"""The space that unpacking must leave for the Raft log."""
SYNC_TIMEOUT_S = 120.0


class PackedWheelFinder:
    """A finder for `sys.meta_path`. The first import of a library blocks for about a second, so do it in a thread."""

    def __init__(self, directory: Path, packed: Path = PACKED) -> None:
        self._directory = directory
        self._wheels = {wheel.name.partition("-")[0]: wheel for wheel in packed.glob("*.whl")}
        """The wheels by library name. A wheel's file is named `LIBRARY-VERSION-TAGS.whl`."""

    def find_spec(self, name: str, _path: object, _target: object = None, /) -> ModuleSpec | None:
        """Locate a packed library, after unpacking it if needed. Raises `ImportError`."""
        if (wheel := self._wheels.get(name)) is None:
            return None
        target = self._directory / wheel.stem
        try:
            if not target.exists():
                for other_version in self._directory.glob(f"{name}-*"):
                    shutil.rmtree(other_version)
                _unpack(wheel, target)
        except (OSError, zipfile.BadZipFile, subprocess.SubprocessError) as error:
            raise ImportError(f"{name} cannot be unpacked in {self._directory} ({error})") from error
        return PathFinder.find_spec(name, [str(target)])


def _unpack(wheel: Path, target: Path) -> None:
    """Extract a wheel into a temporary directory, flush it to disk, and rename it to `target` atomically."""
    target.parent.mkdir(parents=True, exist_ok=True)
    with (
        zipfile.ZipFile(wheel) as archive,
        tempfile.TemporaryDirectory(suffix=".new", prefix=target.name, dir=target.parent) as staging,
    ):
        needed_bytes = sum(member.file_size for member in archive.infolist()) + RESERVE_BYTES
        if shutil.disk_usage(staging).free < needed_bytes:
            raise OSError(f"it needs {needed_bytes >> 20} MiB of free space")
        unpacked = Path(staging, "wheel")
        archive.extractall(unpacked)
        subprocess.run(["sync", "-f", staging], timeout=SYNC_TIMEOUT_S, check=True)
        unpacked.rename(target)
