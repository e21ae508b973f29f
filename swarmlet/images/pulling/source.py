"""The cluster's images, as this node's container runtime uses them. It does not check who may use an image."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

from swarmlet.images.pulling.endpoint import PullEndpoint
from swarmlet.images.pulling.host_policy import is_restricted
from swarmlet.images.services import ImageServices
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.images import ImageManifest, is_pushed


class ImageSource:
    """Serves images to Podman and verifies their signatures. All methods raise `SwarmletError`."""

    def __init__(self, services: ImageServices) -> None:
        self._services = services

    async def may_serve(self, image: ImageReference) -> bool:
        """Return whether Podman may pull an image from the agent, which hides its name from the host's policy."""
        return is_pushed(image.repository) or not await asyncio.to_thread(is_restricted, image)

    @asynccontextmanager
    async def serve(self, image: ImageReference) -> AsyncIterator[PullEndpoint]:
        """Serve a fully qualified image on the loopback interface for the duration of the block."""
        find_manifest = partial(self._find_manifest, image.repository)
        root = await find_manifest(image.digest or image.effective_tag)
        read_blob = partial(self._services.distributor.read, image.repository)
        async with PullEndpoint(root, find_manifest, read_blob).listen() as endpoint:
            yield endpoint

    async def verify_signature(self, image: ImageReference, key_pem: str) -> None:
        """Verify that a digest is signed by a key. The caller sets the deadline."""
        await self._services.resolver.verify_signature(image.pinned_to(image.digest), key_pem)

    async def _find_manifest(self, repository: str, tag_or_digest: str) -> ImageManifest:
        name = f"{repository}{'@' if ':' in tag_or_digest else ':'}{tag_or_digest}"
        return (await self._services.resolver.resolve(name)).manifest
