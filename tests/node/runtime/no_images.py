"""A source of images for tests that use only local images."""

from typing import NoReturn

from swarmlet.model.image_reference import ImageReference
from swarmlet.node.registries.errors import UpstreamUnavailable


class NoImages:
    """A source of images in a cluster that cannot supply any."""

    def serve(self, image: ImageReference) -> NoReturn:
        raise UpstreamUnavailable("no voter could resolve it")

    async def verify_signature(self, image: ImageReference, key_pem: str) -> None:
        raise UpstreamUnavailable("no voter could verify it")


NO_IMAGES = NoImages()
