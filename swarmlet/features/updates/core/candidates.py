"""Lists the updates that a stack could take.

Services that share an image or a version variable form a *group*, which moves together. A *candidate* gives each
image of a group a successor.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from swarmlet.features.images.catalog.queries import find_image
from swarmlet.features.updates.core.channels import find_deciding_channel, is_pre_release
from swarmlet.features.updates.core.sources import Edit, NotEditable, VersionPlace, plan_edit
from swarmlet.features.updates.core.watches import find_upstream_image, get_watch
from swarmlet.model.ids import StackName
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.image_versions import UpdateKind, list_newer_versions, parse_tag
from swarmlet.model.state import ClusterState
from swarmlet.model.updates import ChannelSighting, TagSighting
from swarmlet.workloads.controllers.census import list_services

IsEquivalent = Callable[[ImageReference, ImageReference], bool]
"""Returns whether two images are known to differ only for platforms that no node has."""


class Member(NamedTuple):
    """A service with an upstream image."""

    name: str
    image: ImageReference
    auto_update: UpdateKind | None
    place: VersionPlace | None
    """None if the stack's files are not stored."""


class Change(NamedTuple):
    """The successor of one service's image."""

    member: Member
    sighting: TagSighting
    passed_channel: ChannelSighting | None = None
    """For a pre-release, the channel that still names an older version."""

    @property
    def image(self) -> ImageReference:
        """The new image, with its tag and digest."""
        return replace(self.member.image, tag=self.sighting.tag, digest=self.sighting.digest)

    @property
    def old_name(self) -> str:
        """The running image, as `REPOSITORY:TAG@DIGEST`."""
        return self.member.image.pinned_to(self.member.image.digest)

    @property
    def new_name(self) -> str:
        """The new image, as `REPOSITORY:TAG@DIGEST`."""
        return self.image.pinned_to(self.sighting.digest)


class Candidate(NamedTuple):
    """An update of one group."""

    kind: UpdateKind
    changes: tuple[Change, ...]

    @property
    def seen_at(self) -> float:
        """Since when all of its images have been known."""
        return max(change.sighting.seen_at for change in self.changes)

    @property
    def passed_channel(self) -> ChannelSighting | None:
        """The channel that makes one of its images a pre-release, if any does."""
        return next((change.passed_channel for change in self.changes if change.passed_channel), None)

    def list_edits(self) -> set[Edit]:
        """Return the changes of the stack's files and variables. Raises `NotEditable`."""
        edits = set()
        for change in self.changes:
            member = change.member
            if member.place is None:
                raise NotEditable(f"the image of {member.name} was not found in the stored files")
            if edit := plan_edit(member.place, member.image, change.image):
                edits.add(edit)
        return edits


class Group(NamedTuple):
    """Services that move together, with their candidates from the smallest to the largest."""

    members: tuple[Member, ...]
    candidates: tuple[Candidate, ...]
    pre_releases: tuple[Candidate, ...] = ()
    """These are no candidates until a user names their tag."""

    @property
    def names(self) -> list[str]:
        """The names of the services."""
        return [member.name for member in self.members]

    @property
    def auto_update(self) -> UpdateKind | None:
        """The largest kind of update that all members take by themselves."""
        kinds = [member.auto_update for member in self.members if member.auto_update]
        return min(kinds, key=lambda kind: kind.rank) if len(kinds) == len(self.members) else None

    def list_newest(self) -> list[Candidate]:
        """Return the newest candidate of each kind."""
        return list({candidate.kind: candidate for candidate in self.candidates}.values())

    def admit_pre_release(self, tag: str) -> "Group":
        """Return the group with the pre-release of a tag among its candidates, if it has one."""
        for candidate in self.pre_releases:
            if any(change.image.tag == tag for change in candidate.changes):
                return self._replace(candidates=(*self.candidates, candidate))
        return self


def list_groups(
    state: ClusterState,
    stack: StackName,
    find_place: Callable[[str, str], VersionPlace | None],
    is_equivalent: IsEquivalent,
) -> list[Group]:
    """Return a stack's groups. `find_place` takes a service's name and its tag."""
    groups: list[list[Member]] = []
    for service in list_services(state, stack):
        image = find_upstream_image(state, service)
        if image is None:
            continue
        member = Member(service.spec.name, image, service.spec.auto_update, find_place(service.spec.name, image.tag))
        # A service may link two groups, by sharing its image with one and its variable with the other.
        merged = [member]
        for group in list(groups):
            if any(_are_linked(member, other) for other in group):
                groups.remove(group)
                merged += group
        groups.append(sorted(merged, key=lambda other: other.name))

    return [_build_group(state, members, is_equivalent) for members in groups]


def find_unmatched(state: ClusterState, group: Group) -> Change | None:
    """Return a member's newest version if the group cannot take it, because another of its images lacks it."""
    offered_changes: list[Change] = []
    for candidate in (*group.candidates, *group.pre_releases):
        offered_changes += candidate.changes
    for member in group.members:
        changes = list(_map_newer_versions(state, member).values())
        if changes and changes[-1] not in offered_changes:
            return changes[-1]
    return None


def _build_group(state: ClusterState, members: Sequence[Member], is_equivalent: IsEquivalent) -> Group:
    candidates = list(_list_candidates(state, members, is_equivalent))
    releases = tuple(candidate for candidate in candidates if not candidate.passed_channel)
    pre_releases = tuple(candidate for candidate in candidates if candidate.passed_channel)
    return Group(tuple(members), releases, pre_releases)


def _are_linked(member: Member, other: Member) -> bool:
    if (member.image.repository, member.image.tag) == (other.image.repository, other.image.tag):
        return True
    variable = member.place.variable if member.place else ""
    return bool(variable) and other.place is not None and other.place.variable == variable


def _list_candidates(
    state: ClusterState, members: Sequence[Member], is_equivalent: IsEquivalent
) -> Iterator[Candidate]:
    moved_changes = []
    for member in members:
        change = _find_moved_tag(state, member)
        if change is not None and not is_equivalent(member.image, change.image):
            moved_changes.append(change)
    if moved_changes:
        yield Candidate(UpdateKind.DIGEST, tuple(moved_changes))

    # A version counts only if every image of the group has it.
    changes_by_member = [_map_newer_versions(state, member) for member in members]
    for kind, version in changes_by_member[0]:
        if all((kind, version) in changes for changes in changes_by_member):
            yield Candidate(kind, tuple(changes[kind, version] for changes in changes_by_member))


def _find_moved_tag(state: ClusterState, member: Member) -> Change | None:
    """Return the change to the digest that a service's own tag has now, if that is another one."""
    image = member.image
    watch = get_watch(state, image.repository)
    # If a deploy has pulled the tag since the check, the sighting may be the older of the two images.
    manifest = find_image(state, image)
    pulled_digests = manifest.pulled_digests if manifest else ()
    if manifest is not None and not pulled_digests and manifest.created_at > watch.checked_at:
        return None
    for sighting in watch.sightings:
        if sighting.tag == image.tag and sighting.digest not in (image.digest, *pulled_digests):
            return Change(member, sighting)
    return None


def _map_newer_versions(state: ClusterState, member: Member) -> Mapping[tuple[UpdateKind, object], Change]:
    """Return the changes to newer versions by their kind and number, the oldest first."""
    current = parse_tag(member.image.tag)
    if current is None:
        return {}
    watch = get_watch(state, member.image.repository)
    sightings = {sighting.tag: sighting for sighting in watch.sightings}
    channel = find_deciding_channel(watch.channels, current.tag, watch.checked_at)
    changes: dict[tuple[UpdateKind, object], Change] = {}
    for version in list_newer_versions(current, sightings):
        passed_channel = channel if is_pre_release(version.tag, channel) else None
        change = Change(member, sightings[version.tag], passed_channel)
        changes[current.classify_update(version), version.order] = change
    return changes
