"""Pushing an image archive, sending only the layers that the registry lacks.

An OCI layout is pushed unchanged, which preserves its digests. `docker save` and `podman save` write no registry
manifest and usually uncompressed layers. Those layers are compressed deterministically, unless a recent image of the
stack has a layer with the same "diff id", the digest of the uncompressed content. Such images get a Docker manifest,
because Podman ignores HEALTHCHECK in OCI images.
"""

import gzip
import hashlib
import io
import json
import tempfile
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import IO, Any, NamedTuple, TypeVar

from swarmlet.api.queries import StackQuery
from swarmlet.client.blocking import ApiClient
from swarmlet.client.errors import ApiError
from swarmlet.errors import ActionFailed
from swarmlet.features.images.client.archive import (
    DOCKER_LISTING,
    GZIP_MAGIC,
    OCI_LISTING,
    BadArchive,
    ImageArchive,
    blob_path,
    open_archive,
)
from swarmlet.features.images.client.protocol import (
    Descriptor,
    Progress,
    Repository,
    ignore_progress,
    parse_pushed_name,
    retry,
)
from swarmlet.features.images.endpoints import LIST_IMAGES
from swarmlet.features.images.schema.images import PushResult
from swarmlet.model.images import DOCKER_CONFIG, DOCKER_LAYER, DOCKER_MANIFEST, owning_stack

COMPRESSION_LEVEL = 3
"""Twice as fast as the usual 6, for layers that are about 6 % larger. Changing it changes digests."""
THREADS = 3
READ_BYTES = 1024 * 1024
INDEX_DEPTH_MAX = 4
EARLIER_IMAGES_MAX = 6
"""How many of the stack's images are searched for layers to reuse."""
T = TypeVar("T")
R = TypeVar("R")


class _KnownLayer(NamedTuple):
    """A compressed layer that the registry already has, and a repository from which it can be mounted."""

    repository: str
    blob: Descriptor


def push_archive(client: ApiClient, path: Path, name: str, progress: Progress = ignore_progress) -> PushResult:
    """Push the only image of an archive as `[swarmlet.internal/]STACK/NAME[:TAG]`. Raises `SwarmletError`."""
    reference = parse_pushed_name(name)
    if reference.digest:
        raise ActionFailed("BadImageName", f"{name} has a digest, which the push determines: use STACK/NAME:TAG")
    with open_archive(path) as archive:
        pusher = ArchivePusher(Repository(client, reference.repository), archive, progress)
        is_docker = needs_docker_listing(archive)
        images = archive.read_json(DOCKER_LISTING) if is_docker else archive.read_json(OCI_LISTING)["manifests"]
        # An archive lists an image once for each of its names, so distinct images are counted.
        identity_key = "Config" if is_docker else "digest"
        if len({image[identity_key] for image in images}) != 1:
            raise ActionFailed("NotOneImage", f"the archive has {len(images)} images: use 'swarmlet image load'")
        if is_docker:
            manifest = pusher.push_docker_image(images[0], reference.effective_tag)
        else:
            manifest = pusher.push_manifest(Descriptor.parse(images[0]), reference.effective_tag)
    return pusher.describe(reference.pinned_to(manifest.digest), manifest)


class ArchivePusher:
    """Pushes images from one archive to one repository."""

    def __init__(self, repository: Repository, archive: ImageArchive, progress: Progress) -> None:
        self._repository = repository
        self._archive = archive
        self._progress = progress
        self._sent: list[Descriptor] = []
        """The blobs that were uploaded since the last call of `describe`."""

    def describe(self, image: str, manifest: Descriptor) -> PushResult:
        """Return the result of the pushes since the last call, and reset the count of sent bytes."""
        sent, self._sent = self._sent, []
        return PushResult(
            image=image,
            digest=manifest.digest,
            media_type=manifest.media_type,
            manifest_bytes=manifest.size_bytes,
            sent_bytes=sum(blob.size_bytes for blob in sent),
        )

    def push_manifest(self, manifest: Descriptor, tag: str = "", depth: int = 0) -> Descriptor:
        """Push a manifest of an OCI layout, after everything that it refers to."""
        content = self._archive.read(blob_path(manifest.digest))
        if Descriptor.of(manifest.media_type, content) != manifest or depth > INDEX_DEPTH_MAX:
            raise BadArchive(f"the manifest {manifest.digest} is damaged, or nested too deeply")
        fields = json.loads(content)
        # Docker's containerd store saves the whole index, but only the platforms that it has pulled. A pushed index
        # must be complete, so the missing platforms are removed from it.
        if self._archive.has(DOCKER_LISTING):
            saved_children = _list_saved(self._archive, fields)
            if saved_children != fields.get("manifests", []):
                fields["manifests"] = saved_children
                content = json.dumps(fields).encode()
                manifest = Descriptor.of(manifest.media_type, content)

        for child in fields.get("manifests") or ():
            self.push_manifest(Descriptor.parse(child), depth=depth + 1)
        self.push_blobs(list_blobs(fields))
        self._repository.put_manifest(manifest, content, tag)
        return manifest

    def push_blobs(self, blobs: Iterable[Descriptor]) -> None:
        """Push blobs of an OCI layout."""

        def push(blob: Descriptor) -> None:
            with self._archive.open(blob_path(blob.digest)) as file:
                self._upload(blob, file, blob.digest)

        _map_in_threads(push, dict.fromkeys(blobs))

    def push_docker_image(self, image: dict[str, Any], tag: str) -> Descriptor:
        """Push an image, given its entry in the `manifest.json` of a Docker archive."""
        content = self._archive.read(image["Config"])
        diff_ids = json.loads(content)["rootfs"].get("diff_ids") or []
        file_by_diff_id = dict(zip(diff_ids, image["Layers"] or (), strict=True))
        known_layers = self._find_known_layers(tag)
        pushed_layers = _map_in_threads(
            lambda diff_id: self._push_layer(diff_id, file_by_diff_id[diff_id], known_layers.get(diff_id)),
            file_by_diff_id,
        )
        return self.push_docker_manifest(content, dict(zip(file_by_diff_id, pushed_layers, strict=True)), tag)

    def push_docker_manifest(self, content: bytes, layers: dict[str, Descriptor], tag: str) -> Descriptor:
        """Push an image's configuration and manifest, given the pushed layers by diff id."""
        config = Descriptor.of(DOCKER_CONFIG, content)
        diff_ids = json.loads(content)["rootfs"].get("diff_ids") or []
        self._upload(config, io.BytesIO(content), label="")
        fields = {
            "schemaVersion": 2,
            "mediaType": DOCKER_MANIFEST,
            "config": config.as_json(),
            "layers": [layers[diff_id].as_json() for diff_id in diff_ids],
        }
        content = json.dumps(fields, separators=(",", ":")).encode()
        manifest = Descriptor.of(DOCKER_MANIFEST, content)
        self._repository.put_manifest(manifest, content, tag)
        return manifest

    def _find_known_layers(self, tag: str) -> dict[str, _KnownLayer]:
        """Return the compressed layers of the stack's recent images, by diff id.

        The layers of the image that currently has the tag are preferred, so that pushing the same image again gives
        the same digest.
        """
        client = self._repository.client
        name = self._repository.name
        images = retry(lambda: client.call(LIST_IMAGES, query=StackQuery(stack=owning_stack(name) or name)))
        # Prefer this repository, then this tag, then the newest image.
        ranked_images = sorted(
            images, key=lambda image: (image.repository != name, image.tag != tag, -image.updated_at)
        )
        distinct_images = dict.fromkeys((image.repository, image.digest) for image in ranked_images)
        recent_images = list(distinct_images)[:EARLIER_IMAGES_MAX]

        def read_layers(image: tuple[str, str]) -> dict[str, _KnownLayer]:
            repository, digest = image
            return _read_layers(Repository(client, repository), digest)

        layers_by_image = _map_in_threads(read_layers, recent_images)

        known_layers: dict[str, _KnownLayer] = {}
        for layers in reversed(layers_by_image):  # the preferred image comes last, and overwrites the others
            known_layers |= layers
        return known_layers

    def _push_layer(self, diff_id: str, file_name: str, known_layer: _KnownLayer | None) -> Descriptor:
        """Push one layer file of a Docker archive, compressing it unless the registry has a known equivalent."""
        repository = self._repository
        if known_layer:
            known_repository, known_blob = known_layer
            is_in_other_repository = known_repository != repository.name
            if repository.has_blob(known_blob.digest) or (
                is_in_other_repository and repository.mount_blob(known_blob.digest, known_repository)
            ):
                self._progress(diff_id, "exists", known_blob.size_bytes, known_blob.size_bytes)
                return known_blob

        # Gzip the layer unless it is gzipped already. The blob's digest is that of the compressed bytes.
        with self._archive.open(file_name) as source, tempfile.TemporaryFile(prefix="swarmlet-layer-") as compressed:
            is_compressed = source.read(len(GZIP_MAGIC)) == GZIP_MAGIC
            if not is_compressed:
                uncompressed_digest = _compress(source, compressed, partial(self._progress, diff_id))
                if uncompressed_digest != diff_id:
                    raise BadArchive(f"the layer {file_name} is damaged, or compressed with something other than gzip")

            file = source if is_compressed else compressed
            hasher = hashlib.sha256()
            for chunk in _read_from_start(file):
                hasher.update(chunk)
            blob = Descriptor(DOCKER_LAYER, f"sha256:{hasher.hexdigest()}", file.tell())
            self._upload(blob, file, diff_id)
        return blob

    def _upload(self, blob: Descriptor, file: IO[bytes], label: str) -> None:
        """Upload a blob unless the repository has it. Progress is reported under `label`, unless that is empty."""
        report = partial(self._progress if label else ignore_progress, label)
        if self._repository.has_blob(blob.digest):
            report("exists", blob.size_bytes, blob.size_bytes)
            return
        self._repository.upload_blob(blob, file, lambda done_bytes: report("sending", done_bytes, blob.size_bytes))
        self._sent.append(blob)
        report("sent", blob.size_bytes, blob.size_bytes)


def needs_docker_listing(archive: ImageArchive) -> bool:
    """Return whether to read an archive through Docker's `manifest.json` rather than OCI's `index.json`.

    If the archive has both, Docker's listing is used unless an image has several platforms, because that listing has
    only one platform of each image.
    """
    if not archive.has(DOCKER_LISTING):
        return False
    if not archive.has(OCI_LISTING):
        return True
    for entry in _list_saved(archive, archive.read_json(OCI_LISTING)):
        children = _list_saved(archive, archive.read_json(blob_path(entry["digest"])))
        # BuildKit's attestations have the OS "unknown", and are not platforms.
        platform_count = sum(child.get("platform", {}).get("os") != "unknown" for child in children)
        if platform_count > 1:
            return False
    return True


def _list_saved(archive: ImageArchive, index: dict[str, Any]) -> list[Any]:
    """Return the entries of an index whose manifests are in the archive."""
    return [child for child in index.get("manifests") or () if archive.has(blob_path(child["digest"]))]


def list_blobs(manifest: dict[str, Any]) -> list[Descriptor]:
    """Return the configuration and layers of a parsed manifest. An index has none."""
    return [Descriptor.parse(blob) for blob in (manifest.get("config"), *(manifest.get("layers") or ())) if blob]


def _read_layers(repository: Repository, digest: str) -> dict[str, _KnownLayer]:
    """Return an image's gzip layers by diff id. An index, an artifact or an unreadable image has none."""
    with suppress(ApiError, ValueError, KeyError, TypeError):
        config, *layers = list_blobs(json.loads(repository.read_manifest(digest)))
        if config.size_bytes <= READ_BYTES:  # it is read into memory whole
            diff_ids = json.loads(b"".join(repository.read_blob(config)))["rootfs"]["diff_ids"]
            return {
                diff_id: _KnownLayer(repository.name, layer._replace(media_type=DOCKER_LAYER))
                for diff_id, layer in zip(diff_ids, layers, strict=True)
                if layer.media_type.endswith("gzip")
            }
    return {}


def _compress(source: IO[bytes], target: IO[bytes], progress: Callable[[str, int, int], None]) -> str:
    """Gzip a file reproducibly, without a name or a time, and return the digest of the uncompressed content."""
    hasher = hashlib.sha256()
    total_bytes = source.seek(0, io.SEEK_END)
    with gzip.GzipFile("", "wb", COMPRESSION_LEVEL, target, mtime=0) as compressor:
        for chunk in _read_from_start(source):
            hasher.update(chunk)
            compressor.write(chunk)
            progress("compressing", source.tell(), total_bytes)
    return f"sha256:{hasher.hexdigest()}"


def _read_from_start(file: IO[bytes]) -> Iterator[bytes]:
    file.seek(0)
    return iter(partial(file.read, READ_BYTES), b"")


def _map_in_threads(function: Callable[[T], R], items: Iterable[T]) -> list[R]:
    """Apply a function to items in parallel, keeping their order. An error cancels the calls that have not begun."""
    pool = ThreadPoolExecutor(THREADS)
    try:
        return list(pool.map(function, items))
    finally:
        pool.shutdown(wait=False, cancel_futures=True)
