"""Decides which blobs a node may read from its peers. Pure."""

from swarmlet.features.images.catalog.queries import closure_of, find_image, is_linked
from swarmlet.model.bundles import is_bundle_repository
from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import NodeId
from swarmlet.model.image_cache import pin_image_digest
from swarmlet.model.releases.archives import RELEASE_REPOSITORY
from swarmlet.model.state import ClusterState


def may_read_blob(state: ClusterState, node: NodeId, repository: str, digest: str) -> bool:
    """Return whether a node may read a blob from a peer.

    A voter may read every blob. A worker may read the blobs of the images that its tasks use, and releases and bundles.
    With an empty `repository`, a worker may read only blobs of which it is a recorded holder.
    """
    if state.role_of(node) is NodeRole.VOTER:
        return True
    if not repository:
        return digest in state.image_blobs and node in state.image_blobs[digest].value.holders
    if repository == RELEASE_REPOSITORY or is_bundle_repository(repository):  # bundles are encrypted
        return is_linked(state, repository, digest)

    tasks = state.tasks_on(node)
    names = {pin_image_digest(task.template.image, task.image_digest) for task in tasks}
    # Also allow each service's current image, because a node pulls the new image before it replaces the old task.
    for task in tasks:
        if service := state.services.get(task.service):
            names.add(service.value.spec.template.image)
    # A node that restores a volume may have to load a dump, with the image that will run on it.
    for stored in state.volume_operations.values():
        operation = stored.value
        if operation.target != node or operation.is_finished or not operation.is_joint:
            continue
        for deployment in state.deployments.get(operation.stack, {}).values():
            if deployment.value.is_restore and operation.id in deployment.value.operations:
                names.update(spec.template.image for spec in deployment.value.services.values())

    for name in names:
        image = find_image(state, name)
        if image and image.repository == repository and digest in closure_of(state, image, with_referrers=True):
            return True
    return False
