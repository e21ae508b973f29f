"""Read manifests and blobs from one repository of an untrusted registry, or from its mirrors.

- `fetch` verifies content against the digest that names it. The reader of `stream_blob` must do so itself.
- Responses are size-limited, and a connection that makes no progress times out.
- Errors never quote a response: a deployer chooses the address and must not read what only nodes can reach.

Sources: the OCI distribution specification; containers/image, for what Podman accepts beyond it.
"""

import asyncio
import re
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from http import HTTPStatus

import aiohttp
import msgspec
from yarl import URL

from swarmlet.features.images.catalog.manifests import compute_digest
from swarmlet.features.images.distribution.downloads import UPSTREAM_STALL_S
from swarmlet.features.images.upstream.host_logins import load_host_login
from swarmlet.features.images.upstream.location import RepositoryLocation, read_limited, translate_errors
from swarmlet.model.image_reference import ImageReference
from swarmlet.node.registries.errors import ImageNotFound, RateLimited, UnexpectedStatus, UpstreamDenied, UpstreamError
from swarmlet.node.registries.host_settings import SETTINGS_ERRORS, HostSettings
from swarmlet.outbound.http import HttpClient, open_client
from swarmlet.outbound.rules import OutboundRules

CHUNK_BYTES = 256 * 1024
SHARED_S = 60.0
"""How long the downloads of a repository's layers share its settings and its token."""
RECHECK_LIMIT_S = 60.0
"""How long no request is sent after a rate limit. The registry may lift the limit earlier than it announced."""
TAGS_PER_PAGE = 1_000
"""Amazon ECR refuses a request for more."""
TAG_PAGES_MAX = 300
"""Some registries return only 100 tags at a time."""
TAGS_MAX = 200_000
_TAG = re.compile(r"\w[\w.-]{0,127}", re.ASCII)

FindLogin = Callable[[str], str | None]
"""Returns the cluster's `USER:PASSWORD` for a registry in Base64, or None to use the host's."""
_Limits = dict[tuple[str, ...], tuple[float, float]]
"""The active rate limits: when to ask again, and when the limit should end.

The key is the repository, the login, the HTTP method and the kind of object.
"""
_Access = tuple[OutboundRules, list[RepositoryLocation]]
"""The rules for outbound connections, and a repository's locations: its mirrors, then the registry itself."""


class _TagList(msgspec.Struct):
    tags: list[str] | None = None


class UpstreamRegistries:
    """This node's access to upstream registries. It remembers tokens and rate limits."""

    def __init__(self, outbound: OutboundRules, read_engine_environment: Callable[[], Mapping[str, str]]) -> None:
        """`read_engine_environment` returns the variables of Podman's service, and may block."""
        self._outbound = outbound
        self._read_engine_environment = read_engine_environment
        self._shared: dict[str, tuple[float, _Access]] = {}
        """The settings and tokens that recent shared clients have used: by repository, with the time of expiry."""
        self._limits: _Limits = {}

    @asynccontextmanager
    async def open(
        self, image: ImageReference, find_login: FindLogin, *, is_shared: bool = False
    ) -> AsyncIterator["UpstreamClient"]:
        """Open a client for an image's repository. Raises `UpstreamError`.

        Args:
            is_shared: Reuse the settings and the token of recent shared clients, unless one of them has failed.
        """
        # Drop the expired entries of both caches.
        now = time.monotonic()
        self._shared = {
            key: (expires_at, access) for key, (expires_at, access) in self._shared.items() if now < expires_at
        }
        self._limits = {
            key: (recheck_at, ends_at) for key, (recheck_at, ends_at) in self._limits.items() if now < recheck_at
        }

        # An entry is a time of expiry, and the access settings of a repository.
        entry = self._shared.get(image.repository) if is_shared else None
        if entry is None:
            entry = (now + SHARED_S, await self._load_access(image, find_login))
        if is_shared:
            entry = self._shared.setdefault(image.repository, entry)  # another client may have stored one meanwhile
        _expires_at, (rules, locations) = entry
        try:
            async with open_client(rules, UPSTREAM_STALL_S) as connections:
                yield UpstreamClient(connections, locations, self._limits)
        except UpstreamError:
            self._shared.pop(image.repository, None)
            raise

    async def _load_access(self, image: ImageReference, find_login: FindLogin) -> _Access:
        """Read the host's registry settings, and return the connection rules and the locations with their logins."""
        try:
            settings = await asyncio.to_thread(lambda: HostSettings(self._read_engine_environment()))
            sources = await asyncio.to_thread(settings.list_sources, image)
            locations = []
            for source in sources:
                cluster_login = find_login(source.location.registry) or ""
                try:
                    login = cluster_login or await asyncio.to_thread(load_host_login, settings, source.location)
                except UpstreamDenied:
                    is_mirror = source is not sources[-1]  # the registry itself comes last
                    if not is_mirror:
                        raise
                    continue  # a mirror is optional
                locations.append(RepositoryLocation(source, login))
            named_hosts = await asyncio.to_thread(settings.list_named_hosts)
            return self._outbound.use_proxies_of(settings.environment).trust_hosts(named_hosts), locations
        except SETTINGS_ERRORS as error:
            raise UpstreamError(f"this node can't read its auth.json, registries.conf or certs.d: {error}") from error


class UpstreamClient:
    """A read-only client for one repository. All methods raise `UpstreamError`."""

    def __init__(self, connections: HttpClient, locations: Sequence[RepositoryLocation], limits: _Limits) -> None:
        self._connections = connections
        self._limits = limits
        *self._mirrors, self._origin = locations
        self._registry = self._origin.registry

    async def check_login(self) -> None:
        """Raise `UpstreamDenied` if the registry rejects the credentials."""
        api_root = ""
        response = await self._origin.open(self._connections, "GET", api_root, {})
        response.release()

    async def peek_digest(self, tag: str) -> str:
        """Return the digest that the registry claims for a tag, or "". Docker Hub does not count this as a pull."""
        with suppress(ImageNotFound, UnexpectedStatus, UpstreamDenied):  # some registries mishandle only HEAD
            async with await self._open("HEAD", "manifests", tag, {}) as response:
                return response.headers.get("Docker-Content-Digest", "")
        return ""

    async def list_tags(self) -> tuple[set[str], int]:
        """Return the repository's tags, and the number of pages that they took. Mirrors have only some, if any."""
        tags = set[str]()
        query = {"n": str(TAGS_PER_PAGE)}
        for page_count in range(1, TAG_PAGES_MAX + 1):
            with translate_errors(self._registry):
                async with await self._open_origin("GET", "tags", "list", {}, query) as response:
                    content = await read_limited(response, self._registry)
                    next_link = response.links.get("next")
                page = msgspec.json.decode(content, type=_TagList).tags or ()
            tags.update(tag for tag in page if _TAG.fullmatch(tag))
            if len(tags) > TAGS_MAX:
                break
            if next_link is None:
                return tags, page_count
            query = dict(URL(next_link["url"]).query)  # the registry does not choose the address
        raise UpstreamError(f"{self._registry} lists more tags than can be read")

    async def fetch(self, kind: str, name: str) -> bytes:
        """Fetch a small object. `kind` is `manifests`, `blobs` or `referrers`, and `name` is a tag or a digest."""
        with translate_errors(self._registry):
            async with await self._open("GET", kind, name, {}) as response:
                content = await read_limited(response, self._registry)
        # For `referrers`, the digest is that of the image that they refer to, and not that of the response.
        is_named_by_digest = kind != "referrers" and name.startswith("sha256:")
        if is_named_by_digest and compute_digest(content) != name:
            raise UpstreamError(f"{self._registry} returned content that does not match {name}")
        return content

    async def stream_blob(self, digest: str, offset: int = 0) -> AsyncGenerator[bytes, None]:
        """Yield a blob from `offset` on. The caller limits its size and verifies it. Use `contextlib.aclosing`."""
        headers = {"Range": f"bytes={offset}-"} if offset else {}
        with translate_errors(self._registry):
            async with await self._open("GET", "blobs", digest, headers) as response:
                # A registry that ignores `Range` sends the whole blob, whose start is then skipped.
                bytes_to_skip = 0 if response.status == HTTPStatus.PARTIAL_CONTENT else offset
                async for chunk in response.content.iter_chunked(CHUNK_BYTES):
                    if len(chunk) > bytes_to_skip:
                        yield chunk[bytes_to_skip:]
                    bytes_to_skip = max(0, bytes_to_skip - len(chunk))

    async def _open(self, method: str, kind: str, name: str, headers: Mapping[str, str]) -> aiohttp.ClientResponse:
        """Request an object from the first mirror that has it, or else from the registry unless rate-limited."""
        for mirror in self._mirrors:
            if mirror.has_failed:
                continue
            try:
                return await mirror.open(self._connections, method, f"{kind}/{name}", headers)
            except ImageNotFound:
                continue
            except UpstreamError:
                mirror.has_failed = True
        return await self._open_origin(method, kind, name, headers, {})

    async def _open_origin(
        self, method: str, kind: str, name: str, headers: Mapping[str, str], query: Mapping[str, str]
    ) -> aiohttp.ClientResponse:
        """Request an object from the registry itself, unless it has announced a rate limit."""
        # Rate limits are remembered by repository and login, so that a limit on one stack's image does not stop another
        # stack's, and a new login is tried at once.
        key = (*self._origin.identity, method, kind)
        # The registry has announced that the limit lasts until `ends_at`. It may lift the limit earlier, so requests
        # are held back only until `recheck_at`.
        recheck_at, ends_at = self._limits.get(key, (0.0, 0.0))
        if time.monotonic() < recheck_at:
            raise RateLimited(self._registry, ends_at - time.monotonic())
        try:
            return await self._origin.open_with_retries(self._connections, method, f"{kind}/{name}", headers, query)
        except RateLimited as limit:
            now = time.monotonic()
            self._limits[key] = now + min(limit.wait_s, RECHECK_LIMIT_S), now + limit.wait_s
            raise
