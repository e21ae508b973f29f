"""Read-only queries of the catalog: images, their content, their users, and the digests that a repository links."""

import re
from collections.abc import Iterable, Iterator

from swarmlet.errors import escape_unprintable, quote_for_message
from swarmlet.features.images.catalog.errors import CatalogError, ErrorCode
from swarmlet.model.deployments import DEPLOYMENTS, SAVED_DATA
from swarmlet.model.ids import ServiceId, service_id
from swarmlet.model.image_reference import DIGEST_PATTERN, ImageReference
from swarmlet.model.images import CLUSTER_REGISTRY, IMAGE_MANIFESTS, ImageManifest, is_pushed, owning_stack
from swarmlet.model.secrets import SECRET_VALUES
from swarmlet.model.state import ClusterState

REPOSITORY_CHARS_MAX = 255
TAG_PATTERN = r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,127}"

ManifestKey = tuple[str, str]
"""A repository and a digest."""


def parse_repository(name: str) -> str:
    """Return the full name of the pushed repository `STACK/NAME`. Raises `CatalogError` if it is invalid."""
    repository = f"{CLUSTER_REGISTRY}/{name}"
    parsed = ImageReference.parse(repository) if len(repository) <= REPOSITORY_CHARS_MAX else None
    # The name must have no tag or digest, and must start with a stack. Stack names contain no dot.
    is_plain_name = parsed is not None and parsed.repository == repository
    starts_with_stack = "/" in name and "." not in (owning_stack(repository) or "")
    if not (is_plain_name and starts_with_stack):
        message = f"{quote_for_message(name)} is not a repository name: use STACK/NAME in lower case, such as shop/web"
        raise CatalogError(ErrorCode.NAME_INVALID, message)
    return repository


def check_digest(text: str) -> str:
    """Return a digest, or raise `CatalogError` if it is malformed."""
    if not re.fullmatch(DIGEST_PATTERN, text):
        message = f"{quote_for_message(text)} is not a digest: expected 'sha256:' and 64 hexadecimal digits"
        raise CatalogError(ErrorCode.DIGEST_INVALID, message)
    return text


def find_manifest(state: ClusterState, repository: str, tag_or_digest: str) -> ImageManifest | None:
    """Return the manifest of a repository that a tag or digest names."""
    tag = state.image_tags.get(repository, {}).get(tag_or_digest)
    digest = tag.value.digest if tag else tag_or_digest
    stored = state.image_manifests.get(repository, {}).get(digest)
    return stored.value if stored else None


def require_manifest(state: ClusterState, repository: str, tag_or_digest: str) -> ImageManifest:
    """Like `find_manifest`, but raise `CatalogError` if there is none."""
    if (manifest := find_manifest(state, repository, tag_or_digest)) is None:
        raise manifest_unknown(repository, tag_or_digest)
    return manifest


def manifest_unknown(repository: str, tag_or_digest: str) -> CatalogError:
    """Return the error for a manifest that a repository does not have."""
    is_digest = ":" in tag_or_digest  # as in `sha256:HEX`
    separator = "@" if is_digest else ":"
    name = f"{repository}{separator}{escape_unprintable(tag_or_digest[:128])}"
    return CatalogError(ErrorCode.MANIFEST_UNKNOWN, f"{name} is not in the cluster's registry: see 'swarmlet image ls'")


def find_image(state: ClusterState, reference: str | ImageReference) -> ImageManifest | None:
    """Return the manifest or index that a fully qualified image name refers to. A digest overrides the tag."""
    parsed = ImageReference.parse(reference) if isinstance(reference, str) else reference
    if parsed is None:
        return None
    return find_manifest(state, parsed.repository, parsed.digest or parsed.effective_tag)


def tags_of(state: ClusterState, manifest: ImageManifest) -> list[str]:
    """Return the sorted tags that are bound to a manifest."""
    tags = state.image_tags.get(manifest.repository, {})
    return sorted(name for name, tag in tags.items() if tag.value.digest == manifest.digest)


def referrers_of(state: ClusterState, repository: str, digest: str) -> list[ImageManifest]:
    """Return the repository's manifests whose subject is a digest, sorted by their own digests."""
    if not digest:
        return []
    referrers = state.tables[IMAGE_MANIFESTS].by["subject"].get(digest, {})
    return [stored.value for _, stored in sorted(referrers.items()) if stored.value.repository == repository]


def platforms_of(manifest: ImageManifest) -> list[str]:
    """Return the platforms that an image or index runs on, without BuildKit's attestations. Empty if unknown."""
    platforms = {manifest.platform, *(child.platform for child in manifest.children)}
    return sorted(platforms - {"", "unknown/unknown"})


def walk_manifests(
    state: ClusterState, roots: Iterable[ImageManifest], *, with_referrers: bool = False
) -> Iterator[ImageManifest]:
    """Yield manifests and, once each, their recorded descendants. An upstream index may have unrecorded children.

    `with_referrers` adds attached artifacts: manifests whose `subject` is a yielded manifest, and those at cosign's
    tags `sha256-…` and `sha256-….sig`.
    """
    pending = list(roots)
    seen = set[ManifestKey]()
    while pending:
        manifest = pending.pop()
        repository = manifest.repository
        digest = manifest.digest
        key = (repository, digest)
        if key in seen:
            continue
        seen.add(key)
        yield manifest

        names = [child.digest for child in manifest.children]
        if with_referrers:
            pending += referrers_of(state, repository, digest)
            cosign_tag = digest.replace(":", "-")
            names += [cosign_tag, f"{cosign_tag}.sig"]
        for name in names:
            if linked_manifest := find_manifest(state, repository, name):
                pending.append(linked_manifest)


def digests_of(manifest: ImageManifest) -> dict[str, int]:
    """Return the size of every file that one manifest names, including its own content, by digest."""
    sizes = {part.digest: part.size_bytes for part in (*manifest.blobs, *manifest.children)}
    return sizes | {manifest.digest: manifest.size_bytes}


def stored_bytes_of(state: ClusterState, stack: str) -> int:
    """Return the size of the distinct blobs that a stack's repositories have uploaded or name in a manifest."""
    sizes = {}
    for digest, blob in state.image_blobs.items():
        if any(owning_stack(repository) == stack for repository in blob.value.uploads):
            sizes[digest] = blob.value.size_bytes
    for repository, manifests in state.image_manifests.items():
        if owning_stack(repository) == stack:
            for manifest in manifests.values():
                sizes |= digests_of(manifest.value)
    return sum(sizes.values())


def closure_of(state: ClusterState, manifest: ImageManifest, *, with_referrers: bool = False) -> dict[str, int]:
    """Return the size of every file of an image (manifests, configurations and layers), by digest."""
    sizes: dict[str, int] = {}
    for part in walk_manifests(state, [manifest], with_referrers=with_referrers):
        sizes |= digests_of(part)
    return sizes


def linked_size(state: ClusterState, repository: str, digest: str) -> int | None:
    """Return the size of a file if the repository may read it, otherwise None.

    A repository may read ("links") the blobs that were uploaded to it and the blobs that its manifests name. For the
    cache of an upstream repository, that includes blobs that have not been fetched yet.
    """
    blob = state.image_blobs.get(digest)
    if blob is not None and repository in blob.value.uploads:
        return blob.value.size_bytes
    if (manifest := find_linking_manifest(state, repository, digest)) is None:
        return None
    return blob.value.size_bytes if blob else digests_of(manifest)[digest]


def find_linking_manifest(state: ClusterState, repository: str, digest: str) -> ImageManifest | None:
    """Return the newest manifest of a repository that names a file or is that file, in constant time."""
    manifests = state.tables[IMAGE_MANIFESTS].by["links"].get((repository, digest))
    # The index keeps the manifests in the order in which they were written.
    return next(reversed(manifests.values())).value if manifests else None


def is_linked(state: ClusterState, repository: str, digest: str) -> bool:
    """Return whether a blob was uploaded to a repository or is named by one of its manifests."""
    return linked_size(state, repository, digest) is not None


def has_content(state: ClusterState, repository: str, digest: str) -> bool:
    """Return whether the cluster stores a blob, and a repository may use the stored copy.

    An untrusted upstream manifest can name any digest, including that of another stack's private layer. So the cache of
    an upstream repository may use only blobs that some upstream registry has really delivered.
    """
    blob = state.image_blobs.get(digest)
    if blob is None or not is_linked(state, repository, digest):
        return False
    return is_pushed(repository) or blob.value.is_upstream


def loaded_manifests(state: ClusterState) -> Iterator[ImageManifest]:
    """Yield the manifests of the upstream images that were loaded from archives, with their referrers."""
    roots = []
    for tags in state.image_tags.values():
        for stored in tags.values():
            tag = stored.value
            if tag.is_loaded and (manifest := find_manifest(state, tag.repository, tag.digest)):
                roots.append(manifest)
    return walk_manifests(state, roots, with_referrers=True)


def is_loaded(state: ClusterState, manifest: ImageManifest) -> bool:
    """Return whether a manifest is part of an upstream image that was loaded from an archive."""
    return any(part.key == manifest.key for part in loaded_manifests(state))


def list_files(manifests: Iterable[ImageManifest]) -> dict[str, str]:
    """Map the digests of some manifests, and of their configurations and layers, to a repository that has each."""
    files: dict[str, str] = {}
    for part in manifests:
        for blob in part.blobs:
            files[blob.digest] = part.repository
        files[part.digest] = part.repository
    return files


def _list_reserved_manifests(state: ClusterState) -> list[ManifestKey]:
    """Return the images and uploads of the deployments that wait for a rehearsal or an approval."""
    keys = []
    for stored in state.tables[DEPLOYMENTS].objects.values():
        for name in stored.value.reserved_images:
            if manifest := find_image(state, name):
                keys.append((manifest.repository, manifest.digest))
    return keys


def images_in_use(state: ClusterState) -> dict[ManifestKey, set[ServiceId]]:
    """Return the recorded images that are in use, each with the services that use it.

    An image is in use if a service, a retained revision, a task or a one-off run names it. The stored bundles (project
    files that services mount) are included too, with no services.
    """
    # Each entry is an image's name, the digest that was pulled for it (if known), and the service.
    references = {(service.value.spec.template.image, "", service.value.id) for service in state.services.values()}
    for task in state.tasks.values():
        references.add((task.value.template.image, task.value.image_digest, task.value.service))
    for service, history in state.history.items():
        for entry in history.values():
            image = entry.value.spec.template.image
            references.add((image, "", service))
            for pulled_digest in entry.value.image_digests.values():
                references.add((image, pulled_digest, service))
    deployments = [stored.value for stored in state.tables[DEPLOYMENTS].objects.values()]
    deployments += [
        stored.value.release for stored in state.tables[SAVED_DATA].objects.values() if stored.value.release
    ]
    for deployment in deployments:
        for name, spec in deployment.services.items():
            references.add((spec.template.image, "", service_id(deployment.stack, name)))

    # Look up each reference in the catalog. A digest in the name wins over the pulled digest, and that over the tag.
    users: dict[ManifestKey, set[ServiceId]] = {key: set() for key in _list_reserved_manifests(state)}
    for name, pulled_digest, service in references:
        if (parsed := ImageReference.parse(name)) is not None:
            tag_or_digest = parsed.digest or pulled_digest or parsed.effective_tag
            if (manifest := find_manifest(state, parsed.repository, tag_or_digest)) is not None:
                users.setdefault((manifest.repository, manifest.digest), set()).add(service)

    # The record that names a bundle's manifest is kept in the table of secret values.
    for stored_secret in state.tables[SECRET_VALUES].objects.values():
        bundle = stored_secret.value.bundle
        if bundle and find_manifest(state, bundle.repository, bundle.manifest):
            users.setdefault((bundle.repository, bundle.manifest), set())
    return users
