"""A node's cache of UserInfo responses (OpenID Connect Core 1.0, §5.3).

- A response is used only if its `sub` is the ID token's. A signed response must also be for this issuer and client.
- A response lasts as long as the bearer token that it was read for, like the claims in an ID token. Any new token
  causes a new request.
- A request is independent of the API requests that wait for it, and a failed one is repeated after `RETRY_AFTER_S`.
"""

import asyncio
import hashlib
from typing import Any, NamedTuple

from swarmlet.api.oidc.discovery import decode_provider_response, discover_provider
from swarmlet.api.oidc.id_token import IdToken, IdTokenRefused, SignedToken
from swarmlet.api.oidc.keys import SigningKeyCache
from swarmlet.outbound.errors import RequestFailed
from swarmlet.outbound.http import fetch
from swarmlet.outbound.rules import OutboundRules

RETRY_AFTER_S = 10.0
ENTRIES_MAX = 256
RESPONSE_BYTES_MAX = 64 * 1024


class UserInfo(NamedTuple):
    """The claims from the UserInfo endpoint, if the provider has one, or the reason why it could not be read."""

    claims: dict[str, Any]
    problem: str = ""


class _Entry(NamedTuple):
    request: asyncio.Task[UserInfo]
    started_at: float

    def is_due_for_retry(self, monotonic: float) -> bool:
        has_failed = self.request.done() and bool(self.request.result().problem)
        return has_failed and monotonic - self.started_at >= RETRY_AFTER_S


class UserInfoCache:
    """The UserInfo of recently seen logins at one provider."""

    def __init__(self, outbound: OutboundRules, keys: SigningKeyCache) -> None:
        self._outbound = outbound
        self._keys = keys
        self._entries: dict[bytes, _Entry] = {}
        """By the digest of the tokens, the least recently used first."""

    async def read(self, id_token: IdToken, access_token: str, monotonic: float) -> UserInfo:
        """Return the UserInfo of a verified ID token's user."""
        digest = hashlib.sha256(f"{id_token.text} {access_token}".encode()).digest()
        entry = self._entries.pop(digest, None)
        if entry is None or entry.is_due_for_retry(monotonic):
            entry = _Entry(asyncio.create_task(self._fetch(id_token.subject, access_token, monotonic)), monotonic)
        self._entries[digest] = entry

        awaited_requests = [entry.request]
        if len(self._entries) > ENTRIES_MAX:
            evicted = self._entries.pop(next(iter(self._entries)))
            evicted.request.cancel()
            awaited_requests.append(evicted.request)
        await asyncio.wait(awaited_requests)
        return UserInfo({}, "this node is too busy") if entry.request.cancelled() else entry.request.result()

    async def close(self) -> None:
        """Cancel the requests in progress."""
        requests = [entry.request for entry in self._entries.values()]
        self._entries.clear()
        for request in requests:
            request.cancel()
        await asyncio.gather(*requests, return_exceptions=True)

    async def _fetch(self, subject: str, access_token: str, monotonic: float) -> UserInfo:
        client = self._keys.client
        try:
            url = (await discover_provider(self._outbound, client)).userinfo_endpoint
            if not url:
                return UserInfo({})
            headers = {"Authorization": f"Bearer {access_token}"}
            status, body = await fetch(self._outbound, url, client.ca, headers=headers, bytes_max=RESPONSE_BYTES_MAX)
            if status != 200 or body.lstrip().startswith(b"{"):
                claims = decode_provider_response(url, status, body, dict[str, Any])
            else:
                claims = await self._verify(body.decode(errors="replace").strip(), monotonic)
        except RequestFailed as error:
            return UserInfo({}, f"its request failed ({error})")
        except IdTokenRefused as refused:
            return UserInfo({}, f"its response is invalid ({refused.cause})")
        if claims.get("sub") != subject:
            return UserInfo({}, "it describes another user")
        return UserInfo(claims)

    async def _verify(self, text: str, monotonic: float) -> dict[str, Any]:
        """Return the claims of a signed response. Raises `IdTokenRefused`."""
        client = self._keys.client
        response = SignedToken(text)
        await self._keys.verify(response, monotonic)
        # Both claims were optional before the specification's second errata.
        if response.claims.get("iss", client.issuer) != client.issuer:
            raise IdTokenRefused(f"its issuer is not {client.issuer}")
        audience = response.claims.get("aud", client.client_id)
        if client.client_id not in (audience if isinstance(audience, list) else [audience]):
            raise IdTokenRefused(f"its audience is not {client.client_id}")
        return response.claims
