"""The interface through which a container runtime gets images. The images feature implements it.

The provider is an argument of each pull, and not of the runtime's constructor. It needs the runtime to look up local
images, so it is built after the runtime.
"""

from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Protocol

from swarmlet.errors import SwarmletError
from swarmlet.model.image_reference import ImageReference


class ServedImage(Protocol):
    """The name and password under which Podman can pull one image from the loopback interface."""

    name: str
    password: str
    digest: str
    """The digest of the manifest or index in its own repository."""
    image_id: str
    """The id that the image gets in Podman."""
    diff_ids: Sequence[str]
    """The digests of its uncompressed layers, lowest first, by which Podman recognizes the layers that it has."""
    failure: SwarmletError | OSError | None
    """Why a request last failed."""
    progress_listeners: list[Callable[[], None]]


class ImageProvider(Protocol):
    """Serves images and verifies their signatures. All methods raise `SwarmletError`."""

    def serve(self, image: ImageReference) -> AbstractAsyncContextManager[ServedImage]:
        """Serve a fully qualified image for the duration of the block."""

    async def verify_signature(self, image: ImageReference, key_pem: str) -> None:
        """Verify that a digest is signed by a key."""
