"""Read the variables that an image declares, without downloading a layer or recording anything."""

import asyncio
from contextlib import suppress

import msgspec
from msgspec import Struct

from swarmlet.errors import SwarmletError
from swarmlet.features.images.catalog.manifests import CONFIG_BYTES_MAX, config_of
from swarmlet.features.images.catalog.queries import find_image, find_manifest
from swarmlet.features.images.services import ImageServices
from swarmlet.features.images.upstream.platforms import select_children
from swarmlet.model.ids import NodeId
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.images import is_pushed
from swarmlet.node.registries.errors import ImageNotFound

TIMEOUT_S = 10.0


class _Settings(Struct, rename="pascal"):
    env: list[str] | None = None


class _Configuration(Struct):
    config: _Settings | None = None


async def read_image_environment(images: ImageServices, name: str, node: NodeId) -> dict[str, str] | None:
    """Return the variables of an image, or None if neither a registry nor the Podman of `node` can tell them."""
    entries = await _ask_registry(images, name)
    if entries is None:
        try:
            entries = list(await images.preloaded.read_environment(node, name))
        except SwarmletError:
            return None
    variables = {}
    for entry in entries:
        variable, _, value = entry.partition("=")
        variables[variable] = value
    return variables


async def _ask_registry(images: ImageServices, name: str) -> list[str] | None:
    """Return the `NAME=value` entries of a pinned image, or None if they cannot be read."""
    image = ImageReference.parse(name)
    if image is None or not image.digest:
        return None
    with suppress(SwarmletError, TimeoutError, msgspec.DecodeError, UnicodeError, RecursionError):
        async with asyncio.timeout(TIMEOUT_S):
            content = await _read_configuration(images, image)
        settings = msgspec.json.decode(content, type=_Configuration).config or _Settings()
        return settings.env or []
    return None


async def _read_configuration(images: ImageServices, image: ImageReference) -> bytes:
    """Return an image's configuration. That of any one of the nodes' platforms stands for an index."""
    state = images.distributor.calls.state
    machines = images.resolver.list_machines()
    manifest = find_image(state, image)
    if manifest and manifest.children:
        children = [
            find_manifest(state, image.repository, child.digest) for child in select_children(manifest, machines)
        ]
        manifest = next(filter(None, children), None)
    if manifest and (config := config_of(manifest)):
        return await images.distributor.read_bytes(image.repository, config.digest, CONFIG_BYTES_MAX)

    # A plan does not record the images that it resolves.
    if not is_pushed(image.repository):
        async with images.upstream.open(image) as client:
            fetched = await images.resolver.cache.fetch(client, image, machines)
        if fetched.files:
            return fetched.files[-1]  # each manifest is followed by its configuration
    raise ImageNotFound("it has no configuration")
