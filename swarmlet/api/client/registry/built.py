"""Pushing the result of a build, without the values of its arguments."""

import json
from collections.abc import Mapping
from pathlib import Path

from swarmlet.api.client.registry.archive import DOCKER_LISTING, ImageArchive, open_archive
from swarmlet.api.client.registry.protocol import DOCKER_INDEX, Descriptor, Progress, Repository
from swarmlet.api.client.registry.push import ArchivePusher
from swarmlet.images.building.core.redaction import Redactor


class _RedactedArchive(ImageArchive):
    def __init__(self, path: Path, config_name: str, redactor: Redactor) -> None:
        super().__init__(path)
        self._config_name, self._redactor = config_name, redactor

    def read(self, name: str) -> bytes:
        content = super().read(name)
        return self._redactor.redact_config(content) if name == self._config_name else content


def push_built_image(repository: Repository, path: Path, args: Mapping[str, str], progress: Progress) -> Descriptor:
    """Push the image in an engine's uncompressed archive, without a tag, and return its manifest."""
    with open_archive(path) as archive:
        (image,) = archive.read_json(DOCKER_LISTING)
        redacted = _RedactedArchive(path, image["Config"], Redactor(args))
        return ArchivePusher(repository, redacted, progress).push_docker_image(image, "")


def combine_platforms(repository: Repository, manifests: Mapping[str, Descriptor]) -> tuple[Descriptor, bytes]:
    """Return the only manifest, or an index of several, with its content. `manifests` is by platform."""
    if len(manifests) == 1:
        (manifest,) = manifests.values()
        return manifest, repository.read_manifest(manifest.digest)
    children = [
        {**manifest.as_json(), "platform": dict(zip(("os", "architecture", "variant"), name.split("/"), strict=False))}
        for name, manifest in sorted(manifests.items())
    ]
    content = json.dumps({"schemaVersion": 2, "mediaType": DOCKER_INDEX, "manifests": children}).encode()
    return Descriptor.of(DOCKER_INDEX, content), content
