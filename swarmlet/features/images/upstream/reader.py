"""Read upstream registries from this node, with the cluster's logins. Nothing is stored here."""

from collections.abc import AsyncGenerator, Callable
from contextlib import AbstractAsyncContextManager, aclosing
from functools import partial

from swarmlet.cluster.pki.vault import Vault
from swarmlet.features.images.catalog.queries import find_linking_manifest
from swarmlet.features.images.upstream.client import UpstreamClient, UpstreamRegistries
from swarmlet.features.images.upstream.logins import find_login
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.state import ClusterState
from swarmlet.node.registries.errors import ImageNotFound


class UpstreamReader:
    """Opens clients for upstream repositories, and streams their blobs for the distributor."""

    def __init__(self, state: Callable[[], ClusterState], vault: Vault, registries: UpstreamRegistries) -> None:
        self._state = state
        self._vault = vault
        self.registries = registries

    def open(self, image: ImageReference, *, is_shared: bool = False) -> AbstractAsyncContextManager[UpstreamClient]:
        """Open a client for an image's repository, with the cluster's login if this node is a voter."""
        return self.registries.open(image, partial(find_login, self._state(), self._vault), is_shared=is_shared)

    async def stream_blob(self, repository: str, digest: str, offset: int) -> AsyncGenerator[bytes, None]:
        """Yield a blob or a manifest of an upstream repository from `offset` on. Raises `UpstreamError`."""
        if (image := ImageReference.parse(f"{repository}@{digest}")) is None or not image.registry:
            raise ImageNotFound("that is not an upstream repository")
        # Registries serve manifests and blobs under different paths, so find out which of the two the digest is. It is
        # a manifest if it is recorded as one, or if an index (a manifest with children) names it.
        manifest = find_linking_manifest(self._state(), repository, digest)
        is_manifest = manifest is not None and (manifest.digest == digest or bool(manifest.children))
        async with self.open(image, is_shared=True) as client:
            if is_manifest:
                yield (await client.fetch("manifests", digest))[offset:]
                return
            async with aclosing(client.stream_blob(digest, offset)) as chunks:
                async for chunk in chunks:
                    yield chunk
