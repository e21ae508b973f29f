"""HTTP requests under the outbound rules.

- The address is checked when its socket is created, so neither DNS nor an unusual spelling gets around the rules.
- aiohttp follows no redirect. Each one is a new request here, with its own check and its own choice of proxy.
- Neither cookies nor the logins in `.netrc` are sent.
- Sizes are counted after decompression.
"""

import asyncio
import errno
import socket
import ssl
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from functools import lru_cache
from typing import NamedTuple

import aiohttp
from yarl import URL

from swarmlet.outbound.errors import AddressRefused, ConnectionFailed, RequestFailed
from swarmlet.outbound.rules import OutboundRules
from swarmlet.outbound.sockets import CONNECT_TIMEOUT_S, check_before_proxy, describe_os_error

RESPONSE_TIMEOUT_S = 5.0
RESPONSE_BYTES_MAX = 256 * 1024
HEADER_BYTES_MAX = 64 * 1024
REDIRECTS_MAX = 10
REDIRECT_STATUSES = (301, 302, 303, 307, 308)
_REFUSED_ERRNO = errno.ECANCELED
"""Marks a refused address. If a name has several addresses, aiohttp merges their errors and keeps only the errno."""

Content = bytes | Mapping[str, str] | None
"""A request's body: bytes, a form, or none."""


class Response(NamedTuple):
    """A complete response."""

    status: int
    body: bytes


class HttpClient:
    """Sends requests whose responses the caller reads as streams. Close it, or use `open_client`."""

    def __init__(self, rules: OutboundRules, stall_s: float) -> None:
        self._rules = rules
        self._checked_session = _open_session(self._create_checked_socket, stall_s)
        """Checks each IP address against the outbound rules when it creates the socket."""
        self._unchecked_session = _open_session(None, stall_s)
        """For connections to a proxy or a trusted host, whose addresses an admin has chosen."""
        self._last_refusal: AddressRefused | None = None

    async def request(
        self, method: str, url: URL, headers: Mapping[str, str], tls: ssl.SSLContext | bool, content: Content = None
    ) -> aiohttp.ClientResponse:
        """Send one request, and follow no redirect. The caller bounds the body's size, and releases the response.

        Args:
            tls: True verifies the server with the system's CAs, and False not at all.

        Raises:
            ConnectionFailed: If the rules refuse the address. Other failures raise `OSError` or aiohttp's errors.
        """
        proxy = self._rules.find_proxy(url)
        is_trusted = url.host_port_subcomponent in self._rules.trusted_hosts
        if proxy and not is_trusted:
            await check_before_proxy(self._rules, url)
        # The checked session applies the rules to the address that it connects to. With a proxy, that would be the
        # proxy's address, so the target has been checked above instead.
        session = self._unchecked_session if proxy or is_trusted else self._checked_session
        try:
            return await session.request(
                method, url, headers=headers, data=content, ssl=tls, proxy=proxy, allow_redirects=False
            )
        except aiohttp.ClientConnectorError as error:
            # aiohttp preserves only the errno of `_create_checked_socket`'s error, so raise the saved original.
            if error.errno == _REFUSED_ERRNO and self._last_refusal is not None:
                raise self._last_refusal from None
            raise

    async def get_following_redirects(self, url: URL) -> aiohttp.ClientResponse:
        """Request a public file, without credentials. It fails like `request`."""
        for _ in range(REDIRECTS_MAX + 1):
            response = await self.request("GET", url, {}, tls=True)
            if response.status not in REDIRECT_STATUSES:
                return response
            response.release()
            # The location is not re-encoded, because a signed URL is valid only with its query exactly as written.
            url = url.join(URL(response.headers.get("Location", "").replace(" ", "%20"), encoded=True))
        raise ConnectionFailed(f"it redirects more than {REDIRECTS_MAX} times")

    async def close(self) -> None:
        """Close all connections."""
        await self._checked_session.close()
        await self._unchecked_session.close()

    def _create_checked_socket(self, address_info: aiohttp.AddrInfoType) -> socket.socket:
        """Create a socket for aiohttp, unless the outbound rules refuse the IP address that it will connect to."""
        family, kind, protocol, _, address = address_info
        try:
            self._rules.check_address(str(address[0]), int(address[1]))
        except AddressRefused as refusal:
            self._last_refusal = refusal
            # After an `OSError`, aiohttp tries the name's next address.
            raise OSError(_REFUSED_ERRNO, "the address is refused") from None
        return socket.socket(family, kind, protocol)


@asynccontextmanager
async def open_client(rules: OutboundRules, stall_s: float) -> AsyncIterator[HttpClient]:
    """Open a client for the duration of the block. A response fails when nothing has arrived for `stall_s`."""
    client = HttpClient(rules, stall_s)
    try:
        yield client
    finally:
        await client.close()


async def fetch(
    rules: OutboundRules,
    url: str,
    ca: str = "",
    content: Content = None,
    headers: Mapping[str, str] = {},
    *,
    or_plain: bool = False,
    timeout_s: float = RESPONSE_TIMEOUT_S,
    bytes_max: int = RESPONSE_BYTES_MAX,
) -> Response:
    """Send a GET, or a POST of content, and return the whole response.

    Redirects are not followed, because they could send the headers or the body to another server.

    Args:
        ca: CA certificates in PEM. Empty uses the system's.
        or_plain: Also accept a URL without TLS.
        timeout_s: The time limit for the request and its complete response.

    Raises:
        RequestFailed: If no complete response has arrived within the limits.
    """
    if not url.startswith("https://") and not or_plain:
        raise RequestFailed(url, "it must begin with https://")
    method = "GET" if content is None else "POST"
    with translate_errors(url):
        tls = await asyncio.to_thread(create_tls_client_context, ca) if ca else True
        async with (
            asyncio.timeout(timeout_s),
            open_client(rules, timeout_s) as client,
            await client.request(method, URL(url), headers, tls, content) as response,
        ):
            return Response(response.status, await read_body(response, bytes_max))


async def read_body(response: aiohttp.ClientResponse, bytes_max: int) -> bytes:
    """Return a response's body. Raises `ConnectionFailed` if it is too large, and otherwise fails like a request."""
    body = bytearray()
    async for part in response.content.iter_any():
        body += part
        if len(body) > bytes_max:
            raise ConnectionFailed(f"its response is larger than {bytes_max} bytes")
    return bytes(body)


@contextmanager
def translate_errors(url: str) -> Iterator[None]:
    """Turn the errors of a request into a `RequestFailed`. aiohttp's own messages could reveal the response."""
    try:
        yield
    except (ConnectionFailed, aiohttp.ClientError, OSError, ValueError) as error:
        raise RequestFailed(url, _describe_failure(error)) from error


@lru_cache(4)
def create_tls_client_context(ca: str) -> ssl.SSLContext:
    """Return a cached TLS client context that trusts the given PEM certificates."""
    # CA bundles may have non-ASCII comments, which `ssl` rejects.
    return ssl.create_default_context(cadata=ca.encode("ascii", "replace").decode() or None)


def _describe_failure(error: Exception) -> str:
    """Return why a request failed, without quoting anything that the server sent. "It" means the server."""
    match error:
        case ConnectionFailed():
            return str(error)
        case aiohttp.ClientConnectorCertificateError():
            cause = getattr(error.certificate_error, "verify_message", "it is invalid")
            return f"its certificate is not trusted ({cause}); a private CA needs its CA file"
        case aiohttp.ClientSSLError():
            return "the TLS handshake has failed"
        case ssl.SSLError():
            return "its CA file or its TLS connection is invalid"
        case aiohttp.ClientHttpProxyError():
            return f"the proxy returned status {error.status}"
        case aiohttp.ClientProxyConnectionError():
            return "the proxy accepts no connection"
        case aiohttp.ClientConnectorDNSError():
            return "it can't be reached (its name cannot be resolved)"
        case OSError():
            return describe_os_error(error)
        case ValueError():
            return "the URL or a header is malformed"
        case _:
            return f"it sent no valid response ({type(error).__name__})"


def _open_session(socket_factory: aiohttp.SocketFactoryType | None, stall_s: float) -> aiohttp.ClientSession:
    """Create an aiohttp session without cookies, whose reads fail after `stall_s` without data."""
    return aiohttp.ClientSession(
        connector=aiohttp.TCPConnector(socket_factory=socket_factory),
        cookie_jar=aiohttp.DummyCookieJar(),
        timeout=aiohttp.ClientTimeout(sock_connect=CONNECT_TIMEOUT_S, sock_read=stall_s),
        max_field_size=HEADER_BYTES_MAX,
        max_line_size=HEADER_BYTES_MAX,
    )
