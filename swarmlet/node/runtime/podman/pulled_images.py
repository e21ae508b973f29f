"""Record the images that swarmlet has pulled into Podman, and remove them when they are no longer needed.

- Only names that a pull added are removed, and Podman deletes an image with its last name. So an image that the host's
  operator has pulled, loaded or tagged is kept.
- An image is kept while a container uses it or the cluster needs it. Its age counts from its last use.
- Losing the record only leaves images behind.
"""

import asyncio
import shutil
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

import msgspec
import structlog

from swarmlet._util.atomic_file import write_atomically
from swarmlet.model.image_cache import image_name_hash
from swarmlet.node.runtime.podman.engine import PodmanEngine
from swarmlet.node.runtime.podman.errors import EngineRefused

UNUSED_S_MAX = 7 * 24 * 3600.0
UNUSED_S_MIN = 600.0
"""Even under disk pressure, an image is kept long enough for the task, scan or build that it was pulled for."""
DISK_USED_MAX = 0.85
"""The share of Podman's disk above which unused images are removed early, as in Kubernetes."""

log = structlog.get_logger()


class _PulledImage(msgspec.Struct):
    names: set[str] = set()
    """The names in Podman that pulls have added."""
    keys: set[str] = set()
    """The hashes of the names under which it was requested."""
    used_at: float = 0.0


class PulledImages:
    """The record of pulled images by id, and their garbage collector."""

    def __init__(self, engine: PodmanEngine, file: Path) -> None:
        self._engine = engine
        self._file = file
        self._save_lock = asyncio.Lock()
        self._images: dict[str, _PulledImage] = {}
        with suppress(OSError, msgspec.DecodeError):
            self._images = msgspec.json.decode(file.read_bytes(), type=dict[str, _PulledImage])

    async def add(self, image_id: str, requested: str, names: Iterable[str]) -> None:
        """Record that a pull of `requested` has given these names to an image."""
        pulled = self._images.setdefault(image_id, _PulledImage())
        pulled.names.update(names)
        pulled.keys.update(map(image_name_hash, (requested, *pulled.names)))
        pulled.used_at = time.time()
        await self._save()

    def names_of(self, image_id: str) -> frozenset[str]:
        """Return the names that pulls have given to an image."""
        return frozenset(self._images[image_id].names if image_id in self._images else ())

    def mark_used(self, name: str) -> None:
        """Record that the image with this name was used just now, which postpones its removal."""
        key = image_name_hash(name)
        for pulled in self._images.values():
            if key in pulled.keys:
                pulled.used_at = time.time()

    async def remove_unused(self, needed: Callable[[], Iterable[str]]) -> None:
        """Remove old images, least recently used first, except the `needed` names. Raises runtime errors."""
        if not self._images:
            return
        needed_keys = set(map(image_name_hash, needed()))
        pulled_ids = list(self._images)
        local_images = {image.id: image for image in await self._engine.list_images()}
        storage_dir = (await self._engine.info()).storage_dir
        for image_id in sorted(pulled_ids, key=lambda image_id: self._images[image_id].used_at):
            record = self._images[image_id]
            image = local_images.get(image_id)
            # Images expire sooner on a nearly full disk. It is checked for each image, since removals free space.
            unused_s_max = UNUSED_S_MIN if await asyncio.to_thread(_is_nearly_full, storage_dir) else UNUSED_S_MAX
            # Forget an image that is gone, mark an image that is needed as used, and remove an expired image.
            if image is None:
                del self._images[image_id]
            elif image.containers or not needed_keys.isdisjoint(record.keys):
                record.used_at = time.time()
            elif time.time() - record.used_at > unused_s_max:
                pulled_names = [name for name in image.names if name in record.names]
                await self._remove(image_id, pulled_names, all_names=image.names)
        await self._save()

    async def _remove(self, image_id: str, pulled_names: list[str], all_names: Iterable[str]) -> None:
        """Remove the names that pulls gave to an image, and the image itself if it has no other names."""
        try:
            # Removing a name with a digest would remove the whole image, even if the operator has also tagged it. So
            # only tags are removed here.
            for name in pulled_names:
                if "@" not in name:
                    await self._engine.remove_image(name)
            if set(all_names) == set(pulled_names) and await self._engine.has_image(image_id):
                await self._engine.remove_image(image_id)
        except EngineRefused as refused:
            log.info("image_not_removed", image=image_id, reason=str(refused))
        else:
            log.info("unused_image_removed", image=image_id, names=pulled_names)
            del self._images[image_id]

    async def _save(self) -> None:
        async with self._save_lock:
            try:
                await asyncio.to_thread(write_atomically, self._file, msgspec.json.encode(self._images))
            except OSError as error:
                log.warning("pulled_images_not_saved", reason=str(error))


def _is_nearly_full(directory: str) -> bool:
    try:
        usage = shutil.disk_usage(directory)
    except OSError:
        return False
    return usage.used > DISK_USED_MAX * (usage.used + usage.free)
