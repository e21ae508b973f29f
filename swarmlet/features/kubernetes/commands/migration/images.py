"""Copy images to another registry with skopeo, which has the user's logins and registry settings."""

import json
import os
import tempfile
from contextlib import suppress
from http import HTTPStatus
from pathlib import Path

from swarmlet.cli.output import ProgressPrinter
from swarmlet.client import ApiClient, ApiError
from swarmlet.errors import ActionFailed
from swarmlet.features.images.client.protocol import Descriptor, Repository
from swarmlet.features.images.endpoints import GET_IMAGE, ImageQuery
from swarmlet.features.images.schema.images import ImageDetails
from swarmlet.features.kubernetes.commands.migration.programs import TRANSFER_TIMEOUT_S, run_program
from swarmlet.features.volumes.commands.operations import ByteCounter
from swarmlet.model.kubernetes import ExportedImage


def check_registry(prefix: str) -> None:
    """Raise `ActionFailed` unless skopeo can reach the registry. Write access is not checked until the first push."""
    try:
        run_program(
            [*_skopeo_command(), "inspect", "--raw", f"docker://{prefix.rstrip('/')}/probe"],
            f"reach the registry {prefix}",
        )
    except ActionFailed as error:
        # The image `probe` is not expected to exist, so any error other than these two shows that the registry replied.
        if error.kind == "NotInstalled" or "pinging container registry" in str(error):
            raise


def copy_image(client: ApiClient, image: ExportedImage, progress: ProgressPrinter) -> None:
    """Copy an image from swarmlet's registry to the target registry, unless it is there. Raises `SwarmletError`.

    Of a multi-platform image, only the platforms that the swarmlet cluster has fetched are copied.
    """
    try:
        details = client.call(GET_IMAGE, query=ImageQuery(name=image.source))
    except ApiError as error:
        if error.problem.status != HTTPStatus.NOT_FOUND:
            raise
        # swarmlet's registry lacks the image, which is fine if the user has pushed it to the target already.
        if _read_remote_manifest(image.target):
            return
        remedy = f"push it to {image.target} yourself, and repeat this command"
        raise ActionFailed("NoImage", f"only the nodes have the image {image.source}: {remedy}") from None

    repository = Repository(client, details.repository)
    manifest = _drop_missing_platforms(repository.read_manifest(details.digest), details)
    if _read_remote_manifest(image.target) == manifest:
        return

    received = ByteCounter(progress, f"{image.target}: read")
    files = _list_image_files(details)
    # Download the image in skopeo's `dir:` format, which, unlike an OCI layout, holds Docker's manifests unchanged.
    with tempfile.TemporaryDirectory(prefix="swarmlet-image-") as directory:
        Path(directory, "manifest.json").write_bytes(manifest)
        for name, blob in files.items():
            with Path(directory, name.removeprefix("sha256:")).open("wb") as file:
                file.writelines(map(received.count, repository.read_blob(blob)))
        progress.update(f"{image.target}: pushing")
        argv = [*_skopeo_command(), "copy", "--all", f"dir:{directory}", f"docker://{image.target}"]
        run_program(argv, f"push {image.target} (check --registry and 'skopeo login')", timeout_s=TRANSFER_TIMEOUT_S)


def _list_image_files(details: ImageDetails) -> dict[str, Descriptor]:
    """Return the manifests and blobs of an image, keyed by their file names with a `sha256:` prefix."""
    files = {}
    manifests = []
    for manifest in details.manifests:
        # Take the image's top-level manifest, which is listed first, and the per-platform manifests that it names.
        if manifest.digest == details.digest or manifest.digest in details.manifests[0].children:
            manifests.append(manifest)
            files[f"{manifest.digest}.manifest.json"] = Descriptor("", manifest.digest, manifest.size_bytes)
    for manifest in manifests:
        for blob in manifest.blobs:
            files[blob.digest] = Descriptor("", blob.digest, blob.size_bytes)
    return files


def _skopeo_command() -> list[str]:
    """Return the start of a skopeo command line.

    CONTAINERS_REGISTRIES_CONF is passed as an option, because Debian 12's skopeo, unlike Podman, ignores it.
    """
    settings = os.environ.get("CONTAINERS_REGISTRIES_CONF")
    return ["skopeo", f"--registries-conf={settings}"] if settings else ["skopeo"]


def _read_remote_manifest(name: str) -> bytes:
    """Return an image's manifest from the target registry, or b"" if it cannot be read."""
    with suppress(ActionFailed):  # registries report a missing repository in many ways, and a push shows real errors
        return run_program([*_skopeo_command(), "inspect", "--raw", f"docker://{name}"], f"read {name}")
    return b""


def _drop_missing_platforms(manifest: bytes, details: ImageDetails) -> bytes:
    """Remove the platforms that swarmlet has not fetched from an image index: registries refuse dangling entries."""
    index = json.loads(manifest)
    present_digests = {part.digest for part in details.manifests}
    platforms = index.get("manifests", [])
    present_platforms = [platform for platform in platforms if platform["digest"] in present_digests]
    if present_platforms == platforms:
        return manifest
    return json.dumps(index | {"manifests": present_platforms}).encode()
