"""Match the platforms of images against the architectures of nodes, which are named as by `uname -m`. No I/O."""

from collections.abc import Collection

from swarmlet.model.images import ImageDescriptor, ImageManifest
from swarmlet.model.service.placement import normalize_architecture, split_platform

_ALSO_RUNS = {"amd64": "386", "arm64": "arm"}
"""The 32-bit architecture that each 64-bit architecture can also run."""
_PREFERRED_VARIANTS = {"amd64": ("", "v1"), "arm64": ("", "v8"), "arm": ("v7", "v6", "", "v5")}
"""The variants that every supported machine runs, the best first."""


def select_children(index: ImageManifest, machines: Collection[str]) -> list[ImageDescriptor]:
    """Return the children of an index that these machines run."""
    children = (choose_child(index, machine) for machine in sorted(machines))
    return list(dict.fromkeys(filter(None, children)))


def choose_child(index: ImageManifest, machine: str) -> ImageDescriptor | None:
    """Return the first of an index's best matches for a machine, or else a child without a platform."""
    architecture = normalize_architecture(machine)
    variants = _PREFERRED_VARIANTS.get(architecture, ("",))

    def rank(child: ImageDescriptor) -> tuple[bool, int]:
        """Sort children with a platform first, and those by the preference for their CPU variant."""
        variant = "".join(child.platform.split("/")[2:])  # the platform is OS/ARCHITECTURE[/VARIANT]
        return not child.platform, variants.index(variant) if variant in variants else len(variants)

    platforms = (("linux", architecture), ("", ""))  # the second matches a child that declares no platform
    candidates = [child for child in index.children if split_platform(child.platform) in platforms]
    return min(candidates, key=rank, default=None)


def list_architectures(manifest: ImageManifest) -> tuple[str, ...] | None:
    """Return the architectures of the nodes that can run an image, or None if it does not declare its platform."""
    platforms = [child.platform for child in manifest.children] or [manifest.platform]
    has_undeclared_platform = "" in platforms
    if has_undeclared_platform:
        return None
    architectures = {architecture for os, architecture in map(split_platform, platforms) if os == "linux"}
    # A single 32-bit image also runs on 64-bit nodes. From an index, a node takes only its own architecture.
    if not manifest.children:
        architectures |= {wider for wider, narrower in _ALSO_RUNS.items() if narrower in architectures}
    return tuple(sorted(architectures))


def has_same_content(first: ImageManifest, second: ImageManifest, machines: Collection[str]) -> bool:
    """Return whether these machines get the same image from two manifests or indexes."""

    def list_digests(manifest: ImageManifest) -> set[str]:
        return {child.digest for child in select_children(manifest, machines)} or {manifest.digest}

    return list_digests(first) == list_digests(second)
