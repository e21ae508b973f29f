"""A durable record of which of Podman's images have reached the disk, and which pulls have begun.

- A pull is recorded before Podman writes its first layer, and stays recorded until a sync after its end.
- An image is *synced* if it existed before a sync began. After a reboot, no other image can be trusted.
- Without a record, as on a new node, the existing images are trusted.
"""

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import msgspec

from swarmlet._util.atomic_file import write_atomically
from swarmlet.node.runtime import lease_files
from swarmlet.node.runtime.interface import HostResourcesExhausted
from swarmlet.node.runtime.podman.storage import EngineStorage


class _Record(msgspec.Struct):
    boot_id: str = ""
    synced_ids: set[str] = set()
    suspect_ids: set[str] = set()
    layers_by_pull: dict[str, list[str]] = {}


class ImageJournal:
    """The journal of one node. Its coroutines raise runtime errors."""

    def __init__(self, storage: EngineStorage, file: Path) -> None:
        self._storage = storage
        self._file = file
        self._save_lock = asyncio.Lock()
        self._boot_id = lease_files.BOOT_ID.read_text().strip()
        self._record = _Record()
        with suppress(OSError, msgspec.DecodeError):
            self._record = msgspec.json.decode(file.read_bytes(), type=_Record)
        self._running_pulls: list[str] = []
        self._begun_pull_count = 0

    @property
    def is_of_this_boot(self) -> bool:
        """Whether a checkpoint was made since the host started."""
        return self._record.boot_id == self._boot_id

    @property
    def layers_by_pull(self) -> Mapping[str, Sequence[str]]:
        """The diff ids of the layers of each recent pull, by the id of its image."""
        return self._record.layers_by_pull

    @property
    def suspect_ids(self) -> set[str]:
        """The images that may be damaged, and that swarmlet may not remove. Changes are saved by `checkpoint`."""
        return self._record.suspect_ids

    def may_have_lost_writes(self, image_id: str) -> bool:
        """Return whether an image may have been in memory only when the previous boot ended."""
        has_record = bool(self._record.boot_id)
        return has_record and not self.is_of_this_boot and image_id not in self._record.synced_ids

    @asynccontextmanager
    async def track_pull(self, image_id: str, diff_ids: Sequence[str], *, is_new: bool) -> AsyncIterator[None]:
        """Record a pull before the block begins. `is_new` says that Podman does not have the image."""
        self._begun_pull_count += 1
        self._running_pulls.append(image_id)
        try:
            if is_new:  # an image that was removed gets new files
                self._record.synced_ids.discard(image_id)
            self._record.layers_by_pull[image_id] = list(diff_ids)
            await self._save()
            yield
        finally:
            self._running_pulls.remove(image_id)

    async def sync_image(self, image_id: str) -> None:
        """Make a new image durable, and record that."""
        await self._storage.sync()
        self._record.synced_ids.add(image_id)
        await self._save()

    async def checkpoint(self) -> None:
        """Make all images durable, and forget the pulls that have ended."""
        record = self._record
        pull_count = self._begun_pull_count
        has_running_pull = bool(self._running_pulls)
        image_ids = {image.id for image in await self._storage.list_images()}
        if image_ids != record.synced_ids or record.layers_by_pull:
            await self._storage.sync()

        # A pull may have added or replaced an image after the listing. The next checkpoint then does the work.
        if not has_running_pull and pull_count == self._begun_pull_count:
            previous = msgspec.structs.replace(record)
            record.boot_id = self._boot_id
            record.synced_ids = image_ids
            record.layers_by_pull = {}
            record.suspect_ids = record.suspect_ids & image_ids
            if record != previous:
                await self._save()

    async def _save(self) -> None:
        async with self._save_lock:
            content = msgspec.json.encode(self._record)
            try:
                await asyncio.to_thread(self._file.parent.mkdir, parents=True, exist_ok=True)
                await asyncio.to_thread(write_atomically, self._file, content)
            except OSError as error:
                raise HostResourcesExhausted(f"{self._file} can't be written: {error.strerror}") from None
