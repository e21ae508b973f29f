"""Decide which digest a stack keeps for an upstream tag, and build the writes that remember it. No I/O.

Docker keeps one digest for each tag and host. A cluster is shared, so each stack has its own (`ImagePin`): the cache's
tag moves whenever anyone pulls, and must not upgrade a stack that did not ask. The deployed services take precedence
over the record, so that a rollback holds without writing it.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence

from msgspec import Struct

from swarmlet.features.images.catalog.queries import find_image
from swarmlet.model.ids import StackName
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.images import IMAGE_PINS, ImagePin
from swarmlet.model.spec import ServiceSpec
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, build_write, merge_all
from swarmlet.workloads.controllers.stacks.commands import services_of_stack
from swarmlet.workloads.controllers.stacks.image_pins import find_pin, parse_followed_tag


class KeptImage(Struct, frozen=True):
    """The image that an upstream tag means for a stack until the stack pulls."""

    name: str
    """`REPOSITORY:TAG@DIGEST`."""
    pulled_at: float
    """When the registry last confirmed the tag for this stack, or 0 if that is unknown."""
    is_own: bool = True
    """False if the stack has never used the tag, and takes it from the cluster's cache."""


class PinSources(Struct, frozen=True):
    """How the services of a deploy got their digests, by service name. The others have kept theirs."""

    pulled: Collection[str]
    """Their registry has just confirmed the tag."""
    fixed: Collection[str]
    """The request has named the digest."""


def find_kept_image(
    state: ClusterState, stack: StackName, service: ServiceSpec, candidates: Sequence[ImageReference]
) -> KeptImage | None:
    """Return the image that a service gets without a pull, or None if its tag must be resolved.

    Args:
        service: The service as its Compose file declares it, with a tag and no digest.
        candidates: The full names that its image can mean, in the order of the search registries.
    """
    # In order of precedence: a tag loaded from an archive, a pin that `swarmlet image pull` has left for the next
    # deploy (`is_pending`), the digest that the stack runs now, its recorded pin, and the cluster's cache.
    if deployed := _find_deployed(state, stack, service, candidates):
        candidates = [deployed]
    for image in candidates:
        tag = state.image_tags.get(image.repository, {}).get(image.effective_tag)
        if tag and tag.value.is_loaded:
            # Like a pushed image, a loaded one is used at once.
            return KeptImage(image.pinned_to(tag.value.digest), tag.value.updated_at, is_own=bool(deployed))
        stored = find_pin(state, stack, image)
        pin = stored.value if stored else None
        is_available = pin is not None and find_image(state, image.pinned_to(pin.digest)) is not None
        if pin and is_available and (pin.is_pending or not deployed):
            return KeptImage(image.pinned_to(pin.digest), pin.pulled_at)
        if deployed:
            return KeptImage(image.pinned_to(image.digest), pin.pulled_at if pin else 0.0)

    # Only the first search registry counts here. Otherwise another stack could redirect a short name by pulling the
    # same path from a later registry.
    for image in candidates[:1]:
        if tag := state.image_tags.get(image.repository, {}).get(image.effective_tag):
            return KeptImage(image.pinned_to(tag.value.digest), tag.value.updated_at, is_own=False)
    return None


def build_pin_updates(
    state: ClusterState, stack: StackName, services: Iterable[ServiceSpec], sources: PinSources, now: float
) -> Transaction:
    """Return the part of a deploy that remembers the digests of its tags. `services` have their pinned images."""
    services_by_tag: dict[tuple[str, str], list[tuple[ServiceSpec, ImageReference]]] = {}
    for service in services:
        if image := parse_followed_tag(state, service):
            services_by_tag.setdefault((image.repository, image.tag), []).append((service, image))

    writes = []
    for services_with_tag in services_by_tag.values():
        # One pin is stored per tag, for the first service that uses the tag. The services' digests differ only after
        # a rollback of one of them, and each service then keeps its own digest while it is deployed.
        service, image = services_with_tag[0]
        stored = find_pin(state, stack, image)
        previous_pin = stored.value if stored else None
        has_moved = previous_pin is None or previous_pin.digest != image.digest
        if previous_pin and previous_pin.is_pending and has_moved and service.name in sources.fixed:
            # The request has named the digest, and `swarmlet image pull` has left another one pending. If that pull
            # came after the named image was fetched, its pin stays for the next deploy.
            fetched_at = state.image_manifests[image.repository][image.digest].value.created_at
            if previous_pin.pulled_at > fetched_at:
                continue

        # Determine when the registry last confirmed the tag (0 if unknown). Only a service with a refresh interval
        # needs the time of every pull. Without one, a deploy that changes nothing writes nothing.
        has_interval = any(spec.pull_refresh_s is not None for spec, _ in services_with_tag)
        if service.name in sources.pulled and (has_moved or has_interval):
            pulled_at = now
        elif previous_pin:
            pulled_at = previous_pin.pulled_at
        else:
            tag = state.image_tags.get(image.repository, {}).get(image.tag)
            pulled_at = tag.value.updated_at if tag and tag.value.digest == image.digest else 0.0
        pin = ImagePin.of(stack, image, pulled_at)
        if pin != previous_pin:
            writes.append(build_write(pin, stored))
    return merge_all(writes, f"pin the images of {stack}")


def build_explicit_pull(state: ClusterState, image: ImageReference, now: float) -> Transaction:
    """Return the transaction that gives a tag's new digest to the next deploy of every stack that uses the tag."""
    writes = []
    for stack in sorted(set(_list_stacks_with_tag(state, image))):
        pin = ImagePin.of(stack, image, now).model_copy(update={"is_pending": True})
        writes.append(build_write(pin, find_pin(state, stack, image)))
    return merge_all(writes, f"image {image.pinned_to(image.digest)} pulled")


def _list_stacks_with_tag(state: ClusterState, image: ImageReference) -> Iterator[StackName]:
    for stored in state.tables[IMAGE_PINS].objects.values():
        if (stored.value.repository, stored.value.tag) == (image.repository, image.tag):
            yield stored.value.stack
    # A clone or a restored stack has services, but no pins before its first deploy.
    for service in state.services.values():
        used = parse_followed_tag(state, service.value.spec)
        if used and (used.repository, used.tag) == (image.repository, image.tag):
            yield service.value.stack


def _find_deployed(
    state: ClusterState, stack: StackName, service: ServiceSpec, candidates: Sequence[ImageReference]
) -> ImageReference | None:
    """Return the pinned image with which the service runs its tag, or else with which another service does."""
    tags = {(image.repository, image.effective_tag) for image in candidates}
    specs = [stored.value.spec for stored in services_of_stack(state, stack).values()]
    # Check the service's own deployed spec first.
    for spec in sorted(specs, key=lambda spec: (spec.name != service.name, spec.name)):
        image = ImageReference.parse(spec.template.image)
        if image is None or not image.digest:
            continue
        if "@" in spec.image_as_written and spec.name != service.name:
            continue  # a digest that is written for one service says nothing about the others
        # A short name keeps its registry even if the search registries have changed.
        if spec.image_as_written == service.template.image or (image.repository, image.tag) in tags:
            return image
    return None
