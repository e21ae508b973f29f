"""Resolve short image names (those without a registry) to full names.

Podman matches any cached image with the same suffix, so `postgres:17` could resolve to `evil.example/postgres:17` and
run one stack's code as another's database. The engine is therefore given only full names.

- Candidates, in Podman's order: the host's alias, `localhost/`, the host's search registries, Docker Hub.
- Podman also finds an image by its id, and version 4 by its digest under any name. So a name with a digest matches only
  an image of the same repository, and an id never matches an image that only a stack's own repository has supplied.

Source: containers-registries.conf(5).
"""

import asyncio
import time

from swarmlet.model.image_cache import LOOPBACK_REPOSITORY, digest_tag_name
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.images import is_pushed
from swarmlet.node.registries.short_names import LOCAL, expand_short_name, is_short_name
from swarmlet.node.runtime.interface import ImageUnavailable
from swarmlet.node.runtime.podman.engine import PodmanEngine
from swarmlet.node.runtime.podman.responses import ImageDetails

CACHE_TTL_S = 5.0


async def candidate_names(image: str) -> list[str]:
    """Return the full names that an image name can resolve to on this host. Raises `ImageUnavailable`."""
    if not is_short_name(image):
        return [image]
    from swarmlet.node.registries.host_settings import SETTINGS_ERRORS, load_registries_conf

    try:
        return expand_short_name(image, await asyncio.to_thread(load_registries_conf))
    except SETTINGS_ERRORS as error:
        raise ImageUnavailable(image, f"this node can't read its registries.conf: {error}") from None


async def find_local_image(engine: PodmanEngine, image: str) -> str | None:
    """Return the full name of the local image, or None. Raises `ImageUnavailable` and `EngineRefused`."""
    for name in await candidate_names(image):
        reference = ImageReference.parse(name)
        if reference and reference.registry and reference.digest:
            # An image that was pulled by digest is stored under a tag that is derived from the digest.
            pulled_name = digest_tag_name(reference.repository, reference.digest)
            if await engine.has_image(pulled_name):
                return pulled_name
        if not await engine.has_image(name):
            continue
        # For a digest or an id, Podman may have found an image of another repository.
        if _is_exact(name) or _is_intended_image(name, await engine.inspect_image(name)):
            return name
    return None


def _is_exact(name: str) -> bool:
    """Return whether Podman matches a name only with an image that has this very name."""
    parsed = ImageReference.parse(name)
    if parsed is None:
        return False
    # Images of every repository pass through the loopback repository while they are pulled from the agent.
    is_temporary_name = parsed.path == LOOPBACK_REPOSITORY
    return bool(parsed.registry) and not parsed.digest and not is_temporary_name


def _is_intended_image(name: str, image: ImageDetails) -> bool:
    """Return whether the image that Podman found for a digest or an id may be used under that name."""
    references = filter(None, map(ImageReference.parse, (*image.repo_tags, *image.repo_digests)))
    # A temporary name from a pull does not show which repository the image came from.
    repositories = {reference.repository for reference in references if reference.path != LOOPBACK_REPOSITORY}
    requested = ImageReference.parse(name)
    if requested is not None and requested.registry:
        return requested.repository in repositories
    # The name is an image id. An image that was pushed to the cluster's registry belongs to its stack, so an id gives
    # access only to an image that also has a name outside that registry.
    outside_repositories = [repository for repository in repositories if not is_pushed(repository)]
    return len(outside_repositories) > 0


async def resolve_image_name(engine: PodmanEngine, image: str) -> str:
    """Return a name that matches the intended image or nothing. Raises the same errors as `find_local_image`."""
    name = image if _is_exact(image) else await find_local_image(engine, image)
    if name is not None:
        return name
    # A short name that matches no image is passed on as `localhost/NAME`, which cannot match a wrong image.
    localhost_name = LOCAL + image
    if is_short_name(image) and _is_exact(localhost_name):
        return localhost_name
    raise ImageUnavailable(image, "it is not on this node")


class ImageNameCache:
    """Short-lived cache of resolved image names, shared by replicas that start together."""

    def __init__(self, engine: PodmanEngine) -> None:
        self._engine = engine
        self._entries: dict[str, tuple[str, float]] = {}
        """Full name and expiry time by short name."""

    def remember(self, image: str, name: str) -> None:
        """Cache the full name that an image has just been found under."""
        now = time.monotonic()
        self._entries = {
            short_name: (full_name, expires_at)
            for short_name, (full_name, expires_at) in self._entries.items()
            if now < expires_at
        }
        self._entries[image] = name, now + CACHE_TTL_S

    async def resolve(self, image: str) -> str:
        """Return an image's full name, from the cache if it is fresh."""
        name, expires_at = self._entries.get(image, ("", 0.0))
        return name if time.monotonic() < expires_at else await resolve_image_name(self._engine, image)
