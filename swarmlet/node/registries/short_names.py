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

    # A later file overrides an earlier one, and version 2 of the format overrides version 1.
    alias = ""
    search_registries: list[str] = []
    for conf in settings:
        alias = conf.get("aliases", {}).get(path, alias)
        search_registries = conf.get("registries", {}).get("search", {}).get("registries", search_registries)
        search_registries = conf.get("unqualified-search-registries", search_registries)

    # The candidates are, in order: the alias, a local image, each search registry, and Docker Hub.
    hub_name = f"{DOCKER_HUB}/{image}" if "/" in path else f"{DOCKER_HUB}/library/{image}"
    candidates = []
    if alias:
        candidates.append(alias + image.removeprefix(path))
    candidates.append(LOCAL + image)
    for registry in search_registries:
        candidates.append(hub_name if registry == DOCKER_HUB else f"{registry}/{image}")
    candidates.append(hub_name)
    return list(dict.fromkeys(candidates))


def parse_remote_name(name: str) -> ImageReference | None:
    """Parse the name of an image that a registry may have. Return None for an image id or a `localhost/` image."""
    return None if name.startswith(LOCAL) or _IMAGE_ID.fullmatch(name) else ImageReference.parse(name)
