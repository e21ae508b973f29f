"""A node's cache of the OIDC provider's signing keys (OpenID Connect Core 1.0, §10.1.1).

- Keys are refetched after `FRESH_S`, so that withdrawn keys expire, and when none verifies a token, so that new keys
  work. Unauthenticated clients can trigger the latter, so fetches are at least `PAUSE_S` apart.
- A fetch is independent of its request, so a client cannot block new keys by disconnecting.
- While the provider is unreachable, cached keys stay valid for `USABLE_S`, and their tokens do not wait for retries.
"""

import asyncio
from math import inf
from typing import Any

import structlog
from msgspec import Struct

from swarmlet.api.oidc.discovery import decode_provider_response, discover_provider
from swarmlet.api.oidc.id_token import IdToken, IdTokenRefused, ProviderKey, usable_signing_keys
from swarmlet.model.access import Principal
from swarmlet.model.oidc import OidcClient, OidcProvider
from swarmlet.outbound.errors import RequestFailed
from swarmlet.outbound.http import fetch
from swarmlet.outbound.rules import OutboundRules

FRESH_S = 300.0
PAUSE_S = 5.0
USABLE_S = 3_600.0
KEYS_MAX = 32
log = structlog.get_logger()


class _KeySet(Struct):
    keys: list[dict[str, Any]]


async def fetch_keys(outbound: OutboundRules, client: OidcClient) -> list[ProviderKey]:
    """Fetch the provider's signing keys. Raises `RequestFailed`."""
    url = (await discover_provider(outbound, client)).jwks_uri
    response = await fetch(outbound, url, client.ca)
    key_set = decode_provider_response(url, *response, _KeySet)
    return list(usable_signing_keys(key_set.keys[:KEYS_MAX]))


class SigningKeyCache:
    """A cache of one OIDC provider's signing keys."""

    def __init__(self, outbound: OutboundRules, client: OidcClient) -> None:
        self._outbound = outbound
        self.client = client
        self._keys: list[ProviderKey] = []
        self._fetched_at = self._tried_at = -inf
        self._has_failed = False
        self._fetching: asyncio.Task[None] | None = None

    async def authenticate(self, text: str, provider: OidcProvider, now: float, monotonic: float) -> Principal:
        """Verify an ID token, refetching keys if needed, and return its principal. Raises `IdTokenRefused`."""
        token = IdToken(text)
        is_signed = self._has_signed(token, monotonic)
        if not is_signed or monotonic - self._fetched_at >= FRESH_S:
            if self._fetching is None and monotonic - self._tried_at >= PAUSE_S:
                self._tried_at = monotonic
                self._fetching = asyncio.create_task(self._fetch(monotonic))
            if self._fetching is not None and not (is_signed and self._has_failed):
                await asyncio.wait([self._fetching])
                is_signed = self._has_signed(token, monotonic)

        if is_signed:
            return token.principal(provider, now)
        if self._has_failed:
            raise IdTokenRefused("this node can't fetch the provider's keys; see its log")
        raise IdTokenRefused("it is not signed by any of the provider's keys")

    async def close(self) -> None:
        """Cancel a fetch in progress."""
        if self._fetching is not None:
            self._fetching.cancel()
            await asyncio.wait([self._fetching])

    def _has_signed(self, token: IdToken, monotonic: float) -> bool:
        return monotonic - self._fetched_at < USABLE_S and token.is_signed_by(self._keys)

    async def _fetch(self, monotonic: float) -> None:
        try:
            self._keys = await fetch_keys(self._outbound, self.client)
            self._fetched_at = monotonic
            self._has_failed = False
        except RequestFailed as error:
            self._has_failed = True
            log.warning("oidc_key_fetch_failed", error=str(error))
        finally:
            self._fetching = None
