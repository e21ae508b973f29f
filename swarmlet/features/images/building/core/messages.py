"""The messages of a build on a node.

The client sends the packed context as the session's input. The node sends the engine's output as `ERROR_OUTPUT`, and a
`BuiltImage` as `OUTPUT`. It has stored the layers by then, and the client pushes the configuration and the manifest.
"""

from typing import Annotated

from pydantic import Field

from swarmlet.model.frozen import FrozenModel
from swarmlet.model.image_cache import BUILD_CACHE_LABEL
from swarmlet.model.image_reference import REFERENCE_CHARS_MAX
from swarmlet.model.images import ImageDescriptor

# Names in the packed context. Podman's remote client sends an ignored Dockerfile only under a standard name.
PACKED_DOCKERFILE = "Containerfile"
PACKED_SECRET = ".swarmlet-secret-{}"
CACHE_LABEL = BUILD_CACHE_LABEL
CACHE_MOUNTS_LABEL = "io.swarmlet.build-cache-mounts"
"""Lists the cache mounts of an image's build, each as `ID:UID:GID`."""
NODE_ARG = "SWARMLET_BUILD_NODE"
"""Marks the processes of a build, so that the node can end them."""


class BuildRequest(FrozenModel):
    """A build on a node. Its arguments and secrets are in the packed context."""

    name: str = Field(pattern=r"^[a-z0-9]+(([._]|__|-+)[a-z0-9]+)*$", max_length=128)
    """The repository's name within the stack."""
    node: str = Field(default="", max_length=64)
    """The name of the voter that builds. Default: the one that receives the request."""
    images: tuple[Annotated[str, Field(max_length=REFERENCE_CHARS_MAX)], ...] = Field(default=(), max_length=256)
    """The images that the Dockerfile names. Podman itself pulls nothing."""
    is_stored: bool = True
    """False for an additional context, which stays in the node's Podman."""
    platform: str = Field(default="", pattern=r"^[a-z0-9_/]*$", max_length=64)
    target: str = Field(default="", pattern=r"^[ -~]*$", max_length=256)
    labels: dict[str, str] = Field(default_factory=dict, max_length=256)
    secrets: tuple[Annotated[str, Field(pattern=r"^[\w./-]+$")], ...] = Field(default=(), max_length=256)
    """The ids of the secrets, in the order in which they are packed."""
    no_cache: bool = False
    pull: bool = False


class BuiltImage(FrozenModel):
    """The result of a build on a node."""

    id: str
    """The image's id in the node's Podman."""
    config: str = ""
    """The image's configuration, in JSON."""
    layers: dict[str, ImageDescriptor] = Field(default_factory=dict)
    """The stored gzip layers, by the digest of their uncompressed content."""
