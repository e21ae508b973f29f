"""The client side of OIDC login: the device flow (RFC 8628), refresh (RFC 6749, §6) and revocation (RFC 7009).

The CLI and the dashboard are public clients. Each node validates the ID token. All functions raise `RequestFailed` or
`OAuthGrantRefused`.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable

from msgspec import Struct

from swarmlet.api.oidc.discovery import ProviderMetadata, decode_provider_response, discover_provider
from swarmlet.errors import SwarmletError, escape_unprintable
from swarmlet.model.oidc import OidcClient
from swarmlet.outbound.errors import RequestFailed
from swarmlet.outbound.http import fetch
from swarmlet.outbound.rules import OutboundRules

DEVICE_GRANT = "urn:ietf:params:oauth:grant-type:device_code"
PENDING_CODES = ("authorization_pending", "slow_down")
SLOW_DOWN_S = 5.0
INTERVAL_S_MIN = 0.1
WAIT_S_MAX = 1_800.0
FAILURES_MAX = 3
"""The limit on consecutive failed polls."""


class DeviceCode(Struct, frozen=True):
    """The provider's device authorization response (RFC 8628, §3.2)."""

    device_code: str
    user_code: str
    verification_uri: str
    expires_in: float
    verification_uri_complete: str = ""
    interval: float = 5.0


class IssuedTokens(Struct, frozen=True):
    """The tokens in the provider's token response."""

    id_token: str
    refresh_token: str = ""


class _Error(Struct):
    """An OAuth error response (RFC 6749, §5.2)."""

    error: str
    error_description: str = ""


class OAuthGrantRefused(SwarmletError):
    """The provider returned an OAuth error."""

    def __init__(self, code: str, description: str = "") -> None:
        super().__init__(escape_unprintable(f"the provider rejected the request: {code} {description}".strip()[:500]))
        self.code = code


async def log_in(
    outbound: OutboundRules,
    client: OidcClient,
    show: Callable[[DeviceCode], None],
    sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
) -> IssuedTokens:
    """Run the device flow and return the tokens. `show` tells the user where to confirm the code."""
    provider = await discover_provider(outbound, client)
    code = await request_device_code(outbound, client, provider)
    show(code)

    # Poll until the user has confirmed the code in a browser. Back off when asked to, and after network errors.
    url = provider.token_endpoint
    interval_s = max(code.interval, INTERVAL_S_MIN)
    failures = 0
    deadline = time.monotonic() + min(code.expires_in, WAIT_S_MAX)
    while time.monotonic() + interval_s < deadline:
        await sleep(interval_s)
        try:
            response = await _post(outbound, client, url, grant_type=DEVICE_GRANT, device_code=code.device_code)
        except OAuthGrantRefused as refused:
            if refused.code not in PENDING_CODES:
                raise
            if refused.code == "slow_down":
                interval_s += SLOW_DOWN_S
            failures = 0
        except RequestFailed:
            interval_s *= 2
            failures += 1
            if failures >= FAILURES_MAX:
                raise
        else:
            return decode_provider_response(url, *response, IssuedTokens)
    raise OAuthGrantRefused("expired_token", "(the code was not confirmed in time)")


async def request_device_code(outbound: OutboundRules, client: OidcClient, provider: ProviderMetadata) -> DeviceCode:
    """Start the device flow."""
    if not (url := provider.device_authorization_endpoint):
        raise RequestFailed(client.issuer, "the provider does not support the device flow (RFC 8628); enable it there")
    response = await _post(outbound, client, url, scope=" ".join(client.scopes))
    return decode_provider_response(url, *response, DeviceCode)


async def redeem_device_code(
    outbound: OutboundRules, client: OidcClient, provider: ProviderMetadata, device_code: str
) -> IssuedTokens:
    """Poll for the tokens once. Until the user has confirmed, the error has one of `PENDING_CODES`."""
    response = await _post(outbound, client, provider.token_endpoint, grant_type=DEVICE_GRANT, device_code=device_code)
    return decode_provider_response(provider.token_endpoint, *response, IssuedTokens)


async def refresh(outbound: OutboundRules, client: OidcClient, refresh_token: str) -> IssuedTokens:
    """Exchange a refresh token for new tokens."""
    provider = await discover_provider(outbound, client)
    url = provider.token_endpoint
    response = await _post(outbound, client, url, grant_type="refresh_token", refresh_token=refresh_token)
    issued = decode_provider_response(url, *response, IssuedTokens)
    return IssuedTokens(issued.id_token, issued.refresh_token or refresh_token)


async def revoke(outbound: OutboundRules, client: OidcClient, refresh_token: str) -> None:
    """Revoke a refresh token at the provider."""
    provider = await discover_provider(outbound, client)
    url = provider.revocation_endpoint
    if not url:
        raise RequestFailed(client.issuer, "the provider does not support revocation (RFC 7009)")
    await _post(outbound, client, url, token=refresh_token)


async def _post(outbound: OutboundRules, client: OidcClient, url: str, **form: str) -> tuple[int, bytes]:
    """Post a form to the provider, and return the status and body of a successful response."""
    status, body = await fetch(outbound, url, client.ca, {"client_id": client.client_id, **form})
    if 400 <= status < 500:
        # A 4xx response has an OAuth error as its body. Passing 200 skips the decoder's own status check.
        error = decode_provider_response(url, 200, body, _Error)
        raise OAuthGrantRefused(error.error, error.error_description)
    if status != 200:
        raise RequestFailed(url, f"it returned status {status}")
    return status, body
