"""The client side of OIDC login: the device flow (RFC 8628), refresh (RFC 6749, §6) and revocation (RFC 7009).

The CLI and the dashboard are public clients. They always use PKCE (RFC 7636), which a provider without it ignores.
Each node validates the tokens. All functions raise `RequestFailed` or `OAuthGrantRefused`.
"""

import asyncio
import base64
import hashlib
import secrets
import time
from collections.abc import Awaitable, Callable

from msgspec import Struct

from swarmlet.api.oidc.discovery import ProviderMetadata, decode_provider_response, discover_provider
from swarmlet.api.oidc.tokens import IssuedTokens, read_unverified_claims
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
DEFAULT_INTERVAL_S = 5.0
DEFAULT_LIFETIME_S = 300.0
"""Assumed for an access token whose lifetime the provider does not state."""
VERIFIER_BYTES = 32
GOOGLE_ISSUER = "https://accounts.google.com"


class DeviceCode(Struct, frozen=True):
    """The provider's device authorization response (RFC 8628, §3.2)."""

    device_code: str
    user_code: str
    verification_uri: str
    expires_in: float
    verification_uri_complete: str | None = None
    interval: float | None = None

    @property
    def interval_s(self) -> float:
        """The time between two polls."""
        return DEFAULT_INTERVAL_S if self.interval is None else max(self.interval, INTERVAL_S_MIN)


class _TokenResponse(Struct):
    """The provider's token response (RFC 6749, §5.1)."""

    access_token: str | None = None
    id_token: str | None = None
    refresh_token: str | None = None
    expires_in: float | None = None


class _Error(Struct):
    """An OAuth error response (RFC 6749, §5.2)."""

    error: str
    error_description: str | None = None


class OAuthGrantRefused(SwarmletError):
    """The provider returned an OAuth error."""

    def __init__(self, code: str, description: str = "") -> None:
        message = escape_unprintable(f"the provider rejected the request: {code} {description}".strip()[:500])
        if code == "invalid_scope":
            message += ": an admin can choose the scopes with 'swarmlet auth oidc set --scope'"
        elif code == "invalid_client":
            message += ": an admin must check the client id, and that it is a public client, which has no secret"
        super().__init__(message)
        self.code = code


async def log_in(
    outbound: OutboundRules,
    client: OidcClient,
    show: Callable[[DeviceCode], None],
    sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
) -> IssuedTokens:
    """Run the device flow and return the tokens. `show` tells the user where to confirm the code."""
    provider = await discover_provider(outbound, client)
    verifier = create_code_verifier()
    code = await request_device_code(outbound, client, provider, verifier)
    show(code)

    # Poll until the user has confirmed the code in a browser. Back off when asked to, and after network errors.
    interval_s = code.interval_s
    failures = 0
    deadline = time.monotonic() + min(code.expires_in, WAIT_S_MAX)
    while time.monotonic() + interval_s < deadline:
        await sleep(interval_s)
        try:
            return await redeem_device_code(outbound, client, provider, code.device_code, verifier)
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
    raise OAuthGrantRefused("expired_token", "(the code was not confirmed in time)")


def create_code_verifier() -> str:
    """Return a new PKCE secret, without which a device code cannot be redeemed."""
    return secrets.token_urlsafe(VERIFIER_BYTES)


async def request_device_code(
    outbound: OutboundRules, client: OidcClient, provider: ProviderMetadata, verifier: str
) -> DeviceCode:
    """Start the device flow."""
    if client.issuer == GOOGLE_ISSUER:
        problem = "Google's device flow requires a client secret, which swarmlet does not support"
        raise RequestFailed(client.issuer, f"{problem}; connect Google through a provider such as Keycloak or Dex")
    if not (url := provider.device_authorization_endpoint):
        raise RequestFailed(client.issuer, "the provider does not support the device flow (RFC 8628); enable it there")
    scope = " ".join(client.scopes or _choose_scopes(provider))
    challenge = base64.urlsafe_b64encode(hashlib.sha256(verifier.encode()).digest()).decode().rstrip("=")
    response = await _post(outbound, client, url, scope=scope, code_challenge=challenge, code_challenge_method="S256")
    return decode_provider_response(url, *response, DeviceCode)


async def redeem_device_code(
    outbound: OutboundRules, client: OidcClient, provider: ProviderMetadata, device_code: str, verifier: str
) -> IssuedTokens:
    """Poll for the tokens once. Until the user has confirmed, the error has one of `PENDING_CODES`."""
    url = provider.token_endpoint
    form = {"grant_type": DEVICE_GRANT, "device_code": device_code, "code_verifier": verifier}
    response = decode_provider_response(url, *await _post(outbound, client, url, **form), _TokenResponse)
    if not response.id_token:
        raise OAuthGrantRefused("invalid_scope", "(it has issued no ID token, so it has not granted 'openid')")
    lifetime_s = _find_lifetime_s(response.id_token, response.expires_in)
    return IssuedTokens(response.id_token, response.access_token or "", response.refresh_token or "", lifetime_s)


async def refresh(outbound: OutboundRules, client: OidcClient, refresh_token: str, id_token: str) -> IssuedTokens:
    """Exchange a refresh token for new tokens. The provider may keep it and the ID token (Core 1.0, §12.2)."""
    provider = await discover_provider(outbound, client)
    url = provider.token_endpoint
    form = {"grant_type": "refresh_token", "refresh_token": refresh_token}
    response = decode_provider_response(url, *await _post(outbound, client, url, **form), _TokenResponse)
    access_token = response.access_token or ""
    latest_id_token = response.id_token or id_token
    if read_unverified_claims(latest_id_token).get("sub") != read_unverified_claims(id_token).get("sub"):
        raise OAuthGrantRefused("invalid_grant", "(its new ID token is for another user)")
    newest_token = access_token if latest_id_token == id_token else latest_id_token
    lifetime_s = _find_lifetime_s(newest_token, response.expires_in)
    return IssuedTokens(latest_id_token, access_token, response.refresh_token or refresh_token, lifetime_s)


async def revoke(outbound: OutboundRules, client: OidcClient, refresh_token: str) -> None:
    """Revoke a refresh token at the provider."""
    provider = await discover_provider(outbound, client)
    url = provider.revocation_endpoint
    if not url:
        raise RequestFailed(client.issuer, "the provider does not support revocation (RFC 7009)")
    await _post(outbound, client, url, token=refresh_token)


def _choose_scopes(provider: ProviderMetadata) -> list[str]:
    """Return the scopes for the usual claims and a refresh token. Some providers refuse a scope that they lack."""
    supported_scopes = provider.scopes_supported or ["offline_access"]
    optional_scopes = [scope for scope in ("profile", "groups", "offline_access") if scope in supported_scopes]
    return ["openid", "email", *optional_scopes]


def _find_lifetime_s(token: str, expires_in: float | None) -> float:
    """Return the shorter of a new JWT's lifetime and `expires_in`, as far as they are known."""
    lifetimes_s = [expires_in] if expires_in else []
    match read_unverified_claims(token):
        case {"exp": int() | float() as expires_at, "iat": int() | float() as issued_at}:
            lifetimes_s.append(expires_at - issued_at)
    return min(lifetimes_s, default=DEFAULT_LIFETIME_S)


async def _post(outbound: OutboundRules, client: OidcClient, url: str, **form: str) -> tuple[int, bytes]:
    """Post a form to the provider, and return the status and body of a successful response."""
    content = {"client_id": client.client_id, **form}
    status, body = await fetch(outbound, url, client.ca, content, {"Accept": "application/json"})
    if status == 429:
        raise OAuthGrantRefused("slow_down")
    if 400 <= status < 500:
        # A 4xx response has an OAuth error as its body. Passing 200 skips the decoder's own status check.
        error = decode_provider_response(url, 200, body, _Error)
        raise OAuthGrantRefused(error.error, error.error_description or "")
    if status != 200:
        raise RequestFailed(url, f"it returned status {status}")
    return status, body
