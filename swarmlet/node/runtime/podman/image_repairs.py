"""Remove damaged images from Podman, so that the node pulls them again.

- Only swarmlet's own are removed: images that it has pulled or built, and task containers that are not running. Any
  other damaged image is reported.
- Podman reuses a layer that it has without reading it. A damaged layer is therefore gone only with every image that has
  it, and with the layers that an unfinished pull has left on top of it.
- After a reboot, nothing is pulled until the images that may have lost writes are gone.
"""

import asyncio
import hashlib
import io
import json
import math
import re
import tarfile
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress

import structlog

from swarmlet.model.image_cache import BUILD_CACHE_LABEL, BUILD_HOLD_REPOSITORY, is_loopback_name
from swarmlet.model.images import is_pushed
from swarmlet.node.runtime.interface import (
    ContainerId,
    ContainerState,
    EngineDamaged,
    log_and_suppress_errors,
    raise_if_resources_exhausted,
)
from swarmlet.node.runtime.podman.damage import DamageDetector
from swarmlet.node.runtime.podman.engine import PodmanEngine
from swarmlet.node.runtime.podman.errors import EngineRefused
from swarmlet.node.runtime.podman.image_journal import ImageJournal
from swarmlet.node.runtime.podman.pulled_images import PulledImages
from swarmlet.node.runtime.podman.responses import ContainerSummary, Image
from swarmlet.node.runtime.podman.state_cache import parse_container_state
from swarmlet.node.runtime.podman.storage import EngineStorage

PAUSE_REPOSITORY = "localhost/podman-pause:"
"""Podman builds this image for the first pod, and builds it again if it is missing."""
VERDICT_TTL_S = 600.0
"""An image is not examined again for this long. A bad release is refused many times, and an export is costly."""
_OWN_CONTAINER_NAME = re.compile(r"swarmlet-.+-[0-9a-f]{12}(-[0-9a-f]{6})?")
"""It ends with a task's id, and with a random suffix if the name was taken."""

log = structlog.get_logger()


class ImageRepairer:
    """Repairer of the images of one Podman service. Its methods raise runtime errors."""

    def __init__(
        self,
        engine: PodmanEngine,
        storage: EngineStorage,
        journal: ImageJournal,
        pulled: PulledImages,
        detector: DamageDetector,
        is_task: Callable[[Mapping[str, str]], bool],
        remove_task_container: Callable[[ContainerId], Awaitable[None]],
    ) -> None:
        """`is_task` tells from a container's labels whether it belongs to a task of this node."""
        self._engine = engine
        self._storage = storage
        self._journal = journal
        self._pulled = pulled
        self._detector = detector
        self._is_task = is_task
        self._remove_task_container = remove_task_container
        self._lock = asyncio.Lock()
        self._intact_at: dict[str, float] = {}
        """When each image was last found intact, by id."""
        self._damaged_at: dict[str, float] = {}
        """When each image that `maintain` reports was last examined, by id."""
        self._discarded_ids: set[str] = set()
        """The images that were found damaged, and not intact since. Another image may still hold the bad layer."""

    async def recover_from_reboot(self) -> None:
        """Remove what the previous boot may have left half written. This does nothing after the first time."""
        if self._journal.is_of_this_boot:
            return
        async with self._lock:
            if not self._journal.is_of_this_boot:
                await self._remove_half_created_containers()
                await self._remove_unsynced_images()
                await self._journal.checkpoint()

    async def maintain(self) -> list[str]:
        """Make new images durable, and return a problem for each damaged image that swarmlet may not remove."""
        await self.recover_from_reboot()
        problems = []
        damaged_at = {}
        async with self._lock:
            images = await self._storage.list_images() if self._journal.suspect_ids else []
            for image in images:
                if image.id not in self._journal.suspect_ids:
                    continue
                is_known_damaged = time.monotonic() - self._damaged_at.get(image.id, -math.inf) < VERDICT_TTL_S
                if not is_known_damaged and not await self._detector.examine_image(image.id):
                    self._record_intact(image.id)
                elif not await self._remove_with_containers(image, await self._engine.list_containers([])):
                    damaged_at[image.id] = self._damaged_at[image.id] if is_known_damaged else time.monotonic()
                    problems.append(_describe_unremovable_image(image))
            self._damaged_at = damaged_at
            await self._journal.checkpoint()
        return problems

    async def check_image_briefly(self, image: str, *, is_new: bool = False) -> None:
        """Check an image before it counts as present, and remove it if it is damaged. Raises `EngineDamaged`.

        `is_new` says that it was just pulled, and so may have received the layers of a damaged image.
        """
        try:
            image_id = (await self._engine.inspect_image(image)).id
        except EngineRefused:
            await self.check_image(image)
            raise
        suspect_ids = self._journal.suspect_ids
        if image_id in suspect_ids or image_id in self._discarded_ids or (is_new and suspect_ids):
            await self.check_image(image_id)

    async def check_image(self, image: str, *, accepts_recent_verdict: bool = False) -> None:
        """Examine an image thoroughly, and remove it if it is damaged. Raises `EngineDamaged`."""
        # Replicas ask at the same time, and share the verdict that is reached while they wait.
        oldest_accepted_at = time.monotonic() - (VERDICT_TTL_S if accepts_recent_verdict else 0.0)
        async with self._lock:
            image_id = await self._find_id(image)
            if not image_id or self._intact_at.get(image_id, -math.inf) > oldest_accepted_at:
                return
            error = await self._detector.examine_image(image_id)
            if not error:
                self._record_intact(image_id)
                return
            diff_ids = self._journal.layers_by_pull.get(image_id, ())
            with suppress(EngineRefused):
                diff_ids = (await self._engine.inspect_image(image_id)).diff_ids
            raise await self._discard(image_id, diff_ids, error)

    async def check_engine(self) -> None:
        """Check that Podman can set up a container. Raises `EngineDamaged`."""
        if error := await self._detector.examine_engine():
            raise EngineDamaged(f"Podman can't set up even an empty container. It reported: {error}")

    async def check_after_refusal(self, image: str) -> None:
        """Raise `EngineDamaged` if the node is the reason why Podman has refused a container of an image."""
        await self.check_image(image, accepts_recent_verdict=True)
        await self.check_engine()

    async def check_failed_pull(self, image_id: str, diff_ids: Sequence[str], error: str) -> None:
        """Remove the layers on which a pull has failed, if they are the cause. Raises `EngineDamaged`."""
        if await self._storage.is_damage_error(error):
            async with self._lock:
                raise await self._discard(image_id, diff_ids, error)

    def _record_intact(self, image_id: str) -> None:
        now = time.monotonic()
        self._intact_at = {id_: at for id_, at in self._intact_at.items() if now - at < VERDICT_TTL_S}
        self._intact_at[image_id] = now
        self._discarded_ids.discard(image_id)
        self._journal.suspect_ids.discard(image_id)

    async def _find_id(self, image: str) -> str:
        """Return the id of an image that Podman may be unable to inspect, or "" if it does not exist."""
        with suppress(EngineRefused):
            return (await self._engine.inspect_image(image)).id
        for listed in await self._storage.list_images():
            if image == listed.id or image in listed.names or f"{image}:latest" in listed.names:
                return listed.id
        return ""

    async def _remove_half_created_containers(self) -> None:
        """Remove swarmlet's containers that Podman has stored but not recorded. Each blocks its image's removal."""
        with log_and_suppress_errors("half_created_containers_not_removed"):
            for container in await self._engine.list_storage_containers():
                # Labels are only in Podman's database, so the name is all that tells the owner.
                if any(map(_OWN_CONTAINER_NAME.fullmatch, container.names)):
                    await self._engine.remove_container(container.id)
                    log.warning("podman.half_created_container_removed", names=container.names)

    async def _remove_unsynced_images(self) -> None:
        journal = self._journal
        unsynced_images = []
        for image in await self._storage.list_images():
            if journal.may_have_lost_writes(image.id):
                unsynced_images.append(image)
            elif image.id in journal.layers_by_pull:
                await self._remove_loopback_names(image)

        containers = await self._engine.list_containers([]) if unsynced_images else []
        used_ids = {container.image_id for container in containers}
        for image in unsynced_images:
            if not self._is_own(image) or image.id in used_ids:
                journal.suspect_ids.add(image.id)
            elif await self._remove_image(image):
                log.warning("podman.unsynced_image_removed", image=image.id, names=image.names)

        for image_id, diff_ids in journal.layers_by_pull.items():
            if journal.may_have_lost_writes(image_id):
                await self._remove_unused_layers(diff_ids)

    async def _remove_loopback_names(self, image: Image) -> None:
        """Remove the temporary names of interrupted pulls, and with them an image that has no other name."""
        for name in filter(is_loopback_name, image.names):
            with suppress(EngineRefused):
                await self._engine.remove_image(name)

    async def _discard(self, image_id: str, diff_ids: Sequence[str], error: str) -> EngineDamaged:
        """Remove a damaged image and the other holders of its layers. Return the error for the caller to raise."""
        log.warning("podman.image_damaged", image=image_id, reason=error)
        has_recurred = image_id in self._discarded_ids
        self._discarded_ids.add(image_id)
        containers = await self._engine.list_containers([])
        remaining_images = []
        for image in await self._find_holders(image_id, diff_ids, containers, has_recurred=has_recurred):
            self._intact_at.pop(image.id, None)
            if not await self._remove_with_containers(image, containers):
                self._journal.suspect_ids.add(image.id)
                remaining_images.append(image)
        await self._remove_unused_layers(diff_ids)

        if remaining_images:
            return EngineDamaged(_describe_unremovable_image(remaining_images[0]))
        return EngineDamaged(f"Podman's copy of the image was damaged, and is pulled again. Podman reported: {error}")

    async def _find_holders(
        self, damaged_id: str, diff_ids: Sequence[str], containers: Sequence[ContainerSummary], *, has_recurred: bool
    ) -> list[Image]:
        """Return the images that must go so that a damaged image with these layers can be pulled afresh."""
        holders = []
        shared_counts: list[tuple[Image, int]] = []
        for image in await self._storage.list_images():
            if image.id == damaged_id or await self._detector.examine_image_briefly(image.id):
                holders.append(image)
                continue
            with suppress(EngineRefused):  # it has just been removed
                other_diff_ids = (await self._engine.inspect_image(image.id)).diff_ids
                shared_counts.append((image, len(set(other_diff_ids).intersection(diff_ids))))

        used_ids = {container.image_id for container in containers}
        shared_count_max = max((count for _image, count in shared_counts), default=0)
        for image, shared_count in shared_counts:
            if not shared_count:
                continue
            # An unused image of swarmlet's is only a cache. There can be hundreds, which are too many to examine.
            is_cache = self._is_own(image) and image.id not in used_ids
            # If a fresh pull is damaged too, it has reused the bad layer. An image can hold that layer and still work.
            has_all_reused_layers = has_recurred and shared_count == shared_count_max
            if is_cache or has_all_reused_layers or await self._detector.examine_image(image.id):
                holders.append(image)
        return holders

    async def _remove_with_containers(self, image: Image, containers: Sequence[ContainerSummary]) -> bool:
        """Remove a damaged image if it and its containers are swarmlet's and none runs. Return whether it is gone."""
        if not self._is_own(image):
            return False
        users = [container for container in containers if container.image_id == image.id]
        for container in users:
            if not self._is_task(container.labels) or parse_container_state(container.state) is ContainerState.RUNNING:
                return False
        for container in users:
            await self._remove_task_container(ContainerId(container.id))
        return await self._remove_image(image)

    async def _remove_image(self, image: Image) -> bool:
        """Remove an image that no container uses, and return whether it is gone. Otherwise it becomes a suspect."""
        try:
            # Without force, Podman removes an image by its id only if it has at most one name.
            for name in image.names[1:]:
                await self._engine.remove_image(name)
            # An interrupted build leaves its working container, which Podman does not list among the others.
            await self._engine.remove_image(image.id, force=BUILD_CACHE_LABEL in image.labels)
        except EngineRefused as refused:
            raise_if_resources_exhausted(str(refused))
            log.warning("podman.image_not_removed", image=image.id, reason=str(refused))
        if await self._engine.has_image(image.id):
            self._journal.suspect_ids.add(image.id)
            return False
        return True

    async def _remove_unused_layers(self, diff_ids: Sequence[str]) -> None:
        """Remove the layers of an image that no image has, as after an unfinished pull.

        Podman removes layers only with an image. So this loads and removes a placeholder image that names the layers.
        The placeholder has no content, and loads only if Podman has all of its layers.
        """
        for layer_count in range(len(diff_ids), 0, -1):
            placeholder_id, archive = _pack_placeholder(diff_ids[:layer_count])
            try:
                await self._engine.load_image(archive)
            except EngineRefused as refused:
                raise_if_resources_exhausted(str(refused))
            # Podman can report an error after it has stored an image on damaged layers.
            if await self._engine.has_image(placeholder_id):
                await self._engine.remove_image(placeholder_id)
                return

    def _is_own(self, image: Image) -> bool:
        """Return whether swarmlet has caused an image to exist, and nobody else has given it a name."""
        names = [name for name in image.names if not is_loopback_name(name)]
        if BUILD_CACHE_LABEL in image.labels:
            return all(map(_is_build_name, names))
        if names and all(name.startswith(PAUSE_REPOSITORY) for name in names):
            return True
        pulled_names = self._pulled.names_of(image.id)
        has_loopback_name = len(names) < len(image.names)
        is_pulled = bool(pulled_names) or has_loopback_name or image.id in self._journal.layers_by_pull
        return is_pulled and pulled_names.issuperset(names)


def _is_build_name(name: str) -> bool:
    """Return whether a name is a build's result, its hold, or the one that Podman gives to a step as it commits it."""
    return is_pushed(name) or name.startswith(f"{BUILD_HOLD_REPOSITORY}:") or name.endswith("-tmp:latest")


def _describe_unremovable_image(image: Image) -> str:
    name = image.names[0] if image.names else "an image without a name"
    return (
        f"Podman's copy of {name} is damaged. swarmlet does not remove it, because it is in use or is not swarmlet's "
        f"own. Run 'podman rmi {image.id[:12]}' on this node."
    )


def _pack_placeholder(diff_ids: Sequence[str]) -> tuple[str, bytes]:
    """Return the id and the Docker archive of an image that has these layers, with an empty file for each."""
    rootfs = {"type": "layers", "diff_ids": list(diff_ids)}
    config = json.dumps({"os": "linux", "comment": "swarmlet's placeholder", "rootfs": rootfs}).encode()
    layers = dict.fromkeys((f"{index}.tar" for index in range(len(diff_ids))), b"")
    manifest = json.dumps([{"Config": "config.json", "Layers": list(layers)}]).encode()
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, content in {"manifest.json": manifest, "config.json": config, **layers}.items():
            member = tarfile.TarInfo(name)
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
    return hashlib.sha256(config).hexdigest(), buffer.getvalue()
