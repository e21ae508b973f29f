"""A read-only registry on the loopback interface that serves one image to Podman, for the duration of one pull.

- Every request needs the pull's random password, since any local process can connect.
- Only the image's own manifests and blobs are served.
- A failure is kept for the caller, because Podman reports only a status code or a broken connection.

Source: the pull workflow of the OCI distribution specification.
"""

import asyncio
import base64
import secrets
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

from aiohttp import web

from swarmlet.errors import SwarmletError
from swarmlet.images.responses import content_headers, send_content
from swarmlet.model.image_cache import LOOPBACK_REPOSITORY
from swarmlet.model.images import ImageManifest

TAG = "latest"
"""Podman pulls by tag, since it cannot remove a name that has a digest."""
SHUTDOWN_TIMEOUT_S = 0.1

FindManifest = Callable[[str], Awaitable[ImageManifest]]
ReadBlob = Callable[[str], AsyncGenerator[bytes, None]]
"""Yields the verified content of a digest."""


class PullEndpoint:
    """The name and password under which Podman can pull one image."""

    def __init__(self, root: ImageManifest, find_manifest: FindManifest, read_blob: ReadBlob) -> None:
        self.name = ""
        self.digest = root.digest
        self.password = secrets.token_urlsafe(24)
        self.failure: SwarmletError | OSError | None = None
        """Why a request last failed."""
        self.blob_sizes: dict[str, int] = {}
        """The blobs of the manifests that Podman has read, by digest."""
        self._find_manifest, self._read_blob = find_manifest, read_blob
        self._manifests = {root.digest}

    @asynccontextmanager
    async def listen(self) -> AsyncIterator["PullEndpoint"]:
        """Serve the image on a free port for the duration of the block. Raises `OSError`."""
        server = web.Server(self._handle, access_log=None, handler_cancellation=True)
        listener = await asyncio.get_running_loop().create_server(server, "127.0.0.1", 0)
        self.name = f"127.0.0.1:{listener.sockets[0].getsockname()[1]}/{LOOPBACK_REPOSITORY}:{TAG}"
        try:
            yield self
        finally:
            listener.close()
            server.pre_shutdown()
            await server.shutdown(SHUTDOWN_TIMEOUT_S)

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        expected = b"Basic " + base64.b64encode(f"podman:{self.password}".encode())
        if not secrets.compare_digest(request.headers.get("Authorization", "").encode(errors="replace"), expected):
            return web.Response(status=401, headers={"WWW-Authenticate": 'Basic realm="swarmlet"'})
        if request.method != "GET":
            return web.Response(status=405)
        kind, _, name = request.path.removeprefix(f"/v2/{LOOPBACK_REPOSITORY}/").partition("/")
        digest = self.digest if name == TAG else name
        try:
            if kind == "manifests" and digest in self._manifests:
                manifest = await self._find_manifest(digest)
                self._manifests.update(child.digest for child in manifest.children)
                self.blob_sizes.update((blob.digest, blob.size_bytes) for blob in manifest.blobs)
                headers = content_headers(digest, manifest.size_bytes, manifest.media_type)
            elif kind == "blobs" and digest in self.blob_sizes:
                headers = content_headers(digest, self.blob_sizes[digest])
            else:
                return web.Response(status=200 if request.path == "/v2/" else 404)
            response = web.StreamResponse(headers=headers)
            self.failure = await send_content(request, response, self._read_blob(digest)) or self.failure
        except (SwarmletError, OSError) as error:
            if request.transport is not None and not request.transport.is_closing():  # else Podman has its own reason
                self.failure = error
            return web.Response(status=424)  # Podman would retry a 5xx, and the task has its own backoff
        return response
