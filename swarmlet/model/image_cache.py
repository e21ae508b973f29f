"""The names of images on a node, and short hash keys for them, so that hundreds fit in its gossip record.

A hash collision only affects placement preference, or when an image is pulled or removed.
"""

import base64
import hashlib
from collections.abc import Iterable

KEYS_MAX = 200
"""Any further images are not advertised."""
KEY_BYTES = 6
_PREFIXES = ("docker.io/library/", "docker.io/", "localhost/")
"""Prefixes that container engines add to names without a registry."""
LOOPBACK_REPOSITORY = "swarmlet-pull"
"""The repository under which Podman pulls from its agent. The image is then renamed."""
_DIGEST_TAG = ":swarmlet-sha256-"


def digest_tag_name(repository: str, digest: str) -> str:
    """Return the name under which Podman has `REPOSITORY@DIGEST`. Only a tag can add an image to a repository."""
    return repository + _DIGEST_TAG + digest.removeprefix("sha256:")


def is_digest_tag(tag: str) -> bool:
    """Return whether a tag has the form that `digest_tag_name` gives."""
    return f":{tag}".startswith(_DIGEST_TAG)


def image_name_hash(name: str) -> str:
    """Return a short hash that is the same for all spellings of an image name."""
    for prefix in _PREFIXES:
        name = name.removeprefix(prefix)
    name, at_sign, digest = name.replace(_DIGEST_TAG, "@sha256:").partition("@")
    tagged_name = _with_tag(name)
    if not at_sign:
        return _key(tagged_name)
    # With a digest, the tag does not matter.
    repository = tagged_name.rpartition(":")[0]
    return _key(f"{repository}@{digest}")


def repository_hash(name: str) -> str:
    """Return a short hash that is the same for all tags and digests of an image."""
    return image_name_hash(_with_tag(name.partition("@")[0]).rpartition(":")[0])


def pin_image_digest(name: str, digest: str) -> str:
    """Append a digest to an image name, unless the digest is empty or the name already has one."""
    return f"{_with_tag(name)}@{digest}" if digest and "@" not in name else name


def _with_tag(name: str) -> str:
    return name if "@" in name or ":" in name.rpartition("/")[2] else f"{name}:latest"


def sort_and_limit_keys(keys: Iterable[str]) -> tuple[str, ...]:
    """Deduplicate, sort and truncate keys, so that the same set always gives the same record."""
    return tuple(sorted(set(keys))[:KEYS_MAX])


def _key(name: str) -> str:
    return base64.urlsafe_b64encode(hashlib.sha256(name.encode()).digest()[:KEY_BYTES]).decode()
