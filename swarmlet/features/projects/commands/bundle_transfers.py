"""Upload and download bundles: the project files that a deploy sends because services mount them by relative path."""

import io
import json
from collections.abc import Iterable
from pathlib import Path

import msgspec

from swarmlet.client import ApiClient
from swarmlet.features.images.bundles import (
    CHUNK_BYTES_MAX,
    decode_listing,
    decrypt_chunk,
    encrypt_chunk,
    split_contents,
)
from swarmlet.features.images.catalog.manifests import OCI_MANIFEST
from swarmlet.features.images.client.protocol import Descriptor, Progress, Repository
from swarmlet.features.projects.commands.project_paths import ProjectPaths
from swarmlet.model.bundles import Bundle, BundleIndex, BundleRequest, Chunk, bundle_repository

CHUNK_TYPE = "application/vnd.swarmlet.bundle.chunk.v1"


def upload_bundle(
    client: ApiClient, stack: str, folder: Path, key: str, salt: str, progress: Progress, *, is_commit: bool = False
) -> Bundle:
    """Upload the project path that `key` (a `BundleRequest.key`) names, except for chunks that the cluster has.

    Returns the bundle's description, with the index of its encrypted chunks. For `is_commit`, see `ProjectPaths`.
    """
    request = BundleRequest.from_key(key)
    repository = Repository(client, bundle_repository(stack))
    project = ProjectPaths(folder, is_commit=is_commit)
    bundle, listing = project.scan(request)
    if bundle.fingerprint is None:  # the path is missing or cannot be sent
        return bundle
    all_blobs = list[Descriptor]()
    sent_blobs = list[Descriptor]()

    def upload(content: bytes) -> Chunk:
        """Encrypt one chunk, and upload it unless the repository has it."""
        blob, chunk_key = encrypt_chunk(salt, content)
        descriptor = Descriptor.of(CHUNK_TYPE, blob)
        all_blobs.append(descriptor)
        if not repository.has_blob(descriptor.digest):
            repository.upload_blob(descriptor, io.BytesIO(blob), lambda _done_bytes: None)
            sent_blobs.append(descriptor)
        return Chunk(digest=descriptor.digest, key=chunk_key)

    # The list of files is uploaded first, then the concatenated contents of the files.
    encoded = msgspec.msgpack.encode(listing)
    listing_chunks = [
        upload(encoded[start : start + CHUNK_BYTES_MAX]) for start in range(0, len(encoded), CHUNK_BYTES_MAX)
    ]
    content_chunks = []
    done_bytes = 0
    for content in project.read_chunks(request, listing):
        progress(request.path, "sending", done_bytes, bundle.size_bytes)
        content_chunks.append(upload(content))
        done_bytes += len(content)

    # A manifest must name the chunks, or garbage collection would delete them. The format requires a configuration, so
    # the first chunk takes that place.
    config, *layers = (blob.as_json() for blob in all_blobs)
    document = json.dumps({"schemaVersion": 2, "mediaType": OCI_MANIFEST, "config": config, "layers": layers}).encode()
    manifest = Descriptor.of(OCI_MANIFEST, document)
    repository.put_manifest(manifest, document)

    sent_bytes = sum(blob.size_bytes for blob in sent_blobs)
    progress(request.path, "sent", sent_bytes, sent_bytes)
    index = BundleIndex(
        manifest=manifest.digest, salt=salt, listing=tuple(listing_chunks), contents=tuple(content_chunks)
    )
    return bundle.model_copy(update={"index": index})


def download_bundle(client: ApiClient, encoded_index: bytes) -> dict[str, bytes]:
    """Return the contents of a bundle's files by path."""
    index = BundleIndex.model_validate_json(encoded_index)
    repository = Repository(client, index.repository)

    def read(chunks: Iterable[Chunk]) -> bytes:
        contents = []
        for chunk in chunks:
            descriptor = Descriptor(CHUNK_TYPE, chunk.digest, size_bytes=0)  # the index records no chunk sizes
            blob = b"".join(repository.read_blob(descriptor))
            contents.append(decrypt_chunk(chunk, blob))
        return b"".join(contents)

    return split_contents(decode_listing(read(index.listing), index.disk_bytes), read(index.contents))
