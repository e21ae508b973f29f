"""The records of image updates: what registries offer, and what each stack has tried. Times are Unix times."""

from collections.abc import Iterable

from pydantic import Field

from swarmlet.model.frozen import FrozenModel, StoredModel
from swarmlet.model.ids import StackName
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.texts import EncryptedText, PublicLocation, PublicName

REPOSITORY_WATCHES = "repository-watches/"
STACK_UPDATES = "stack-updates/"
ATTEMPTS_MAX = 200


class TextPlace(FrozenModel):
    """A position in one of a stack's files. Lines and columns count from 1."""

    file: str
    line: int
    column: int


class TagSighting(FrozenModel):
    """The image that a tag named at the last look."""

    tag: PublicName
    digest: PublicName
    seen_at: float
    """When the cluster first saw the tag with this digest. Unlike `built_at`, a registry cannot forge it."""
    built_at: float | None = None
    """The creation time in the image's configuration, 0 if it has none, or None if that has not been read."""
    earlier_digests: tuple[PublicName, ...] = ()
    """The last few digests that the tag was seen with before, the oldest first."""


class ChannelSighting(FrozenModel):
    """The version that a tag such as `latest` named at the last look."""

    tag: PublicName
    digest: PublicName
    version: PublicName = ""
    """The tag of a version with the same digest. Empty if none was found."""
    passed_at: float = 0.0
    """When the cluster first saw a newer version than that one. 0 if it has seen none."""


class RepositoryWatch(StoredModel, key=REPOSITORY_WATCHES + "{repository}"):
    """The result of the last check of an upstream repository. All stacks that use it share this."""

    repository: PublicLocation
    followed_tags: tuple[PublicName, ...] = ()
    """The tags that services ran at the last attempt."""
    sightings: tuple[TagSighting, ...] = ()
    """Those tags, and their newer versions."""
    channels: tuple[ChannelSighting, ...] = ()
    """The tags by which the publisher marks a version as released. Only looked up while there are newer versions."""
    checked_at: float = 0.0
    """When the last successful check began."""
    next_check_at: float = 0.0
    problem: EncryptedText = ""
    """Why the last attempt has failed."""
    failure_count: int = 0


class ImageUpdate(FrozenModel):
    """The change of one service's image by an update. Both images are `REPOSITORY:TAG@DIGEST`."""

    service: PublicName
    old: PublicLocation
    new: PublicLocation
    fixes: tuple[PublicName, ...] = ()
    """The most severe of the old image's vulnerabilities that the new one lacks, if both were scanned."""
    stored_variable: PublicName = ""
    """The stack's stored variable that names the version. It changes once the deployment is healthy."""


class UpdateAttempt(FrozenModel):
    """An update for which a deployment was created. It outlasts that deployment's place in the history."""

    deployment: int
    at: float
    services: tuple[PublicName, ...]
    old: PublicLocation
    new: PublicLocation


class StackUpdates(StoredModel, key=STACK_UPDATES + "{stack}"):
    """The updates that a stack has tried, and why its automatic ones cannot begin."""

    stack: StackName
    attempts: tuple[UpdateAttempt, ...] = Field(default=(), max_length=ATTEMPTS_MAX)
    """Oldest first."""
    problem: EncryptedText = ""
    retry_at: float = 0.0
    behind_since: float = 0.0
    """Since when it has lacked an update that it should have taken by itself; 0 if it lacks none."""


def describe_updates(updates: Iterable[ImageUpdate]) -> str:
    """Describe updates in words such as `web and worker from 1.2 to 1.3, db to the newest 16`."""
    services_by_change: dict[str, list[str]] = {}
    for update in updates:
        old = ImageReference.parse(update.old)
        new = ImageReference.parse(update.new)
        assert old is not None and new is not None
        change = f"to the newest {new.tag}" if old.tag == new.tag else f"from {old.tag} to {new.tag}"
        services_by_change.setdefault(change, []).append(update.service)
    return ", ".join(f"{' and '.join(services)} {change}" for change, services in services_by_change.items())
