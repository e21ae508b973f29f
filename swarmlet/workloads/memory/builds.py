"""Name a built image by its sources, since another build of those gives another digest.

The client puts these names in a tag, which its next build removes. So those of deployed images are remembered.
"""

from collections.abc import Iterable

from swarmlet.model.ids import StackName
from swarmlet.model.images import SOURCE_TAG_PREFIX, is_pushed
from swarmlet.model.stack_memory import StackMemory
from swarmlet.model.state import ClusterState
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.memory.record import get_memory


def list_source_names(state: ClusterState, stack: StackName, image: str) -> tuple[str, ...]:
    """Return the hashes that identify the sources of a pinned image. Empty unless swarmlet has built it."""
    name, _, digest = image.partition("@")
    if not digest or not is_pushed(name):
        return ()
    names = set(get_memory(state, stack).builds.get(digest, ()))
    for tag, stored in state.image_tags.get(name.partition(":")[0], {}).items():
        if stored.value.digest == digest and tag.startswith(SOURCE_TAG_PREFIX):
            names.update(tag.removeprefix(SOURCE_TAG_PREFIX).split("-"))
    return tuple(sorted(names))


def remember_builds(state: ClusterState, memory: StackMemory) -> StackMemory:
    """Return a memory with the sources of the images in a stack's history, and of no others."""
    builds = {}
    for image in _list_images(state, memory.stack):
        if names := list_source_names(state, memory.stack, image):
            builds[image.partition("@")[2]] = names
    return memory.model_copy(update={"builds": builds})


def _list_images(state: ClusterState, stack: StackName) -> Iterable[str]:
    # The preview of a deploy has its services, but not yet its deployment.
    images = {service.spec.template.image for service in list_services(state, stack)}
    for deployment in state.list_activated_deployments(stack):
        images.update(spec.template.image for spec in deployment.services.values())
    return sorted(images)
