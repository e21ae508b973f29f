"""Parser for image references, following the OCI distribution specification.

No default registry is added to short names: each host's engine configuration resolves them.
"""

import re

from msgspec import Struct

REFERENCE_CHARS_MAX = 512
DIGEST_PATTERN = r"sha256:[0-9a-f]{64}"
DOCKER_HUB = "docker.io"
CHECK_IMAGE = "localhost/swarmlet-check:1"
"""An image with only /busybox, which every node makes from its own programs instead of pulling it."""
_COMPONENT = r"[a-z0-9]+(?:(?:[._]|__|-+)[a-z0-9]+)*"
"""One part of a repository's path, between slashes."""
_HOST = r"(?:localhost|[A-Za-z0-9-]+(?:\.[A-Za-z0-9-]+)+|\[[0-9a-fA-F:]+\]|[A-Za-z0-9-]+(?=:))(?::[0-9]{1,5})?"
"""A registry's host and optional port. A name without a dot needs the port, unless it is `localhost`."""
_REFERENCE = (
    rf"(?:(?P<registry>{_HOST})/)?(?P<path>{_COMPONENT}(?:/{_COMPONENT})*)"
    rf"(?::(?P<tag>\w[\w.-]{{0,127}}))?(?:@(?P<digest>{DIGEST_PATTERN}))?"
)
_TRANSPORTS = (
    "containers-storage:", "dir:", "docker-archive:", "docker-daemon:", "oci:", "oci-archive:", "ostree:", "sif:",
    "tarball:",
)  # fmt: skip
"""Prefixes from containers-transports(5) that make an engine read the image from its own host."""


class ImageReference(Struct, frozen=True):
    """An image name split into registry, path, tag and digest."""

    registry: str
    path: str
    tag: str
    digest: str

    @classmethod
    def parse(cls, name: str) -> "ImageReference | None":
        """Parse an image name. Return None if it does not name an image in a registry."""
        match = re.fullmatch(_REFERENCE, name, re.ASCII) if len(name) <= REFERENCE_CHARS_MAX else None
        if match is None or name.startswith(_TRANSPORTS):
            return None
        registry = (match["registry"] or "").lower()
        path = match["path"]
        if registry in (DOCKER_HUB, f"index.{DOCKER_HUB}"):
            registry = DOCKER_HUB
            path = path if "/" in path else f"library/{path}"
        return cls(registry, path, match["tag"] or "", match["digest"] or "")

    @property
    def repository(self) -> str:
        """The registry and path, without tag or digest."""
        return f"{self.registry}/{self.path}" if self.registry else self.path

    @property
    def effective_tag(self) -> str:
        """The tag, defaulting to `latest`; empty if the reference has only a digest."""
        return self.tag or ("" if self.digest else "latest")

    def is_within(self, scope: str) -> bool:
        """Return whether the image is under a registry or path prefix.

        Whole components are compared: `example.org/shop` does not contain `example.org/shop2`.
        """
        return self.registry != "" and f"{self.repository}/".startswith(f"{scope}/")

    def pinned_to(self, digest: str) -> str:
        """Return the image name pinned to a digest. The tag is kept for readability; engines ignore it."""
        tag = self.effective_tag
        return f"{self.repository}:{tag}@{digest}" if tag else f"{self.repository}@{digest}"


def qualify_as_docker(name: str) -> str:
    """Return an image's fully qualified name, assuming Docker Hub for a short name. An invalid name is unchanged."""
    image = ImageReference.parse(name)
    if image and not image.registry:
        image = ImageReference.parse(f"{DOCKER_HUB}/{name}")
    if image is None:
        return name
    return image.pinned_to(image.digest) if image.digest else f"{image.repository}:{image.effective_tag}"
