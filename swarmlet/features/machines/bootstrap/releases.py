"""Release archives stored in the cluster's image registry, which replicates them and deletes untagged ones."""

import asyncio
from contextlib import aclosing

from swarmlet.errors import ActionFailed
from swarmlet.features.images.artifacts import upload_artifact
from swarmlet.features.images.catalog.changes import build_tag, build_tag_removal
from swarmlet.features.images.catalog.queries import linked_size, require_manifest
from swarmlet.features.images.distribution.distributor import Distributor
from swarmlet.features.machines.release import Release, read_release
from swarmlet.model.images import ImageManifest
from swarmlet.model.releases.archives import (
    RELEASE_BYTES_MAX,
    RELEASE_REPOSITORY,
    RELEASES,
    ClusterReleases,
    StoredRelease,
)
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, build_write

MEDIA_TYPE = "application/vnd.swarmlet.release.v1.tar"


def get_releases(state: ClusterState) -> ClusterReleases:
    """Return the releases that the cluster keeps."""
    stored = state.tables[RELEASES].objects.get("cluster")
    return stored.value if stored else ClusterReleases()


def build_release_change(state: ClusterState, reason: str, now: float, **fields: StoredRelease | None) -> Transaction:
    """Return the transaction that sets fields of `ClusterReleases`, such as `current`.

    Each field has a registry tag of the same name, which protects its archive from garbage collection. Raises
    `CatalogError` if an archive has already been collected.
    """
    after = get_releases(state).model_copy(update=fields)
    transaction = build_write(after, state.tables[RELEASES].objects.get("cluster"), reason)
    for tag, release in fields.items():
        if release is not None:
            manifest = require_manifest(state, RELEASE_REPOSITORY, release.manifest)
            transaction = transaction.merge(build_tag(state, manifest, RELEASE_REPOSITORY, tag, now))
        elif tag in state.image_tags.get(RELEASE_REPOSITORY, {}):
            transaction = transaction.merge(build_tag_removal(state, RELEASE_REPOSITORY, tag))
    return transaction


async def fetch_release(distributor: Distributor, digest: str) -> Release:
    """Bring an archive to this node, which may be a worker, and verify it. Raises `SwarmletError` or `OSError`.

    The file belongs to the blob store, which may evict it: unpack it at once, and do not change it.
    """
    blob = f"sha256:{digest}"
    async with aclosing(distributor.read(RELEASE_REPOSITORY, blob)) as chunks:
        # Reading the blob fetches it to this node's disk, and replaces a corrupt local copy.
        async for _ in chunks:
            pass
    release = await asyncio.to_thread(read_release, distributor.store.path_of(blob))
    if release.digest != digest:
        raise ActionFailed("BadDigest", f"{release.path} is damaged: delete it, and try again")
    return release


async def validate_upload(distributor: Distributor, digest: str) -> tuple[StoredRelease, ImageManifest]:
    """Check that an uploaded blob is a release. Return the release, and its manifest for the caller to commit."""
    state = distributor.calls.state
    blob = f"sha256:{digest}"
    size_bytes = linked_size(state, RELEASE_REPOSITORY, blob)
    if size_bytes is None or blob not in state.image_blobs:
        raise ActionFailed("NotUploaded", f"the archive {digest[:12]} is not in the cluster: upload it first")
    if size_bytes > RELEASE_BYTES_MAX:
        raise ActionFailed("InvalidRelease", f"a release may have {RELEASE_BYTES_MAX} bytes: choose fewer targets")
    release = await fetch_release(distributor, digest)
    manifest = await upload_artifact(distributor, RELEASE_REPOSITORY, [(MEDIA_TYPE, state.image_blobs[blob].value)])
    stored = StoredRelease(
        digest=digest,
        size_bytes=size_bytes,
        id=release.id,
        version=release.version,
        feature_level=release.feature_level,
        targets=tuple((target.python, target.architecture) for target in release.targets),
        manifest=manifest.digest,
    )
    return stored, manifest
