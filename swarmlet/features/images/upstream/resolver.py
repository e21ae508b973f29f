"""Resolve image names to manifests, and verify their signatures, from any node.

- Only voters contact upstream registries for this, since only they have the logins and may write records. A worker
  may have a voter do so only for the image of a service, or of one of its own tasks.
- A recorded digest needs no registry, voter or quorum. A tag is always looked up, and the cached one is the fallback.
  An image that was loaded from an archive is resolved like a pushed one.
- The signature that admission accepts is recorded with the manifest, so nodes verify it again without a registry.
"""

import asyncio
import platform
import random
from collections.abc import Collection, Sequence
from contextlib import suppress
from functools import partial
from weakref import WeakValueDictionary

import msgspec
import structlog
from msgspec.structs import replace

from swarmlet.cluster.pki.vault import Vault
from swarmlet.cluster.transport import RemoteError, Rpc, TrustLevel
from swarmlet.errors import SwarmletError
from swarmlet.features.images.catalog.queries import find_image, find_manifest, is_linked, is_loaded, referrers_of
from swarmlet.features.images.distribution.distributor import Distributor
from swarmlet.features.images.signing.signatures import ImageUnverified, select_signature
from swarmlet.features.images.upstream.cache import FetchedImage, UpstreamCache
from swarmlet.features.images.upstream.client import UpstreamRegistries
from swarmlet.features.images.upstream.platforms import select_children
from swarmlet.features.images.upstream.signature_discovery import Fetch, find_signatures
from swarmlet.model.frozen import FrozenModel
from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import NodeId
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.images import ImageManifest, ImageSignature, is_pushed
from swarmlet.node.registries.errors import (
    ForbiddenAddress,
    ImageNotFound,
    RateLimited,
    UnexpectedStatus,
    UpstreamDenied,
    UpstreamError,
    UpstreamUnavailable,
)
from swarmlet.node.registries.host_settings import load_candidates
from swarmlet.node.registries.short_names import parse_remote_name

TIMEOUT_S = 45.0
"""Enough for a brief rate limit, or for a dead name server that delays each of three hosts by 5 s or more."""
CATCH_UP_S = 2.0
RECORD_TIMEOUT_S = 5.0
CALL_TIMEOUT_S = TIMEOUT_S + 2 * CATCH_UP_S + RECORD_TIMEOUT_S
VOTERS_TRIED_MAX = 3
CONCURRENT_LOOKUPS_MAX = 16
"""For each registry, so that one that stalls delays no other."""
RECORDED_SIGNATURES_MAX = 8
_FINAL_ERRORS = (ImageNotFound, UpstreamDenied, ForbiddenAddress, UnexpectedStatus, UpstreamError, ImageUnverified)
_REMOTE_ERRORS = {kind.__name__: kind for kind in _FINAL_ERRORS} | {RateLimited.__name__: UpstreamUnavailable}
"""The errors after which no other voter is asked."""

log = structlog.get_logger()


class ResolvedImage(FrozenModel):
    """The manifest or index that an image name refers to."""

    name: str
    """Fully qualified and pinned: `REPOSITORY[:TAG]@DIGEST`."""
    manifest: ImageManifest
    """It is missing from the catalog if it could not be recorded, as without a quorum."""
    stale_reason: str = ""
    """Why the cached image was used instead of the registry's response."""
    signed_by: str = ""
    signature: ImageSignature | None = None


class _ResolveRequest(FrozenModel):
    name: str
    keys: tuple[str, ...]
    revision: int


class _ResolveResponse(FrozenModel):
    image: ResolvedImage
    revision: int


# A member may resolve only in a repository that a service, or one of its own tasks, uses.
RESOLVE = Rpc("image.resolve", _ResolveRequest, _ResolveResponse, TrustLevel.MEMBER, CALL_TIMEOUT_S)


class ImageResolver:
    """Resolves the names of upstream and pushed images. It does not check whether a user may read them."""

    def __init__(self, distributor: Distributor, vault: Vault, registries: UpstreamRegistries) -> None:
        self._distributor = distributor
        self._calls = distributor.calls
        self.cache = UpstreamCache(distributor, vault, registries)
        self._slots: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()
        self._calls.network.serve(RESOLVE, self._on_resolve)

    async def resolve(
        self, name: str, keys: Sequence[str] = (), *, is_dry_run: bool = False, timeout_s: float = TIMEOUT_S
    ) -> ResolvedImage:
        """Resolve a full or short image name, and record the image so that its blobs can be read.

        Args:
            keys: If given, the image must be signed with one of these public keys.
            is_dry_run: Record nothing. This and `timeout_s`, which limits the wait for registries, are for voters.

        Raises:
            UpstreamError: If the name cannot be resolved. `localhost/` names and image ids never can.
            ImageUnverified: If the image is not signed as required.
        """
        if (image := parse_remote_name(name)) is None:
            raise ImageNotFound("it does not name an image in a registry")
        if not keys and (manifest := self._find_complete(image)):
            return _build_result(image, manifest)
        if not self._is_voter(self._calls.node_id):
            return await self._ask_voter(name, keys)
        if is_pushed(image.repository):
            return await self._resolve_pushed(image, keys, is_dry_run, timeout_s)

        deadline = asyncio.get_running_loop().time() + timeout_s
        failure: UpstreamError = ImageNotFound("no registry is searched for it")
        candidates = [image] if image.registry else await self.expand(image)
        for candidate in candidates:
            try:
                return await self._resolve_upstream(candidate, keys, is_dry_run, deadline)
            except (ImageNotFound, UpstreamDenied) as error:  # an outage must not hand the name to the next registry
                # A registry that denies access may have the image, so the name is then not known to be missing.
                failure = failure if isinstance(failure, UpstreamDenied) else error
        raise failure

    async def verify_signature(self, name: str, key_pem: str) -> None:
        """Verify on this node that a pinned image is signed with a key. Raises `ImageUnverified`."""
        image = ImageReference.parse(name)
        if image is None or not image.registry or not image.digest:
            raise ImageUnverified("a signed image needs a registry and a digest")
        if manifest := find_image(self._calls.state, image):
            with suppress(ImageUnverified):
                await asyncio.to_thread(select_signature, manifest.signatures, image, image.digest, [key_pem])
                return
        try:
            signature = (await self.resolve(name, [key_pem])).signature
        except UpstreamError as error:
            raise ImageUnverified(str(error)) from error
        await asyncio.to_thread(select_signature, [signature] if signature else [], image, image.digest, [key_pem])

    async def cache_signatures(self, manifest: ImageManifest) -> None:
        """Record the artifacts that hold an upstream image's signatures, so that they can be saved with it."""
        image = ImageReference.parse(f"{manifest.repository}@{manifest.digest}")
        names = list[str]()
        assert image is not None, "it was resolved"
        async with self._find_slots(image), self.cache.open(image) as client:

            async def fetch(kind: str, name: str) -> bytes:
                content = await client.fetch(kind, name)
                if kind == "manifests":
                    names.append(name)
                return content

            await find_signatures(fetch, manifest.digest)
            for name in names:
                artifact = replace(image, digest=name) if ":" in name else replace(image, tag=name, digest="")
                await self.cache.record(artifact, await self.cache.fetch(client, artifact, ()))

    async def expand(self, short_name: ImageReference) -> list[ImageReference]:
        """Return the upstream images that a short name can mean, in order. Raises `UpstreamError`."""
        candidates = await asyncio.to_thread(load_candidates, short_name)
        return [candidate for candidate in candidates if not is_pushed(candidate.repository)]

    def _find_slots(self, image: ImageReference) -> asyncio.Semaphore:
        return self._slots.setdefault(image.registry, asyncio.Semaphore(CONCURRENT_LOOKUPS_MAX))

    def _is_voter(self, node: NodeId) -> bool:
        return self._calls.state.role_of(node) is NodeRole.VOTER

    def list_machines(self) -> Collection[str]:
        """Return the architectures of the nodes, as named by `uname -m`."""
        nodes = self._calls.membership.observed().nodes.values()
        return {platform.machine(), *(node.facts.architecture for node in nodes if node.facts)}

    def _find_complete(self, image: ImageReference) -> ImageManifest | None:
        """Return the recorded image if no registry has to be asked about it."""
        state = self._calls.state
        manifest = find_image(state, image) if image.digest else None
        children = select_children(manifest, self.list_machines()) if manifest and manifest.children else ()
        for child in children:
            if not find_manifest(state, image.repository, child.digest):
                return None
        return manifest

    async def _catch_up(self, revision: int | None = None) -> None:
        """Try to reach a store revision, or else the leader's. Without a quorum, continue with what is known."""
        if revision is None or self._calls.state.revision < revision:
            with suppress(SwarmletError, TimeoutError):
                await self._calls.consensus.read_barrier(CATCH_UP_S)

    # On voters

    async def _resolve_upstream(
        self, image: ImageReference, keys: Sequence[str], is_dry_run: bool, deadline: float
    ) -> ResolvedImage:
        if (known := find_image(self._calls.state, image)) and is_loaded(self._calls.state, known):
            return await self._resolve_pushed(image, keys, is_dry_run, deadline - asyncio.get_running_loop().time())
        try:
            try:
                async with asyncio.timeout_at(deadline), self._find_slots(image), self.cache.open(image) as client:
                    fetched = await self.cache.fetch(client, image, self.list_machines())
                    signatures = await find_signatures(client.fetch, fetched.manifest.digest) if keys else []
            except TimeoutError:
                raise UpstreamUnavailable(f"{image.registry} did not respond in time") from None
        except UpstreamError as error:
            # Fall back on the cached image. If there is none, report the registry's error.
            with suppress(ImageUnverified, UpstreamError):
                result = await self._resolve_cached(image, keys, is_dry_run)
                return result.model_copy(update={"stale_reason": str(error)})
            raise

        result = await _verify(image, fetched.manifest, signatures, keys)
        if not is_dry_run:
            await self._record(image, result, fetched)
        return result

    async def _resolve_cached(self, image: ImageReference, keys: Sequence[str], is_dry_run: bool) -> ResolvedImage:
        if (cached := find_image(self._calls.state, image)) is None:
            raise ImageNotFound("it is not cached")
        with suppress(ImageUnverified):
            return await _verify(image, cached, cached.signatures, keys)
        return await self._resolve_pushed(image, keys, is_dry_run, CATCH_UP_S)  # see `cache_signatures`

    async def _resolve_pushed(
        self, image: ImageReference, keys: Sequence[str], is_dry_run: bool, timeout_s: float
    ) -> ResolvedImage:
        await self._catch_up()
        if (manifest := find_image(self._calls.state, image)) is None:
            raise ImageNotFound("it is not in the cluster's registry")
        fetch: Fetch = partial(self._read_pushed, image.repository)
        try:
            async with asyncio.timeout(timeout_s):
                signatures = await find_signatures(fetch, manifest.digest) if keys else []
        except TimeoutError:
            raise UpstreamUnavailable("the nodes that hold its signatures did not respond in time") from None
        result = await _verify(image, manifest, signatures, keys)
        if not is_dry_run:
            await self._record(image, result, None)
        return result

    async def _read_pushed(self, repository: str, kind: str, name: str) -> bytes:
        state = self._calls.state
        if kind == "referrers":
            referrers = sorted(referrers_of(state, repository, name), key=lambda referrer: referrer.created_at)
            entries = [{"digest": entry.digest, "artifactType": entry.artifact_type} for entry in referrers]
            return msgspec.json.encode({"manifests": entries})
        digest = manifest.digest if (manifest := find_manifest(state, repository, name)) else name
        if not is_linked(state, repository, digest):
            raise ImageNotFound("it is not in the cluster's registry")
        try:
            return await self._distributor.read_bytes(repository, digest)
        except SwarmletError as error:
            raise UpstreamUnavailable(str(error)) from error

    async def _record(self, image: ImageReference, result: ResolvedImage, fetched: FetchedImage | None) -> None:
        """Record an image and its signature if possible. Upstream images must be usable without a quorum."""
        try:
            async with asyncio.timeout(RECORD_TIMEOUT_S):
                if fetched is not None:
                    await self.cache.record(image, fetched)
                stored = self._calls.state.image_manifests.get(image.repository, {}).get(result.manifest.digest)
                if stored and result.signature and result.signature not in stored.value.signatures:
                    signatures = (*stored.value.signatures, result.signature)[-RECORDED_SIGNATURES_MAX:]
                    await self._calls.consensus.submit(stored.build_update("signature accepted", signatures=signatures))
        except (SwarmletError, TimeoutError) as error:
            log.warning("image_not_recorded", image=result.name, error=str(error) or "timed out")

    async def _on_resolve(self, caller: NodeId, request: _ResolveRequest) -> _ResolveResponse:
        await self._catch_up(request.revision)
        if not self._is_voter(self._calls.node_id):
            raise UpstreamUnavailable("the node that was asked is not a voter")
        if not self._may_resolve(caller, request):
            raise UpstreamDenied("no service, and no task of this node, uses it")
        image = await self.resolve(request.name, request.keys)
        return _ResolveResponse(image=image, revision=self._calls.state.revision)

    def _may_resolve(self, caller: NodeId, request: _ResolveRequest) -> bool:
        state = self._calls.state
        image = ImageReference.parse(request.name)
        if image is None:
            return False
        # A recorded image, such as that of a debug container, is no secret from a node: it replicates the records.
        if (image.digest or is_pushed(image.repository)) and find_image(state, image):
            return True
        templates = [service.value.spec.template for service in state.services.values()]
        templates += [task.value.template for task in state.tasks.values() if task.value.node == caller]
        # A task of an unpinned name may have the digest that the service's first task pulled.
        used_images = map(ImageReference.parse, {template.image for template in templates})
        return any(used_image and used_image.repository == image.repository for used_image in used_images)

    # On workers

    async def _ask_voter(self, name: str, keys: Sequence[str]) -> ResolvedImage:
        calls = self._calls
        failure = "none is reachable"
        voters = [node for node in calls.reachable_nodes() if self._is_voter(node)]
        random.SystemRandom().shuffle(voters)
        request = _ResolveRequest(name=name, keys=tuple(keys), revision=calls.state.revision)
        for voter in voters[:VOTERS_TRIED_MAX]:
            try:
                response = await calls.network.call(voter, RESOLVE, request)
            except SwarmletError as error:
                if isinstance(error, RemoteError) and error.code in _REMOTE_ERRORS:
                    raise _REMOTE_ERRORS[error.code](error.message) from error
                failure = f"{calls.name_of(voter)}: {error}"
            else:
                await self._catch_up(response.revision)
                return response.image
        raise UpstreamUnavailable(f"no voter could resolve it ({failure})")


def _build_result(image: ImageReference, manifest: ImageManifest) -> ResolvedImage:
    return ResolvedImage(name=image.pinned_to(manifest.digest), manifest=manifest)


async def _verify(
    image: ImageReference, manifest: ImageManifest, signatures: Sequence[ImageSignature], keys: Sequence[str]
) -> ResolvedImage:
    result = _build_result(image, manifest)
    if not keys:
        return result
    key, signature = await asyncio.to_thread(select_signature, signatures, image, manifest.digest, keys)
    return result.model_copy(update={"signed_by": key, "signature": signature})
