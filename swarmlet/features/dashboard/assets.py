"""The dashboard's static files, and the security headers of all API responses.

Browsers revalidate each file by a digest of its content, so an upgrade takes effect at the next page load.
"""

import asyncio
import gzip
import hashlib
from collections.abc import AsyncIterator
from functools import lru_cache
from pathlib import Path

from aiohttp import web

from swarmlet.api.access.authentication import AUTHENTICATOR
from swarmlet.api.access.callers import CALLER
from swarmlet.api.authorization import requires
from swarmlet.api.endpoint import ANONYMOUS
from swarmlet.api.problems import NotFound

STATIC = Path(__file__).with_name("static")
MEDIA_TYPES = {".html": "text/html", ".js": "text/javascript", ".css": "text/css", ".svg": "image/svg+xml"}
PIECE_BYTES = 16 << 10
PAGE_HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; "
        "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "same-origin",
    "Cache-Control": "no-cache",
    "Vary": "Accept-Encoding",
}
routes = web.RouteTableDef()


async def add_security_headers(_request: web.Request, response: web.StreamResponse) -> None:
    """Keep browsers from running API responses, such as image blobs, which share the dashboard's origin."""
    response.headers["X-Content-Type-Options"] = "nosniff"
    response.headers.setdefault("Content-Security-Policy", "default-src 'none'; sandbox")


@routes.get("/")
@routes.get("/ui")
@requires(ANONYMOUS)
async def redirect_to_dashboard(_request: web.Request) -> web.Response:
    """Redirect with a relative URL, which keeps a proxy's path prefix."""
    return web.Response(status=302, headers={"Location": "ui/"})


@routes.get("/ui/")
@routes.get(r"/ui/{file:[\w-]+\.[\w.-]+}")
@requires(ANONYMOUS)
async def serve_file(request: web.Request) -> web.Response:
    """Serve a built file, compressed if the client accepts gzip."""
    # Serve no login form on a connection that the API would refuse, since the form would leak the user's token.
    request.app[AUTHENTICATOR].check_connection(request[CALLER])
    path = STATIC / request.match_info.get("file", "index.html")
    try:
        content = await asyncio.to_thread(_read_shared, path)
    except OSError:
        raise NotFound("the dashboard has no such file: reload the page") from None

    headers = PAGE_HEADERS | {"ETag": f'W/"{hashlib.sha256(content).hexdigest()[:32]}"'}
    if headers["ETag"] in request.headers.get("If-None-Match", ""):
        return web.Response(status=304, headers=headers)
    if "gzip" in request.headers.get("Accept-Encoding", ""):
        content = await asyncio.to_thread(_compress, content)
        headers["Content-Encoding"] = "gzip"
    media_type = MEDIA_TYPES.get(path.suffix, "text/plain")
    headers["Content-Length"] = str(len(content))
    return web.Response(body=_yield_pieces(content), headers=headers, content_type=media_type, charset="utf-8")


async def _yield_pieces(content: bytes) -> AsyncIterator[bytes]:
    """Yield a file in small pieces, so that a stalled client's send buffer never holds a copy of the whole file."""
    for start in range(0, len(content), PIECE_BYTES):
        yield content[start : start + PIECE_BYTES]
        # Let the event loop release the connections that the API's memory limit has closed meanwhile.
        await asyncio.sleep(0)


def _read_shared(path: Path) -> bytes:
    """Read a file into an object that all responses share, since any number of anonymous clients may ask at once."""
    return _intern(path.read_bytes())


@lru_cache(32)
def _intern(content: bytes) -> bytes:
    """Return the cached object that equals `content`, so that equal contents are in memory only once."""
    return content


_compress = lru_cache(32)(gzip.compress)
