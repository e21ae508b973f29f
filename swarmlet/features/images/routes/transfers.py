"""Routes that bring upstream images into the cluster: from their registry, or from an archive."""

import asyncio
from contextlib import suppress
from functools import partial

from aiohttp import web

from swarmlet.api.call import Call
from swarmlet.api.routes import Routes
from swarmlet.api.schema import WriteReply
from swarmlet.errors import SwarmletError
from swarmlet.features.images import endpoints
from swarmlet.features.images.catalog import changes, manifests
from swarmlet.features.images.catalog.pins import build_explicit_pull
from swarmlet.features.images.catalog.queries import (
    check_digest,
    closure_of,
    is_linked,
    is_loaded,
    list_files,
    platforms_of,
    require_manifest,
    walk_manifests,
)
from swarmlet.features.images.pinning import ImagePinner
from swarmlet.features.images.recording import record_images
from swarmlet.features.images.schema import images as schema
from swarmlet.features.images.schema.images import ImageLoadRequest, ImagePullReply, ImagePullRequest
from swarmlet.features.images.services import ImageServices
from swarmlet.features.images.upstream.platforms import list_architectures
from swarmlet.model.ids import NodeId, StackName
from swarmlet.model.image_cache import image_name_hash
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.images import LOAD_REPOSITORY, ImageTag, is_pushed
from swarmlet.model.observed import ObservedState
from swarmlet.model.service.placement import normalize_architecture
from swarmlet.model.state import ClusterState
from swarmlet.model.warnings import WarningKind, WarningText
from swarmlet.workloads.controllers.nodes.commands import find_stored_node

PULL_STEP_S = 15.0
"""The time limit for each step of a request to pull an image: resolving, fetching signatures, and copying.

All three must fit in the minute for which a worker waits for a forwarded request.
"""

routes = Routes()


@routes.handle(endpoints.GET_IMAGE_AVAILABILITY, by_voter=True)
async def get_image_availability(call: Call[None, endpoints.ImageQuery]) -> schema.ImageAvailability:
    """Return whether a deploy of the stack could pull an image, as an alternative to building it."""
    pinner = ImagePinner(call.agent, call.principal, StackName(call.path["stack"]))
    return schema.ImageAvailability(is_available=await pinner.is_available(call.query.name))


@routes.handle(endpoints.PULL_IMAGE)
async def pull_image(call: Call[ImagePullRequest]) -> ImagePullReply:
    """Fetch an image with its signatures, and copy it to some nodes. Transfers continue after the response."""
    agent = call.agent
    request = call.body
    nodes = {find_stored_node(agent.consensus.replica.state, name).value.id for name in request.nodes}
    resolved = await agent.get(ImageServices).resolver.resolve(request.name, timeout_s=PULL_STEP_S)
    image = resolved.manifest

    warnings = []
    architectures = set(map(normalize_architecture, agent.get(ImageServices).resolver.list_machines()))
    if (supported := list_architectures(image)) is not None and architectures.isdisjoint(supported):
        warnings.append(
            WarningKind.PULLED_WITHOUT_NODE.describe(
                f"no node can run it, because it is built for {', '.join(platforms_of(image))}"
            )
        )
    # A `stale_reason` says why the registry has not confirmed the tag.
    if resolved.stale_reason:
        warnings.append(WarningKind.PULLED_FROM_CACHE.describe(f"the cached image is used: {resolved.stale_reason}"))
    elif not (is_pushed(image.repository) or is_loaded(agent.consensus.replica.state, image)):
        try:
            async with asyncio.timeout(PULL_STEP_S):
                await agent.get(ImageServices).resolver.cache_signatures(image)
        except (SwarmletError, TimeoutError) as error:
            warnings.append(
                WarningKind.PULLED_WITHOUT_SIGNATURES.describe(
                    f"its signatures, if it has any, were not fetched: {error or 'timed out'}"
                )
            )

    # Only a tag that its registry has just confirmed moves the stacks' pins. The client repeats with a digest.
    pulled = ImageReference.parse(resolved.name)
    if pulled and "@" not in request.name and not resolved.stale_reason:
        await call.commit(partial(build_explicit_pull, image=pulled, now=call.now()))

    # Copy files until the time is up. The client repeats the request while any are pending.
    state = agent.consensus.replica.state
    size_by_digest = closure_of(state, require_manifest(state, image.repository, image.digest), with_referrers=True)
    # `size_by_digest` may include platforms that an upstream index names, but that the cluster has not fetched. Only
    # the files of the recorded manifests are copied.
    recorded_digests = list_files(walk_manifests(state, [image], with_referrers=True))
    recorded_sizes = {digest: size_by_digest[digest] for digest in recorded_digests}
    pending_by_node = {node: dict(recorded_sizes) for node in {agent.node_id, *nodes}}
    with suppress(TimeoutError):
        async with asyncio.timeout(PULL_STEP_S):
            # Bring each file to this node, record it in the cluster if it is new, and then send it to the other nodes.
            for digest in recorded_digests:
                await agent.get(ImageServices).distributor.ensure(image.repository, digest)
                if digest not in agent.consensus.replica.state.image_blobs:
                    await agent.get(ImageServices).distributor.commit(image.repository, digest)
                for node, sizes in pending_by_node.items():
                    if node != agent.node_id:
                        await agent.get(ImageServices).distributor.copy_to(node, image.repository, digest)
                    del sizes[digest]

    warnings += _describe_damaged_nodes(agent.take_snapshot().observed, nodes, resolved.name)
    pending_bytes = 0
    for sizes in pending_by_node.values():
        # An empty file counts too, because zero tells the client that the pull is complete.
        pending_bytes += sum(max(size_bytes, 1) for size_bytes in sizes.values())
    return schema.ImagePullReply(image=resolved.name, pending_bytes=pending_bytes, warnings=warnings)


def _describe_damaged_nodes(observed: ObservedState, nodes: set[NodeId], image: str) -> list[WarningText]:
    """Return a warning for each node that cannot run an image. A copy of its files does not repair a node's Podman."""
    warnings = []
    for node in observed.nodes.values():
        if node.id in nodes and image_name_hash(image) in node.node_problems.damaged_images:
            warnings.append(
                WarningKind.PULLED_TO_DAMAGED_NODE.describe(
                    f"{node.name} can't run it, because its Podman is damaged: see 'swarmlet status'"
                )
            )
    return warnings


@routes.handle(endpoints.LOAD_IMAGE)
async def load_image(call: Call[ImageLoadRequest]) -> WriteReply:
    """Record manifests under an upstream name, as if its registry had delivered them."""
    agent = call.agent
    request = call.body
    now = call.now()
    reference = ImageReference.parse(request.repository)
    is_full_name = reference and reference.registry and reference.repository == request.repository
    if not is_full_name or is_pushed(request.repository):
        raise web.HTTPBadRequest(text="expected the full name of an upstream repository: docker.io/library/nginx")

    await agent.consensus.read_barrier()
    read = partial(agent.get(ImageServices).distributor.read_bytes, LOAD_REPOSITORY)
    # The client has uploaded the files to a staging repository. Each manifest's blobs must be there too.
    parts = []
    for digest, media_type in request.manifests.items():
        _check_uploaded(agent.consensus.replica.state, digest)
        part = manifests.parse_manifest(request.repository, await read(digest), media_type, now)
        for blob in part.blobs:
            _check_uploaded(agent.consensus.replica.state, blob.digest)
        config = manifests.config_of(part)
        parts.append(manifests.with_platform(part, await read(config.digest)) if config else part)
    if parts:
        pulled_digests = tuple(map(check_digest, request.pulled_digests))
        parts[0] = parts[0].model_copy(update={"pulled_digests": pulled_digests})

    # An image without a tag gets one from its digest, so that garbage collection keeps it. An attached artifact, which
    # has a subject or a `sha256-…` tag, needs no such protection: it lives as long as its image.
    default_tags = {}
    if parts and not parts[0].subject:
        top_digest = parts[0].digest  # the image's own manifest or index comes first
        short_digest = top_digest.removeprefix("sha256:")[:12]
        default_tags[f"loaded-{short_digest}"] = top_digest
    tags = []
    for name, digest in (request.tags or default_tags).items():
        is_attached_artifact = name.startswith("sha256-")
        tag = ImageTag(
            repository=request.repository,
            tag=changes.check_tag(name),
            digest=check_digest(digest),
            updated_at=now,
            is_loaded=not is_attached_artifact,
        )
        tags.append(tag)
    return await record_images(call, parts, tags)


def _check_uploaded(state: ClusterState, digest: str) -> None:
    """Raise `CatalogError` unless the client has uploaded a blob to the staging repository for loads."""
    if not is_linked(state, LOAD_REPOSITORY, check_digest(digest)):
        raise changes.blob_unknown(LOAD_REPOSITORY, digest)
