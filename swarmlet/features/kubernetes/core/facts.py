"""The inputs of an export that a stack's spec lacks: the content of its images, and the rest of its cluster."""

from collections.abc import Mapping

from msgspec import Struct, field

from swarmlet.model.bundles import Listing
from swarmlet.model.image_facts import ImageFacts
from swarmlet.model.spec import ServiceSpec
from swarmlet.model.volumes import Volume

UNINSPECTED = ImageFacts(problem="only the images of a deployed stack are inspected")


class ClusterFacts(Struct, frozen=True):
    """The cluster's knowledge about a deployed stack. The defaults describe an export of Compose files."""

    images: Mapping[str, ImageFacts] = field(default_factory=dict)
    other_services: Mapping[str, ServiceSpec] | None = None
    """The services of all other stacks by ID, whose middlewares and routes may protect this stack. None if unknown."""
    volumes: Mapping[str, Volume] = field(default_factory=dict)
    """The existing volumes that the stack owns or mounts."""
    used_bytes: Mapping[str, int] = field(default_factory=dict)
    """The disk usage of each volume, by name."""
    bundles: Mapping[str, tuple[Listing, Mapping[str, bytes]]] = field(default_factory=dict)
    """The file listing and the file contents of each relative path that a service mounts.

    For a deployed stack, the key is `FileMount.value` and the contents are empty. For Compose files, the key is
    `FileMount.source`.
    """
    superseded_values: frozenset[str] = frozenset()
    """The IDs of the mounted secret and config values that a newer value has replaced since the deployment."""
