"""Which image a name without a registry stands for on this host.

Podman takes any cached image whose name ends alike: for `postgres:17` also `evil.example/postgres:17`. Whoever deploys
that one would run their program as another stack's database. So the engine gets full names only.

Rules:
- A short name means, in Podman's order: the host's alias, `localhost/`, the host's search registries, Docker Hub.
- A digest or an image's id names the content itself, and stays as it is.

Source: containers-registries.conf(5). Decision record 0205.
"""

import asyncio
import re
import time
from collections.abc import Iterable, Mapping
from typing import Any

from swarmlet.model.image_reference import DOCKER_HUB, ImageReference
from swarmlet.node.runtime.interface import ImageUnavailable
from swarmlet.node.runtime.podman.engine import Engine

LOCAL = "localhost/"
REMEMBERED_S = 5.0
_IMAGE_ID = re.compile(r"(sha256:)?[0-9a-f]{12,64}")


def is_short(image: str) -> bool:
    parsed = ImageReference.parse(image)
    return parsed is not None and not parsed.registry and not parsed.digest and not _IMAGE_ID.fullmatch(image)


def full_names(image: str, settings: Iterable[Mapping[str, Any]]) -> list[str]:
    """Of a short name. `settings`: the host's registries.conf and its drop-ins."""
    path, colon, tag = image.partition(":")
    alias, searched = "", list[str]()
    for each in settings:
        alias = each.get("aliases", {}).get(path, alias)
        of_version_1 = each.get("registries", {}).get("search", {}).get("registries", searched)
        searched = each.get("unqualified-search-registries", of_version_1)
    on_hub = f"{DOCKER_HUB}/{image}" if "/" in path else f"{DOCKER_HUB}/library/{image}"
    elsewhere = (on_hub if registry == DOCKER_HUB else f"{registry}/{image}" for registry in searched)
    return [*dict.fromkeys((*([alias + colon + tag] if alias else []), LOCAL + image, *elsewhere, on_hub))]


async def meanings(image: str) -> list[str]:
    """Raises `ImageUnavailable`."""
    if not is_short(image):
        return [image]
    from swarmlet.images.signing.host_settings import registries_conf

    try:
        return full_names(image, await asyncio.to_thread(registries_conf))
    except (OSError, ValueError, TypeError, AttributeError) as error:
        raise ImageUnavailable(image, f"this node can't read its registries.conf: {error}") from None


async def cached(engine: Engine, image: str) -> str | None:
    """The full name under which the engine has it. Raises `ImageUnavailable` and `EngineRefused`."""
    for name in await meanings(image):
        if await engine.has_image(name):
            return name
    return None


async def exact(engine: Engine, image: str) -> str:
    """A name by which the engine finds the right image or none. Raises as `cached` does."""
    return (await cached(engine, image) or LOCAL + image) if is_short(image) else image


class RecentFullNames:
    """Lets replicas that start together share one look-up. The methods raise as `cached` does."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._found: dict[str, tuple[str, float]] = {}
        """With the time until which each counts."""

    async def look_up(self, image: str) -> None:
        name, now = await exact(self._engine, image), time.monotonic()
        self._found = {short: found for short, found in self._found.items() if now < found[1]}
        self._found[image] = name, now + REMEMBERED_S

    async def of(self, image: str) -> str:
        name, until = self._found.get(image, ("", 0.0))
        return name if time.monotonic() < until else await exact(self._engine, image)
