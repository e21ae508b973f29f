"""Choose what to remove of the images, containers and cache mounts that builds have left in a Podman.

A node's agent and the CLI of a local build both follow these rules, on what Podman itself lists. They keep no record,
so a crash loses none, and each also collects the other's builds.

- An image belongs to the cache if it has `CACHE_LABEL`, and has never had a name that a build did not give it. So an
  image that the host's operator has tagged, or has built from one of ours, is theirs.
- An image is removed only after all its children, and never while a container uses it.
- A build protects its result with a *hold*: a tag that contains its own expiry, in case the build is killed.
"""

import hashlib
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime

import msgspec
from msgspec import Struct

from swarmlet.features.images.building.core.messages import CACHE_LABEL, CACHE_MOUNTS_LABEL
from swarmlet.model.image_cache import BUILD_HOLD_REPOSITORY, DISK_USED_MAX
from swarmlet.model.images import CLUSTER_REGISTRY

AGE_S_MAX = 7 * 24 * 3600.0
DISK_SHARE_MAX = 0.2
"""The share of Podman's disk that the cache may take."""
HOLD_S = 3600.0
"""Also the age at which a build's container counts as abandoned, if space is needed."""
ABANDONED_S = 24 * 3600.0
"""The age at which a build's container counts as abandoned otherwise."""
_HOLD = re.compile(rf"{BUILD_HOLD_REPOSITORY}:until-(\d{{1,12}})-[0-9a-f]+")
_NEWEST_BUILD = re.compile(rf"{re.escape(CLUSTER_REGISTRY)}/[^/]+/[^/]+:linux-[\w-]+")
"""Matches the tag of a service's newest local build for one platform."""
_STEP_NAME = re.compile(r"(.*/)?[0-9a-f]{64}-tmp:latest")
"""Matches the name that Podman gives to the image of a step while it commits it."""
_CACHE_MOUNT = re.compile(r"[0-9a-f]{32}:\d+:\d+")
_HASHED_NAME_CHARS = 16


class StoredImage(Struct, frozen=True, rename="pascal"):
    """An entry of Podman's list of all images."""

    id: str
    created: float
    size: int
    """In bytes, including the parent's."""
    containers: int
    parent_id: str = ""
    names: tuple[str, ...] | None = None
    history: tuple[str, ...] | None = None
    """All the names that the image has had."""
    labels: dict[str, str] | None = None

    def get_label(self, name: str) -> str:
        """Return a label's value, or ""."""
        return (self.labels or {}).get(name, "")


class StoredContainer(Struct, frozen=True, rename="pascal"):
    """An entry of Podman's list of all containers, including the external ones."""

    id: str
    created: float | datetime
    """Podman's API gives a date, and its command line a Unix time."""
    image_id: str = msgspec.field(name="ImageID")
    command: tuple[str, ...] | None = None

    @property
    def created_at(self) -> float:
        """When the container was created, in Unix time."""
        return self.created.timestamp() if isinstance(self.created, datetime) else self.created


class CacheContents(Struct, frozen=True):
    """What a Podman stores, and how full its disk is."""

    images: Sequence[StoredImage]
    containers: Sequence[StoredContainer]
    disk_used_bytes: int
    disk_bytes: int


class CacheGarbage(Struct, frozen=True):
    """What to remove, in the order of the fields."""

    containers: tuple[str, ...] = ()
    mount_directories: tuple[str, ...] = ()
    """The names that the unused cache mounts may have in Podman's directory for them."""
    images: tuple[StoredImage, ...] = ()
    """Each comes before its parent."""

    def list_image_references(self) -> Iterator[str]:
        """Yield the names or ids that remove the images. Podman would remove an image with several names by force."""
        for image in self.images:
            yield from image.names or (image.id,)


def format_hold(now: float, token: str) -> str:
    """Return a tag that protects an image for `HOLD_S`. `token` is random and hexadecimal."""
    return f"{BUILD_HOLD_REPOSITORY}:until-{int(now + HOLD_S)}-{token}"


def is_expired_hold(name: str, now: float) -> bool:
    """Return whether an image name is a hold that has ended."""
    hold = _HOLD.fullmatch(name)
    return hold is not None and int(hold[1]) < now


def find_cache_garbage(contents: CacheContents, now: float, age_s_max: float | None = None) -> CacheGarbage:
    """Return the oldest builds, until the rest is within the limits on age and size. Under disk pressure, return all.

    Args:
        contents: What Podman stores.
        now: The time on Podman's host.
        age_s_max: The limit on age that a user has asked for, in place of `AGE_S_MAX`.
    """
    if contents.disk_used_bytes > DISK_USED_MAX * contents.disk_bytes:
        age_s_max = 0.0
    abandoned_s = ABANDONED_S if age_s_max is None else HOLD_S
    expired_before = now - (AGE_S_MAX if age_s_max is None else age_s_max)
    images = {image.id: image for image in contents.images}  # the command line repeats an image for each name

    # Nothing tells a running build's container from a killed build's, except for its age.
    abandoned_containers = []
    building_stacks = set()
    for container in contents.containers:
        image = images.get(container.image_id)
        if container.command != ("buildah",) or image is None or image.names or not _is_cache(image):
            continue
        if now - container.created_at > abandoned_s:
            abandoned_containers.append(container)
        else:
            building_stacks.add(image.get_label(CACHE_LABEL))

    # A running build may still need the images of its finished stages, so its whole stack waits.
    abandoned_counts = Counter(container.image_id for container in abandoned_containers)
    unused = {}
    for image in images.values():
        has_containers = image.containers > abandoned_counts[image.id]
        is_building = image.get_label(CACHE_LABEL) in building_stacks
        if _has_only_build_names(image) and not (has_containers or is_building or _is_held(image, now)):
            unused[image.id] = image

    # Remove each chosen build from its last step up to the first step that another image shares.
    child_counts = Counter(image.parent_id for image in images.values())
    last_steps = [image for image in unused.values() if _is_cache(image) and not child_counts[image.id]]
    cache_bytes = sum(_measure_step(image, images) for image in unused.values() if _is_cache(image))
    removed_images = []
    for last_step in sorted(last_steps, key=lambda image: image.created):
        step: StoredImage | None = last_step
        while step is not None and not child_counts[step.id]:
            # A tagged build is its service's newest, which the next build needs the most.
            is_excess = cache_bytes > DISK_SHARE_MAX * contents.disk_bytes and not _is_newest_build(step)
            is_chosen = is_excess or step.created <= expired_before
            is_part_of_child = step is not last_step and not _is_newest_build(step)
            if not (is_chosen or is_part_of_child):
                break
            removed_images.append(step)
            cache_bytes -= _measure_step(step, images)
            child_counts[step.parent_id] -= 1
            # The steps of a base image's `ONBUILD` come before the label, and are removed with the build all the same.
            step = unused.get(step.parent_id)

    # A cache mount lives as long as any build that uses it.
    removed_ids = {image.id for image in removed_images}
    remaining_images = [image for image in images.values() if image.id not in removed_ids]
    unused_mounts = _list_cache_mounts(removed_images) - _list_cache_mounts(remaining_images)
    mount_directories: list[str] = []
    for mount in sorted(unused_mounts):
        mount_directories += _list_directory_names(mount)

    container_ids = tuple(container.id for container in abandoned_containers)
    return CacheGarbage(container_ids, tuple(mount_directories), tuple(removed_images))


def _is_cache(image: StoredImage) -> bool:
    return bool(image.get_label(CACHE_LABEL)) and _has_only_build_names(image)


def _has_only_build_names(image: StoredImage) -> bool:
    """Return whether all the names that an image has had are such as our builds give."""
    names = [*(image.names or ()), *(image.history or ())]
    if not image.get_label(CACHE_LABEL):
        # It can only be a step that comes before the label. With one of our tags, it is a base image or a pulled one.
        return bool(names) and all(map(_STEP_NAME.fullmatch, names))
    return all(_STEP_NAME.fullmatch(name) or _HOLD.fullmatch(name) or _NEWEST_BUILD.fullmatch(name) for name in names)


def _is_held(image: StoredImage, now: float) -> bool:
    return any(_HOLD.fullmatch(name) and not is_expired_hold(name, now) for name in image.names or ())


def _is_newest_build(image: StoredImage) -> bool:
    return any(map(_NEWEST_BUILD.fullmatch, image.names or ()))


def _measure_step(image: StoredImage, images: dict[str, StoredImage]) -> int:
    """Return the bytes that an image adds to its parent."""
    parent = images.get(image.parent_id)
    return max(0, image.size - parent.size) if parent else image.size


def _list_cache_mounts(images: Iterable[StoredImage]) -> set[str]:
    """Return the cache mounts in the images' labels, as `ID:UID:GID`."""
    mounts = set()
    for image in images:
        mounts.update(_CACHE_MOUNT.findall(image.get_label(CACHE_MOUNTS_LABEL)))
    return mounts


def _list_directory_names(mount: str) -> list[str]:
    """Return the names that versions of Podman give to a cache mount's directory: its id, or one of two hashes."""
    id_ = mount.partition(":")[0]
    hashes = [hashlib.sha256(text.encode()).hexdigest()[:_HASHED_NAME_CHARS] for text in (id_, mount)]
    return [id_, *hashes]
