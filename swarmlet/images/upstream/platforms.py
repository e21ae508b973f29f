"""Match the platforms of images against the architectures of nodes, which are named as by `uname -m`. No I/O."""

from collections.abc import Collection

from swarmlet.model.images import ImageDescriptor, ImageManifest
from swarmlet.model.service.placement import normalize_architecture, split_platform

CHILDREN_MAX = 16
_ALSO_RUNS = {"amd64": "386", "arm64": "arm"}


def select_children(index: ImageManifest, machines: Collection[str]) -> list[ImageDescriptor]:
    """Return the children of an index that Podman may choose on these machines."""
    wanted = {("linux", normalize_architecture(machine)) for machine in machines}
    matches = (child for child in index.children if not child.platform or split_platform(child.platform) in wanted)
    return list(matches)[:CHILDREN_MAX]


def can_run(manifest: ImageManifest, machine: str) -> bool:
    """Return whether a machine can run an image. True if the image does not declare its platform."""
    if manifest.children:
        return bool(select_children(manifest, [machine]))
    architecture = normalize_architecture(machine)
    runnable = {("linux", architecture), ("linux", _ALSO_RUNS.get(architecture))}
    return not manifest.platform or split_platform(manifest.platform) in runnable
