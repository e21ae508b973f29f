"""Builders of the transactions that record, tag and delete the registry's content.

Each transaction has preconditions on the records that it relies on, so one that was built from a stale state fails
and must be built again. Builders that take a `now` expect seconds since the Unix epoch.
"""

import re
from collections.abc import Iterable

from swarmlet.errors import quote_for_message
from swarmlet.features.images.catalog.errors import CatalogError, ErrorCode
from swarmlet.features.images.catalog.queries import (
    TAG_PATTERN,
    digests_of,
    find_image,
    find_linking_manifest,
    has_content,
    images_in_use,
    is_linked,
    require_manifest,
    tags_of,
    walk_manifests,
)
from swarmlet.model.images import (
    PUSHED_COPIES,
    ImageBlob,
    ImageManifest,
    ImageRoots,
    ImageTag,
    is_pushed,
    roots_changed,
)
from swarmlet.model.releases.archives import RELEASE_REPOSITORY
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Delete, RevisionPrecondition, Transaction, put


def build_manifest_record(state: ClusterState, manifest: ImageManifest, tags: Iterable[str] = ()) -> Transaction:
    """Record a manifest and bind tags to it.

    In a pushed repository (one that is not a cache of an upstream registry), the manifest's parts and its own JSON
    must already have been uploaded as blobs. Raises `CatalogError`.
    """
    preconditions: list[RevisionPrecondition] = []
    if is_pushed(manifest.repository):
        preconditions += check_manifest_parts(state, manifest)
        preconditions.append(_require_blob(state, manifest.repository, manifest.digest, manifest.size_bytes))
    if previous := state.image_manifests.get(manifest.repository, {}).get(manifest.digest):
        # Recording a manifest again must not forget its accepted signatures, or that it came from an archive.
        signatures = manifest.signatures or previous.value.signatures
        was_loaded = manifest.was_loaded or previous.value.was_loaded
        pulled_digests = manifest.pulled_digests or previous.value.pulled_digests
        fields = {"signatures": signatures, "was_loaded": was_loaded, "pulled_digests": pulled_digests}
        manifest = manifest.model_copy(update=fields)

    bindings = [_make_tag_record(manifest, tag, manifest.created_at) for tag in tags]
    writes = tuple(put(record.key, record) for record in (manifest, *bindings))
    first_tag = f":{bindings[0].tag}" if bindings else ""
    name = f"{manifest.repository}{first_tag}@{manifest.digest}"
    # `roots_changed` makes any garbage collection that was planned before this transaction fail.
    return Transaction(tuple(preconditions), writes, reason=f"image {name} recorded").merge(roots_changed())


def check_manifest_parts(state: ClusterState, manifest: ImageManifest) -> list[RevisionPrecondition]:
    """Check that a repository has all blobs and children of a manifest, and return preconditions that they remain.

    Raises `CatalogError`, which does not reveal whether another repository has the missing part.
    """
    repository = manifest.repository
    preconditions = [_require_blob(state, repository, blob.digest, blob.size_bytes) for blob in manifest.blobs]
    for child in manifest.children:
        if (stored := state.image_manifests.get(repository, {}).get(child.digest)) is None:
            raise _part_unknown(repository, child.digest)
        _check_size(child.digest, child.size_bytes, stored.value.size_bytes)
        preconditions.append(stored.unchanged_precondition)
    return preconditions


def build_use(state: ClusterState, manifest: ImageManifest) -> Transaction:
    """Return the part of a deploy that requires a recorded image to exist, and protects it from collection."""
    require_manifest(state, manifest.repository, manifest.digest)
    # `roots_changed` makes any garbage collection that was planned before this transaction fail.
    return roots_changed().with_preconditions(RevisionPrecondition(manifest.key, state.revision_of(manifest.key)))


def build_uses(state: ClusterState, image_names: Iterable[str], uploads: Iterable[ImageManifest]) -> Transaction:
    """Return the part of a deploy that requires and protects its bundles, and those of its images that are recorded."""
    images = filter(None, (find_image(state, name) for name in sorted(image_names)))
    uses = [build_use(state, manifest) for manifest in (*images, *uploads)]
    if not uses:
        return Transaction((), ())
    # All uses have the same write, which invalidates garbage collections. So only the first is kept whole.
    combined = uses[0]
    for use in uses[1:]:
        combined = combined.with_preconditions(*use.compares)
    return combined


def check_not_managed(repository: str) -> None:
    """Raise `CatalogError` if users must not change a repository's tags and manifests."""
    if repository == RELEASE_REPOSITORY:
        message = f"the cluster manages {repository}, and deletes the releases that it no longer needs"
        raise CatalogError(ErrorCode.DENIED, message, 403)


def build_tag(state: ClusterState, manifest: ImageManifest, repository: str, tag: str, now: float) -> Transaction:
    """Bind a tag of `repository` to a recorded image, which `build_copy` copies there if necessary."""
    binding = _make_tag_record(manifest.model_copy(update={"repository": repository}), tag, now)
    tagging = Transaction((), (put(binding.key, binding),), reason=f"image {repository}:{tag} tagged")
    return tagging.merge(build_copy(state, manifest, repository, now))


def build_copy(state: ClusterState, manifest: ImageManifest, repository: str, now: float) -> Transaction:
    """Give `repository` a recorded image with its referrers.

    The caller must have checked that the user may read the image. Raises `CatalogError` if some of its files are not
    stored in the cluster, as is usual for the other platforms of an upstream index.
    """
    copied_records: list[ImageManifest | ImageBlob] = []
    preconditions = []
    if repository != manifest.repository:
        # The new repository gets its own manifest records, and shares the blobs. No upstream registry can restore a
        # blob for the new repository, so each blob must now be stored on at least `PUSHED_COPIES` nodes.
        for part in walk_manifests(state, [manifest], with_referrers=True):
            copied_records.append(part.model_copy(update={"repository": repository, "created_at": now}))
            for child in part.children:
                require_manifest(state, part.repository, child.digest)
            for digest in digests_of(part):
                if not has_content(state, part.repository, digest):
                    raise blob_unknown(part.repository, digest)
                blob = state.image_blobs[digest]
                preconditions.append(blob.unchanged_precondition)
                if blob.value.copies < PUSHED_COPIES:
                    copied_records.append(blob.value.model_copy(update={"copies": PUSHED_COPIES}))

    writes = tuple(put(record.key, record) for record in copied_records)
    reason = f"image {repository}@{manifest.digest} copied"
    return Transaction(tuple(preconditions), writes, reason=reason).merge(build_use(state, manifest))


def build_tag_removal(state: ClusterState, repository: str, tag: str) -> Transaction:
    """Delete a tag. Its image stays until it is collected. Raises `CatalogError`."""
    # This is called only to raise if the tag is unknown.
    require_manifest(state, repository, tag)
    return state.image_tags[repository][tag].build_delete(f"tag {repository}:{tag} removed")


def build_manifest_removal(state: ClusterState, repository: str, digest: str) -> Transaction:
    """Delete a manifest and its tags. Raises `CatalogError` if it is unknown, in use or part of a pushed index."""
    manifest = require_manifest(state, repository, digest)
    name = f"{repository}@{manifest.digest}"
    manifests = state.image_manifests[repository]

    # The manifest must not be in use, either directly or as a child of an index that is in use.
    used_manifests = []
    for used_repository, used_digest in images_in_use(state):
        if used_repository == repository:
            used_manifests.append(manifests[used_digest].value)
    if any(part.digest == manifest.digest for part in walk_manifests(state, used_manifests)):
        message = f"a service or a retained revision uses {name}: see 'swarmlet image inspect', or remove only its tag"
        raise CatalogError(ErrorCode.DENIED, message, 409)

    # A pushed index must keep all its children. A cached upstream index may lack some.
    if is_pushed(repository):
        for index in manifests.values():
            if any(child.digest == manifest.digest for child in index.value.children):
                raise CatalogError(ErrorCode.DENIED, f"{name} is part of {index.value.digest}: remove that first", 409)

    keys = [state.image_tags[repository][tag].key for tag in tags_of(state, manifest)]
    deletions = tuple(Delete(key) for key in (*keys, manifest.key))
    return Transaction((roots_unchanged(state),), deletions, reason=f"image {name} removed")


def build_blob_removal(state: ClusterState, repository: str, digest: str) -> Transaction:
    """Unlink an uploaded blob from a repository. Raises `CatalogError` if it is unknown or a manifest names it."""
    if digest not in state.image_blobs or not is_linked(state, repository, digest):
        raise blob_unknown(repository, digest)
    if manifest := find_linking_manifest(state, repository, digest):
        raise CatalogError(ErrorCode.DENIED, f"{digest} is part of {manifest.digest}: remove that first", 409)
    # Only this repository's upload is forgotten. Garbage collection deletes the blob once nothing refers to it.
    blob = state.image_blobs[digest]
    uploads = {name: at for name, at in blob.value.uploads.items() if name != repository}
    short_digest = digest[: len("sha256:") + 12]
    return blob.build_update(f"blob {short_digest} removed from {repository}", uploads=uploads)


def roots_unchanged(state: ClusterState) -> RevisionPrecondition:
    """Return the precondition that no push or deploy has made content reachable since this state."""
    key = ImageRoots().key
    return RevisionPrecondition(key, state.revision_of(key))


def blob_unknown(repository: str, digest: str) -> CatalogError:
    """Return the error for a blob that is not in a repository, without revealing whether another one has it."""
    return CatalogError(ErrorCode.BLOB_UNKNOWN, f"{repository} has no blob {digest}")


def check_tag(tag: str) -> str:
    """Return a tag, or raise `CatalogError` if it is malformed."""
    if not re.fullmatch(TAG_PATTERN, tag):
        message = f"{quote_for_message(tag)} is not a tag: use up to 128 letters, digits, '_', '.' and '-'"
        raise CatalogError(ErrorCode.MANIFEST_INVALID, message)
    return tag


def _make_tag_record(manifest: ImageManifest, tag: str, now: float) -> ImageTag:
    return ImageTag(repository=manifest.repository, tag=check_tag(tag), digest=manifest.digest, updated_at=now)


def _require_blob(state: ClusterState, repository: str, digest: str, size_bytes: int) -> RevisionPrecondition:
    """Check that a repository has a blob of the declared size, and return the precondition that it is unchanged."""
    blob = state.image_blobs.get(digest)
    if blob is None or not is_linked(state, repository, digest):
        raise _part_unknown(repository, digest)
    _check_size(digest, size_bytes, blob.value.size_bytes)
    return blob.unchanged_precondition


def _check_size(digest: str, declared_bytes: int, actual_bytes: int) -> None:
    if declared_bytes != actual_bytes:
        message = f"the manifest declares {declared_bytes} bytes for {digest}, which has {actual_bytes}"
        raise CatalogError(ErrorCode.SIZE_INVALID, message)


def _part_unknown(repository: str, digest: str) -> CatalogError:
    message = f"the manifest names {digest}, which {repository} does not have: push it first"
    return CatalogError(ErrorCode.MANIFEST_BLOB_UNKNOWN, message)
