"""The registry's blob uploads: monolithic, chunked and resumable, or mounted from another repository.

An upload is a file on one voter. Its URL names that voter, so other nodes can forward the upload's requests to it.
"""

import re
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from http import HTTPStatus

from aiohttp import web

from swarmlet._util.shares import is_within_share
from swarmlet.api.access.auditing import ALREADY_AUDITED
from swarmlet.api.agent_context import AGENT, AgentContext
from swarmlet.api.authorization import catch_up_with_leader, principal_of, requires
from swarmlet.api.call import COMMIT_REASON
from swarmlet.api.connections import streams_body
from swarmlet.api.endpoint import in_any_stack
from swarmlet.features.images.blob_errors import NotReplicated, TooManyTransfers, TransferFailed, UploadUnavailable
from swarmlet.features.images.catalog.errors import CatalogError, ErrorCode
from swarmlet.features.images.catalog.queries import check_digest, has_content, stored_bytes_of
from swarmlet.features.images.registry.protocol import (
    REPOSITORY_PATH,
    authorize_repository,
    created_response,
    location_of,
    resolve_repository,
)
from swarmlet.features.images.responses import error_response
from swarmlet.features.images.services import ImageServices
from swarmlet.features.images.store import UPLOAD_STALL_S, Upload
from swarmlet.model.access import Permission
from swarmlet.model.images import owning_stack
from swarmlet.model.policy import describe_exceeded_limit
from swarmlet.model.quantities import format_size
from swarmlet.workloads.admission.policies.enforcement import effective_policy

UPLOADS_PATH = REPOSITORY_PATH + "/blobs/uploads/"
UPLOAD_PATH = UPLOADS_PATH + "{upload_node:[^/_]+}{upload:[^/]*}"
"""Ends with the node that holds the upload, an underscore, and the id of the upload."""
# The limits on a node's open uploads, for one stack and for all. They leave room for the node's own downloads.
STACK_UPLOADS_MAX = 64
CLIENT_UPLOADS_MAX = 256
SHARE_CHECK_BYTES = 16 << 20
"""The stack's storage limits are checked each time that an upload has grown by this much."""

routes = web.RouteTableDef()


@routes.post(UPLOADS_PATH)
@requires(in_any_stack(Permission.DEPLOY))
@streams_body
async def start_upload(request: web.Request) -> web.Response:
    """Mount a blob (`mount` and `from`), store the body as a blob (`digest`), or else open an upload."""
    repository = authorize_repository(request, Permission.DEPLOY)
    if "mount" in request.query and await _try_mount(request, repository, check_digest(request.query["mount"])):
        return _acknowledge(request, repository, request.query["mount"], "mounted")
    digest = check_digest(request.query["digest"]) if "digest" in request.query else ""
    upload = await _open_upload(request, repository)
    if not digest:
        return _report_progress(request, upload, HTTPStatus.ACCEPTED)
    try:
        refusal = await _append(request, upload)
        return refusal or await _finish(request, upload, digest)
    finally:
        await upload.discard()


@routes.get(UPLOAD_PATH)
@requires(in_any_stack(Permission.DEPLOY), by_voter=True)  # only voters have uploads, so a worker forwards this read
async def get_upload(request: web.Request) -> web.Response:
    """Report how much of an upload has arrived, so that the client can resume it."""
    return _report_progress(request, _find_upload(request), HTTPStatus.NO_CONTENT)


@routes.patch(UPLOAD_PATH)
@requires(in_any_stack(Permission.DEPLOY))
@streams_body
async def append_to_upload(request: web.Request) -> web.Response:
    """Append the body to an upload."""
    upload = _find_upload(request)
    refusal = await _append(request, upload)
    return refusal or _report_progress(request, upload, HTTPStatus.ACCEPTED)


@routes.put(UPLOAD_PATH)
@requires(in_any_stack(Permission.DEPLOY))
@streams_body
async def finish_upload(request: web.Request) -> web.Response:
    """Append the body to an upload, verify its `digest`, and respond once enough nodes have synced it."""
    upload = _find_upload(request)
    digest = check_digest(request.query.get("digest", ""))
    refusal = await _append(request, upload)
    return refusal or await _finish(request, upload, digest)


@routes.delete(UPLOAD_PATH)
@requires(in_any_stack(Permission.DEPLOY))
async def cancel_upload(request: web.Request) -> web.Response:
    """Discard an upload."""
    await _find_upload(request).discard()
    request[ALREADY_AUDITED] = True  # nothing in the cluster has changed
    return web.Response(status=HTTPStatus.NO_CONTENT)


async def _try_mount(request: web.Request, repository: str, digest: str) -> bool:
    """Try to link a blob from another repository, and return whether that worked.

    A source that the caller may not read gives the same result as a source without the blob, which reveals nothing.
    """
    agent = request.app[AGENT]
    with suppress(CatalogError, NotReplicated):  # the client then uploads the blob
        source = resolve_repository(request.query.get("from", ""))
        if principal_of(request).has_permission(Permission.INSPECT, owning_stack(source)):
            await catch_up_with_leader(agent)
            if has_content(agent.consensus.replica.state, source, digest):
                await agent.get(ImageServices).distributor.commit(repository, digest)
                return True
    return False


async def _open_upload(request: web.Request, repository: str) -> Upload:
    """Start an upload. If the limit on open uploads is reached, first discard the oldest abandoned one.

    Abandoned uploads are common: a failed mount opens an upload that the client may never use.
    """
    images = request.app[AGENT].get(ImageServices)
    stack = owning_stack(repository)
    now = time.monotonic()
    # Uploads without a repository are this node's own downloads, which do not count.
    client_uploads = [upload for upload in images.store.uploads.values() if upload.repository]
    stack_uploads = [upload for upload in client_uploads if owning_stack(upload.repository) == stack]
    if len(stack_uploads) >= STACK_UPLOADS_MAX:
        competing_uploads = stack_uploads
        limit = STACK_UPLOADS_MAX
    else:
        competing_uploads = client_uploads
        limit = CLIENT_UPLOADS_MAX

    # A stack may displace its own empty uploads, but another stack's uploads only once they have stalled.
    abandoned = []
    for upload in competing_uploads:
        is_stalled = now - upload.active_at > UPLOAD_STALL_S
        is_own_and_empty = upload in stack_uploads and not upload.size_bytes
        if not upload.is_busy and (is_stalled or is_own_and_empty):
            abandoned.append(upload)
    if len(competing_uploads) >= limit:
        if not abandoned:
            raise TooManyTransfers(limit)
        await min(abandoned, key=lambda upload: upload.active_at).discard()
    return images.distributor.start_upload(repository)


def _find_upload(request: web.Request) -> Upload:
    """Return the open upload that the request's path names, after checking the caller's permission."""
    repository = authorize_repository(request, Permission.DEPLOY)
    upload_id = request.match_info["upload"].removeprefix("_")  # the path ends with `<node id>_<upload id>`
    upload = request.app[AGENT].get(ImageServices).store.uploads.get(upload_id)
    if upload is None or upload.repository != repository:
        message = "the upload is unknown: it was idle for too long, or its node has restarted: push again"
        raise CatalogError(ErrorCode.BLOB_UPLOAD_UNKNOWN, message)
    return upload


async def _append(request: web.Request, upload: Upload) -> web.Response | None:
    """Append the request's body, or return the error response if it does not continue the upload."""
    expected_size_bytes = None  # the upload's size after this request, if the request announces it
    if (text := request.headers.get("Content-Range")) is not None:
        # The groups are the offsets of the first and the last byte. The first must be the upload's current size.
        match = re.fullmatch(r"(?:bytes[ =])?([0-9]{1,19})-(-1|[0-9]{1,19})(?:/[0-9*]+)?", text)
        if match is None or int(match[1]) != upload.size_bytes:
            message = f"the upload has {upload.size_bytes} bytes, so Content-Range must be {upload.size_bytes}-END"
            status = HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE
            return error_response(ErrorCode.BLOB_UPLOAD_INVALID, message, status, _progress_headers(request, upload))
        expected_size_bytes = int(match[2]) + 1
    try:
        await upload.append(_read_within_limits(request, upload))
    except CatalogError:
        await upload.discard()
        raise
    except UploadUnavailable as error:
        code = ErrorCode.BLOB_UPLOAD_INVALID if error.is_busy else ErrorCode.BLOB_UPLOAD_UNKNOWN
        error_status = HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE if error.is_busy else 0  # 0 is the code's default
        raise CatalogError(code, str(error), error_status) from None
    except (TransferFailed, web.RequestPayloadError) as error:
        raise CatalogError(ErrorCode.BLOB_UPLOAD_INVALID, f"the upload was interrupted: {error}") from None

    if expected_size_bytes is not None and upload.size_bytes != expected_size_bytes:
        await upload.discard()
        raise CatalogError(ErrorCode.SIZE_INVALID, "the body's size does not match its Content-Range: push again")
    return None


async def _read_within_limits(request: web.Request, upload: Upload) -> AsyncIterator[bytes]:
    """Yield the request's body, and periodically check the stack's image quota and its fair share of the disk."""
    stack = owning_stack(upload.repository)  # None for the cluster's own repositories, which these limits exempt
    next_check_bytes = 0
    async for chunk in request.content.iter_any():
        if stack and upload.size_bytes >= next_check_bytes:
            next_check_bytes = upload.size_bytes + SHARE_CHECK_BYTES
            _check_image_quota(request.app[AGENT], stack, len(chunk))
            await _check_disk_share(request.app[AGENT], stack)
        yield chunk


def _check_image_quota(agent: AgentContext, stack: str, added_bytes: int) -> None:
    """Raise `CatalogError` if more bytes would take a stack's images beyond the limit of its policy."""
    state = agent.consensus.replica.state
    limit = effective_policy(state, stack).image_bytes_max
    pending_bytes = _measure_uploads(agent, stack) + added_bytes
    assert limit is not None
    # If even the blobs of all stacks fit in the limit, the expensive sum for this stack is unnecessary.
    if pending_bytes + sum(blob.value.size_bytes for blob in state.image_blobs.values()) <= limit:
        return
    if (size_bytes := pending_bytes + stored_bytes_of(state, stack)) > limit:
        use = f"would have {format_size(size_bytes)} of images (see 'swarmlet image rm')"
        message = describe_exceeded_limit(stack, use, format_size(limit), "--max-images SIZE")
        raise CatalogError(ErrorCode.DENIED, message)


def _measure_uploads(agent: AgentContext, stack: str) -> int:
    """Return the bytes in a stack's unfinished uploads on this node."""
    return sum(
        upload.size_bytes
        for upload in agent.get(ImageServices).store.uploads.values()
        if owning_stack(upload.repository) == stack
    )


async def _check_disk_share(agent: AgentContext, stack: str) -> None:
    """Raise `CatalogError` if a stack's images take more than its fair share of this node's disk."""
    free_bytes, total_bytes = await agent.get(ImageServices).store.measure_disk()
    # Adding up a stack's images is slow. It is unnecessary if the stack would be within its share even if everything
    # on the disk were its own. A completely full disk is reported by the store instead.
    if not free_bytes or is_within_share(total_bytes - free_bytes, free_bytes):
        return
    used_bytes = stored_bytes_of(agent.consensus.replica.state, stack) + _measure_uploads(agent, stack)
    if not is_within_share(used_bytes, free_bytes):
        raise CatalogError(
            ErrorCode.DENIED,
            f"the images of {stack} take {format_size(used_bytes)}, its share of a disk with "
            f"{format_size(free_bytes)} left: remove some with 'swarmlet image rm', or enlarge the disk",
        )


async def _finish(request: web.Request, upload: Upload, digest: str) -> web.Response:
    """Verify, replicate and record an upload, and return the response that confirms it."""
    await request.app[AGENT].get(ImageServices).distributor.finish_upload(upload, digest)
    return _acknowledge(request, upload.repository, digest, "uploaded")


def _acknowledge(request: web.Request, repository: str, digest: str, action: str) -> web.Response:
    """Describe the stored blob for the audit log, and return `201 Created`."""
    request[COMMIT_REASON] = f"blob {digest} {action}"
    return created_response(repository, "blobs", digest)


def _report_progress(request: web.Request, upload: Upload, status: HTTPStatus) -> web.Response:
    request[ALREADY_AUDITED] = True  # only the request that finishes an upload changes the cluster
    return web.Response(status=status, headers=_progress_headers(request, upload))


def _progress_headers(request: web.Request, upload: Upload) -> dict[str, str]:
    """Return the headers that tell a client where, and at which offset, to continue an upload."""
    name = f"{request.app[AGENT].node_id}_{upload.id}"
    return {
        "Location": location_of(upload.repository, "blobs", "uploads", name),
        "Range": f"0-{max(upload.size_bytes - 1, 0)}",
        "Docker-Upload-UUID": name,
    }
