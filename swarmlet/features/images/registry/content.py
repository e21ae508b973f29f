"""The registry's routes that read and delete blobs and manifests, and that record manifests.

A pushing client skips content for which `HEAD` succeeds. So for a caller that may push, `HEAD` also confirms the copies
and renews the upload: garbage collection then spares that content, and content that is lost is pushed again.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from http import HTTPStatus

from aiohttp import web

from swarmlet.api.agent_context import AGENT
from swarmlet.api.authorization import catch_up_with_leader, principal_of, requires
from swarmlet.api.call import note_for_audit
from swarmlet.api.endpoint import in_any_stack
from swarmlet.api.schema import REVISION_HEADER
from swarmlet.api.transactions import commit_change
from swarmlet.errors import SwarmletError
from swarmlet.features.images.blob_errors import BlobUnavailable, DigestMismatch
from swarmlet.features.images.catalog import changes, queries
from swarmlet.features.images.catalog.manifests import config_of, parse_manifest, with_platform
from swarmlet.features.images.registry.protocol import REPOSITORY_PATH, authorize_repository, created_response
from swarmlet.features.images.responses import blob_response, content_headers, manifest_response
from swarmlet.features.images.services import ImageServices
from swarmlet.model.access import Permission
from swarmlet.model.images import is_pushed, owning_stack
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction

BLOB_PATH = REPOSITORY_PATH + "/blobs/{digest}"
MANIFEST_PATH = REPOSITORY_PATH + "/manifests/{reference}"

routes = web.RouteTableDef()


@routes.get(BLOB_PATH)
@requires(in_any_stack(Permission.INSPECT), by_voter=True)
async def read_blob(request: web.Request) -> web.StreamResponse:
    """Send a blob that the repository links, or a range of it."""
    agent = request.app[AGENT]
    repository = authorize_repository(request, Permission.INSPECT)
    digest = queries.check_digest(request.match_info["digest"])
    # Another node may just have recorded the blob, so catch up before reporting it as unknown.
    if not queries.is_linked(agent.consensus.replica.state, repository, digest):
        await catch_up_with_leader(agent)
    if (size_bytes := queries.linked_size(agent.consensus.replica.state, repository, digest)) is None:
        raise changes.blob_unknown(repository, digest)
    if request.method != "HEAD":
        return await blob_response(request, agent.get(ImageServices).distributor, repository, digest)
    if not await _confirm_for_push(request, repository, digest):
        raise changes.blob_unknown(repository, digest)
    return web.Response(headers=content_headers(digest, size_bytes) | {"Accept-Ranges": "bytes"})


@routes.get(MANIFEST_PATH)
@requires(in_any_stack(Permission.INSPECT), by_voter=True)
async def read_manifest(request: web.Request) -> web.Response:
    """Send the manifest that a tag or digest names."""
    agent = request.app[AGENT]
    repository = authorize_repository(request, Permission.INSPECT)
    reference = _parse_reference(request)
    # Only a known digest can be served from a stale replica. A tag may just have moved, and another node may just have
    # recorded an unknown digest.
    if reference not in agent.consensus.replica.state.image_manifests.get(repository, ()):
        await catch_up_with_leader(agent)
    manifest = queries.require_manifest(agent.consensus.replica.state, repository, reference)
    # A pushing client skips its upload if `HEAD` succeeds, so lost content must be reported as unknown.
    if request.method == "HEAD" and not await _confirm_for_push(request, repository, manifest.digest):
        raise queries.manifest_unknown(repository, reference)
    return await manifest_response(
        agent.get(ImageServices).distributor, repository, manifest.digest, manifest.media_type
    )


@routes.put(MANIFEST_PATH)
@requires(in_any_stack(Permission.DEPLOY))
async def put_manifest(request: web.Request) -> web.Response:
    """Store a manifest whose blobs and children the repository has, and bind the tag in the path to it."""
    agent = request.app[AGENT]
    repository = authorize_repository(request, Permission.DEPLOY)
    changes.check_not_managed(repository)
    reference = _parse_reference(request)
    content = await request.read()
    distributor = agent.get(ImageServices).distributor
    is_digest = ":" in reference
    tags = [] if is_digest else [changes.check_tag(reference)]
    now = agent.clocks.now()
    manifest = await asyncio.to_thread(parse_manifest, repository, content, request.content_type, now)
    if is_digest and reference != manifest.digest:
        raise DigestMismatch(reference, manifest.digest)

    await agent.consensus.read_barrier()
    # The parts are checked first, so that a manifest cannot make this node read another repository's blob.
    changes.check_manifest_parts(agent.consensus.replica.state, manifest)
    if (config := config_of(manifest)) is not None:
        manifest = with_platform(manifest, await distributor.read_bytes(repository, config.digest, config.size_bytes))
    await distributor.add(repository, content)
    response = created_response(repository, "manifests", manifest.digest)
    if manifest.subject:
        response.headers["OCI-Subject"] = manifest.subject
    return await _commit(request, response, lambda state: changes.build_manifest_record(state, manifest, tags))


@routes.delete(MANIFEST_PATH)
@requires(in_any_stack(Permission.DEPLOY))
async def delete_manifest(request: web.Request) -> web.Response:
    """Delete a tag, or by digest a manifest that is not in use, with its tags."""
    repository = authorize_repository(request, Permission.DEPLOY)
    reference = _parse_reference(request)
    changes.check_not_managed(repository)
    is_digest = ":" in reference
    build = changes.build_manifest_removal if is_digest else changes.build_tag_removal
    await request.app[AGENT].consensus.read_barrier()
    response = web.Response(status=HTTPStatus.ACCEPTED)
    return await _commit(request, response, lambda state: build(state, repository, reference))


@routes.delete(BLOB_PATH)
@requires(in_any_stack(Permission.DEPLOY))
async def delete_blob(request: web.Request) -> web.Response:
    """Unlink a blob that none of the repository's manifests names."""
    repository = authorize_repository(request, Permission.DEPLOY)
    digest = queries.check_digest(request.match_info["digest"])
    await request.app[AGENT].consensus.read_barrier()
    response = web.Response(status=HTTPStatus.ACCEPTED)
    return await _commit(request, response, lambda state: changes.build_blob_removal(state, repository, digest))


def _parse_reference(request: web.Request) -> str:
    """Return the tag or the validated digest in the request's path."""
    reference = request.match_info["reference"]
    return queries.check_digest(reference) if ":" in reference else reference


async def _confirm_for_push(request: web.Request, repository: str, digest: str) -> bool:
    """Handle a `HEAD` from a client that may be pushing, and return False if the content is lost.

    Such a client skips the upload if `HEAD` succeeds. So the blob is committed again as if it had just been uploaded,
    which replicates it and protects it from garbage collection.
    """
    agent = request.app[AGENT]
    principal = principal_of(request)
    if not is_pushed(repository) or not principal.has_permission(Permission.DEPLOY, owning_stack(repository)):
        return True  # this client cannot push here
    if agent.consensus.has_recent_leader_contact:
        with suppress(SwarmletError):  # the caller may be pulling, which needs neither a quorum nor two copies
            await agent.get(ImageServices).distributor.commit(repository, digest)
            return True
    # The blob could not be committed again, so only check that this node can still get the content.
    try:
        await agent.get(ImageServices).distributor.ensure(repository, digest)
    except BlobUnavailable:
        return False
    return True


async def _commit(
    request: web.Request, response: web.Response, build: Callable[[ClusterState], Transaction]
) -> web.Response:
    """Commit a transaction, and return the response with the new store revision in a header."""
    revision, _ = await commit_change(request.app[AGENT], build, partial(note_for_audit, request))
    response.headers[REVISION_HEADER] = str(revision)
    return response
