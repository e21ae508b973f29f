"""The cluster's images, as this node's container runtime uses them. It does not check who may use an image.

Podman takes a layer from its cache if any image has that digest, and does not ask the registry. A hostile upstream
manifest could therefore obtain a private layer by naming it. So a pull succeeds only once a registry has delivered
every layer of the image.
"""

import asyncio
import platform
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

import structlog
from msgspec.structs import replace

from swarmlet.features.images.catalog.manifests import config_of
from swarmlet.features.images.catalog.queries import find_manifest
from swarmlet.features.images.pulling.endpoint import PullEndpoint
from swarmlet.features.images.pulling.engine_image import EngineImage, convert_for_engine
from swarmlet.features.images.pulling.host_policy import check_host_policy
from swarmlet.features.images.services import ImageServices
from swarmlet.features.images.upstream.platforms import choose_child
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.images import ImageManifest, is_pushed
from swarmlet.model.observed import PullProgress
from swarmlet.model.service.placement import normalize_architecture
from swarmlet.node.registries.errors import UpstreamError

log = structlog.get_logger()


class ImageSource:
    """Serves images to Podman and verifies their signatures. All methods raise `SwarmletError`."""

    def __init__(self, services: ImageServices) -> None:
        self._services = services

    @asynccontextmanager
    async def serve(self, image: ImageReference) -> AsyncIterator[PullEndpoint]:
        """Serve a fully qualified image on the loopback interface for the duration of the block.

        Leaving the block raises if the repository lacks a layer that Podman took from its cache.
        """
        distributor = self._services.distributor
        repository = image.repository
        if not is_pushed(repository):
            await asyncio.to_thread(check_host_policy, image)
        root_manifest = await self._find_manifest(image)
        converted = await self._convert(image, root_manifest)
        endpoint = PullEndpoint(root_manifest.digest, converted, partial(distributor.stream, repository))

        def measure() -> PullProgress:
            """Count each layer's bytes that were sent to Podman or downloaded to this node, whichever is more."""
            fetched_bytes = partial(distributor.downloads.count_bytes, repository)
            done_bytes = sum(
                max(endpoint.sent_bytes[digest], fetched_bytes(digest)) for digest in converted.layer_sizes
            )
            return PullProgress(done_bytes=done_bytes, total_bytes=sum(converted.layer_sizes.values()))

        with self._services.pulls.track(repository, measure):
            async with endpoint.listen():
                yield endpoint
            # Podman may have taken layers from its cache. Make the registry prove that it has those layers too.
            for digest in converted.layer_sizes:
                if not distributor.downloads.may_use_stored(repository, digest):
                    await distributor.ensure(repository, digest)

    async def verify_signature(self, image: ImageReference, key_pem: str) -> None:
        """Verify that a digest is signed by a key. The caller sets the deadline."""
        await self._services.resolver.verify_signature(image.pinned_to(image.digest), key_pem)

    async def _convert(self, image: ImageReference, manifest: ImageManifest) -> EngineImage:
        """Select this machine's platform of an image, and convert it to the form in which Podman receives it."""
        if manifest.children:
            if (child := choose_child(manifest, platform.machine())) is None:
                raise UpstreamError(f"it is not built for linux/{normalize_architecture(platform.machine())}")
            manifest = await self._find_manifest(replace(image, tag="", digest=child.digest))
        if (config := config_of(manifest)) is None:
            raise UpstreamError("it is not a container image")
        content = await self._services.distributor.read_bytes(image.repository, config.digest)
        return await asyncio.to_thread(convert_for_engine, manifest, content)

    async def _find_manifest(self, image: ImageReference) -> ImageManifest:
        """Return an image's manifest from the cluster's catalog, or else fetch it from upstream on this node.

        The fallback lets a node pull upstream images while the cluster has no Raft quorum.
        """
        resolver = self._services.resolver
        repository = image.repository
        name = f"{repository}@{image.digest}" if image.digest else f"{repository}:{image.effective_tag}"
        try:
            manifest = (await resolver.resolve(name)).manifest
            state = self._services.distributor.calls.state
            if is_pushed(repository) or find_manifest(state, repository, manifest.digest):
                return manifest
            # The name was resolved, but the manifest is not in the catalog, so fetch exactly that digest here.
            image = replace(image, digest=manifest.digest)
            reason = "it could not be recorded"
        except UpstreamError as error:
            if is_pushed(repository):
                raise
            reason = str(error)

        log.warning("fetching_image_on_this_node", image=name, reason=reason)
        try:
            return await resolver.cache.fetch_unrecorded(image)
        except UpstreamError as error:
            # Keep the error's type, and report both failures unless they are the same.
            message = reason if reason == str(error) else f"{reason}; from this node: {error}"
            raise type(error)(message) from None
