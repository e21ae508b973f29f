"""Enforce the host's restrictions on images. Podman cannot, because it pulls from the agent under another name.

Sources: containers-policy.json(5), containers-registries.conf(5).
"""

import json
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from swarmlet._util import strict_paths
from swarmlet.model.image_reference import ImageReference
from swarmlet.node.registries.errors import UpstreamError
from swarmlet.node.registries.host_settings import SETTINGS_ERRORS, HostSettings

ACCEPT = "insecureAcceptAnything"


def check_host_policy(image: ImageReference) -> None:
    """Raise `UpstreamError` if the host's policy forbids an image or requires a signature. Does blocking I/O."""
    user_policy = Path.home() / ".config/containers/policy.json"
    file = user_policy if strict_paths.exists(user_policy) else Path("/etc/containers/policy.json")
    try:
        HostSettings().list_locations(image)  # raises if registries.conf blocks the registry
        is_accepted = accepts_anything(json.loads(file.read_bytes()), image)
    except SETTINGS_ERRORS as error:
        raise UpstreamError(f"this node can't read its policy.json or registries.conf: {error}") from error
    if not is_accepted:
        remedy = "accept it there, and require a signature with 'swarmlet policy add-signer' instead"
        raise UpstreamError(f"{file} rejects it or demands a signature that only Podman can check: {remedy}")


def accepts_anything(policy: Mapping[str, Any], image: ImageReference) -> bool:
    """Return whether the most specific scope of a signature policy accepts an image without any check."""
    scopes = policy.get("transports", {}).get("docker", {})
    requirements = next((scopes[scope] for scope in _scopes(image) if scope in scopes), policy["default"])
    return {requirement["type"] for requirement in requirements} == {ACCEPT}


def _scopes(image: ImageReference) -> Iterator[str]:
    """Yield the image's scopes, most specific first. As in Podman, a digest overrides the tag."""
    yield f"{image.repository}@{image.digest}" if image.digest else f"{image.repository}:{image.effective_tag}"
    parts = image.repository.split("/")
    for end in range(len(parts), 0, -1):
        yield "/".join(parts[:end])  # the repository, each namespace above it, and the registry

    # Then the wildcard domains, such as `*.example.com`, and last the transport's default scope.
    labels = image.registry.partition(":")[0].split(".")
    for start in range(1, len(labels)):
        yield ".".join(("*", *labels[start:]))
    yield ""
