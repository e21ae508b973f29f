"""Provide a build's base images and network, so that a hostile image cannot reach the cloud's metadata service."""

import os
from contextlib import suppress

from swarmlet.model.images import is_pushed
from swarmlet.model.service.container import PullPolicy
from swarmlet.model.task_addresses import BUILD_BRIDGE
from swarmlet.node.registries.short_names import LOCAL
from swarmlet.node.runtime.image_source import ImageProvider
from swarmlet.node.runtime.podman.engine import PodmanEngine
from swarmlet.node.runtime.podman.errors import EngineRefused
from swarmlet.node.runtime.podman.pulls import ImagePuller

BUILD_NETWORK = "swarmlet-build"


class BuildInputs:
    """Prepares one Podman service for builds. Its methods raise `SwarmletError`."""

    def __init__(self, engine: PodmanEngine, puller: ImagePuller, image_source: ImageProvider) -> None:
        self._engine = engine
        self._puller = puller
        self._image_source = image_source

    async def ensure_network(self) -> str:
        """Create the network for builds if needed, and return its name. Return "" for rootless Podman.

        The firewall rules that restrict a build's outbound traffic recognize this network by the name of its bridge.
        """
        if os.geteuid() != 0:
            return ""
        if not await self._engine.has_network(BUILD_NETWORK):
            await self._engine.create_bridge_network(BUILD_NETWORK, BUILD_BRIDGE, "")
        return BUILD_NETWORK

    async def ensure_base(self, image: str, *, checks_for_newer: bool) -> str:
        """Pull an image through the agent if needed, and return its id."""
        # A base image in the cluster's own registry is always pulled again. Other images are pulled again on request.
        must_pull = is_pushed(image) or (checks_for_newer and not image.startswith(LOCAL))
        policy = PullPolicy.ALWAYS if must_pull else PullPolicy.MISSING
        name, _ = await self._puller.ensure_present(self._image_source, image, policy)
        return (await self._engine.inspect_image(name)).id

    async def release_hold(self, image_id: str, hold: str) -> None:
        """Remove the tag that has protected a build's result from collection. The image stays in the cache."""
        with suppress(EngineRefused):  # the hold then expires
            await self._engine.untag_image(image_id, hold)
