"""Expand short image names (those without a registry) as Podman does. Source: containers-registries.conf(5)."""

import re
from collections.abc import Iterable, Mapping
from typing import Any

from swarmlet.model.image_reference import DOCKER_HUB, ImageReference

LOCAL = "localhost/"
_IMAGE_ID = re.compile(r"(sha256:)?[0-9a-f]{12,64}")


def is_short_name(image: str) -> bool:
    """Return whether an image name has no registry and is not an image id."""
    parsed = ImageReference.parse(image)
    return parsed is not None and not parsed.registry and not _IMAGE_ID.fullmatch(image)


def expand_short_name(image: str, settings: Iterable[Mapping[str, Any]]) -> list[str]:
    """Return a short name's candidate full names, given the host's registries.conf and drop-ins."""
    path = re.split("[:@]", image)[0]
    alias = ""
    searched = list[str]()
    for conf in settings:
        alias = conf.get("aliases", {}).get(path, alias)
        of_version_1 = conf.get("registries", {}).get("search", {}).get("registries", searched)
        searched = conf.get("unqualified-search-registries", of_version_1)
    on_hub = f"{DOCKER_HUB}/{image}" if "/" in path else f"{DOCKER_HUB}/library/{image}"
    elsewhere = (on_hub if registry == DOCKER_HUB else f"{registry}/{image}" for registry in searched)
    return [*dict.fromkeys((*([alias + image.removeprefix(path)] if alias else []), LOCAL + image, *elsewhere, on_hub))]


def parse_remote_name(name: str) -> ImageReference | None:
    """Parse the name of an image that a registry may have. Return None for an image id or a `localhost/` image."""
    return None if name.startswith(LOCAL) or _IMAGE_ID.fullmatch(name) else ImageReference.parse(name)
