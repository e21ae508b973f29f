"""The parts of an image's name, by the grammar of the OCI distribution specification.

A name without a registry keeps none here: each host's own configuration decides what it stands for.
"""

import re

from msgspec import Struct

REFERENCE_CHARS_MAX = 512
DIGEST_PATTERN = r"sha256:[0-9a-f]{64}"
DOCKER_HUB = "docker.io"
_COMPONENT = r"[a-z0-9]+(?:(?:[._]|__|-+)[a-z0-9]+)*"
_HOST = r"(?:localhost|[A-Za-z0-9-]+(?:\.[A-Za-z0-9-]+)+|\[[0-9a-fA-F:]+\]|[A-Za-z0-9-]+(?=:))(?::[0-9]{1,5})?"
_REFERENCE = (
    rf"(?:(?P<registry>{_HOST})/)?(?P<path>{_COMPONENT}(?:/{_COMPONENT})*)"
    rf"(?::(?P<tag>\w[\w.-]{{0,127}}))?(?:@(?P<digest>{DIGEST_PATTERN}))?"
)
_TRANSPORTS = (
    "containers-storage:", "dir:", "docker-archive:", "docker-daemon:", "oci:", "oci-archive:", "ostree:", "sif:",
    "tarball:",
)  # fmt: skip
"""containers-transports(5): an engine reads these from its own host."""


class ImageReference(Struct, frozen=True):
    registry: str
    path: str
    tag: str
    digest: str

    @classmethod
    def parse(cls, name: str) -> "ImageReference | None":
        """None for what is not the name of an image in a registry."""
        found = re.fullmatch(_REFERENCE, name, re.ASCII) if len(name) <= REFERENCE_CHARS_MAX else None
        if found is None or name.startswith(_TRANSPORTS):
            return None
        registry, path = (found["registry"] or "").lower(), found["path"]
        if registry in (DOCKER_HUB, f"index.{DOCKER_HUB}"):
            registry, path = DOCKER_HUB, path if "/" in path else f"library/{path}"
        return cls(registry, path, found["tag"] or "", found["digest"] or "")

    @property
    def repository(self) -> str:
        return f"{self.registry}/{self.path}" if self.registry else self.path

    @property
    def effective_tag(self) -> str:
        """Empty where it has a digest alone."""
        return self.tag or ("" if self.digest else "latest")

    def is_within(self, scope: str) -> bool:
        """By whole components: `example.org/shop` has nothing of `example.org/shop2`."""
        return self.registry != "" and f"{self.repository}/".startswith(f"{scope}/")

    def pinned_to(self, digest: str) -> str:
        """The tag stays, for people. An engine goes by the digest alone."""
        tag = self.effective_tag
        return f"{self.repository}:{tag}@{digest}" if tag else f"{self.repository}@{digest}"
