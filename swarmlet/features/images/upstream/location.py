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
"""The longest total wait for retries. A longer rate limit is reported as an error, since a user is waiting."""
RATE_LIMIT_S = 60.0
"""How long a rate limit is assumed to last if the registry does not say."""
RATE_LIMIT_S_MAX = 3600.0
DOCKER_HUB_API = "registry-1.docker.io"
HEADERS = {"Accept": ", ".join(MANIFEST_TYPES), "Accept-Encoding": "identity"}
_PARAMETER = re.compile(r'(\w+)\s*=\s*(?:"([^"]*)"|([^\s,]*))')
"""Matches `name="value"` or `name=value` in a `WWW-Authenticate` header."""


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
        """The repository and the login, by which rate limits are remembered."""
        self.has_failed = False
        """Whether this mirror has failed. It is then skipped, so that it delays no further request."""
        self._base_url: URL | None = None
        """The URL of `/v2`, once the first request has found out whether the registry uses HTTPS."""
        self._challenge: dict[str, str] = {}
        """The parameters of the last `WWW-Authenticate` header."""
        self._authorization = ""
        """The value for the `Authorization` header."""
        self._lock = asyncio.Lock()

    async def open_with_retries(
        self, connections: HttpClient, method: str, path: str, headers: Mapping[str, str], query: Mapping[str, str] = {}
    ) -> aiohttp.ClientResponse:
        """Like `open`, but wait out brief failures and rate limits."""
        deadline = time.monotonic() + RETRY_WAIT_S_MAX
        for delay_s in RETRY_DELAYS_S:
            try:
                return await self.open(connections, method, path, headers, query)
            except (TransientFailure, RateLimited) as error:
                # Wait as long as the registry has asked in `Retry-After`, if it has.
                wait_s = error.wait_s if isinstance(error, RateLimited) and error.is_stated else delay_s
                if time.monotonic() + wait_s > deadline:
                    raise
                await asyncio.sleep(wait_s)
        return await self.open(connections, method, path, headers, query)

    async def open(
        self, connections: HttpClient, method: str, path: str, headers: Mapping[str, str], query: Mapping[str, str] = {}
    ) -> aiohttp.ClientResponse:
        """Return a successful response for a path in the repository, or for `/v2/`. The caller releases it."""
        with translate_errors(self.registry):
            is_in_repository = path != ""
            self._base_url = self._base_url or await self._ping(connections, needs_repository_scope=is_in_repository)
            # Appending an empty path gives `/v2/`, with the trailing slash.
            parent_url = self._base_url / self._source.location.path if is_in_repository else self._base_url
            url = (parent_url / path).with_query(query)
            sent_authorization = self._authorization
            response = await self._request_with_redirects(connections, method, url, headers, sent_authorization)
            if response.status == HTTPStatus.UNAUTHORIZED:
                response.release()
                await self._renew_authorization(
                    connections, response, sent_authorization, needs_repository_scope=is_in_repository
                )
                response = await self._request_with_redirects(connections, method, url, headers, self._authorization)
            return self._check_status(response)

    async def _ping(self, connections: HttpClient, needs_repository_scope: bool) -> URL:
        """Request `/v2/` to find out the scheme, log in if asked to, and return the base URL.

        Some registries ask for a login only here, and report their repositories as missing to anonymous clients.
        """
        base = URL(f"https://{DOCKER_HUB_API if self.registry == DOCKER_HUB else self.registry}/v2")
        try:
            response = await self._request_with_redirects(connections, "GET", base / "", headers={}, authorization="")
        except aiohttp.ClientError:
            # Plain HTTP is tried only if the host marks the registry as insecure, in which case `tls` is None.
            if self._source.tls is not None:
                raise
            base = URL(str(base).replace("https", "http", 1))
            response = await self._request_with_redirects(connections, "GET", base / "", headers={}, authorization="")
        response.release()
        if response.status == HTTPStatus.UNAUTHORIZED:
            await self._renew_authorization(connections, response, "", needs_repository_scope)
        return base

    async def _renew_authorization(
        self,
        connections: HttpClient,
        refusal: aiohttp.ClientResponse,
        rejected_authorization: str,
        needs_repository_scope: bool,
    ) -> None:
        """Log in again after a 401 response, unless a concurrent request has already done so."""
        async with self._lock:
            if self._authorization == rejected_authorization:
                await self._log_in(connections, refusal, needs_repository_scope)

    async def _log_in(
        self, connections: HttpClient, refusal: aiohttp.ClientResponse, needs_repository_scope: bool
    ) -> None:
        """Set the authorization that a 401 response asks for: the basic login, or a token from a token service."""
        challenge = _parse_challenge(refusal) or self._challenge
        self._challenge = challenge
        basic = f"Basic {self._login}" if self._login else ""
        if challenge.get("scheme") != "bearer":
            self._authorization = basic
            return

        # The challenge names a token service, which exchanges the login for a bearer token.
        realm = URL(challenge.get("realm", ""), encoded=True)
        requires_tls = self._source.tls is not None  # False for a registry that is marked as insecure
        if requires_tls and realm.scheme == "http" and realm.host != refusal.url.host:
            raise UpstreamError(f"{self.registry} asks for a login on another host without TLS")
        parameters = [("service", challenge["service"])] if challenge.get("service") else []
        if needs_repository_scope:
            parameters.append(("scope", f"repository:{self._source.location.path}:pull"))
        if challenge.get("error") == "insufficient_scope":
            parameters += [("scope", scope) for scope in challenge.get("scope", "").split()]

        # An OAuth 2 refresh token is posted as a form. A password is sent with basic authentication.
        if self._username == IDENTITY_TOKEN_USER:
            grant = {"grant_type": "refresh_token", "refresh_token": self._password, "client_id": "swarmlet"}
            response = await self._request_with_redirects(connections, "POST", realm, {}, "", dict(parameters) | grant)
        else:
            if self._username:
                parameters.append(("account", self._username))
            response = await self._request_with_redirects(connections, "GET", realm.extend_query(parameters), {}, basic)

        if response.status == HTTPStatus.NOT_FOUND:  # this must not be reported as a missing image
            response.release()
            raise UnexpectedStatus(f"the token service of {self.registry} returned status 404")
        async with self._check_status(response):
            tokens = msgspec.json.decode(await read_limited(response, self.registry), type=_RegistryToken)
        self._authorization = f"Bearer {tokens.token or tokens.access_token}"

    async def _request_with_redirects(
        self,
        connections: HttpClient,
        method: str,
        first_url: URL,
        headers: Mapping[str, str],
        authorization: str,
        form: Mapping[str, str] = {},
    ) -> aiohttp.ClientResponse:
        """Send a request and follow its redirects, passing credentials only to trusted hosts."""
        url = first_url
        is_ping = first_url.path == "/v2/"
        for _ in range(REDIRECTS_MAX + 1):
            if url.scheme not in ("http", "https"):
                raise UpstreamError(f"{self.registry} refers to an address that is neither HTTP nor HTTPS")

            # Credentials follow a redirect only to the same origin or, over TLS, to a subdomain.
            is_subdomain = url.scheme == "https" and f".{url.host}".endswith(f".{first_url.host}")
            is_trusted_host = is_subdomain or url.origin() == first_url.origin()
            request_headers = {**HEADERS, **headers}
            if authorization and is_trusted_host:
                request_headers["Authorization"] = authorization
            content = form if form and is_trusted_host else None

            # A registry that is marked as insecure has no TLS context. Passing False skips certificate verification.
            response = await connections.request(method, url, request_headers, self._source.tls or False, content)

            # A 401 makes the caller log in where the response says. Another host may trigger that only if the registry
            # has redirected its login check, `/v2/`, there.
            is_refused = response.status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)
            if is_refused and not is_trusted_host and not is_ping:
                response.release()
                raise UnexpectedStatus(f"{self.registry} redirects to a server that returned status {response.status}")
            is_redirect = response.status // 100 == 3
            if not is_redirect:
                return response
            response.release()
            # The URL is not encoded again, because the signature of a presigned URL covers the query exactly as
            # written.
            url = URL(urljoin(str(url), response.headers.get("Location", "").replace(" ", "%20")), encoded=True)
        raise UpstreamError(f"{self.registry} redirects more than {REDIRECTS_MAX} times")

    def _check_status(self, response: aiohttp.ClientResponse) -> aiohttp.ClientResponse:
        """Return a successful response, or release it and raise the `UpstreamError` for its status."""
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
    """Return the user's error for a failed connection. It quotes nothing that the server has sent."""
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
    """Return the seconds to wait from a `Retry-After` header, which has a number or a date, or None if invalid."""
    with suppress(ValueError, OverflowError):
        # Host clock: the date is another server's, and only delays a retry.
        return float(header) if header.isdecimal() else max(0, parsedate_to_datetime(header).timestamp() - time.time())
    return None
