"""The names of images on a node, and short hash keys for them, so that hundreds fit in its gossip record.

A hash collision only affects placement preference, or when an image is pulled or removed.
"""

import base64
import hashlib
from collections.abc import Iterable

KEYS_MAX = 200
"""The most images that a node lists in its gossip record."""
KEY_BYTES = 6
_DEFAULT_PREFIXES = ("docker.io/library/", "docker.io/", "localhost/")
"""Prefixes that container engines add to names without a registry."""
LOOPBACK_REPOSITORY = "swarmlet-pull"
"""The repository under which Podman pulls from its agent. The image is then renamed."""
DISK_USED_MAX = 0.85
"""The share of a disk above which unused images and builds are removed early, as in Kubernetes."""
BUILD_CACHE_LABEL = "io.swarmlet.build-cache"
"""Marks the images that builds leave in an engine. Its value is the stack."""
BUILD_HOLD_REPOSITORY = "localhost/swarmlet-build"
"""The repository of the tags with which a build protects its images from collection."""
_DIGEST_TAG = ":swarmlet-sha256-"


def is_loopback_name(name: str) -> bool:
    """Return whether a name is the temporary one under which Podman pulls an image from its agent."""
    return name.startswith("127.0.0.1:") and f"/{LOOPBACK_REPOSITORY}:" in name


def digest_tag_name(repository: str, digest: str) -> str:
    """Return the tag that stands for `REPOSITORY@DIGEST` in Podman, which can name a local image only by a tag."""
    return repository + _DIGEST_TAG + digest.removeprefix("sha256:")


def is_digest_tag(tag: str) -> bool:
    """Return whether a tag has the form that `digest_tag_name` gives."""
    return f":{tag}".startswith(_DIGEST_TAG)


def image_name_hash(name: str) -> str:
    """Return a short hash that is the same for all spellings of an image name."""
    for prefix in _DEFAULT_PREFIXES:
        name = name.removeprefix(prefix)
    name, at_sign, digest = name.replace(_DIGEST_TAG, "@sha256:").partition("@")
    tagged_name = _add_default_tag(name)
    if not at_sign:
        return _hash_name(tagged_name)
    # With a digest, the tag does not matter.
    repository = tagged_name.rpartition(":")[0]
    return _hash_name(f"{repository}@{digest}")


def repository_hash(name: str) -> str:
    """Return a short hash that is the same for all tags and digests of an image."""
    without_digest = name.partition("@")[0]
    repository = _add_default_tag(without_digest).rpartition(":")[0]
    return image_name_hash(repository)


def pin_image_digest(name: str, digest: str) -> str:
    """Append a digest to an image name, unless the digest is empty or the name already has one."""
    return f"{_add_default_tag(name)}@{digest}" if digest and "@" not in name else name


def _add_default_tag(name: str) -> str:
    """Append `:latest` to an image name that has neither a tag nor a digest."""
    has_digest = "@" in name
    has_tag = ":" in name.rpartition("/")[2]  # a colon before the last slash belongs to the registry's port
    return name if has_digest or has_tag else f"{name}:latest"


def sort_and_limit_keys(keys: Iterable[str]) -> tuple[str, ...]:
    """Deduplicate, sort and truncate keys, so that the same set always gives the same record."""
    return tuple(sorted(set(keys))[:KEYS_MAX])


def _hash_name(name: str) -> str:
    return base64.urlsafe_b64encode(hashlib.sha256(name.encode()).digest()[:KEY_BYTES]).decode()
