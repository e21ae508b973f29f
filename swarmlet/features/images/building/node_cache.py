"""Remove what builds have left in this node's Podman, whether the agent or a local CLI has run them."""

import asyncio
import time
from contextlib import suppress
from typing import TYPE_CHECKING

import msgspec
import structlog

from swarmlet.features.images.building.cache_files import parse_images, parse_storage
from swarmlet.features.images.building.core.cache import CacheGarbage, find_cache_garbage
from swarmlet.features.images.building.core.messages import CACHE_LABEL
from swarmlet.node.runtime.interface import ContainerFailed, NoSuchContainer, log_and_suppress_errors

if TYPE_CHECKING:
    from swarmlet.node.runtime.podman.engine import PodmanEngine

INTERVAL_S = 300.0
LISTING_TIMEOUT_S = 60.0

log = structlog.get_logger()


class NodeBuildCache:
    """The collector of the build cache in one Podman service. `core.cache` has the rules."""

    def __init__(self, engine: "PodmanEngine") -> None:
        self._engine = engine
        self._lock = asyncio.Lock()

    async def run(self) -> None:
        """Collect periodically, until cancelled."""
        while True:
            await asyncio.sleep(INTERVAL_S)
            await self.try_collect()

    async def try_collect(self) -> None:
        """Collect once. A failure is only logged, since the next collection tries again."""
        with log_and_suppress_errors("build_cache_collection_failed"):
            await self.collect()

    async def collect(self, age_s_max: float | None = None, *, is_dry_run: bool = False) -> int:
        """Remove the garbage, and return its number of images. Raises `ContainerRuntimeError`."""
        streams = self._engine.streams
        async with self._lock:
            try:
                async with asyncio.timeout(LISTING_TIMEOUT_S):
                    async with streams.list_all_images() as body:
                        images = parse_images(await body.read())
                    if not any(image.get_label(CACHE_LABEL) for image in images):
                        return 0
                    async with streams.describe_host() as body:
                        storage = parse_storage(await body.read())
                    async with streams.list_all_containers() as body:
                        contents = storage.describe_contents(images, await body.read())
            except (TimeoutError, msgspec.DecodeError) as error:
                raise ContainerFailed(f"Podman did not list its build cache: {str(error) or 'timed out'}") from None

            # Host clock: it is compared with Podman's times.
            garbage = find_cache_garbage(contents, time.time(), age_s_max)
            if not is_dry_run:
                await asyncio.to_thread(storage.remove_cache_mounts, garbage.mount_directories)
                await self._remove(garbage)
            return len(garbage.images)

    async def _remove(self, garbage: CacheGarbage) -> None:
        """Remove containers and images. One that Podman refuses to remove does not keep the others."""
        for container in garbage.containers:
            with suppress(NoSuchContainer), log_and_suppress_errors("build_container_not_removed"):
                await self._engine.remove_container(container)
        for reference in garbage.list_image_references():
            try:
                await self._engine.remove_image(reference)
            except ContainerFailed as refused:
                log.info("image_not_removed", image=reference, reason=str(refused))
        if garbage.images or garbage.containers:
            log.info("build_cache_collected", images=len(garbage.images), containers=len(garbage.containers))
