"""Save the cluster's images to an OCI archive and load an archive, preserving digests and attached signatures.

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
"""The annotations that hold an image's name in the archive's index: containerd's, and the OCI standard's."""


def save_archive(
    client: ApiClient, images: Sequence[ImageDetails], output: IO[bytes], progress: Progress = ignore_progress
) -> None:
    """Write images, as the image details endpoint describes them, as a tar stream. Raises `SwarmletError`."""
    # An OCI layout begins with a version marker and an index that names each image.
    manifests_by_name: dict[str, Descriptor] = {}
    for image in images:
        manifests_by_name.update(_list_index_entries(image))
    index_entries = [
        manifest.as_json() | {"annotations": dict.fromkeys(NAME_ANNOTATIONS, name)}
        for name, manifest in manifests_by_name.items()
    ]
    index = {"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": index_entries}
    for file_name, document in (("oci-layout", {"imageLayoutVersion": "1.0.0"}), (OCI_LISTING, index)):
        content = json.dumps(document).encode()
        _write_member(output, file_name, len(content), [content])

    # Collect the configurations, layers and manifests by digest, so that a blob that images share is written once.
    downloads: dict[str, tuple[Repository, Descriptor]] = {}
    layer_digests: set[str] = set()
    for image in images:
        size_by_digest = {}
        for manifest in image.manifests:
            size_by_digest.update({blob.digest: blob.size_bytes for blob in manifest.blobs})
            layer_digests.update(layer.digest for layer in manifest.blobs[1:])  # the first blob is the configuration
        for manifest in image.manifests:
            size_by_digest[manifest.digest] = manifest.size_bytes
        for digest, size_bytes in size_by_digest.items():
            descriptor = Descriptor(media_type="", digest=digest, size_bytes=size_bytes)
            downloads[digest] = Repository(client, image.repository), descriptor

    # Stream each blob from the registry into the archive. Progress is shown only for layers.
    for digest, (repository, blob) in downloads.items():
        chunks = _read_with_progress(repository, blob, progress if digest in layer_digests else ignore_progress)
        _write_member(output, blob_path(digest), blob.size_bytes, chunks)
    output.write(bytes(2 * tarfile.BLOCKSIZE))  # the end-of-archive marker


def load_archive(client: ApiClient, path: Path, progress: Progress = ignore_progress) -> list[PushResult]:
    """Store every image of an archive under the name that it has in the archive. Raises `SwarmletError`.

    An image of the cluster's own registry is pushed as usual. Clients cannot push under an upstream name, such as
    `docker.io/library/nginx`. The blobs of such an image go to a staging repository, and an API call then records the
    image under its name.
    """
    with open_archive(path) as archive:
        # List each image name with its entry in the archive's listing.
        entries: list[tuple[str, Any]] = []
        is_docker = needs_docker_listing(archive)
        if is_docker:
            for entry in archive.read_json(DOCKER_LISTING):
                for name in entry["RepoTags"] or [""]:  # an image without a name is rejected below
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
            # `manifests` begins with the image's top-level manifest or index.
            if is_docker:
                pushed_tag = tag if is_cluster_image else ""  # `_record_loaded` tags an upstream image below
                manifests = [pusher.push_docker_image(entry, pushed_tag)]
            elif is_cluster_image:
                manifests = [pusher.push_manifest(Descriptor.parse(entry), tag)]
            else:
                # An upstream index may lack some platforms, which the registry refuses in a pushed index. So the
                # manifests are uploaded as plain blobs.
                manifests, blobs = _list_manifests_and_blobs(archive, Descriptor.parse(entry))
                pusher.push_blobs([*blobs, *manifests])
            if not is_cluster_image:
                _record_loaded(client, reference, manifests)
            top_manifest = manifests[0]
            results.append(pusher.describe(reference.pinned_to(top_manifest.digest), top_manifest))
    return results


def store_docker_image(
    client: ApiClient, path: Path, repository: str, tag: str, progress: Progress, pulled_digests: Sequence[str] = ()
) -> str:
    """Store the one image of `docker save`, and return its digest.

    `tag` applies only to a repository of the cluster. An upstream tag is shared by all stacks, so none is moved.
    `pulled_digests` are those under which Docker has the image from an upstream repository.
    """
    is_cluster_image = is_pushed(repository)
    with open_archive(path) as archive:
        pusher = ArchivePusher(
            Repository(client, repository if is_cluster_image else LOAD_REPOSITORY), archive, progress
        )
        manifest = pusher.push_docker_image(archive.read_json(DOCKER_LISTING)[0], tag if is_cluster_image else "")
    if not is_cluster_image:
        _record_loaded(client, _parse_archived_name(f"{repository}@{manifest.digest}"), [manifest], pulled_digests)
    return manifest.digest


def _list_index_entries(image: ImageDetails) -> Iterator[tuple[str, Descriptor]]:
    """Yield the name and descriptor of an image and of each attached artifact, for the archive's index."""
    # The children of an index need no entry, because they are reached through that index.
    child_digests: set[str] = set()
    for manifest in image.manifests:
        child_digests.update(manifest.children)

    for manifest in image.manifests:
        if manifest.digest in child_digests:
            continue
        if manifest.digest == image.digest:
            names = [image.name]
        else:  # an attached artifact is named by its tags, or else by its digest
            names = [f"{image.repository}:{tag}" for tag in manifest.tags] or [f"{image.repository}@{manifest.digest}"]
        for name in names:
            yield name, Descriptor(manifest.media_type, manifest.digest, manifest.size_bytes)


def _read_with_progress(repository: Repository, blob: Descriptor, progress: Progress) -> Iterator[bytes]:
    done_bytes = 0
    for chunk in repository.read_blob(blob):
        yield chunk
        done_bytes += len(chunk)
        progress(blob.digest, "saving", done_bytes, blob.size_bytes)
    progress(blob.digest, "saved", done_bytes, blob.size_bytes)


def _write_member(output: IO[bytes], name: str, size_bytes: int, chunks: Iterable[bytes]) -> None:
    """Write one file of a tar stream: its header, its content, and the padding up to a whole block."""
    member = tarfile.TarInfo(name)
    member.size = size_bytes
    output.write(member.tobuf())
    output.writelines(chunks)
    padding_bytes = -size_bytes % tarfile.BLOCKSIZE
    output.write(bytes(padding_bytes))


def _name_of(entry: dict[str, Any]) -> str:
    """Return the image name of an index entry, or "". Some tools record only a tag there, which has no slash."""
    annotations = entry.get("annotations") or {}
    for key in NAME_ANNOTATIONS:
        name: str = annotations.get(key, "")
        if "/" in name:
            return name
    return ""


def _parse_archived_name(name: str) -> ImageReference:
    """Parse an image's name in an archive. Raises `ActionFailed` unless it names an image in a registry."""
    reference = ImageReference.parse(name)
    if reference and not reference.registry:  # Docker omits its default registry
        reference = ImageReference.parse(f"{DOCKER_HUB}/{name}")
    if reference is None or reference.registry == "localhost":
        problem = f"{name} is a local name" if reference else "an image of the archive has no name"
        raise ActionFailed("BadImageName", f"{problem}: use 'swarmlet image push FILE STACK/NAME:TAG'")
    return reference


def _list_manifests_and_blobs(archive: ImageArchive, root: Descriptor) -> tuple[list[Descriptor], list[Descriptor]]:
    """Return `root` and its descendant manifests that are in the archive, and their configurations and layers."""
    manifests = [root]
    blobs = []
    # The list grows during the loop, which makes this a breadth-first walk.
    for manifest in manifests:
        fields = archive.read_json(blob_path(manifest.digest))
        children = map(Descriptor.parse, fields.get("manifests") or ())
        manifests += [child for child in children if child not in manifests and archive.has(blob_path(child.digest))]
        blobs += list_blobs(fields)
    return manifests, blobs


def _record_loaded(
    client: ApiClient, reference: ImageReference, manifests: Sequence[Descriptor], pulled_digests: Sequence[str] = ()
) -> None:
    """Ask the cluster to record uploaded manifests under an upstream image name, and to tag the first of them."""
    request = ImageLoadRequest(
        repository=reference.repository,
        manifests={manifest.digest: manifest.media_type for manifest in manifests},
        tags={reference.effective_tag: manifests[0].digest} if reference.effective_tag else {},
        pulled_digests=list(pulled_digests),
    )
    retry(lambda: client.call(LOAD_IMAGE, body=request))
