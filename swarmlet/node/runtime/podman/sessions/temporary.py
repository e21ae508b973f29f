"""Temporary containers, in which the agent runs a service's image on a directory without making it a task."""

import asyncio
import secrets
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from msgspec.structs import replace

from swarmlet.model.ids import NodeId
from swarmlet.node.runtime.interface import (
    CLUSTER_LABEL,
    LAYER_LABEL,
    NODE_LABEL,
    ContainerId,
    ContainerRuntimeError,
    ContainerSpec,
)
from swarmlet.node.runtime.podman import short_names
from swarmlet.node.runtime.podman.confinement import lower_limits, move_writable_layer
from swarmlet.node.runtime.podman.container_spec import container_payload
from swarmlet.node.runtime.podman.defaults import EngineHost, apply_container_defaults
from swarmlet.node.runtime.podman.engine import PodmanEngine
from swarmlet.node.runtime.podman.files import file_mounts
from swarmlet.node.runtime.podman.image_checks import check_created_container, declared_annotations_label
from swarmlet.node.runtime.podman.sessions.cleanup import SessionCleaner, SessionRecord
from swarmlet.node.runtime.podman.volumes import DirectorySetup

STOP_GRACE_MIN_S = 30.0


@asynccontextmanager
async def run_temporary_container(
    engine: PodmanEngine, cleaner: SessionCleaner, directories: DirectorySetup, spec: ContainerSpec
) -> AsyncIterator[ContainerId]:
    """Start a container on new directories. Stop it gracefully if the block succeeds, and remove it in any case."""
    tag = secrets.token_hex(8)
    limits = (await EngineHost.detect(engine)).limits
    session = SessionRecord(tag, f"swarmlet-restore-{tag}")
    image = await short_names.resolve_image_name(engine, spec.template.image)
    template = apply_container_defaults(spec.template.model_copy(update={"image": image}), limits)
    spec = lower_limits(replace(spec, name=session.container, template=template), limits)

    for mount in template.mounts:
        if mount.target in spec.volume_dirs:
            await directories.populate(spec.volume_dirs[mount.target], mount, template, limits, is_new=True)

    # Blank the identity labels, or labels in the image could make this container look like a task's.
    labels = {CLUSTER_LABEL: "", NODE_LABEL: "", **declared_annotations_label(template)}
    labels[LAYER_LABEL] = spec.confinement.directory if spec.confinement else ""
    # The container belongs to no cluster or node and joins no network, so those names are empty.
    payload = container_payload(spec, "", NodeId(""), "", file_mounts(spec)) | {"labels": labels}
    if spec.confinement:
        payload["image_volume_mode"] = "ignore"  # the engine's volumes would be outside the disk limit
    async with cleaner.track_session(session):
        container = await session.run_shielded(engine.create_container(payload))
        try:
            inspected = await check_created_container(engine, container)
            await move_writable_layer(inspected)
            await session.run_shielded(engine.start_container(container))
            yield container

            # The caller's block has succeeded. Let the program shut down cleanly, and kill it if that takes too long.
            await engine.kill_container(container, inspected.stop_signal)
            try:
                grace_s = max(template.stop_grace_period_s, STOP_GRACE_MIN_S)
                await asyncio.wait_for(engine.streams.wait(container), grace_s)
            except TimeoutError:
                await engine.kill_container(container, signal.SIGKILL)
                await asyncio.wait_for(engine.streams.wait(container), STOP_GRACE_MIN_S)
        finally:
            with suppress(ContainerRuntimeError):  # if this fails, the session cleaner retries the removal
                await session.run_shielded(engine.remove_container(container))
