"""Resolve image names to manifests, and verify their signatures, from any node.

- Only voters contact upstream registries for this, since only they have the logins and may write records. A worker
  may ask a voter to resolve only the image of a service, or of one of the worker's own tasks.
- A recorded digest needs no registry, voter or quorum. A tag is always looked up in its registry, and the cached tag
  is the fallback. An image that was loaded from an archive is resolved like a pushed one.
- The signature that a deploy accepts is recorded with the manifest, so nodes verify it again without a registry.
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

from swarmlet.cluster.transport import RemoteError, Rpc, TrustLevel
from swarmlet.errors import SwarmletError
from swarmlet.features.images.catalog.queries import find_image, find_manifest, is_linked, is_loaded, referrers_of
from swarmlet.features.images.distribution.distributor import Distributor
from swarmlet.features.images.signing.signatures import ImageUnverified, select_signature
from swarmlet.features.images.upstream.cache import FetchedImage, UpstreamCache
from swarmlet.features.images.upstream.platforms import select_children
from swarmlet.features.images.upstream.reader import UpstreamReader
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
"""How long this node waits for its replica of the cluster state to catch up with the leader."""
RECORD_TIMEOUT_S = 5.0
CALL_TIMEOUT_S = TIMEOUT_S + 2 * CATCH_UP_S + RECORD_TIMEOUT_S
VOTERS_TRIED_MAX = 3
CONCURRENT_LOOKUPS_MAX = 16
"""The limit for each registry, so that a stalled registry delays no lookups in other registries."""
RECORDED_SIGNATURES_MAX = 8
_FINAL_ERRORS = (ImageNotFound, UpstreamDenied, ForbiddenAddress, UnexpectedStatus, UpstreamError, ImageUnverified)
_REMOTE_ERRORS = {kind.__name__: kind for kind in _FINAL_ERRORS} | {RateLimited.__name__: UpstreamUnavailable}
"""Maps the code of a voter's error to the exception to raise here. After these errors, no other voter is asked."""

log = structlog.get_logger()


class ResolvedImage(FrozenModel):
    """The manifest or index that an image name refers to."""

    name: str
    """Fully qualified and pinned: `REPOSITORY[:TAG]@DIGEST`."""
    manifest: ImageManifest
    """The manifest may be missing from the catalog if it could not be recorded, such as without a quorum."""
    stale_reason: str = ""
    """Why the cached image was used instead of the registry's response."""
    signed_by: str = ""
    """The public key that verified `signature`, if keys were required."""
    signature: ImageSignature | None = None


class _ResolveRequest(FrozenModel):
    name: str
    keys: tuple[str, ...]
    revision: int
    """The caller's store revision. The voter catches up with it before it checks the request."""


class _ResolveResponse(FrozenModel):
    image: ResolvedImage
    revision: int
    """The voter's store revision after it has recorded the image. The caller catches up with it."""


# A member may resolve only in a repository that a service, or one of its own tasks, uses.
RESOLVE = Rpc("image.resolve", _ResolveRequest, _ResolveResponse, TrustLevel.MEMBER, CALL_TIMEOUT_S)


class ImageResolver:
    """Resolves the names of upstream and pushed images. It does not check whether a user may read them."""

    def __init__(self, distributor: Distributor, upstream: UpstreamReader) -> None:
        self._distributor = distributor
        self._calls = distributor.calls
        self._upstream = upstream
        self.cache = UpstreamCache(distributor, upstream)
        self._lookup_limits_by_registry: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()
        self._calls.network.serve(RESOLVE, self._on_resolve)

    async def resolve(
        self, name: str, keys: Sequence[str] = (), *, is_dry_run: bool = False, timeout_s: float = TIMEOUT_S
    ) -> ResolvedImage:
        """Resolve a full or short image name, and record the image so that its blobs can be read.

        Args:
            keys: If given, the image must be signed with one of these public keys.
            is_dry_run: Record nothing. Applies only on a voter.
            timeout_s: Limits the wait for registries. Applies only on a voter.

        Raises:
            UpstreamError: If the name cannot be resolved. `localhost/` names and image ids never can.
            ImageUnverified: If the image is not signed as required.
        """
        if (image := parse_remote_name(name)) is None:
            raise ImageNotFound("it does not name an image in a registry")
        # A digest that the cluster has recorded needs no registry, unless its signature must be verified.
        if not keys and (manifest := self._find_fully_recorded(image)):
            return _build_result(image, manifest)
        if not self._is_voter(self._calls.node_id):
            return await self._ask_voter(name, keys)
        if is_pushed(image.repository):
            return await self._resolve_pushed(image, keys, is_dry_run, timeout_s)

        # A short name is tried in each search registry. Only "not found" and "denied" lead to the next registry: during
        # an outage, the name must not resolve to someone else's image there.
        deadline = asyncio.get_running_loop().time() + timeout_s
        failure: UpstreamError = ImageNotFound("no registry is searched for it")
        candidates = [image] if image.registry else await self.expand(image)
        for candidate in candidates:
            try:
                return await self._resolve_upstream(candidate, keys, is_dry_run, deadline)
            except (ImageNotFound, UpstreamDenied) as error:
                # A denial takes precedence in the report, because that registry may well have the image.
                if not isinstance(failure, UpstreamDenied):
                    failure = error
        raise failure

    async def peek_digest(self, image: ImageReference, timeout_s: float) -> str:
        """Return the digest that an upstream tag has now, or "" if that is not known in time. Nothing is recorded."""
        if self._is_voter(self._calls.node_id):
            with suppress(UpstreamError, TimeoutError):
                async with (
                    asyncio.timeout(timeout_s),
                    self._get_lookup_limit(image),
                    self._upstream.open(image) as client,
                ):
                    return await client.peek_digest(image.effective_tag)
        return ""

    async def verify_signature(self, name: str, key_pem: str) -> None:
        """Verify on this node that a pinned image is signed with a key. Raises `ImageUnverified`."""
        image = ImageReference.parse(name)
        if image is None or not image.registry or not image.digest:
            raise ImageUnverified("a signed image needs a registry and a digest")
        # Try the signatures that are recorded with the manifest, which needs no network.
        if manifest := find_image(self._calls.state, image):
            try:
                await asyncio.to_thread(select_signature, manifest.signatures, image, image.digest, [key_pem])
            except ImageUnverified:
                pass  # none of them matches the key
            else:
                return

        # Otherwise look for a signature. It is verified here too, since another node may have supplied it.
        try:
            signature = (await self.resolve(name, [key_pem])).signature
        except UpstreamError as error:
            raise ImageUnverified(str(error)) from error
        await asyncio.to_thread(select_signature, [signature] if signature else [], image, image.digest, [key_pem])

    async def cache_signatures(self, manifest: ImageManifest) -> None:
        """Record the artifacts that hold an upstream image's signatures, so that they can be saved with it."""
        image = ImageReference.parse(f"{manifest.repository}@{manifest.digest}")
        manifest_names = list[str]()
        assert image is not None, "it was resolved"
        async with self._get_lookup_limit(image), self._upstream.open(image) as client:

            async def fetch(kind: str, name: str) -> bytes:
                """Fetch an object, and note the name of each manifest that the search for signatures reads."""
                content = await client.fetch(kind, name)
                if kind == "manifests":
                    manifest_names.append(name)
                return content

            await find_signatures(fetch, manifest.digest)  # called only so that `fetch` fills `manifest_names`
            for name in manifest_names:
                is_digest = ":" in name  # `sha256:…`, as opposed to a tag
                artifact = replace(image, digest=name) if is_digest else replace(image, tag=name, digest="")
                await self.cache.record(artifact, await self.cache.fetch(client, artifact, ()))

    async def expand(self, short_name: ImageReference) -> list[ImageReference]:
        """Return the upstream images that a short name can mean, in order. Raises `UpstreamError`."""
        candidates = await asyncio.to_thread(load_candidates, short_name)
        return [candidate for candidate in candidates if not is_pushed(candidate.repository)]

    def _get_lookup_limit(self, image: ImageReference) -> asyncio.Semaphore:
        """Return the semaphore that limits the concurrent lookups in an image's registry."""
        return self._lookup_limits_by_registry.setdefault(image.registry, asyncio.Semaphore(CONCURRENT_LOOKUPS_MAX))

    def _is_voter(self, node: NodeId) -> bool:
        return self._calls.state.role_of(node) is NodeRole.VOTER

    def list_machines(self) -> Collection[str]:
        """Return the architectures of the nodes, as named by `uname -m`."""
        nodes = self._calls.membership.observed().nodes.values()
        return {platform.machine(), *(node.facts.architecture for node in nodes if node.facts)}

    def _find_fully_recorded(self, image: ImageReference) -> ImageManifest | None:
        """Return the manifest if the name has a digest, and the image is recorded for all the nodes' platforms."""
        state = self._calls.state
        manifest = find_image(state, image) if image.digest else None
        children = select_children(manifest, self.list_machines()) if manifest and manifest.children else ()
        for child in children:
            if not find_manifest(state, image.repository, child.digest):
                return None
        return manifest

    async def _catch_up(self, revision: int | None = None) -> None:
        """Try to catch up with the leader, unless `revision` is already reached. Without a quorum, use stale state."""
        if revision is None or self._calls.state.revision < revision:
            with suppress(SwarmletError, TimeoutError):
                await self._calls.consensus.read_barrier(CATCH_UP_S)

    # On voters

    async def _resolve_upstream(
        self, image: ImageReference, keys: Sequence[str], is_dry_run: bool, deadline: float
    ) -> ResolvedImage:
        """Resolve an image in its upstream registry and record it, or use the cached image if the registry fails."""
        # An image that was loaded from an archive overrides the registry's.
        if (recorded := find_image(self._calls.state, image)) and is_loaded(self._calls.state, recorded):
            return await self._resolve_pushed(image, keys, is_dry_run, deadline - asyncio.get_running_loop().time())
        try:
            try:
                async with (
                    asyncio.timeout_at(deadline),
                    self._get_lookup_limit(image),
                    self._upstream.open(image) as client,
                ):
                    fetched = await self.cache.fetch(client, image, self.list_machines())
                    signatures = await find_signatures(client.fetch, fetched.manifest.digest) if keys else []
            except TimeoutError:
                # The outer handler catches this, and treats it like any other failure of the registry.
                raise UpstreamUnavailable(f"{image.registry} did not respond in time") from None
        except UpstreamError as error:
            # Fall back on the cached image.
            with suppress(ImageUnverified, UpstreamError):
                result = await self._resolve_cached(image, keys, is_dry_run)
                return result.model_copy(update={"stale_reason": str(error)})
            raise  # the cache has no usable image either, so report the registry's error

        result = await _verify(image, fetched.manifest, signatures, keys)
        if not is_dry_run:
            await self._record(image, result, fetched)
        return result

    async def _resolve_cached(self, image: ImageReference, keys: Sequence[str], is_dry_run: bool) -> ResolvedImage:
        """Resolve an upstream image from the cluster's cache alone."""
        if (cached := find_image(self._calls.state, image)) is None:
            raise ImageNotFound("it is not cached")
        with suppress(ImageUnverified):
            return await _verify(image, cached, cached.signatures, keys)
        # No recorded signature matches, but `cache_signatures` may have stored other signatures as artifacts in the
        # cluster's own registry. `_resolve_pushed` searches there.
        return await self._resolve_pushed(image, keys, is_dry_run, CATCH_UP_S)

    async def _resolve_pushed(
        self, image: ImageReference, keys: Sequence[str], is_dry_run: bool, timeout_s: float
    ) -> ResolvedImage:
        """Resolve an image, and verify its signature, from the content of the cluster's own registry."""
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
        """Read an object from the cluster's registry, as `UpstreamClient.fetch` does from an upstream registry."""
        state = self._calls.state
        if kind == "referrers":
            referrers = sorted(referrers_of(state, repository, name), key=lambda referrer: referrer.created_at)
            entries = [{"digest": entry.digest, "artifactType": entry.artifact_type} for entry in referrers]
            return msgspec.json.encode({"manifests": entries})
        manifest = find_manifest(state, repository, name)
        digest = manifest.digest if manifest else name  # a name that is no manifest's is taken as a blob's digest
        if not is_linked(state, repository, digest):
            raise ImageNotFound("it is not in the cluster's registry")
        try:
            return await self._distributor.read_bytes(repository, digest)
        except SwarmletError as error:
            raise UpstreamUnavailable(str(error)) from error

    async def _record(self, image: ImageReference, result: ResolvedImage, fetched: FetchedImage | None) -> None:
        """Record an image and its accepted signature. A failure is only logged, so that pulls work without a quorum."""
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
        """Resolve an image on behalf of a worker."""
        await self._catch_up(request.revision)
        if not self._is_voter(self._calls.node_id):
            raise UpstreamUnavailable("the node that was asked is not a voter")
        if not self._may_resolve(caller, request):
            raise UpstreamDenied("no service, and no task of this node, uses it")
        image = await self.resolve(request.name, request.keys)
        return _ResolveResponse(image=image, revision=self._calls.state.revision)

    def _may_resolve(self, caller: NodeId, request: _ResolveRequest) -> bool:
        """Return whether a worker may have this voter resolve an image, which can use the cluster's logins."""
        state = self._calls.state
        image = ImageReference.parse(request.name)
        if image is None:
            return False
        # A recorded image, such as that of a debug container, reveals nothing: every node replicates the records.
        if (image.digest or is_pushed(image.repository)) and find_image(state, image):
            return True
        templates = [service.value.spec.template for service in state.services.values()]
        templates += [task.value.template for task in state.tasks.values() if task.value.node == caller]
        # Only repositories are compared, because a task whose image has a tag may ask for the digest that the service's
        # first task pulled.
        used_images = map(ImageReference.parse, {template.image for template in templates})
        return any(used_image and used_image.repository == image.repository for used_image in used_images)

    # On workers

    async def _ask_voter(self, name: str, keys: Sequence[str]) -> ResolvedImage:
        """Have a random voter resolve an image, and try others if that voter fails for a reason of its own."""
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
    """Return the resolved image. If keys are given, raise `ImageUnverified` unless one of them has signed it."""
    result = _build_result(image, manifest)
    if not keys:
        return result
    key, signature = await asyncio.to_thread(select_signature, signatures, image, manifest.digest, keys)
    return result.model_copy(update={"signed_by": key, "signature": signature})
