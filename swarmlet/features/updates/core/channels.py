"""Tells pre-releases from releases by a repository's *channels*: the tags `latest` and `stable`.

Some publishers give a beta an ordinary version, and release it later by moving a channel to it. Registries do not say
which tags share an image, so a channel's version is found by comparing digests.

A channel holds nothing back if it names no version that was looked at, as when it follows a branch or was far behind
from the first look on, or if it is abandoned.
"""

from collections.abc import Collection, Iterable, Sequence

from swarmlet.model.image_versions import TagVersion, is_older, list_newer_versions, list_successors, parse_tag
from swarmlet.model.updates import ChannelSighting

CHANNEL_TAGS = ("latest", "stable")
VERSION_LOOKUPS_MAX = 12
"""How many versions are compared with a channel that has moved. Each costs a request."""
ABANDONED_AFTER_S = 60 * 86_400.0
"""A channel that stays behind a newer version for this long, without moving, is no longer maintained."""


def select_channels(followed_tags: Iterable[str], listed_tags: Collection[str]) -> list[str]:
    """Return the channels to look up. Without a newer version they decide nothing, and are not worth a request."""
    if not any(list_successors(current, listed_tags) for current in _parse_tags(followed_tags)):
        return []
    return [tag for tag in CHANNEL_TAGS if tag in listed_tags]


def list_possible_versions(
    earlier: ChannelSighting | None, followed_tags: Iterable[str], listed_tags: Collection[str]
) -> list[str]:
    """Return the tags to compare with a channel's digest, the newest first."""
    followed_versions = _parse_tags(followed_tags)
    # The high numbers of an abandoned scheme would use up the lookups.
    stray_tags = {current: _list_stray_tags(current, listed_tags) for current in followed_versions}
    # A channel is followed from its earlier version on, even after a service has been taken past it.
    earlier_version = earlier.version if earlier else ""
    versions = []
    for version in _parse_tags(listed_tags):
        relatives = [current for current in followed_versions if version.shape in _list_shapes(current)]
        relatives = [current for current in relatives if version.tag not in stray_tags[current]]
        is_reachable = any(not is_older(version.tag, current.tag) for current in relatives)
        is_past_earlier = bool(earlier_version) and not is_older(version.tag, earlier_version)
        if relatives and (is_reachable or is_past_earlier):
            versions.append(version)
    # A channel usually names the default variant.
    versions.sort(key=lambda version: (version.number, not version.variant, version.build, version.tag), reverse=True)
    return [version.tag for version in versions[:VERSION_LOOKUPS_MAX]]


def record_channel(
    earlier: ChannelSighting | None, found: ChannelSighting, listed_tags: Iterable[str], now: float
) -> ChannelSighting:
    """Return a channel's sighting with the time since which it has been behind a newer version."""
    version = parse_tag(found.version)
    if version is None or not list_successors(version, listed_tags):
        return found
    has_stayed = earlier is not None and earlier.digest == found.digest
    passed_at = earlier.passed_at if earlier and has_stayed else 0.0
    return found.model_copy(update={"passed_at": passed_at or now})


def find_deciding_channel(
    channels: Sequence[ChannelSighting], current_tag: str, checked_at: float
) -> ChannelSighting | None:
    """Return the channel past which the versions are pre-releases for a service, if there is one."""
    current = parse_tag(current_tag)
    versions: dict[ChannelSighting, TagVersion] = {}
    for channel in channels:
        version = parse_tag(channel.version)
        is_abandoned = channel.passed_at > 0 and checked_at - channel.passed_at > ABANDONED_AFTER_S
        if current and version and version.prefix == current.prefix and not is_abandoned:
            versions[channel] = version

    # A service stays with the most careful channel that it has not left behind, as nginx's `stable` or its `latest`.
    ordered_channels = sorted(versions, key=lambda channel: versions[channel].order)
    for channel in ordered_channels:
        if not is_older(channel.version, current_tag):
            return channel
    # Taking one pre-release is no request for the next.
    return ordered_channels[-1] if ordered_channels else None


def is_pre_release(tag: str, channel: ChannelSighting | None) -> bool:
    """Return whether a version is newer than that of the deciding channel."""
    return channel is not None and is_older(channel.version, tag)


def _list_shapes(current: TagVersion) -> set[tuple[str, int, str]]:
    """Return the shape of a service's version, and that of its default variant."""
    prefix, precision, _variant = current.shape
    return {current.shape, (prefix, precision, "")}


def _list_stray_tags(current: TagVersion, listed_tags: Collection[str]) -> set[str]:
    """Return the tags that have higher numbers than a service's version, but belong to another scheme."""
    stray_versions = set[TagVersion]()
    for shape in _list_shapes(current):
        start = current._replace(shape=shape)
        stray_versions |= set(list_newer_versions(start, listed_tags)) - set(list_successors(start, listed_tags))
    return {version.tag for version in stray_versions}


def _parse_tags(tags: Iterable[str]) -> list[TagVersion]:
    return [version for version in map(parse_tag, tags) if version is not None]
