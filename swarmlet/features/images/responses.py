"""HTTP responses of the OCI Distribution Specification: blobs, manifests and errors.

Callers decide whether a request may read a digest. A response starts only once its content has been verified.
"""

import asyncio
import json
from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing
from http import HTTPStatus

import structlog
from aiohttp import web

from swarmlet.errors import SwarmletError
from swarmlet.features.images.catalog.errors import ErrorCode
from swarmlet.features.images.catalog.manifests import parse_manifest
from swarmlet.features.images.distribution.distributor import Distributor

DIGEST_HEADER = "Docker-Content-Digest"
READER_STALL_S = 60.0
REASON_CHARS_MAX = 400

log = structlog.get_logger()


def error_response(
    code: ErrorCode, message: str, status: int, headers: Mapping[str, str] | None = None
) -> web.Response:
    """Build an error response. A 5xx repeats the message in its status line, which is all that engines show."""
    printable = "".join(char if " " <= char <= "~" else "?" for char in message[:REASON_CHARS_MAX])
    reason = f"{HTTPStatus(status).phrase}: {printable}" if status >= HTTPStatus.INTERNAL_SERVER_ERROR else None
    body = json.dumps({"errors": [{"code": code, "message": message}]}).encode()
    return web.Response(body=body, status=status, reason=reason, content_type="application/json", headers=headers)


async def manifest_response(
    distributor: Distributor, repository: str, digest: str, media_type: str = ""
) -> web.Response:
    """Respond to `GET` or `HEAD` with a manifest, parsing it if its type is not given. Raises `SwarmletError`."""
    content = await distributor.read_bytes(repository, digest)
    if not media_type:
        manifest = await asyncio.to_thread(parse_manifest, repository, content, content_type="", now=0.0)
        media_type = manifest.media_type
    return web.Response(body=content, headers=content_headers(digest, len(content), media_type))


async def blob_response(
    request: web.BaseRequest, distributor: Distributor, repository: str, digest: str
) -> web.StreamResponse:
    """Respond to `GET` or `HEAD` with a blob or one range of it, fetching it first if necessary.

    Raises `SwarmletError` before the response starts. A later failure aborts the connection.
    """
    size_bytes = await distributor.ensure(repository, digest)
    try:
        byte_range = request.http_range
    except ValueError:
        byte_range = slice(None)  # a server may ignore a Range header that it does not support (RFC 9110, section 14.2)
    start, end, _ = byte_range.indices(size_bytes)
    response = web.StreamResponse(headers=content_headers(digest, end - start))
    if byte_range.start is not None:
        if start >= end:
            message = f"the blob has only {size_bytes} bytes"
            headers = {"Content-Range": f"bytes */{size_bytes}"}
            return error_response(ErrorCode.SIZE_INVALID, message, HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE, headers)
        response.set_status(HTTPStatus.PARTIAL_CONTENT)
        response.headers["Content-Range"] = f"bytes {start}-{end - 1}/{size_bytes}"
    if request.method != "HEAD":
        await send_content(request, response, distributor.read(repository, digest, start, end))
    return response


async def send_content(
    request: web.BaseRequest, response: web.StreamResponse, chunks: AsyncGenerator[bytes, None]
) -> SwarmletError | TimeoutError | None:
    """Stream a response's body.

    A failure before the first chunk is raised. After that the status has been sent, so a failure aborts the connection
    and is returned.
    """
    try:
        async with aclosing(chunks):
            async for chunk in chunks:
                await response.prepare(request)  # only now, so that a corrupt small blob gets an error response
                async with asyncio.timeout(READER_STALL_S):
                    await response.write(chunk)
    except (SwarmletError, TimeoutError) as error:
        if not response.prepared:
            raise
        log.warning("blob_response_interrupted", path=request.path, error=str(error) or "the client stopped reading")
        if request.transport is not None:
            request.transport.abort()
        return error
    return None


def content_headers(digest: str, size_bytes: int, media_type: str = "application/octet-stream") -> dict[str, str]:
    """Return the headers that describe a blob or a manifest."""
    return {
        "Content-Type": media_type,
        "Content-Length": str(size_bytes),
        DIGEST_HEADER: digest,
        "ETag": f'"{digest}"',
        "X-Content-Type-Options": "nosniff",
    }
