"""Record the images that swarmlet has pulled into Podman, and remove them when they are no longer needed.

- Only names that a pull added are removed, and Podman deletes an image with its last name. So an image that the host's
  operator has pulled, loaded or tagged is kept.
- An image is kept while a container uses it or the cluster needs it. Its age counts from its last use.
- A copy of an image that the cluster's own registry has deleted is removed at once.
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
from swarmlet.model.image_cache import DISK_USED_MAX, image_name_hash, is_digest_tag
from swarmlet.model.images import is_pushed
from swarmlet.node.runtime.interface import ImageCleanup
from swarmlet.node.runtime.podman.engine import PodmanEngine
from swarmlet.node.runtime.podman.errors import EngineRefused

UNUSED_S_MAX = 7 * 24 * 3600.0
UNUSED_S_MIN = 600.0
"""Even under disk pressure, an image is kept long enough for the task, scan or build that it was pulled for."""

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

    async def remove_unused(self, needed: Callable[[], Iterable[str]], cleanup: ImageCleanup) -> int:
        """Remove old images, least recently used first, and return their number. Raises runtime errors."""
        if not self._images:
            return 0
        started_at = time.time()
        needed_keys = set(map(image_name_hash, needed()))
        pulled_ids = sorted(self._images, key=lambda image_id: self._images[image_id].used_at)
        local_images = {image.id: image for image in await self._engine.list_images(with_build_steps=True)}
        base_ids = {image.parent_id for image in local_images.values()}
        storage_dir = (await self._engine.info()).storage_dir
        removed_count = 0
        for image_id in pulled_ids:
            # Images expire sooner on a nearly full disk. It is checked for each image, since removals free space.
            unused_s_max = UNUSED_S_MIN if await asyncio.to_thread(_is_nearly_full, storage_dir) else UNUSED_S_MAX
            if cleanup.unused_s_max is not None:
                unused_s_max = cleanup.unused_s_max
            record = self._images.get(image_id)
            image = local_images.get(image_id)
            # Forget an image that is gone, mark an image that is needed as used, and remove an expired image.
            if record is None or image is None:
                self._images.pop(image_id, None)
            elif image.containers or not needed_keys.isdisjoint(record.keys):
                record.used_at = time.time()
            elif image_id in base_ids:
                continue  # Podman would remove only its names, and nothing would then tell that it is ours
            elif started_at - record.used_at > unused_s_max or _is_deleted(record, cleanup.stored, started_at):
                pulled_names = [name for name in image.names if name in record.names]
                if not cleanup.is_dry_run:
                    await self._remove(image_id, pulled_names, all_names=image.names)
                if cleanup.is_dry_run or image_id not in self._images:
                    removed_count += 1
        await self._save()
        return removed_count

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
            self._images.pop(image_id, None)

    async def _save(self) -> None:
        async with self._save_lock:
            try:
                await asyncio.to_thread(write_atomically, self._file, msgspec.json.encode(self._images))
            except OSError as error:
                log.warning("pulled_images_not_saved", reason=str(error))


def _is_deleted(record: _PulledImage, stored_names: frozenset[str], listed_at: float) -> bool:
    """Return whether an image came only from the cluster's own registry, which has deleted it since its last use."""
    digest_names = {name for name in record.names if is_digest_tag(name.rpartition(":")[2])}
    is_from_cluster = bool(digest_names) and all(map(is_pushed, digest_names))
    return is_from_cluster and digest_names.isdisjoint(stored_names) and record.used_at < listed_at


def _is_nearly_full(directory: str) -> bool:
    try:
        usage = shutil.disk_usage(directory)
    except OSError:
        return False
    return usage.used > DISK_USED_MAX * (usage.used + usage.free)
