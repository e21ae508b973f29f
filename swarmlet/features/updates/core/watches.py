"""Decides when an upstream repository is checked, which of its tags are looked at, and what is remembered.

All stacks share one check of a repository. Checks are spread over the day, and a costly one is repeated less often.
"""

from collections import defaultdict
from collections.abc import Collection, Mapping
from typing import NamedTuple
from zlib import crc32

from swarmlet._util.backoff import Backoff
from swarmlet.features.images.catalog.queries import find_image, is_loaded
from swarmlet.features.updates.core.channels import find_deciding_channel, is_pre_release
from swarmlet.model.ids import StackName
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.image_versions import choose_updates, list_newer_versions, parse_tag
from swarmlet.model.images import is_pushed
from swarmlet.model.objects import Service
from swarmlet.model.state import ClusterState
from swarmlet.model.updates import REPOSITORY_WATCHES, RepositoryWatch, TagSighting
from swarmlet.node.registries.short_names import parse_remote_name

HOUR_S = 3600.0
DAY_S = 24 * HOUR_S
DAILY_REQUESTS_PER_SERVICE = 3
CHECK_INTERVAL_S_MAX = 7 * DAY_S
RETRY = Backoff(initial_s=HOUR_S, max_s=DAY_S)
EARLIER_VERSIONS_MAX = 10
"""For each followed tag, how many versions are remembered besides the newest ones, so that they can come of age."""
EARLIER_DIGESTS_MAX = 5
SIBLING_VERSIONS_MAX = 4
"""How many of the newest versions of each kind are remembered for an image that may move together with another."""


class Usage(NamedTuple):
    """How services use one upstream repository."""

    tags: frozenset[str]
    service_count: int
    first_check_at: float
    """When to check it if it has a tag that no check has covered."""
    has_sibling: bool = False
    """Whether a stack runs another repository at the same version, so that the two may have to move together."""


def find_upstream_image(state: ClusterState, service: Service) -> ImageReference | None:
    """Return a service's pinned image if it has a tag in an upstream registry. No other name is sent to a registry."""
    image = parse_remote_name(service.spec.template.image)
    if image is None or not (image.registry and image.tag and image.digest) or is_pushed(image.repository):
        return None
    if has_loaded_tag(state, image):
        return None
    # The name of an image that was built with Docker may belong to a stranger in the registry.
    manifest = find_image(state, image)
    is_of_unknown_origin = manifest is not None and not manifest.pulled_digests and is_loaded(state, manifest)
    return None if is_of_unknown_origin else image


def has_loaded_tag(state: ClusterState, image: ImageReference) -> bool:
    """Return whether an archive has set an image's tag, which then overrides the registry's in every deploy."""
    stored = state.image_tags.get(image.repository, {}).get(image.effective_tag)
    return stored is not None and stored.value.is_loaded


def list_usages(state: ClusterState) -> dict[str, Usage]:
    """Return the usage of each upstream repository. Clones do not count."""
    usages: dict[str, Usage] = {}
    repositories_by_version = defaultdict[tuple[StackName, object], set[str]](set)
    for stored in state.services.values():
        service = stored.value
        image = find_upstream_image(state, service)
        if image is None or state.is_copy(service.stack):
            continue
        # An automatic update waits from the first sighting, so that should not be late. Others are spread over a day.
        first_check_at = state.stacks[service.stack].value.deployed_at
        if service.spec.auto_update is None:
            first_check_at += HOUR_S + crc32(image.repository.encode()) % DAY_S
        earlier = usages.get(image.repository, Usage(frozenset(), 0, first_check_at))
        first_check_at = min(earlier.first_check_at, first_check_at)
        usages[image.repository] = Usage(earlier.tags | {image.tag}, earlier.service_count + 1, first_check_at)
        if version := parse_tag(image.tag):
            repositories_by_version[service.stack, version.number].add(image.repository)

    for repositories in repositories_by_version.values():
        if len(repositories) > 1:
            for repository in repositories:
                usages[repository] = usages[repository]._replace(has_sibling=True)
    return usages


def get_watch(state: ClusterState, repository: str) -> RepositoryWatch:
    """Return a repository's stored watch, or an empty one."""
    stored = state.tables[REPOSITORY_WATCHES].objects.get(repository)
    return stored.value if stored else RepositoryWatch(repository=repository)


def find_due_time(watch: RepositoryWatch, usage: Usage) -> float:
    """Return when a repository is checked next."""
    if usage.tags <= set(watch.followed_tags):
        return watch.next_check_at
    return min(usage.first_check_at, watch.next_check_at) if watch.next_check_at else usage.first_check_at


def needs_tag_list(usage: Usage) -> bool:
    """Return whether any followed tag can have newer versions."""
    return any(map(parse_tag, usage.tags))


def select_tags(watch: RepositoryWatch, usage: Usage, listed_tags: Collection[str]) -> set[str]:
    """Return the tags to remember: the followed ones, their newest versions, and some that were the newest before."""
    # A version that the registry has withdrawn is forgotten.
    earlier_tags = [sighting.tag for sighting in watch.sightings if sighting.tag in listed_tags]
    tags = set(usage.tags)
    for tag in usage.tags:
        tags.update(choose_updates(tag, listed_tags).values())
        # The newest versions may be pre-releases, which must not hide the releases before them.
        channel = find_deciding_channel(watch.channels, tag, watch.checked_at)
        remaining_tags = {listed_tag for listed_tag in listed_tags if not is_pre_release(listed_tag, channel)}
        # A sibling may lack the newest versions, so some before them are needed too.
        for _ in range(SIBLING_VERSIONS_MAX if usage.has_sibling else 1):
            newest_tags = set(choose_updates(tag, remaining_tags).values())
            tags |= newest_tags
            remaining_tags -= newest_tags
        if current := parse_tag(tag):
            earlier_versions = list_newer_versions(current, earlier_tags)
            releases = [version for version in earlier_versions if not is_pre_release(version.tag, channel)]
            tags.update(version.tag for version in earlier_versions[-EARLIER_VERSIONS_MAX:])
            tags.update(version.tag for version in releases[-EARLIER_VERSIONS_MAX:])
    return tags


def record_check(
    watch: RepositoryWatch, usage: Usage, digests: Mapping[str, str], request_count: int, began_at: float
) -> RepositoryWatch:
    """Return the watch after a successful check.

    Args:
        watch: The earlier watch, with the channels that this check has found.
        digests: The digest of each tag to remember.
        request_count: How many requests the check has sent.
    """
    earlier_sightings = {sighting.tag: sighting for sighting in watch.sightings}
    sightings = []
    for tag, digest in sorted(digests.items()):
        sighting = earlier_sightings.get(tag) or TagSighting(tag=tag, digest=digest, seen_at=began_at)
        if sighting.digest != digest:
            earlier_digests = (*sighting.earlier_digests, sighting.digest)[-EARLIER_DIGESTS_MAX:]
            sighting = TagSighting(tag=tag, digest=digest, seen_at=began_at, earlier_digests=earlier_digests)
        sightings.append(sighting)

    affordable_s = DAY_S * request_count / (DAILY_REQUESTS_PER_SERVICE * usage.service_count)
    interval_s = min(max(affordable_s, DAY_S), CHECK_INTERVAL_S_MAX)
    return RepositoryWatch(
        repository=watch.repository,
        followed_tags=tuple(sorted(usage.tags)),
        sightings=tuple(sightings),
        channels=watch.channels,
        checked_at=began_at,
        next_check_at=began_at + interval_s,
    )


def record_failure(watch: RepositoryWatch, usage: Usage, problem: str, now: float) -> RepositoryWatch:
    """Return the watch after a failed check. It keeps what was seen before."""
    failure_count = watch.failure_count + 1
    fields = {
        "followed_tags": tuple(sorted(usage.tags)),
        "next_check_at": now + RETRY.delay_s(failure_count),
        "problem": problem,
        "failure_count": failure_count,
    }
    return watch.model_copy(update=fields)
