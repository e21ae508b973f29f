"""A node's cache of the OIDC provider's signing keys (OpenID Connect Core 1.0, §10.1.1).

- Keys are refetched after `REFETCH_AFTER_S`, so that withdrawn keys expire.
- They are also refetched when no key verifies a token, so that new keys work. Unauthenticated clients can trigger
  this, so fetches are at least `FETCH_INTERVAL_S_MIN` apart.
- A fetch is independent of its request, so a client cannot block new keys by disconnecting.
- While the provider is unreachable, cached keys stay valid for `KEY_AGE_S_MAX`, and requests with tokens that they
  verify do not wait for retries.
"""

import asyncio
from math import inf
from typing import Any

import structlog
from msgspec import Struct

from swarmlet.api.oidc.discovery import decode_provider_response, discover_provider
from swarmlet.api.oidc.id_token import IdTokenRefused, ProviderKey, SignedToken, usable_signing_keys
from swarmlet.model.oidc import OidcClient
from swarmlet.outbound.errors import RequestFailed
from swarmlet.outbound.http import fetch
from swarmlet.outbound.rules import OutboundRules

REFETCH_AFTER_S = 300.0
FETCH_INTERVAL_S_MIN = 5.0
KEY_AGE_S_MAX = 3_600.0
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
        self._fetched_at = -inf
        self._tried_at = -inf
        self._last_fetch_failed = False
        self._fetch_task: asyncio.Task[None] | None = None

    async def verify(self, token: SignedToken, monotonic: float) -> None:
        """Verify a token's signature, refetching the keys if needed. Raises `IdTokenRefused`."""
        is_signed = self._is_signed_by_cached_key(token, monotonic)
        # Fetch the keys again if the provider may have added one, or if the cached ones are old.
        if not is_signed or monotonic - self._fetched_at >= REFETCH_AFTER_S:
            if self._fetch_task is None and monotonic - self._tried_at >= FETCH_INTERVAL_S_MIN:
                self._tried_at = monotonic
                self._fetch_task = asyncio.create_task(self._fetch(monotonic))
            # Wait for the new keys, unless the provider is failing and a cached key already verifies the token.
            may_skip_wait = is_signed and self._last_fetch_failed
            if self._fetch_task is not None and not may_skip_wait:
                await asyncio.wait([self._fetch_task])
                is_signed = self._is_signed_by_cached_key(token, monotonic)

        if is_signed:
            return
        if self._last_fetch_failed:
            raise IdTokenRefused("this node can't fetch the provider's keys; see its log")
        raise IdTokenRefused("it is not signed by any of the provider's keys")

    async def close(self) -> None:
        """Cancel a fetch in progress."""
        if self._fetch_task is not None:
            self._fetch_task.cancel()
            await asyncio.wait([self._fetch_task])

    def _is_signed_by_cached_key(self, token: SignedToken, monotonic: float) -> bool:
        return monotonic - self._fetched_at < KEY_AGE_S_MAX and token.is_signed_by(self._keys)

    async def _fetch(self, monotonic: float) -> None:
        try:
            self._keys = await fetch_keys(self._outbound, self.client)
            self._fetched_at = monotonic
            self._last_fetch_failed = False
        except RequestFailed as error:
            self._last_fetch_failed = True
            log.warning("oidc_key_fetch_failed", error=str(error))
        finally:
            self._fetch_task = None
