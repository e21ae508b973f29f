"""Finds the services whose updates cannot be found or never come of age, so that none of them looks up to date."""

from swarmlet.features.updates.core.watches import EARLIER_DIGESTS_MAX, find_upstream_image, get_watch
from swarmlet.model.images import is_pushed
from swarmlet.model.objects import Service
from swarmlet.model.service.container import PullPolicy
from swarmlet.model.state import ClusterState
from swarmlet.node.registries.short_names import parse_remote_name


def describe_unfollowed(state: ClusterState, service: Service) -> str:
    """Return why a service's upstream tag cannot be compared with its registry, although that answers. Else ""."""
    template = service.spec.template
    written = parse_remote_name(template.image)
    if written is None or is_pushed(written.repository):
        return ""
    if not written.digest and template.pull_policy is not PullPolicy.NEVER:
        return "its deploy found no digest for the image: run 'swarmlet deploy --pull'"
    image = find_upstream_image(state, service)
    if image is None:
        return ""
    watch = get_watch(state, image.repository)
    is_checked = image.tag in watch.followed_tags and not watch.problem
    if is_checked and all(sighting.tag != image.tag for sighting in watch.sightings):
        return f"its registry no longer has the tag {image.tag}: choose another image"
    return ""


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
