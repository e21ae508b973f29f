"""Pushing the result of a build, without the values of its arguments."""

import json
import tempfile
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

from swarmlet.client.blocking import ApiClient
from swarmlet.client.session import open_session
from swarmlet.errors import ActionFailed
from swarmlet.features.images.building.context import BuildContext
from swarmlet.features.images.building.core.arguments import remove_arguments
from swarmlet.features.images.building.core.dockerfile import prepare_for_node
from swarmlet.features.images.building.core.failures import PLATFORM_UNAVAILABLE
from swarmlet.features.images.building.core.messages import BuildRequest, BuiltImage
from swarmlet.features.images.client.archive import DOCKER_LISTING, ImageArchive, open_archive
from swarmlet.features.images.client.protocol import DOCKER_INDEX, Descriptor, Progress, Repository, ignore_progress
from swarmlet.features.images.client.push import READ_BYTES, ArchivePusher, list_blobs
from swarmlet.features.images.endpoints import BUILD_IMAGE
from swarmlet.model.images import DOCKER_LAYER
from swarmlet.model.redaction import LineBuffer
from swarmlet.node.exec.frames import SessionFailed


class _RedactedArchive(ImageArchive):
    """An image archive whose configuration is read without the values of the build arguments."""

    def __init__(self, path: Path, config_name: str, args: Mapping[str, str]) -> None:
        super().__init__(path)
        self._config_name = config_name
        self._args = args

    def read(self, name: str) -> bytes:
        content = super().read(name)
        return remove_arguments(content, self._args) if name == self._config_name else content


def push_built_image(
    repository: Repository, path: Path, context: BuildContext, platform: str, progress: Progress
) -> Descriptor:
    """Push the image in an engine's uncompressed archive, without a tag, and return its manifest."""
    with open_archive(path) as archive:
        (image,) = archive.read_json(DOCKER_LISTING)
        _check_platform(archive.read(image["Config"]), platform)
        redacted = _RedactedArchive(path, image["Config"], context.args)
        return ArchivePusher(repository, redacted, progress).push_docker_image(image, "")


def build_on_node(
    client: ApiClient, context: BuildContext, dockerfile: str, show: Callable[[str], None], **options: object
) -> BuiltImage:
    """Build an image on a node, and pass each line of output to `show`. `options` are fields of `BuildRequest`."""
    spec = context.spec
    secrets = context.read_secrets()
    _registry, stack, name = spec.repository.split("/")
    options |= {"target": spec.target, "labels": dict(spec.labels), "no_cache": spec.no_cache, "pull": spec.pull}
    request = BuildRequest.model_validate({"name": name, "secrets": tuple(secrets), **options})
    output = LineBuffer()

    def show_lines(chunk: bytes) -> None:
        for line in output.feed(chunk):
            show(line.rstrip())

    with tempfile.TemporaryFile() as packed:
        context.pack(packed, prepare_for_node(dockerfile, context.args, stack), secrets.values())
        chunks = iter(partial(packed.read, READ_BYTES), b"")
        try:
            # The node sends the `BuiltImage` as JSON on its output stream, and the build's log on its error stream.
            result = bytearray()
            with open_session(client, BUILD_IMAGE, stack, body=request) as session:
                session.communicate(chunks, result.extend, show_lines)
            return BuiltImage.model_validate_json(result)
        except SessionFailed as error:
            raise ActionFailed("BuildFailed", context.redactor().redact(str(error))) from None
        finally:
            for line in output.finish():
                show(line.rstrip())


def push_node_image(repository: Repository, image: BuiltImage, context: BuildContext, platform: str) -> Descriptor:
    """Push the configuration and the manifest of an image that a node has stored, without a tag."""
    config = remove_arguments(image.config.encode(), context.args)
    _check_platform(config, platform)
    layers = {diff_id: Descriptor(DOCKER_LAYER, blob.digest, blob.size_bytes) for diff_id, blob in image.layers.items()}
    # Every layer is in the repository already, so no archive is read.
    return ArchivePusher(repository, ImageArchive(Path()), ignore_progress).push_docker_manifest(config, layers, "")


def copy_built_image(source: Repository, target: Repository, manifest: Descriptor) -> None:
    """Put one platform's image in another repository of the stack, without a tag. No layer is transferred."""
    content = source.read_manifest(manifest.digest)
    for blob in list_blobs(json.loads(content)):
        if not target.mount_blob(blob.digest, source.name):
            raise ActionFailed("BuildFailed", f"{source.name} no longer has {blob.digest}: try again")
    target.put_manifest(manifest, content)


def combine_platforms(repository: Repository, manifests: Mapping[str, Descriptor]) -> tuple[Descriptor, bytes]:
    """Return the descriptor and content of the manifest to tag: the only manifest, or else a new index of all.

    `manifests` has the pushed manifest of each platform.
    """
    if len(manifests) == 1:
        (manifest,) = manifests.values()
        return manifest, repository.read_manifest(manifest.digest)

    children = []
    for name, manifest in sorted(manifests.items()):
        platform = dict(zip(("os", "architecture", "variant"), name.split("/"), strict=False))
        children.append({**manifest.as_json(), "platform": platform})
    content = json.dumps({"schemaVersion": 2, "mediaType": DOCKER_INDEX, "manifests": children}).encode()
    return Descriptor.of(DOCKER_INDEX, content), content


def _check_platform(config: bytes, platform: str) -> None:
    """Reject an image that was built for another architecture.

    If the base image is not available for the requested platform, engines use another and only print a warning.
    """
    actual = json.loads(config).get("architecture")
    # A platform is OS/ARCHITECTURE[/VARIANT].
    if "/" in platform and actual != platform.split("/")[1]:
        remedy = f"use a base image for {platform}, or set 'platform' on the service"
        raise ActionFailed(PLATFORM_UNAVAILABLE, f"the result is an image for {actual}: {remedy}")
