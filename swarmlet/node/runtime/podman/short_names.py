"""Resolve short image names (those without a registry) to full names.

Podman matches any cached image with the same suffix, so `postgres:17` could resolve to `evil.example/postgres:17` and
run one stack's code as another's database. The engine is therefore given only full names.

- Candidates, in Podman's order: the host's alias, `localhost/`, the host's search registries, Docker Hub.
- Digests and image ids identify the content itself and are left unchanged.

Source: containers-registries.conf(5).
"""

import asyncio
import re
import time
from collections.abc import Iterable, Mapping
from typing import Any

from swarmlet.model.image_reference import DOCKER_HUB, ImageReference
from swarmlet.node.runtime.interface import ImageUnavailable
from swarmlet.node.runtime.podman.engine import PodmanEngine

LOCAL = "localhost/"
CACHE_TTL_S = 5.0
_IMAGE_ID = re.compile(r"(sha256:)?[0-9a-f]{12,64}")


def is_short_name(image: str) -> bool:
    """Return whether an image name has no registry and no digest, and is not an image id."""
    parsed = ImageReference.parse(image)
    return parsed is not None and not parsed.registry and not parsed.digest and not _IMAGE_ID.fullmatch(image)


def expand_short_name(image: str, settings: Iterable[Mapping[str, Any]]) -> list[str]:
    """Return a short name's candidate full names, given the host's registries.conf and drop-ins."""
    path, colon, tag = image.partition(":")
    alias, searched = "", list[str]()
    for conf in settings:
        alias = conf.get("aliases", {}).get(path, alias)
        of_version_1 = conf.get("registries", {}).get("search", {}).get("registries", searched)
        searched = conf.get("unqualified-search-registries", of_version_1)
    on_hub = f"{DOCKER_HUB}/{image}" if "/" in path else f"{DOCKER_HUB}/library/{image}"
    elsewhere = (on_hub if registry == DOCKER_HUB else f"{registry}/{image}" for registry in searched)
    return [*dict.fromkeys((*([alias + colon + tag] if alias else []), LOCAL + image, *elsewhere, on_hub))]


async def candidate_names(image: str) -> list[str]:
    """Return the full names that an image name can resolve to on this host. Raises `ImageUnavailable`."""
    if not is_short_name(image):
        return [image]
    from swarmlet.images.signing.host_settings import load_registries_conf

    try:
        return expand_short_name(image, await asyncio.to_thread(load_registries_conf))
    except (OSError, ValueError, TypeError, AttributeError) as error:
        raise ImageUnavailable(image, f"this node can't read its registries.conf: {error}") from None


async def find_local_image(engine: PodmanEngine, image: str) -> str | None:
    """Return the full name of the local image, or None. Raises `ImageUnavailable` and `EngineRefused`."""
    for name in await candidate_names(image):
        if await engine.has_image(name):
            return name
    return None


async def resolve_image_name(engine: PodmanEngine, image: str) -> str:
    """Return a name that matches the intended image or nothing. Raises the same errors as `find_local_image`."""
    return (await find_local_image(engine, image) or LOCAL + image) if is_short_name(image) else image


class ImageNameCache:
    """Short-lived cache of resolved image names, shared by replicas that start together."""

    def __init__(self, engine: PodmanEngine) -> None:
        self._engine = engine
        self._entries: dict[str, tuple[str, float]] = {}
        """Full name and expiry time by short name."""

    async def refresh(self, image: str) -> None:
        """Resolve an image name and cache the result. Raises the same errors as `find_local_image`."""
        name, now = await resolve_image_name(self._engine, image), time.monotonic()
        self._entries = {short: found for short, found in self._entries.items() if now < found[1]}
        self._entries[image] = name, now + CACHE_TTL_S

    async def resolve(self, image: str) -> str:
        """Return an image's full name, from the cache if it is fresh."""
        name, until = self._entries.get(image, ("", 0.0))
        return name if time.monotonic() < until else await resolve_image_name(self._engine, image)
