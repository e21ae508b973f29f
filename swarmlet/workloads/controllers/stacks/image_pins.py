"""The digests that a stack remembers for upstream tags, which outlast the stack as its volumes do."""

from collections.abc import Iterable

from swarmlet.model.ids import StackName
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.images import IMAGE_PINS, ImagePin, is_pushed
from swarmlet.model.spec import ServiceSpec
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Delete, Operation, Versioned, put


def find_pin(state: ClusterState, stack: StackName, image: ImageReference) -> Versioned[ImagePin] | None:
    """Return a stack's record for the tag of a fully qualified image."""
    return state.tables[IMAGE_PINS].objects.get(f"{stack}/{image.repository}:{image.effective_tag}")


def parse_followed_tag(state: ClusterState, service: ServiceSpec) -> ImageReference | None:
    """Return a service's pinned image, if its file names only an upstream tag and the cluster has that image."""
    image = ImageReference.parse(service.template.image)
    if image is None or "@" in service.image_as_written or is_pushed(image.repository):
        return None
    return image if image.digest in state.image_manifests.get(image.repository, {}) else None


def remember_removed_images(state: ClusterState, stack: StackName, services: Iterable[ServiceSpec]) -> list[Operation]:
    """Return the writes that let a removed stack return with the images that it ran last, also after a rollback."""
    if state.is_copy(stack):  # a later clone of this name starts from its parent's images
        pins = state.tables[IMAGE_PINS].objects.values()
        return [Delete(stored.key) for stored in pins if stored.value.stack == stack]

    # A pin records the digest that a tag stands for in this stack. Set each to the digest that the service last ran.
    writes: dict[str, Operation] = {}
    for service in services:
        if (image := parse_followed_tag(state, service)) is None:
            continue
        stored = find_pin(state, stack, image)
        if stored and (stored.value.is_pending or stored.value.digest == image.digest):
            continue
        pin = ImagePin.of(stack, image, stored.value.pulled_at if stored else 0.0)
        writes.setdefault(pin.key, put(pin.key, pin))
    return list(writes.values())
