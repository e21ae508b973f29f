"""Decide whether the host's Podman settings restrict an image, in which case Podman must see its real name.

Sources: containers-policy.json(5), containers-registries.conf(5).
"""

import json
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from swarmlet.images.upstream.host_settings import has_credential_helper, load_registries_conf
from swarmlet.model.image_cache import LOOPBACK_REPOSITORY
from swarmlet.model.image_reference import ImageReference

ACCEPT = "insecureAcceptAnything"
_LOOPBACK_IMAGE = ImageReference("127.0.0.1:0", LOOPBACK_REPOSITORY, "", "")
"""Stands for the agent's endpoint, which a policy that rejects by default may not accept."""


def is_restricted(image: ImageReference) -> bool:
    """Return whether the host blocks an image, checks its signatures or needs a helper to log in. True if unknown."""
    user_policy = Path.home() / ".config/containers/policy.json"
    try:
        policy = json.loads((user_policy if user_policy.exists() else Path("/etc/containers/policy.json")).read_bytes())
        entries = (entry for conf in load_registries_conf() for entry in conf.get("registry", ()))
        blocked = {entry.get("prefix") or entry.get("location") for entry in entries if entry.get("blocked")}
        is_accepted = accepts_anything(policy, image) and accepts_anything(policy, _LOOPBACK_IMAGE)
        return not blocked.isdisjoint(_scopes(image)) or not is_accepted or has_credential_helper(image.registry)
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
