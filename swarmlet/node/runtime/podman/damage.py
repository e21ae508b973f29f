"""Measure whether Podman's copy of an image or container is damaged, and whether Podman can run anything at all.

A container also fails to start through the fault of its service or image, which can even choose the words of Podman's
error. So every verdict here comes from a request that cannot fail for such a reason.

Each function returns Podman's error, or "" if it has found no fault. An exhausted resource raises an exception instead.
"""

import asyncio
import secrets
import shutil
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import structlog

from swarmlet.model.ids import NodeId, ServiceId, TaskId
from swarmlet.model.service.container import ContainerOptions, NetworkMode
from swarmlet.model.spec import TaskTemplate
from swarmlet.node.runtime.interface import (
    CLUSTER_LABEL,
    NODE_LABEL,
    ContainerId,
    ContainerSpec,
    NoSuchContainer,
    raise_if_resources_exhausted,
)
from swarmlet.node.runtime.podman.container_spec import container_payload
from swarmlet.node.runtime.podman.defaults import EngineHost, apply_container_defaults
from swarmlet.node.runtime.podman.engine import PodmanEngine
from swarmlet.node.runtime.podman.errors import EngineRefused
from swarmlet.node.runtime.podman.storage import CHECKSUM_ERROR, EngineStorage

TRIAL_LABEL = "io.swarmlet.trial"
"""Marks a container that only tests the engine. The value is the owning cluster and node."""
EXPORT_DIR = "/var/tmp"  # nosec B108 # only its free space is read
EXPORT_SPACE_FACTOR = 3
"""Podman writes an export, and each layer of it, to `EXPORT_DIR`. That must leave room for the running tasks."""
EXPORT_TIMEOUT_S = 120.0

log = structlog.get_logger()


class DamageDetector:
    """Detector of faults in one Podman service. It never runs an image's code."""

    def __init__(self, engine: PodmanEngine, storage: EngineStorage, owner: str, state_dir: Path) -> None:
        self._engine = engine
        self._storage = storage
        self._owner = owner
        self._empty_root = state_dir / "empty-root"
        self._trial_lock = asyncio.Lock()

    async def examine_container(self, container: str) -> str:
        """Check that Podman can describe a container and mount its files. Raises `NoSuchContainer`."""
        if error := await _read_refusal(self._engine.inspect_container(container)):
            return error
        # The response to this request has no body, and so no message.
        is_unmountable = await _read_refusal(self._engine.is_directory(container, "/"))
        return "its layers can't be mounted" if is_unmountable else ""

    async def examine_image_briefly(self, image_id: str) -> str:
        """Check that Podman can describe an image, which needs the links between its layers."""
        error = await _read_refusal(self._engine.inspect_image(image_id))
        return error if error and await self._engine.has_image(image_id) else ""

    async def examine_image(self, image_id: str) -> str:
        """Check that an image's layers can be mounted, and that its files match their checksums."""
        if error := await self.examine_image_briefly(image_id):
            return error
        try:
            async with self._trial_container({"image": image_id}) as container:
                error = await self.examine_container(container)
        except EngineRefused as refused:
            raise_if_resources_exhausted(str(refused))
            # Podman also refuses an image whose configuration is invalid.
            error = str(refused) if await self._storage.is_damage_error(str(refused)) else ""
        return error or await self._verify_files(image_id)

    async def examine_engine(self) -> str:
        """Check that Podman can set up a container that has no image, options or network."""
        await asyncio.to_thread(self._empty_root.mkdir, parents=True, exist_ok=True)
        try:
            async with self._trial_container({"image": "", "rootfs": str(self._empty_root)}) as container:
                await self._engine.init_container(container)
        except EngineRefused as refused:
            raise_if_resources_exhausted(str(refused))
            return str(refused)
        return ""

    async def _verify_files(self, image_id: str) -> str:
        """Have Podman compare an image's files with their checksums, which it does only during an export."""
        try:
            size_bytes = (await self._engine.inspect_image(image_id)).size
            free_bytes = (await asyncio.to_thread(shutil.disk_usage, EXPORT_DIR)).free
            if free_bytes < EXPORT_SPACE_FACTOR * size_bytes:
                log.warning("podman.image_not_verified", image=image_id, reason=f"{EXPORT_DIR} has too little space")
                return ""
            # Podman responds when the archive is complete, so its content is not needed.
            async with asyncio.timeout(EXPORT_TIMEOUT_S), self._engine.streams.export_image(image_id):
                return ""
        except (EngineRefused, OSError) as error:  # includes `TimeoutError`
            if CHECKSUM_ERROR in str(error):
                return str(error)
            log.warning("podman.image_not_verified", image=image_id, reason=str(error) or "timed out")
            return ""

    @asynccontextmanager
    async def _trial_container(self, root: dict[str, Any]) -> AsyncIterator[ContainerId]:
        """Create a container that is never started, and remove it afterwards. Raises `EngineRefused`."""
        template = TaskTemplate(
            image="trial",
            user="0:0",
            working_dir="/",
            entrypoint=("/proc/self/exe",),  # the OCI runtime insists on a program that exists
            options=ContainerOptions(network=NetworkMode.NONE),
        )
        template = apply_container_defaults(template, (await EngineHost.detect(self._engine)).limits)
        spec = ContainerSpec(TaskId(""), ServiceId(""), f"swarmlet-trial-{secrets.token_hex(6)}", template)
        # Blank the identity labels, or labels in the image could make this container look like a task's.
        labels = {CLUSTER_LABEL: "", NODE_LABEL: "", TRIAL_LABEL: self._owner}
        payload = container_payload(spec, "", NodeId(""), "") | {"labels": labels, "image_volume_mode": "ignore"}
        async with self._trial_lock:
            await self._remove_trial_containers()  # of interrupted calls
            try:
                yield await self._engine.create_container(payload | root)
            finally:
                await self._remove_trial_containers()

    async def _remove_trial_containers(self) -> None:
        with suppress(EngineRefused, NoSuchContainer):  # the next trial tries again
            for container in await self._engine.list_containers([f"{TRIAL_LABEL}={self._owner}"]):
                # Any other container can have the label too, from its image or its service.
                is_trial = any(name.startswith("swarmlet-trial-") for name in container.names)
                if is_trial and not container.labels.get(NODE_LABEL):
                    await self._engine.remove_container(container.id)


async def _read_refusal(request: Awaitable[object]) -> str:
    try:
        await request
    except EngineRefused as refused:
        raise_if_resources_exhausted(str(refused))
        return str(refused)
    return ""
