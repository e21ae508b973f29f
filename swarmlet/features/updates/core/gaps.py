"""Finds the services whose updates cannot be found or never come of age, so that none of them looks up to date."""

from swarmlet.features.images.catalog.queries import find_image
from swarmlet.features.updates.core.watches import EARLIER_DIGESTS_MAX, find_upstream_image, get_watch, has_loaded_tag
from swarmlet.model.image_versions import UpdateKind, has_unordered_version
from swarmlet.model.images import is_pushed
from swarmlet.model.objects import Service
from swarmlet.model.service.container import PullPolicy
from swarmlet.model.state import ClusterState
from swarmlet.node.registries.short_names import parse_remote_name


def describe_unfollowed(state: ClusterState, service: Service) -> str:
    """Return why a service's image cannot be compared with a registry, even if that answers. Else ""."""
    image = find_upstream_image(state, service)
    if image is None:
        return _describe_origin(state, service)
    watch = get_watch(state, image.repository)
    is_checked = image.tag in watch.followed_tags and not watch.problem
    if is_checked and all(sighting.tag != image.tag for sighting in watch.sightings):
        return f"its registry no longer has the tag {image.tag}: choose another image"
    if has_unordered_version(image.tag) and service.spec.auto_update is not UpdateKind.DIGEST:
        return f"its tag {image.tag} cannot be compared with other versions: choose the tag of a release"
    return ""


def _describe_origin(state: ClusterState, service: Service) -> str:
    """Return why a service's image has no tag in an upstream registry. The text is never empty."""
    template = service.spec.template
    image = parse_remote_name(template.image)
    opt_out = ": set its auto_update to off" if service.spec.auto_update else ""
    if image is None:
        return f"its image exists only on the nodes{opt_out}"
    if is_pushed(image.repository):
        return f"its image was built in the cluster or pushed to it{opt_out}"
    if not image.digest and template.pull_policy is PullPolicy.NEVER:
        return f"its pull_policy is never{opt_out}"
    if not image.digest:
        return "its deploy found no digest for the image: run 'swarmlet deploy --pull'"
    if not image.tag:
        return "its image is named by a digest alone: write a tag before the digest"
    if has_loaded_tag(state, image):
        return f"its image was loaded from an archive{opt_out}"
    if find_image(state, image) is None:
        return "the registry of its image is not known: write the image's full name"
    return f"its image is not known to come from {image.registry}: if it does, run 'swarmlet deploy --pull'"


def describe_outpaced(state: ClusterState, service: Service) -> str:
    """Return a remark if a service's tag keeps moving on before any of its digests is applied. Else ""."""
    image = find_upstream_image(state, service)
    if image is None:
        return ""
    for sighting in get_watch(state, image.repository).sightings:
        has_moved_often = sighting.tag == image.tag and len(sighting.earlier_digests) == EARLIER_DIGESTS_MAX
        if has_moved_often and image.digest not in (sighting.digest, *sighting.earlier_digests):
            cause = f"the tag {image.tag} has moved {EARLIER_DIGESTS_MAX} times without an update"
            return f"{cause}: if it moves faster than updates.delay, shorten that, or choose a tag with a version"
    return ""
