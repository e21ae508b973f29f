"""A read-only registry on the loopback interface that serves one image to Podman, for the duration of one pull.

- Every request needs the pull's random password, since any local process can connect.
- Only the image's own manifest and blobs are served.
- A failure is kept for the caller, because Podman reports only a status code or a broken connection.

Source: the pull workflow of the OCI distribution specification.
"""

import asyncio
import base64
import hashlib
import secrets
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import aclosing, asynccontextmanager

from aiohttp import web

from swarmlet.errors import SwarmletError
from swarmlet.features.images.catalog.manifests import compute_digest
from swarmlet.features.images.pulling.engine_image import EngineImage
from swarmlet.features.images.responses import content_headers, send_content
from swarmlet.model.image_cache import LOOPBACK_REPOSITORY
from swarmlet.model.images import DOCKER_MANIFEST

TAG = "latest"
"""Podman pulls by tag, since it cannot remove a name that has a digest."""
SHUTDOWN_TIMEOUT_S = 0.1

ReadLayer = Callable[[str], AsyncGenerator[bytes, None]]
"""Yields the content of a digest. If the content does not match the digest, it fails before the last chunk."""


class PullEndpoint:
    """The name and password under which Podman can pull one image."""

    def __init__(self, digest: str, image: EngineImage, read_layer: ReadLayer) -> None:
        self.name = ""
        """The image name for Podman to pull, which includes the port. Set by `listen`."""
        self.digest = digest
        """The digest of the manifest or index in its own repository."""
        self.image_id = hashlib.sha256(image.config).hexdigest()
        self.diff_ids: Sequence[str] = image.diff_ids
        self.password = secrets.token_urlsafe(24)
        self.failure: SwarmletError | OSError | None = None
        """Why a request last failed."""
        self.sent_bytes: Counter[str] = Counter()
        """The bytes sent to Podman so far, by layer digest."""
        self.progress_listeners: list[Callable[[], None]] = []
        self._image = image
        self._read_layer = read_layer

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
        """Answer Podman's request for the API version, the manifest, the configuration or a layer."""
        expected = b"Basic " + base64.b64encode(f"podman:{self.password}".encode())
        if not secrets.compare_digest(request.headers.get("Authorization", "").encode(errors="replace"), expected):
            return web.Response(status=401, headers={"WWW-Authenticate": 'Basic realm="swarmlet"'})
        if request.method != "GET":
            return web.Response(status=405)

        path = request.path.removeprefix(f"/v2/{LOOPBACK_REPOSITORY}/")
        image = self._image
        if path == f"manifests/{TAG}":
            return web.Response(body=image.manifest, content_type=DOCKER_MANIFEST)
        if (digest := path.removeprefix("blobs/")) == compute_digest(image.config):
            return web.Response(body=image.config)
        if digest not in image.layer_sizes:
            is_version_check = path == "/v2/"
            return web.Response(status=200 if is_version_check else 404)

        response = web.StreamResponse(headers=content_headers(digest, image.layer_sizes[digest]))
        try:
            # `send_content` returns an error that occurs after the headers were sent, and raises an earlier one.
            self.failure = await send_content(request, response, self._count_layer(digest)) or self.failure
        except (SwarmletError, OSError) as error:
            # If Podman has closed the connection, this error is only a consequence, and Podman reports the cause.
            if request.transport is not None and not request.transport.is_closing():
                self.failure = error
            return web.Response(status=424)  # Podman would retry a 5xx, and the task has its own backoff
        return response

    async def _count_layer(self, digest: str) -> AsyncGenerator[bytes, None]:
        """Yield a layer's content, and count the bytes for the progress report."""
        self.sent_bytes[digest] = 0
        async with aclosing(self._read_layer(digest)) as chunks:
            async for chunk in chunks:
                self.sent_bytes[digest] += len(chunk)
                for listener in self.progress_listeners:
                    listener()
                yield chunk
