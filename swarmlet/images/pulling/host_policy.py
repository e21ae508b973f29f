"""Decide whether the host's Podman settings restrict an image, in which case Podman must see its real name.

Sources: containers-policy.json(5), containers-registries.conf(5).
"""

import json
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from swarmlet.images.upstream.host_settings import load_registries_conf
from swarmlet.model.image_reference import ImageReference

ACCEPT = "insecureAcceptAnything"


def is_restricted(image: ImageReference) -> bool:
    """Return whether the host blocks an image's registry or checks its signatures. True if unknown. Blocks."""
    user_policy = Path.home() / ".config/containers/policy.json"
    try:
        policy = json.loads((user_policy if user_policy.exists() else Path("/etc/containers/policy.json")).read_bytes())
        entries = (entry for conf in load_registries_conf() for entry in conf.get("registry", ()))
        blocked = {entry.get("prefix") or entry.get("location") for entry in entries if entry.get("blocked")}
        return not blocked.isdisjoint(_scopes(image)) or not accepts_anything(policy, image)
    except (OSError, ValueError, LookupError, TypeError, AttributeError):
        return True


def accepts_anything(policy: Mapping[str, Any], image: ImageReference) -> bool:
    """Return whether the most specific scope of a signature policy accepts an image without any check."""
    scopes = policy.get("transports", {}).get("docker", {})
    requirements = next((scopes[scope] for scope in _scopes(image) if scope in scopes), policy["default"])
    return {requirement["type"] for requirement in requirements} == {ACCEPT}


def _scopes(image: ImageReference) -> Iterator[str]:
    """Yield the image's scopes, most specific first. As in Podman, a digest overrides the tag."""
    yield f"{image.repository}@{image.digest}" if image.digest else f"{image.repository}:{image.effective_tag}"
    parts, labels = image.repository.split("/"), image.registry.partition(":")[0].split(".")
    yield from ("/".join(parts[:end]) for end in range(len(parts), 0, -1))
    yield from (".".join(("*", *labels[start:])) for start in range(1, len(labels)))
    yield ""
