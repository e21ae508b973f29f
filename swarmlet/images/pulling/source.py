"""The cluster's images, as this node's container runtime uses them. It does not check who may use an image.

Podman takes a layer from its cache if any image has that digest, and does not ask the registry. An upstream manifest
could so name a private layer. A pull therefore counts only once a registry has delivered every layer of the image.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, asynccontextmanager
from functools import partial

import structlog
from msgspec.structs import replace

from swarmlet.images.catalog.queries import find_manifest
from swarmlet.images.pulling.endpoint import PullEndpoint
from swarmlet.images.pulling.host_policy import is_restricted
from swarmlet.images.services import ImageServices
from swarmlet.images.upstream.errors import UpstreamError
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.images import ImageManifest, is_pushed
from swarmlet.model.observed import PullProgress

log = structlog.get_logger()


class ImageSource:
    """Serves images to Podman and verifies their signatures. All methods raise `SwarmletError`."""

    def __init__(self, services: ImageServices) -> None:
        self._services = services

    async def may_serve(self, image: ImageReference) -> bool:
        """Return whether Podman may pull an image from the agent, which hides its name from the host's policy."""
        return is_pushed(image.repository) or not await asyncio.to_thread(is_restricted, image)

    @asynccontextmanager
    async def serve(self, image: ImageReference) -> AsyncIterator[PullEndpoint]:
        """Serve a fully qualified image on the loopback interface for the duration of the block.

        Leaving the block raises if the repository lacks a layer that Podman took from its cache.
        """
        distributor = self._services.distributor

        async def find_child(digest: str) -> ImageManifest:
            return root if digest == root.digest else await self._find_manifest(replace(image, tag="", digest=digest))

        async def read_blob(digest: str) -> AsyncGenerator[bytes, None]:
            await distributor.ensure(image.repository, digest)
            received.add(digest)
            async with aclosing(distributor.read(image.repository, digest)) as chunks:
                async for chunk in chunks:
                    yield chunk

        def measure() -> PullProgress:
            count_bytes, sizes = partial(distributor.downloads.count_bytes, image.repository), endpoint.blob_sizes
            done_bytes = sum(size if digest in received else count_bytes(digest) for digest, size in sizes.items())
            return PullProgress(done_bytes=done_bytes, total_bytes=sum(sizes.values()))

        root, received = await self._find_manifest(image), set[str]()
        endpoint = PullEndpoint(root, find_child, read_blob)
        with self._services.pulls.track(image.repository, measure):
            async with endpoint.listen():
                yield endpoint
            for digest in endpoint.blob_sizes:
                if not distributor.downloads.may_use_stored(image.repository, digest):
                    await distributor.ensure(image.repository, digest)

    async def verify_signature(self, image: ImageReference, key_pem: str) -> None:
        """Verify that a digest is signed by a key. The caller sets the deadline."""
        await self._services.resolver.verify_signature(image.pinned_to(image.digest), key_pem)

    async def _find_manifest(self, image: ImageReference) -> ImageManifest:
        """Return a recorded manifest or else, as without a quorum, one that this node has fetched itself."""
        resolver, repository = self._services.resolver, image.repository
        name = f"{repository}@{image.digest}" if image.digest else f"{repository}:{image.effective_tag}"
        try:
            manifest = (await resolver.resolve(name)).manifest
            if is_pushed(repository) or find_manifest(
                self._services.distributor.calls.state, repository, manifest.digest
            ):
                return manifest
            image, reason = replace(image, digest=manifest.digest), "it could not be recorded"
        except UpstreamError as error:
            if is_pushed(repository):
                raise
            reason = str(error)
        log.warning("fetching_image_on_this_node", image=name, reason=reason)
        try:
            return await resolver.cache.fetch_unrecorded(image)
        except UpstreamError as error:
            raise type(error)(reason if reason == str(error) else f"{reason}; from this node: {error}") from None
