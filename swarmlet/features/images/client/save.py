"""Saving images to an OCI archive, and loading an archive, with unchanged digests and attached artifacts.

The archive's index has an entry for each image and each attached artifact, with its full name in an annotation. An
upstream index is saved with only the platforms that the cluster has fetched.
"""

import json
import tarfile
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import IO, Any

from swarmlet.client.blocking import ApiClient
from swarmlet.errors import ActionFailed
from swarmlet.features.images.client.archive import DOCKER_LISTING, OCI_LISTING, ImageArchive, blob_path, open_archive
from swarmlet.features.images.client.protocol import OCI_INDEX, Descriptor, Progress, Repository, ignore_progress, retry
from swarmlet.features.images.client.push import ArchivePusher, list_blobs, needs_docker_listing
from swarmlet.features.images.endpoints import LOAD_IMAGE
from swarmlet.features.images.schema.images import ImageDetails, ImageLoadRequest, PushResult
from swarmlet.model.image_reference import DOCKER_HUB, ImageReference
from swarmlet.model.images import LOAD_REPOSITORY, is_pushed

NAME_ANNOTATIONS = ("io.containerd.image.name", "org.opencontainers.image.ref.name")


def save_archive(
    client: ApiClient, images: Sequence[ImageDetails], output: IO[bytes], progress: Progress = ignore_progress
) -> None:
    """Write images, as `client.images.get` returns them, as a tar stream. Raises `SwarmletError`."""
    entries: dict[str, Descriptor] = {}
    for image in images:
        entries.update(_list_entries(image))
    listed = [part.as_json() | {"annotations": dict.fromkeys(NAME_ANNOTATIONS, name)} for name, part in entries.items()]
    index = {"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": listed}
    for name, fields in (("oci-layout", {"imageLayoutVersion": "1.0.0"}), (OCI_LISTING, index)):
        content = json.dumps(fields).encode()
        _write_member(output, name, len(content), [content])

    # Images may share files, each of which is written once. Only layers show their progress.
    files = {}
    layers: set[str] = set()
    for image in images:
        sizes = {}
        for part in image.manifests:
            sizes.update({blob.digest: blob.size_bytes for blob in part.blobs})
            layers.update(layer.digest for layer in part.blobs[1:])
        for part in image.manifests:
            sizes[part.digest] = part.size_bytes
        for digest, size_bytes in sizes.items():
            files[digest] = Repository(client, image.repository), Descriptor("", digest, size_bytes)

    for digest, (repository, blob) in files.items():
        chunks = _read_with_progress(repository, blob, progress if digest in layers else ignore_progress)
        _write_member(output, blob_path(digest), blob.size_bytes, chunks)
    output.write(bytes(2 * tarfile.BLOCKSIZE))  # the end-of-archive marker


def load_archive(client: ApiClient, path: Path, progress: Progress = ignore_progress) -> list[PushResult]:
    """Store every image of an archive under the name that it has there. Raises `SwarmletError`."""
    with open_archive(path) as archive:
        entries: list[tuple[str, Any]] = []
        is_docker = needs_docker_listing(archive)
        if is_docker:
            for entry in archive.read_json(DOCKER_LISTING):
                for name in entry["RepoTags"] or [""]:
                    entries.append((name, entry))
        else:
            entries = [(_name_of(entry), entry) for entry in archive.read_json(OCI_LISTING)["manifests"]]
        # Check every name before anything is pushed.
        named_entries = [(_parse_archived_name(name), entry) for name, entry in entries]

        results = []
        for reference, entry in named_entries:
            tag = reference.effective_tag
            is_cluster_image = is_pushed(reference.repository)
            repository = Repository(client, reference.repository if is_cluster_image else LOAD_REPOSITORY)
            pusher = ArchivePusher(repository, archive, progress)
            if is_docker:
                manifests = [pusher.push_docker_image(entry, tag if is_cluster_image else "")]
            elif is_cluster_image:
                manifests = [pusher.push_manifest(Descriptor.parse(entry), tag)]
            else:
                # As plain blobs, because a pushed index must have all its platforms.
                manifests, blobs = _list_parts(archive, Descriptor.parse(entry))
                pusher.push_blobs([*blobs, *manifests])
            if not is_cluster_image:
                _record_loaded(client, reference, manifests)
            results.append(pusher.describe(reference.pinned_to(manifests[0].digest), manifests[0]))
    return results


def _list_entries(image: ImageDetails) -> Iterator[tuple[str, Descriptor]]:
    children: set[str] = set()
    for part in image.manifests:
        children.update(part.children)

    for part in image.manifests:
        names = [image.name] if part.digest == image.digest else [f"{image.repository}:{tag}" for tag in part.tags]
        if part.digest not in children:
            for name in names or [f"{image.repository}@{part.digest}"]:
                yield name, Descriptor(part.media_type, part.digest, part.size_bytes)


def _read_with_progress(repository: Repository, blob: Descriptor, progress: Progress) -> Iterator[bytes]:
    done_bytes = 0
    for chunk in repository.read_blob(blob):
        yield chunk
        done_bytes += len(chunk)
        progress(blob.digest, "saving", done_bytes, blob.size_bytes)
    progress(blob.digest, "saved", done_bytes, blob.size_bytes)


def _write_member(output: IO[bytes], name: str, size_bytes: int, chunks: Iterable[bytes]) -> None:
    member = tarfile.TarInfo(name)
    member.size = size_bytes
    output.write(member.tobuf())
    output.writelines(chunks)
    output.write(bytes(-size_bytes % tarfile.BLOCKSIZE))


def _name_of(entry: dict[str, Any]) -> str:
    """Return the image name of an index entry. Some tools record only a tag, which is no name."""
    annotations = entry.get("annotations") or {}
    for key in NAME_ANNOTATIONS:
        name: str = annotations.get(key, "")
        if "/" in name:
            return name
    return ""


def _parse_archived_name(name: str) -> ImageReference:
    reference = ImageReference.parse(name)
    if reference and not reference.registry:  # Docker omits its default registry
        reference = ImageReference.parse(f"{DOCKER_HUB}/{name}")
    if reference is None or reference.registry == "localhost":
        problem = f"{name} is a local name" if reference else "an image of the archive has no name"
        raise ActionFailed("BadImageName", f"{problem}: use 'swarmlet image push FILE STACK/NAME:TAG'")
    return reference


def _list_parts(archive: ImageArchive, root: Descriptor) -> tuple[list[Descriptor], list[Descriptor]]:
    """Return the manifests of an image that an OCI layout has, beginning with its own, and their blobs."""
    manifests = [root]
    blobs = []
    # The list grows during the loop, which makes this a breadth-first walk.
    for manifest in manifests:
        fields = archive.read_json(blob_path(manifest.digest))
        children = map(Descriptor.parse, fields.get("manifests") or ())
        manifests += [child for child in children if child not in manifests and archive.has(blob_path(child.digest))]
        blobs += list_blobs(fields)
    return manifests, blobs


def _record_loaded(client: ApiClient, reference: ImageReference, manifests: Sequence[Descriptor]) -> None:
    request = ImageLoadRequest(
        repository=reference.repository,
        manifests={manifest.digest: manifest.media_type for manifest in manifests},
        tags={reference.effective_tag: manifests[0].digest} if reference.effective_tag else {},
    )
    retry(lambda: client.call(LOAD_IMAGE, body=request))
