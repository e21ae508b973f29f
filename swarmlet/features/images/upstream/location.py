"""Requests to one location of a repository: authentication, redirects and retries, as Podman does them.

- A token or password follows a redirect only to the same origin or, over TLS, to a subdomain. The target of any other
  redirect cannot ask for one, unless the registry has redirected `/v2/` itself there, as a vanity name does.
- The registry itself is reached without TLS only if the host marks it as insecure. It may redirect to plain HTTP,
  since content is verified by its digest.

Sources: Docker's token authentication and its OAuth 2 variant.
"""

import asyncio
import base64
import os
import re
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from email.utils import parsedate_to_datetime
from http import HTTPStatus
from urllib.parse import urljoin

import aiohttp
import msgspec
from yarl import URL

from swarmlet.errors import quote_for_message
from swarmlet.features.images.catalog.manifests import MANIFEST_TYPES
from swarmlet.features.images.upstream.host_logins import IDENTITY_TOKEN_USER
from swarmlet.model.image_reference import DOCKER_HUB
from swarmlet.model.images import MANIFEST_BYTES_MAX
from swarmlet.node.registries.errors import (
    ForbiddenAddress,
    ImageNotFound,
    RateLimited,
    TransientFailure,
    UnexpectedStatus,
    UpstreamDenied,
    UpstreamError,
    UpstreamUnavailable,
)
from swarmlet.node.registries.host_settings import RegistrySource
from swarmlet.outbound.errors import AddressRefused, ConnectionFailed
from swarmlet.outbound.http import HttpClient

REDIRECTS_MAX = 10
RETRY_DELAYS_S = (0.5, 1.0, 2.0, 4.0)
RETRY_WAIT_S_MAX = 20.0
"""A rate limit that lasts longer is reported, since a user is waiting."""
# How long a rate limit is assumed to last if the registry does not say, and at most.
RATE_LIMIT_S = 60.0
RATE_LIMIT_S_MAX = 3600.0
DOCKER_HUB_API = "registry-1.docker.io"
HEADERS = {"Accept": ", ".join(MANIFEST_TYPES), "Accept-Encoding": "identity"}
_PARAMETER = re.compile(r'(\w+)\s*=\s*(?:"([^"]*)"|([^\s,]*))')


class _RegistryToken(msgspec.Struct):
    token: str | None = None
    access_token: str | None = None


class RepositoryLocation:
    """A repository in a registry or a mirror, with the scheme and the authorization that it has accepted."""

    def __init__(self, source: RegistrySource, login_base64: str) -> None:
        self._source = source
        self._login = login_base64
        self._username, _, self._password = base64.b64decode(login_base64).decode().partition(":")
        self.registry = source.location.registry
        self.identity = (source.location.repository, login_base64)
        self.has_failed = False
        """Set for a mirror, so that it delays no further request."""
        self._base: URL | None = None
        self._challenge: dict[str, str] = {}
        self._authorization = ""
        self._lock = asyncio.Lock()

    async def open_with_retries(
        self, connections: HttpClient, method: str, path: str, headers: Mapping[str, str]
    ) -> aiohttp.ClientResponse:
        """Like `open`, but wait out brief failures and rate limits."""
        deadline = time.monotonic() + RETRY_WAIT_S_MAX
        for delay_s in RETRY_DELAYS_S:
            try:
                return await self.open(connections, method, path, headers)
            except (TransientFailure, RateLimited) as error:
                wait_s = error.wait_s if isinstance(error, RateLimited) and error.is_stated else delay_s
                if time.monotonic() + wait_s > deadline:
                    raise
                await asyncio.sleep(wait_s)
        return await self.open(connections, method, path, headers)

    async def open(
        self, connections: HttpClient, method: str, path: str, headers: Mapping[str, str]
    ) -> aiohttp.ClientResponse:
        """Return a successful response for a path in the repository, or for `/v2/`. The caller releases it."""
        with translate_errors(self.registry):
            self._base = self._base or await self._ping(connections, bool(path))
            url = self._base / self._source.location.path / path if path else self._base / ""
            sent_authorization = self._authorization
            response = await self._follow(connections, method, url, headers, sent_authorization)
            if response.status == HTTPStatus.UNAUTHORIZED:
                response.release()
                await self._renew(connections, response, sent_authorization, bool(path))
                response = await self._follow(connections, method, url, headers, self._authorization)
            return self._check_status(response)

    async def _ping(self, connections: HttpClient, is_scoped: bool) -> URL:
        """Find the scheme and log in. Some registries ask for that only here, and hide repositories otherwise."""
        base = URL(f"https://{DOCKER_HUB_API if self.registry == DOCKER_HUB else self.registry}/v2")
        try:
            response = await self._follow(connections, "GET", base / "", {}, "")
        except aiohttp.ClientError:
            if self._source.tls is not None:
                raise
            base = URL(str(base).replace("https", "http", 1))
            response = await self._follow(connections, "GET", base / "", {}, "")
        response.release()
        if response.status == HTTPStatus.UNAUTHORIZED:
            await self._renew(connections, response, "", is_scoped)
        return base

    async def _renew(
        self, connections: HttpClient, refusal: aiohttp.ClientResponse, sent: str, is_scoped: bool
    ) -> None:
        async with self._lock:
            if self._authorization == sent:  # else a concurrent request has renewed it
                await self._log_in(connections, refusal, is_scoped)

    async def _log_in(self, connections: HttpClient, refusal: aiohttp.ClientResponse, is_scoped: bool) -> None:
        self._challenge = challenge = _parse_challenge(refusal) or self._challenge
        basic = f"Basic {self._login}" if self._login else ""
        if challenge.get("scheme") != "bearer":
            self._authorization = basic
            return

        # The challenge names a token service, which exchanges the login for a bearer token.
        realm = URL(challenge.get("realm", ""), encoded=True)
        if realm.scheme == "http" and self._source.tls is not None and realm.host != refusal.url.host:
            raise UpstreamError(f"{self.registry} asks for a login on another host without TLS")
        parameters = [("service", challenge["service"])] if challenge.get("service") else []
        if is_scoped:
            parameters.append(("scope", f"repository:{self._source.location.path}:pull"))
        if challenge.get("error") == "insufficient_scope":
            parameters += [("scope", scope) for scope in challenge.get("scope", "").split()]

        if self._username == IDENTITY_TOKEN_USER:
            grant = {"grant_type": "refresh_token", "refresh_token": self._password, "client_id": "swarmlet"}
            response = await self._follow(connections, "POST", realm, {}, "", dict(parameters) | grant)
        else:
            if self._username:
                parameters.append(("account", self._username))
            response = await self._follow(connections, "GET", realm.extend_query(parameters), {}, basic)

        if response.status == HTTPStatus.NOT_FOUND:  # this says nothing about the image
            response.release()
            raise UnexpectedStatus(f"the token service of {self.registry} returned status 404")
        async with self._check_status(response):
            tokens = msgspec.json.decode(await read_limited(response, self.registry), type=_RegistryToken)
        self._authorization = f"Bearer {tokens.token or tokens.access_token}"

    async def _follow(
        self,
        connections: HttpClient,
        method: str,
        start: URL,
        headers: Mapping[str, str],
        authorization: str,
        form: Mapping[str, str] = {},
    ) -> aiohttp.ClientResponse:
        url = start
        is_ping = start.path == "/v2/"
        for _ in range(REDIRECTS_MAX + 1):
            if url.scheme not in ("http", "https"):
                raise UpstreamError(f"{self.registry} refers to an address that is neither HTTP nor HTTPS")

            # Credentials follow a redirect only to the same origin or, over TLS, to a subdomain.
            is_subdomain = url.scheme == "https" and f".{url.host}".endswith(f".{start.host}")
            is_trusted_host = is_subdomain or url.origin() == start.origin()
            request_headers = {**HEADERS, **headers}
            if authorization and is_trusted_host:
                request_headers["Authorization"] = authorization
            content = form if form and is_trusted_host else None

            response = await connections.request(method, url, request_headers, self._source.tls or False, content)
            if (
                response.status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)
                and not is_trusted_host
                and not is_ping
            ):
                response.release()
                raise UnexpectedStatus(f"{self.registry} redirects to a server that returned status {response.status}")
            if response.status // 100 != 3:
                return response
            response.release()
            # A signature may cover the query exactly as it is written.
            url = URL(urljoin(str(url), response.headers.get("Location", "").replace(" ", "%20")), encoded=True)
        raise UpstreamError(f"{self.registry} redirects more than {REDIRECTS_MAX} times")

    def _check_status(self, response: aiohttp.ClientResponse) -> aiohttp.ClientResponse:
        status = response.status
        registry = self.registry
        if status in (HTTPStatus.OK, HTTPStatus.PARTIAL_CONTENT):
            return response
        response.release()
        if status == HTTPStatus.NOT_FOUND:
            raise ImageNotFound(f"{registry} has no such image")
        if status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
            user = f" to the user {quote_for_message(self._username)}" if self._username else ""
            remedy = f"{'renew the password with' if user else 'run'} 'swarmlet image login {registry}'"
            raise UpstreamDenied(f"{registry} denies access{user} (check the name, or {remedy})")
        if status == HTTPStatus.TOO_MANY_REQUESTS:
            stated_s = _parse_retry_after(response.headers.get("Retry-After", ""))
            wait_s = RATE_LIMIT_S if stated_s is None else min(stated_s, RATE_LIMIT_S_MAX)
            raise RateLimited(registry, wait_s, is_stated=stated_s is not None)
        is_temporary = status == HTTPStatus.REQUEST_TIMEOUT or status >= HTTPStatus.INTERNAL_SERVER_ERROR
        raise (TransientFailure if is_temporary else UnexpectedStatus)(f"{registry} returned status {status}")


@contextmanager
def translate_errors(registry: str) -> Iterator[None]:
    """Turn the errors of a request into an `UpstreamError` that quotes nothing from the response."""
    try:
        yield
    except (ConnectionFailed, aiohttp.ClientError, OSError, ValueError, msgspec.DecodeError, RecursionError) as error:
        raise _describe_failure(registry, error) from error


def _describe_failure(registry: str, error: Exception) -> UpstreamError:
    match error:
        case AddressRefused():
            return ForbiddenAddress(f"{registry} {error.predicate}")
        case ConnectionFailed():
            return UpstreamError(str(error))
        case aiohttp.ClientSSLError() if re.search("WRONG_VERSION_NUMBER|RECORD_LAYER_FAILURE", str(error)):
            remedy = "give it a [[registry]] with 'insecure = true' in the voters' registries.conf"
            return UpstreamUnavailable(f"{registry} does not use TLS ({remedy})")
        case aiohttp.ClientSSLError():
            remedy = f"put its CA in /etc/containers/certs.d/{registry}/ca.crt on the voters"
            return UpstreamUnavailable(f"{registry} has an untrusted certificate ({remedy})")
        case aiohttp.ClientHttpProxyError():
            cause = f"the proxy returned status {error.status}"
        case aiohttp.ClientProxyConnectionError():
            cause = "the proxy accepts no connection"
        case aiohttp.ClientConnectorDNSError():
            cause = "its name cannot be resolved"
        case TimeoutError():
            cause = "timed out"
        case aiohttp.ClientConnectorError():
            cause = os.strerror(error.errno).lower() if error.errno else "the connection failed"
        case aiohttp.ClientConnectionError():
            return TransientFailure(f"{registry} can't be reached (it closed the connection)")
        case _:
            cause = type(error).__name__
    return UpstreamUnavailable(f"{registry} can't be reached ({cause})")


async def read_limited(response: aiohttp.ClientResponse, registry: str) -> bytes:
    """Return a response's body, unless it is larger than a manifest may be."""
    content = bytearray()
    async for chunk in response.content.iter_any():
        content += chunk
        if len(content) > MANIFEST_BYTES_MAX:
            raise UpstreamError(f"{registry} returned more than {MANIFEST_BYTES_MAX:,} bytes")
    return bytes(content)


def _parse_challenge(response: aiohttp.ClientResponse) -> dict[str, str]:
    """Return the parameters and the `scheme` of the first challenge that is supported."""
    for header in response.headers.getall("WWW-Authenticate", ()):
        if (scheme := header.partition(" ")[0].lower()) in ("basic", "bearer"):
            parameters = {name.lower(): quoted or plain for name, quoted, plain in _PARAMETER.findall(header[:4096])}
            return parameters | {"scheme": scheme}
    return {}


def _parse_retry_after(header: str) -> float | None:
    with suppress(ValueError, OverflowError):
        # Host clock: the date is another server's, and only delays a retry.
        return float(header) if header.isdecimal() else max(0, parsedate_to_datetime(header).timestamp() - time.time())
    return None
