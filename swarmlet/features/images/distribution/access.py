"""Decides which blobs a node may read from its peers. Pure."""

from swarmlet.features.images.catalog.queries import closure_of, find_image, is_linked
from swarmlet.model.bundles import is_bundle_repository
from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import NodeId
from swarmlet.model.image_cache import pin_image_digest
from swarmlet.model.releases.archives import RELEASE_REPOSITORY
from swarmlet.model.state import ClusterState


def may_read_blob(state: ClusterState, node: NodeId, repository: str, digest: str) -> bool:
    """Return whether a node may read a blob through a repository or, if that is empty, as its holder."""
    if state.role_of(node) is NodeRole.VOTER:
        return True
    if not repository:
        return digest in state.image_blobs and node in state.image_blobs[digest].value.holders
    if repository == RELEASE_REPOSITORY or is_bundle_repository(repository):  # bundles are encrypted
        return is_linked(state, repository, digest)

    tasks = state.tasks_on(node)
    names = {pin_image_digest(task.template.image, task.image_digest) for task in tasks}
    # A node pulls a service's new image before its old task is replaced.
    for task in tasks:
        if service := state.services.get(task.service):
            names.add(service.value.spec.template.image)

    for name in names:
        image = find_image(state, name)
        if image and image.repository == repository and digest in closure_of(state, image, with_referrers=True):
            return True
    return False
