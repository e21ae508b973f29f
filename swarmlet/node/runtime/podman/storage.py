"""Podman's storage directory: flush it to disk, and recognize errors that concern it.

Podman syncs its lists of layers, images and containers, but not their files. After a power cut it lists images and
containers whose files are empty (containers/podman#8005).
"""

import asyncio
import base64
import ctypes
import os
from contextlib import suppress
from pathlib import Path

import msgspec

from swarmlet._util.shared_call import SharedCall
from swarmlet.node.runtime.interface import RESOURCE_EXHAUSTION_MESSAGES, HostResourcesExhausted
from swarmlet.node.runtime.podman.engine import PodmanEngine
from swarmlet.node.runtime.podman.errors import EngineRefused
from swarmlet.node.runtime.podman.responses import EngineInfo, Image

CHECKSUM_ERROR = "file integrity checksum failed"
_DAMAGE_ERRORS = (CHECKSUM_ERROR, "layer not known", "nil pointer dereference")
"""Podman's errors about a damaged layer that name no path. The last is that of Podman 4 for an empty `lower` file."""


class _StoredImage(msgspec.Struct):
    id: str
    names: list[str] = []


class _ContainerConfig(msgspec.Struct, rename="pascal"):
    labels: dict[str, str] | None = None


class _ImageConfig(msgspec.Struct):
    config: _ContainerConfig | None = None


class EngineStorage:
    """The storage of one Podman service. Its methods raise runtime errors."""

    def __init__(self, engine: PodmanEngine) -> None:
        self._engine = engine
        self._info: EngineInfo | None = None
        self._shared_sync = SharedCall[None]()

    async def sync(self) -> None:
        """Make all that Podman has written so far durable. Concurrent callers share their system calls."""
        directory = await self.find_directory()
        await self._shared_sync.run(lambda: sync_file_system(directory))

    async def find_directory(self) -> str:
        """Return the directory of Podman's images and containers."""
        self._info = self._info or await self._engine.info()
        return self._info.storage_dir

    async def is_damage_error(self, message: str) -> bool:
        """Return whether Podman's error from storing or reading an image points to files that it already had."""
        if any(symptom in message.lower() for symptom in RESOURCE_EXHAUSTION_MESSAGES):
            return False
        return await self.find_directory() in message or any(error in message for error in _DAMAGE_ERRORS)

    async def list_images(self) -> list[Image]:
        """List the ids, names and labels of all images, including damaged images and the steps of builds."""
        try:
            return await self._engine.list_images(with_build_steps=True)
        except EngineRefused:
            # Podman 5 lists no image while one is damaged, and has no other way to name the damaged one.
            directory = await self.find_directory()
            assert self._info is not None
            with suppress(OSError, msgspec.DecodeError):
                return await asyncio.to_thread(_read_images, Path(directory, f"{self._info.storage_driver}-images"))
            raise


async def sync_file_system(directory: str) -> None:
    """Flush the file system that holds a directory. Raises `HostResourcesExhausted` if writes have failed."""
    try:
        await asyncio.to_thread(_call_syncfs, directory)
    except OSError as error:
        raise HostResourcesExhausted(f"{directory} can't be written to disk: {error.strerror}") from None


def _call_syncfs(directory: str) -> None:
    try:
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    except (FileNotFoundError, PermissionError):
        # Podman runs in another mount namespace or as another user. Flushing every file system includes its own.
        os.sync()
        return
    try:
        if ctypes.CDLL(None, use_errno=True).syncfs(descriptor):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    finally:
        os.close(descriptor)


def _read_images(directory: Path) -> list[Image]:
    """Read the image list of containers/storage. Podman replaces that file atomically, so no lock is needed."""
    images = []
    for stored in msgspec.json.decode((directory / "images.json").read_bytes(), type=list[_StoredImage]):
        # An image's configuration is in a file that is named after its digest, which is also the image's id.
        config_name = "=" + base64.b64encode(f"sha256:{stored.id}".encode()).decode()
        labels = None
        with suppress(OSError, msgspec.DecodeError):
            config = msgspec.json.decode((directory / stored.id / config_name).read_bytes(), type=_ImageConfig).config
            labels = config.labels if config else None
        images.append(Image(id=stored.id, names=stored.names, labels=labels or {}))
    return images
