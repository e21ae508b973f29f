"""Count the copies of the images that no upstream registry can restore: pushed ones, and those loaded from archives."""

from collections.abc import Iterator
from itertools import islice
from typing import NamedTuple

from swarmlet.features.images.catalog.queries import digests_of, find_manifest, images_in_use, walk_manifests
from swarmlet.model.ids import NodeId
from swarmlet.model.images import PUSHED_COPIES, ImageManifest, is_pushed
from swarmlet.model.objects import NodeStatus
from swarmlet.model.secrets import StoredBundle
from swarmlet.model.state import ClusterState


class ImageCopies(NamedTuple):
    """How well the least replicated file of an image is protected."""

    available: int
    """The copies on nodes that are not down."""
    desired: int
    """The copies that it should have, limited by the number of nodes that can hold one."""
    holders: tuple[NodeId, ...]
    """The cluster's nodes that hold that file, including those that are down."""

    @property
    def problem(self) -> str:
        """The problem to report if no upstream registry has the image, or "" if it has enough copies."""
        if self.available:
            return "it has only one copy" if self.available < self.desired else ""
        return "the nodes that store it are down" if self.holders else "it is lost: push, load or deploy it again"


def stored_files(state: ClusterState, image: ImageManifest) -> dict[str, int]:
    """Return the size of every file of an image, by digest, except the unfetched manifests of an upstream index."""
    parts = list(walk_manifests(state, [image]))
    sizes = {}
    for part in parts:
        for blob in part.blobs:
            sizes[blob.digest] = blob.size_bytes
    return sizes | {part.digest: part.size_bytes for part in parts}


def count_copies(state: ClusterState, image: ImageManifest) -> ImageCopies:
    """Count the copies of an image's least replicated file."""
    # `ImageCopies` is a tuple, so `min` compares the available copies first.
    return min(count_file_copies(state, digest) for digest in stored_files(state, image))


def count_file_copies(state: ClusterState, digest: str) -> ImageCopies:
    """Count the copies of one file."""
    blob = state.image_blobs.get(digest)
    recorded_holders = blob.value.holders if blob else ()
    holders = tuple(node for node in recorded_holders if node in state.nodes)  # the record may name removed nodes
    available = sum(state.nodes[node].value.status is not NodeStatus.DOWN for node in holders)

    nodes = (stored.value for stored in state.nodes.values())
    possible_holders = (node for node in nodes if node.status is not NodeStatus.DOWN and not node.drain)
    # This is `min(PUSHED_COPIES, number of possible holders)`, without going through all nodes.
    desired = len(list(islice(possible_holders, PUSHED_COPIES)))
    return ImageCopies(available, desired, holders)


def is_bundle_lost(state: ClusterState, bundle: StoredBundle) -> bool:
    """Return whether a deploy's mounted project files (a bundle) have a part that no node holds, up or down."""
    manifest = find_manifest(state, bundle.repository, bundle.manifest)
    if manifest is None:
        return True
    return any(not count_file_copies(state, digest).holders for digest in digests_of(manifest))


def find_irreplaceable_images(state: ClusterState) -> Iterator[tuple[str, ImageManifest]]:
    """Yield the name and manifest of each pushed or loaded image that has a tag or is in use."""
    names = {}
    if state.image_manifests:  # without any image, skip the search for those in use
        for repository, digest in images_in_use(state):
            if is_pushed(repository) or state.image_manifests[repository][digest].value.was_loaded:
                names[repository, digest] = f"{repository}@{digest}"

    # A name with a tag replaces the name with a digest, because users recognize it.
    for repository, tags in state.image_tags.items():
        for name, tag in sorted(tags.items()):
            if is_pushed(repository) or tag.value.is_loaded:
                names[repository, tag.value.digest] = f"{repository}:{name}"

    for key, name in sorted(names.items()):
        if manifest := find_manifest(state, *key):
            yield name, manifest
