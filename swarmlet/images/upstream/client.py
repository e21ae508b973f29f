"""Read manifests and blobs from one repository of an untrusted registry, or from its mirrors.

- `fetch` verifies content against the digest that names it. The reader of `stream_blob` must do so itself.
- Responses are size-limited and not decompressed. A connection that makes no progress times out.
- Credentials are never sent along a redirect to another origin. Plain HTTP is used only if the host marks the registry
  as insecure.
- Errors never quote a response: a deployer chooses the address and must not read what only nodes can reach.

Sources: the OCI distribution specification, and Docker's token authentication.
"""

import asyncio
import os
import re
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from http import HTTPStatus
from urllib.parse import urlencode, urljoin, urlsplit
from urllib.request import getproxies, proxy_bypass

import aiohttp
import msgspec

from swarmlet.images.catalog.manifests import MANIFEST_TYPES, compute_digest
from swarmlet.images.upstream.errors import ImageNotFound, UpstreamDenied, UpstreamError, UpstreamUnavailable
from swarmlet.images.upstream.host_settings import RegistrySource, load_sources
from swarmlet.model.image_reference import DOCKER_HUB, ImageReference
from swarmlet.model.images import MANIFEST_BYTES_MAX

REDIRECTS_MAX = 5
CONNECT_TIMEOUT_S, STALL_TIMEOUT_S = 5.0, 30.0
CHUNK_BYTES = 256 * 1024
DOCKER_HUB_API = "registry-1.docker.io"
ACCEPTED_MEDIA_TYPES = ", ".join(MANIFEST_TYPES)


class _RegistryToken(msgspec.Struct):
    token: str = ""
    access_token: str = ""


@asynccontextmanager
async def open_upstream(
    image: ImageReference, find_login: Callable[[str], str | None]
) -> AsyncIterator["UpstreamClient"]:
    """Open a client for an image's repository. Raises `UpstreamError`.

    Args:
        find_login: Returns the cluster's `USER:PASSWORD` for a registry in Base64, or None to use the host's.
    """
    sources = await asyncio.to_thread(load_sources, image)
    timeout = aiohttp.ClientTimeout(connect=CONNECT_TIMEOUT_S, sock_read=STALL_TIMEOUT_S)
    async with aiohttp.ClientSession(cookie_jar=aiohttp.DummyCookieJar(), timeout=timeout) as session:
        yield UpstreamClient([_Endpoint(session, source, find_login(source.location.registry)) for source in sources])


class UpstreamClient:
    """A read-only client for one repository. All methods raise `UpstreamError`."""

    def __init__(self, endpoints: Sequence["_Endpoint"]) -> None:
        self._endpoints = list(endpoints)
        self._registry = endpoints[-1].registry

    async def check_login(self) -> None:
        """Raise `UpstreamDenied` if the registry rejects the credentials."""
        (await self._endpoints[-1].open("GET", "", {})).release()

    async def peek_digest(self, tag: str) -> str:
        """Return the digest that the registry claims for a tag, or "". Docker Hub does not count this as a pull."""
        with suppress(ImageNotFound), _translate_errors(self._registry):
            async with await self._open("HEAD", f"manifests/{tag}", {}) as response:
                return response.headers.get("Docker-Content-Digest", "")
        return ""

    async def fetch(self, kind: str, name: str) -> bytes:
        """Fetch a small object. `kind` is `manifests`, `blobs` or `referrers`, and `name` is a tag or a digest."""
        with _translate_errors(self._registry):
            async with await self._open("GET", f"{kind}/{name}", {}) as response:
                content = await _read_limited(response, self._registry)
        if kind != "referrers" and name.startswith("sha256:") and compute_digest(content) != name:
            raise UpstreamError(f"{self._registry} returned content that does not match {name}")
        return content

    async def stream_blob(self, digest: str, offset: int = 0) -> AsyncGenerator[bytes, None]:
        """Yield a blob from `offset` on. The caller limits its size and verifies it. Use `contextlib.aclosing`."""
        headers = {"Range": f"bytes={offset}-"} if offset else {}
        with _translate_errors(self._registry):
            async with await self._open("GET", f"blobs/{digest}", headers) as response:
                to_skip = 0 if response.status == HTTPStatus.PARTIAL_CONTENT else offset
                async for chunk in response.content.iter_chunked(CHUNK_BYTES):
                    if len(chunk) > to_skip:
                        yield chunk[to_skip:]
                    to_skip = max(0, to_skip - len(chunk))

    async def _open(self, method: str, path: str, headers: Mapping[str, str]) -> aiohttp.ClientResponse:
        for mirror in self._endpoints[:-1]:
            try:
                return await mirror.open(method, path, headers)
            except ImageNotFound:
                continue
            except UpstreamError:
                self._endpoints.remove(mirror)  # so that a dead mirror delays only one request
        return await self._endpoints[-1].open(method, path, headers)


class _Endpoint:
    """One location of the repository, with the scheme and the authorization that it has accepted."""

    def __init__(self, session: aiohttp.ClientSession, source: RegistrySource, login_base64: str | None) -> None:
        self._session, self._source, self._login = session, source, login_base64 or source.login_base64
        self._scheme, self._authorization = "https", ""
        self.registry = source.location.registry

    async def open(self, method: str, path: str, headers: Mapping[str, str]) -> aiohttp.ClientResponse:
        """Return a successful response, logging in if the registry asks for it. The caller releases it."""
        with _translate_errors(self.registry):
            response = await self._request(method, path, headers)
            if response.status == HTTPStatus.UNAUTHORIZED:
                response.release()
                self._authorization = await self._log_in(response.headers.get("WWW-Authenticate", ""), bool(path))
                response = await self._request(method, path, headers)
            return self._check_status(response)

    def _check_status(self, response: aiohttp.ClientResponse) -> aiohttp.ClientResponse:
        status, registry = response.status, self.registry
        if status in (HTTPStatus.OK, HTTPStatus.PARTIAL_CONTENT):
            return response
        response.release()
        if status == HTTPStatus.NOT_FOUND:
            raise ImageNotFound(f"{registry} has no such image")
        if status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
            raise UpstreamDenied(f"{registry} denies access (check the name, or run 'swarmlet image login {registry}')")
        is_temporary = status == HTTPStatus.TOO_MANY_REQUESTS or status >= HTTPStatus.INTERNAL_SERVER_ERROR
        raise (UpstreamUnavailable if is_temporary else UpstreamError)(f"{registry} returned status {status}")

    async def _request(self, method: str, path: str, headers: Mapping[str, str]) -> aiohttp.ClientResponse:
        host = DOCKER_HUB_API if self.registry == DOCKER_HUB else self.registry
        url = f"{self._scheme}://{host}/v2/" + (f"{self._source.location.path}/{path}" if path else "")
        try:
            return await self._follow(method, url, headers, self._authorization)
        except aiohttp.ClientConnectionError:
            if self._source.tls is not None or url.startswith("http:"):
                raise
        self._scheme = "http"
        return await self._request(method, path, headers)

    async def _log_in(self, challenge: str, is_scoped: bool) -> str:
        basic = f"Basic {self._login}" if self._login else ""
        if not challenge.lower().startswith("bearer "):
            return basic
        params = dict(re.findall(r'\b(realm|service)="([^"]*)"', challenge))
        realm = params.pop("realm", "")
        query = urlencode(params | ({"scope": f"repository:{self._source.location.path}:pull"} if is_scoped else {}))
        url = f"{realm}{'&' if '?' in realm else '?'}{query}"
        async with self._check_status(await self._follow("GET", url, {}, basic)) as response:
            tokens = msgspec.json.decode(await _read_limited(response, self.registry), type=_RegistryToken)
        return f"Bearer {tokens.token or tokens.access_token}"

    async def _follow(
        self, method: str, url: str, headers: Mapping[str, str], authorization: str
    ) -> aiohttp.ClientResponse:
        origin, headers = urlsplit(url)[:2], {**headers, "Accept": ACCEPTED_MEDIA_TYPES, "Accept-Encoding": "identity"}
        for _ in range(REDIRECTS_MAX + 1):
            scheme, host = urlsplit(url)[:2]
            if scheme != "https" and (scheme != "http" or self._source.tls is not None):
                raise UpstreamError(f"{self.registry} refers to an address without TLS")
            is_origin = (scheme, host) == origin
            response = await self._session.request(
                method,
                url,
                headers={**headers, "Authorization": authorization} if authorization and is_origin else headers,
                ssl=self._source.tls or False,
                proxy=None if proxy_bypass(host) else getproxies().get(scheme),
                allow_redirects=False,
                auto_decompress=False,
            )
            if response.status // 100 != 3:
                # The target of a redirect must not be able to ask for the login.
                return response if is_origin else self._check_status(response)
            response.release()
            url = urljoin(url, response.headers.get("Location", ""))
        raise UpstreamError(f"{self.registry} redirects more than {REDIRECTS_MAX} times")


@contextmanager
def _translate_errors(registry: str) -> Iterator[None]:
    try:
        yield
    except aiohttp.ClientSSLError as error:
        where = f"/etc/containers/certs.d/{registry}/ca.crt"
        raise UpstreamUnavailable(
            f"{registry} has an untrusted certificate (put its CA in {where} on the voters)"
        ) from error
    except aiohttp.ClientConnectorDNSError as error:
        raise UpstreamUnavailable(f"{registry} can't be reached (its name cannot be resolved)") from error
    except TimeoutError as error:
        raise UpstreamUnavailable(f"{registry} can't be reached (timed out)") from error
    except aiohttp.ClientConnectorError as error:
        cause = os.strerror(error.errno).lower() if error.errno else "the connection failed"
        raise UpstreamUnavailable(f"{registry} can't be reached ({cause})") from error
    except (aiohttp.ClientError, OSError, ValueError, msgspec.DecodeError, RecursionError) as error:
        raise UpstreamUnavailable(f"{registry} can't be reached ({type(error).__name__})") from error


async def _read_limited(response: aiohttp.ClientResponse, registry: str) -> bytes:
    content = bytearray()
    async for chunk in response.content.iter_any():
        content += chunk
        if len(content) > MANIFEST_BYTES_MAX:
            raise UpstreamError(f"{registry} returned more than {MANIFEST_BYTES_MAX:,} bytes")
    return bytes(content)
