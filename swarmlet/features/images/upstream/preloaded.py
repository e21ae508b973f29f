"""Finds out whether a short name means an image that was loaded into, or built by, some node's Podman.

Gossip lists each node's images, but minutes late and without telling `localhost/app` from Docker Hub's `app`. So nodes
are asked before a short name is looked up in a registry, where it may belong to a stranger.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from msgspec import Struct

from swarmlet.cluster.transport import Rpc, TrustLevel
from swarmlet.errors import SwarmletError
from swarmlet.features.images.distribution.calls import BlobCalls
from swarmlet.model.ids import NodeId
from swarmlet.model.image_cache import image_name_hash
from swarmlet.model.observed import Liveness
from swarmlet.node.runtime.interface import ImageDescription

NODES_QUERIED_MAX = 32


class _ImageQuery(Struct, frozen=True):
    name: str


class _ImageEnvironment(Struct, frozen=True):
    entries: tuple[str, ...]


HAS_IMAGE = Rpc("image.has-local", _ImageQuery, bool, TrustLevel.VOTER, timeout_s=1.5)
READ_ENVIRONMENT = Rpc("image.read-environment", _ImageQuery, _ImageEnvironment, TrustLevel.VOTER, timeout_s=10.0)


class PreloadedImages:
    """The client and server of the RPCs that look at an image in a node's Podman."""

    def __init__(self, calls: BlobCalls, inspect_local: Callable[[str], Awaitable[ImageDescription]]) -> None:
        """`inspect_local` raises `SwarmletError` unless this node's Podman has an image, by full or short name."""
        self._calls = calls
        self.inspect_local = inspect_local
        calls.network.serve(HAS_IMAGE, self._on_has_image)
        calls.network.serve(READ_ENVIRONMENT, self._on_read_environment)

    def is_advertised(self, name: str) -> bool:
        """Return whether some node's gossip lists the name, under `localhost/` or Docker Hub if it is short."""
        key = image_name_hash(name)
        nodes = self._calls.membership.observed().nodes.values()
        return any(node.facts and key in node.facts.images for node in nodes)

    async def is_on_any_node(self, name: str) -> bool:
        """Return whether the Podman of any live node has an image. Nodes that advertise it are asked first."""
        key = image_name_hash(name)
        nodes = self._calls.membership.observed().nodes.values()
        candidates = []
        for node in nodes:
            if node.liveness is Liveness.ALIVE and node.facts and node.facts.runtime == "podman":
                is_unadvertised = key not in node.facts.images
                candidates.append((is_unadvertised, node.id))
        candidates.sort()

        queries = [asyncio.create_task(self._ask(node_id, name)) for _, node_id in candidates[:NODES_QUERIED_MAX]]
        try:
            for response in asyncio.as_completed(queries):
                if await response:
                    return True
            return False
        finally:
            for task in queries:
                task.cancel()

    async def read_environment(self, node: NodeId, name: str) -> tuple[str, ...]:
        """Return the `NAME=value` entries of an image in a node's Podman. Raises `SwarmletError`."""
        environment = await self._calls.network.call(node, READ_ENVIRONMENT, _ImageQuery(name))
        return environment.entries

    async def _ask(self, node: NodeId, name: str) -> bool:
        with suppress(SwarmletError):
            return await self._calls.network.call(node, HAS_IMAGE, _ImageQuery(name))
        return False

    async def _on_has_image(self, _caller: NodeId, query: _ImageQuery) -> bool:
        await self.inspect_local(query.name)  # raises if the image is absent, which the caller takes as "no"
        return True

    async def _on_read_environment(self, _caller: NodeId, query: _ImageQuery) -> _ImageEnvironment:
        description = await self.inspect_local(query.name)
        return _ImageEnvironment(description.environment)
