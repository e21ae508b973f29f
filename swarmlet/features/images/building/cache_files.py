"""Podman's storage as the build cache's collectors see it: its description, and the directories of cache mounts."""

import os
from collections.abc import Iterable
from pathlib import Path

import msgspec
from msgspec import Struct

from swarmlet._util.trees import remove_tree
from swarmlet.features.images.building.core.cache import CacheContents, StoredContainer, StoredImage


class PodmanStorage(Struct, frozen=True, rename="camel"):
    """The section `store` of `podman info`."""

    graph_root_used: int
    graph_root_allocated: int
    image_copy_tmp_dir: str

    def describe_contents(self, images: list[StoredImage], containers_json: bytes | str) -> CacheContents:
        """Combine the disk's use with the lists of images and containers. Raises `msgspec.DecodeError`."""
        containers = msgspec.json.decode(containers_json, type=list[StoredContainer])
        return CacheContents(images, containers, self.graph_root_used, self.graph_root_allocated)

    def remove_cache_mounts(self, names: Iterable[str]) -> None:
        """Delete the directories of `RUN --mount=type=cache`, for which Podman has no command. Blocks."""
        # Podman 5 has one parent directory per user.
        parents = ("buildah-cache", f"buildah-cache-{os.geteuid()}")
        for name in names:
            for parent in parents:
                remove_tree(Path(self.image_copy_tmp_dir, parent, name))


class _PodmanInfo(Struct, frozen=True):
    store: PodmanStorage


def parse_storage(info_json: bytes | str) -> PodmanStorage:
    """Parse the output of `podman info`. Raises `msgspec.DecodeError`."""
    return msgspec.json.decode(info_json, type=_PodmanInfo).store


def parse_images(images_json: bytes | str) -> list[StoredImage]:
    """Parse Podman's list of images. Raises `msgspec.DecodeError`."""
    return msgspec.json.decode(images_json, type=list[StoredImage])
