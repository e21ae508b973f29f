"""Reads upstream registries from this node, and caches their tags, manifests and configurations in the catalog.

Layers are not fetched here: the distributor streams them through `UpstreamReader` when a node first needs them. Of an
index, only the platforms that the cluster's nodes run are recorded.
"""

from collections.abc import Collection
from contextlib import suppress
from functools import reduce

from msgspec import Struct, field

from swarmlet.features.images.catalog.changes import build_manifest_record
from swarmlet.features.images.catalog.errors import CatalogError
from swarmlet.features.images.catalog.manifests import config_of, parse_manifest, with_platform
from swarmlet.features.images.catalog.queries import find_manifest
from swarmlet.features.images.distribution.distributor import Distributor
from swarmlet.features.images.upstream.client import UpstreamClient
from swarmlet.features.images.upstream.platforms import select_children
from swarmlet.features.images.upstream.reader import UpstreamReader
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.images import ImageManifest
from swarmlet.model.transaction import Transaction
from swarmlet.node.registries.errors import ImageNotFound, UpstreamError

REFRESH_AFTER_S = 600.0
"""An unchanged tag is written again only after this time. The write tells garbage collection that it is in use."""


class FetchedImage(Struct):
    """An image as its upstream registry currently has it."""

    manifest: ImageManifest
    children: list[ImageManifest] = field(default_factory=list)
    """The manifests of an index that the nodes' platforms need and that are not recorded yet."""
    files: list[bytes] = field(default_factory=list)
    """The downloaded manifests and configurations."""


class UpstreamCache:
    """The connection between upstream registries and the cluster's registry."""

    def __init__(self, distributor: Distributor, upstream: UpstreamReader) -> None:
        self._distributor = distributor
        self._calls = distributor.calls
        self._upstream = upstream

    async def fetch(self, client: UpstreamClient, image: ImageReference, machines: Collection[str]) -> FetchedImage:
        """Look up an image, downloading only the manifests that are not recorded. Raises `UpstreamError`.

        `machines` are the CPU architectures of the nodes, as named by `uname -m`.
        """
        repository = image.repository
        files = list[bytes]()
        digest = image.digest
        state = self._calls.state
        # For a cached tag, a cheap `HEAD` request tells whether the recorded manifest is still current.
        if not digest and find_manifest(state, repository, image.effective_tag):
            digest = await client.peek_digest(image.effective_tag)
        recorded = state.image_manifests.get(repository, {}).get(digest)
        if recorded:
            manifest = recorded.value
        else:
            manifest = await self._download(client, repository, image.digest or image.effective_tag, files)

        # Of an index, only the platforms that the nodes run are fetched.
        needed_digests = [child.digest for child in select_children(manifest, machines)]
        missing_digests = [child for child in needed_digests if find_manifest(state, repository, child) is None]
        children = []
        for child in missing_digests:
            with suppress(ImageNotFound):  # a mirror may have copied only some platforms
                children.append(await self._download(client, repository, child, files))
        were_all_missing = bool(needed_digests) and missing_digests == needed_digests
        if were_all_missing and not children:
            raise ImageNotFound(f"{image.registry} lacks the image's parts for the nodes' platforms")
        return FetchedImage(manifest, children, files)

    async def fetch_unrecorded(self, image: ImageReference) -> ImageManifest:
        """Download one manifest and its configuration to this node, without a voter. Raises `SwarmletError`."""
        files: list[bytes] = []
        async with self._upstream.open(image) as client:
            manifest = await self._download(client, image.repository, image.digest or image.effective_tag, files)
        for content in files:
            self._distributor.downloads.mark_from_upstream(await self._distributor.store.put(content))
        return manifest

    async def record(self, image: ImageReference, fetched: FetchedImage) -> None:
        """Store a fetched image's files, and record its manifests and tag. Raises `SwarmletError`."""
        for content in fetched.files:
            await self._distributor.add(image.repository, content)
        state = self._calls.state
        now = self._calls.clocks.now()
        manifest = fetched.manifest
        tags = [] if image.digest else [image.effective_tag]
        stored_tag = state.image_tags.get(image.repository, {}).get(image.effective_tag)
        is_tag_current = (
            stored_tag
            and stored_tag.value.digest == manifest.digest
            and now - stored_tag.value.updated_at < REFRESH_AFTER_S
        )
        # An unchanged tag is rewritten only now and then, to tell garbage collection that it is still in use.
        has_new_manifests = bool(fetched.files)
        needs_tag_update = bool(tags) and not is_tag_current
        if has_new_manifests or needs_tag_update:
            steps = [build_manifest_record(state, child) for child in fetched.children]
            steps.append(build_manifest_record(state, manifest.model_copy(update={"created_at": now}), tags))
            # A merged transaction keeps the reason of its first step, which should name the image and not a child.
            await self._calls.consensus.submit(reduce(Transaction.merge, reversed(steps)))

    async def _download(self, client: UpstreamClient, repository: str, name: str, files: list[bytes]) -> ImageManifest:
        """Download and parse a manifest, and append its content and that of its configuration to `files`."""
        content = await client.fetch("manifests", name)
        try:
            manifest = parse_manifest(repository, content, "", self._calls.clocks.now())
        except CatalogError as error:  # its message may quote the response, which the user must not see
            raise UpstreamError("the registry returned a manifest that is malformed, ambiguous or obsolete") from error
        files.append(content)
        if (config := config_of(manifest)) is None:
            return manifest
        files.append(await client.fetch("blobs", config.digest))
        return with_platform(manifest, files[-1])
