"""Signing key caching and the device flow, against an OIDC provider on HTTPS."""

import asyncio
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from lab.openid import CLIENT_ID, OpenIdProvider, an_openid_provider, ec_key, signed
from lab.outbound import LOOPBACK_RULES
from swarmlet.api.oidc.device_flow import OAuthGrantRefused, log_in, refresh, request_device_code
from swarmlet.api.oidc.discovery import discover_provider
from swarmlet.api.oidc.id_token import IdTokenRefused
from swarmlet.api.oidc.keys import FETCH_INTERVAL_S_MIN, KEY_AGE_S_MAX, REFETCH_AFTER_S, fetch_keys
from swarmlet.api.oidc.verifier import LoginVerifier
from swarmlet.model.oidc import OidcClient, OidcProvider
from swarmlet.outbound.errors import RequestFailed

ADA = "oidc:ada@example.org"


@pytest.fixture
async def provider(tmp_path: Path) -> AsyncIterator[OpenIdProvider]:
    async with an_openid_provider(tmp_path) as provider:
        yield provider


@pytest.fixture
def client(provider: OpenIdProvider) -> OidcClient:
    return OidcClient(issuer=provider.issuer, client_id=CLIENT_ID, ca=provider.ca)


@pytest.fixture
async def keys(provider: OpenIdProvider, client: OidcClient) -> AsyncIterator[LoginVerifier]:
    created = LoginVerifier(LOOPBACK_RULES, client)
    assert await verdict(created, provider.token(), 0) == ADA
    yield created
    await created.close()


async def verdict(keys: LoginVerifier, token: str, at: float) -> str:
    try:
        return (await keys.authenticate(token, OidcProvider(client=keys.client), time.time(), at)).name
    except IdTokenRefused as refused:
        return str(refused)


@pytest.mark.parametrize("kid", ["first", "second"])
async def test_a_new_key_works_also_under_an_old_id(keys: LoginVerifier, provider: OpenIdProvider, kid: str) -> None:
    provider.keys[kid] = ec_key()

    assert await verdict(keys, provider.token(), FETCH_INTERVAL_S_MIN) == ADA


async def test_t5_10_flood_of_unknown_key_ids_causes_one_fetch(keys: LoginVerifier, provider: OpenIdProvider) -> None:
    tokens = [signed(provider.claims(), ec_key(), kid=str(number)) for number in range(100)]

    for _ in range(2):
        assert all(
            "not signed by" in reported
            for reported in await asyncio.gather(*(verdict(keys, t, FETCH_INTERVAL_S_MIN) for t in tokens))
        )

    assert provider.asked["/keys"] == 2


async def test_t5_10_cancelled_request_does_not_prevent_fetching_a_new_key(
    keys: LoginVerifier, provider: OpenIdProvider
) -> None:
    provider.keys["second"] = ec_key()
    stranger = asyncio.create_task(verdict(keys, signed(provider.claims(), ec_key()), FETCH_INTERVAL_S_MIN))
    await asyncio.sleep(0)
    stranger.cancel()

    assert await verdict(keys, provider.token(), FETCH_INTERVAL_S_MIN) == ADA


async def test_t5_11_withdrawn_key_stops_being_accepted(keys: LoginVerifier, provider: OpenIdProvider) -> None:
    token, provider.keys = provider.token(), {}

    assert "not signed by" in await verdict(keys, token, REFETCH_AFTER_S)


async def test_t5_11_cached_keys_survive_a_provider_outage_for_a_limited_time(
    keys: LoginVerifier, provider: OpenIdProvider
) -> None:
    provider.is_down = True

    assert await verdict(keys, provider.token(), REFETCH_AFTER_S) == ADA
    assert "can't fetch" in await verdict(keys, provider.token(), KEY_AGE_S_MAX)
    provider.is_down = False
    assert await verdict(keys, provider.token(), KEY_AGE_S_MAX + FETCH_INTERVAL_S_MIN) == ADA


@pytest.mark.parametrize(
    "metadata, cause",
    [
        ({"issuer": "https://other.example.org"}, "reports its issuer as"),
        ({"jwks_uri": "http://127.0.0.1/keys"}, "must begin with https"),
        ({"jwks_uri": "https://127.0.0.2/keys"}, "leads to a loopback or metadata address"),
        ({"more": "x" * 300_000}, "larger than"),
    ],
)
async def test_t5_12_invalid_provider_metadata_is_rejected(
    client: OidcClient, provider: OpenIdProvider, metadata: dict[str, str], cause: str
) -> None:
    provider.metadata = metadata

    with pytest.raises(RequestFailed, match=cause):
        await fetch_keys(LOOPBACK_RULES, client)


async def test_t5_12_a_refresh_token_follows_no_redirect(client: OidcClient, provider: OpenIdProvider) -> None:
    provider.metadata = {"token_endpoint": f"{provider.issuer}/moved"}

    with pytest.raises(RequestFailed, match="307"):
        await refresh(LOOPBACK_RULES, client, "secret", provider.token())
    assert not provider.asked["/token"]


@pytest.mark.parametrize(
    "supported, requested",
    [
        (None, "openid email offline_access"),
        (["openid", "email", "profile", "api"], "openid email profile"),
        (["openid", "groups", "offline_access"], "openid email groups offline_access"),
    ],
)
async def test_optional_scopes_are_requested_if_the_provider_lists_them(
    client: OidcClient, provider: OpenIdProvider, supported: list[str] | None, requested: str
) -> None:
    provider.metadata, provider.poll_errors = {"scopes_supported": supported, "revocation_endpoint": None}, []

    await log_in(LOOPBACK_RULES, client, print)

    assert provider.requested_scopes == requested.split()


@pytest.mark.parametrize(
    "changes, pause_s, lifetime_s",
    [({"interval": None, "refresh_token": None}, 5, 3_600), ({"interval": "2", "expires_in": "60"}, 2, 60)],
)
async def test_optional_fields_may_be_absent_and_numbers_may_be_strings(
    client: OidcClient, provider: OpenIdProvider, changes: dict[str, object], pause_s: int, lifetime_s: int
) -> None:
    provider.response_changes, pauses = changes, []

    async def note(duration_s: float) -> None:
        pauses.append(duration_s)

    assert (await log_in(LOOPBACK_RULES, client, print, note)).lifetime_s == lifetime_s
    assert pauses == [pause_s, pause_s]


async def test_a_refresh_may_keep_the_id_token_and_the_refresh_token(
    client: OidcClient, provider: OpenIdProvider
) -> None:
    """kubernetes/kubernetes#36847."""
    first = await log_in(LOOPBACK_RULES, client, print)
    provider.response_changes = {"id_token": None, "refresh_token": None, "expires_in": 60}

    second = await refresh(LOOPBACK_RULES, client, first.refresh_token, first.id_token)

    assert (second.id_token, second.refresh_token, second.lifetime_s) == (first.id_token, first.refresh_token, 60)
    assert second.access_token != first.access_token


async def test_a_refresh_cannot_change_the_user(client: OidcClient, provider: OpenIdProvider) -> None:
    first = await log_in(LOOPBACK_RULES, client, print)
    provider.id_token_changes = {"sub": "2"}

    with pytest.raises(OAuthGrantRefused, match="another user"):
        await refresh(LOOPBACK_RULES, client, first.refresh_token, first.id_token)


async def test_device_flow_keeps_the_longer_interval_after_slow_down(
    client: OidcClient, provider: OpenIdProvider
) -> None:
    provider.poll_errors, pauses = ["slow_down", "authorization_pending"], []

    async def note(pause_s: float) -> None:
        pauses.append(round(pause_s))

    assert (await log_in(LOOPBACK_RULES, client, print, note)).refresh_token in provider.refresh_tokens
    assert pauses == [0, 5, 5]


@pytest.mark.parametrize("error", ["access_denied", "expired_token"])
async def test_device_flow_stops_on_denial_or_expiry(client: OidcClient, provider: OpenIdProvider, error: str) -> None:
    provider.poll_errors = [error]

    with pytest.raises(OAuthGrantRefused, match=error):
        await log_in(LOOPBACK_RULES, client, print)


async def test_login_with_google_is_refused_with_the_reason(client: OidcClient) -> None:
    provider = await discover_provider(LOOPBACK_RULES, client)
    google = client.model_copy(update={"issuer": "https://accounts.google.com"})

    with pytest.raises(RequestFailed, match="requires a client secret"):
        await request_device_code(LOOPBACK_RULES, google, provider, "verifier")


async def test_client_that_needs_a_secret_gets_a_hint(client: OidcClient, provider: OpenIdProvider) -> None:
    provider.poll_errors = ["invalid_client"]

    with pytest.raises(OAuthGrantRefused, match="public client"):
        await log_in(LOOPBACK_RULES, client, print)
