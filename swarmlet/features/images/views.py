"""Finding images by the names that users type, and describing them.

A caller sees the images of the stacks that it may read, and the upstream images that those stacks use. Any other image
is reported like one that does not exist.
"""

import re
from collections.abc import Iterator
from functools import cached_property

from aiohttp import web

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.problems import NotFound
from swarmlet.errors import quote_for_message
from swarmlet.features.images.catalog import queries
from swarmlet.features.images.catalog.health import count_copies, stored_files
from swarmlet.features.images.schema.images import BlobView, ImageDetails, ImageView, ManifestView
from swarmlet.model.access import Permission, Principal
from swarmlet.model.bundles import is_bundle_repository
from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.images import CLUSTER_REGISTRY, ImageManifest, is_pushed, owning_stack
from swarmlet.model.observed import Liveness
from swarmlet.model.releases.archives import RELEASE_REPOSITORY
from swarmlet.model.service.placement import normalize_architecture


class VisibleImages:
    """The images of one snapshot, as one caller may see them."""

    def __init__(self, snapshot: ClusterSnapshot, principal: Principal) -> None:
        self._snapshot = snapshot
        self._state = snapshot.state
        self._principal = principal

    def find(self, name: str) -> tuple[ImageManifest, str]:
        """Return the manifest that a full or short name refers to, and its tag if the name has no digest.

        Raises `NotFound`, or `HTTPConflict` if a short name matches several repositories.
        """
        name_without_digest, _, digest_prefix = name.partition("@")
        # Tables print digests shortened to 12 digits, so a prefix is accepted.
        is_short_digest = re.fullmatch("sha256:[0-9a-f]{12,63}", digest_prefix) is not None
        reference = ImageReference.parse(name_without_digest if is_short_digest else name)
        matches = [*self._find_matches(reference, digest_prefix)] if reference else []

        if not (reference and matches):
            raise NotFound(f"the cluster has no image {quote_for_message(name)}: see 'swarmlet image ls'")
        if len(matches) > 1:
            candidates = " or ".join(sorted(f"{image.repository}@{image.digest}" for image in matches))
            raise web.HTTPConflict(text=f"{name} is ambiguous: use the full name, {candidates}")
        tag = "" if digest_prefix else reference.effective_tag
        return matches[0], tag

    def _find_matches(self, reference: ImageReference, digest_prefix: str) -> Iterator[ImageManifest]:
        """Yield the visible images that a name can mean. A name without a registry matches in any registry."""
        for repository, manifests in self._state.image_manifests.items():
            path = repository.partition("/")[2]
            matches_short_name = not reference.registry and path in _paths_of(reference)
            if not matches_short_name and repository != reference.repository:
                continue

            if digest_prefix:
                tags_or_digests = [digest for digest in manifests if digest.startswith(digest_prefix)]
            else:
                tags_or_digests = [reference.effective_tag]
            for tag_or_digest in tags_or_digests:
                image = queries.find_manifest(self._state, repository, tag_or_digest)
                if image and self._is_visible(image):
                    yield image

    def list(self, stack: str | None) -> Iterator[ImageView]:
        """Yield the tags, except those of attached artifacts, and the images in use that have no tag."""
        for repository, manifests in sorted(self._state.image_manifests.items()):
            is_internal = repository == RELEASE_REPOSITORY or is_bundle_repository(repository)
            is_of_other_stack = stack is not None and stack != owning_stack(repository)
            if is_internal or is_of_other_stack:
                continue

            # Each row is a digest and a tag, or "" for an image in use without a tag. `sha256-…` tags are signatures.
            tags = sorted(self._state.image_tags.get(repository, {}).items())
            rows = [(tag.value.digest, name) for name, tag in tags if not name.startswith("sha256-")]
            tagged_digests = {digest for digest, _ in rows}
            used_digests = {digest for digest in manifests if (repository, digest) in self._users}
            rows += [(digest, "") for digest in sorted(used_digests - tagged_digests)]

            for digest, name in rows:
                if digest in manifests and self._is_visible(manifests[digest].value):
                    yield self._summarize(manifests[digest].value, name)

    def describe(self, image: ImageManifest, tag: str) -> ImageDetails:
        """Describe an image with all its parts."""
        parts = queries.walk_manifests(self._state, [image], with_referrers=True)
        return ImageDetails.from_sources(self._summarize(image, tag), manifests=[*map(self._describe_part, parts)])

    @cached_property
    def _users(self) -> dict[queries.ManifestKey, set[ServiceId]]:
        """The services that use each image."""
        return queries.images_in_use(self._state)

    def _users_of(self, image: ImageManifest) -> Iterator[ServiceId]:
        """Yield the services that use an image and that the caller may read."""
        return filter(self._principal.can_read, self._users.get((image.repository, image.digest), ()))

    def _is_visible(self, image: ImageManifest) -> bool:
        """Return whether the caller may read an image's stack, or a service that uses the upstream image."""
        # If no stack owns the image, this asks for the cluster-wide permission.
        if self._principal.has_permission(Permission.READ, owning_stack(image.repository)):
            return True
        return not is_pushed(image.repository) and any(self._users_of(image))

    def _summarize(self, image: ImageManifest, tag: str) -> ImageView:
        """Describe one tag of an image, or the image without a tag if `tag` is empty."""
        tag_record = self._state.image_tags[image.repository][tag].value if tag else None
        if is_pushed(image.repository):
            origin = "pushed"
        elif tag_record and tag_record.is_loaded:
            origin = "loaded"
        else:
            origin = "cached"
        copies = count_copies(self._state, image)
        return ImageView(
            name=f"{image.repository}:{tag}" if tag else f"{image.repository}@{image.digest}",
            repository=image.repository,
            tag=tag,
            digest=image.digest,
            stack=owning_stack(image.repository),
            origin=origin,
            size_bytes=sum(stored_files(self._state, image).values()),
            platforms=queries.platforms_of(image),
            copies=copies.available,
            used_by=sorted(self._users_of(image)),
            # A cached image can be pulled again, so a lack of copies is no problem.
            problems=[copies.problem] if copies.problem and origin != "cached" else [],
            updated_at=tag_record.updated_at if tag_record else image.created_at,
        )

    def _describe_part(self, part: ImageManifest) -> ManifestView:
        """Describe one manifest, with the nodes that hold each of its blobs."""
        blobs = []
        for blob in part.blobs:
            stored = self._state.image_blobs.get(blob.digest)
            holders = stored.value.holders if stored else ()
            nodes = sorted(self._snapshot.node_name(node) for node in holders)
            blobs.append(BlobView.from_sources(blob, nodes=nodes))
        children = [child.digest for child in part.children]
        return ManifestView.from_sources(part, tags=queries.tags_of(self._state, part), children=children, blobs=blobs)


def _paths_of(short: ImageReference) -> tuple[str, str]:
    """Return the repository paths that a short name can mean. Docker Hub's official images are under `library/`."""
    return short.path, f"library/{short.path}"


def qualify_target(name: str) -> tuple[str, str]:
    """Return the repository and tag of `[swarmlet.internal/]STACK/NAME[:TAG]`. Raises `CatalogError`."""
    path, _, tag = name.removeprefix(f"{CLUSTER_REGISTRY}/").partition(":")
    return queries.parse_repository(path), tag or "latest"


def list_builders(snapshot: ClusterSnapshot) -> dict[NodeId, str]:
    """Return the platforms of the nodes that can build. Workers are not trusted with sources and secrets."""
    platforms = {}
    for node_id, node in sorted(snapshot.observed.nodes.items()):
        is_live_voter = node.liveness is Liveness.ALIVE and snapshot.state.role_of(node_id) is NodeRole.VOTER
        if is_live_voter and node.facts and node.facts.runtime == "podman":
            platforms[node_id] = f"linux/{normalize_architecture(node.facts.architecture)}"
    return platforms
