"""Login links, session cookies, CSRF and Origin checks, and OIDC login."""

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from aiohttp import ClientResponseError

from lab.openid import CLIENT_ID, OpenIdProvider, an_openid_provider
from swarmlet.api.access import browser_sessions
from swarmlet.features.dashboard import login
from swarmlet.features.dashboard import routes as dashboard
from tests.api.access.access_builders import GuardedApi
from tests.api.api_builders import TOKEN
from tests.features.dashboard.dashboard_builders import ORIGIN, Visitor, follow_link, log_in

COMPOSE = {"compose": "services: {web: {image: 'web:1'}}"}


async def create_link(api: GuardedApi, token: str) -> str:
    link = json.loads((await api.ask(token, "POST /v1/dashboard/links"))[1])
    return link["local_url"] + link["path"]


async def test_link_logs_in_once_with_the_permissions_of_its_creator(api: GuardedApi) -> None:
    link = await create_link(api, await api.issue("deployer", "shop"))

    attempts = await asyncio.gather(*(follow_link(link) for _ in range(5)), return_exceptions=True)

    [visitor] = [attempt for attempt in attempts if isinstance(attempt, Visitor)]
    assert (await visitor.ask("PUT /v1/stacks/shop", COMPOSE))[0] == 200
    assert (await visitor.ask("PUT /v1/stacks/bank", COMPOSE))[0] == 403
    assert (await visitor.ask("POST /v1/dashboard/links"))[0] == 403


async def test_link_ends_with_its_credential_or_lifetime(api: GuardedApi, monkeypatch: pytest.MonkeyPatch) -> None:
    revoked = await create_link(api, await api.issue("viewer"))
    await api.ask(TOKEN, "DELETE /v1/access/credentials/viewer")
    monkeypatch.setattr(dashboard, "LINK_TTL_S", 0.0)

    for link in (revoked, await create_link(api, TOKEN)):
        with pytest.raises(ClientResponseError, match=r"^401"):
            await follow_link(link)


async def test_session_expires(api: GuardedApi, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(login, "SESSION_TTL_S", 0)

    assert (await (await log_in(api.address, token=TOKEN)).ask("GET /v1/status"))[0] == 401


async def test_cookie_is_protected_and_named_per_origin(api: GuardedApi) -> None:
    plain = (await log_in(api.address, "http://localhost:1", token=TOKEN)).cookie
    secure = (await log_in(api.address, "https://localhost:2", token=TOKEN)).cookie

    assert (plain["httponly"], plain["samesite"], plain["secure"], secure["secure"]) == (True, "Strict", "", True)
    assert plain.key != secure.key


async def test_request_needs_the_cookie_the_csrf_token_and_the_origin_of_the_login(api: GuardedApi) -> None:
    visitor, other = await log_in(api.address, token=TOKEN), await log_in(api.address, token=TOKEN)
    cases = [
        ({}, 200),
        ({"Authorization": "Basic for-a-proxy"}, 200),
        ({"Swarmlet-Csrf": None, "Origin": None}, 401),
        ({"Swarmlet-Csrf": other.csrf_token}, 401),
        ({"Cookie": None}, 401),
        ({"Origin": "http://dashboard.example:8081"}, 403),
        ({"Origin": "null"}, 403),
        ({"Sec-Fetch-Site": "same-site"}, 403),
    ]

    for changes, status in cases:
        assert (await visitor.ask("GET /v1/status", None, changes))[0] == status, changes
        assert (await visitor.ask("PUT /v1/stacks/shop", COMPOSE, changes))[0] == status, changes


async def test_wrong_token_gets_advice_that_applies_in_a_browser(api: GuardedApi) -> None:
    reply = str(await api.ask(None, "POST /ui/session", json={"token": "wrong"}, headers={"Origin": ORIGIN}))

    assert "swarmlet auth token" in reply
    assert "Authorization: Bearer" not in reply


async def test_login_refuses_other_sites_and_bad_input(api: GuardedApi) -> None:
    async def post(token: str, **changes: str) -> int:
        return (await api.ask(None, "POST /ui/session", json={"token": token}, headers={"Origin": ORIGIN} | changes))[0]

    for changes in ({"Content-Type": "text/plain"}, {"Sec-Fetch-Site": "cross-site"}, {"Origin": "null"}):
        assert await post(TOKEN, **changes) == 403
    assert [await post(token) for token in ("", "wrong", "é", "x" * login.BODY_BYTES_MAX)] == [401, 401, 401, 413]
    assert 429 in [await post("wrong") for _ in range(100)]


@pytest.fixture
async def provider(tmp_path: Path, api: GuardedApi) -> AsyncIterator[OpenIdProvider]:
    async with an_openid_provider(tmp_path) as provider:
        await api.ask(
            TOKEN,
            "PUT /v1/oidc",
            json={"client": {"issuer": provider.issuer, "client_id": CLIENT_ID, "ca": provider.ca}},
        )
        mapping = {"claim": "groups", "value": "shop", "grant": {"role": "viewer"}}
        await api.ask(TOKEN, "PUT /v1/oidc/mappings/shop", json=mapping)
        yield provider


async def log_in_with_oidc(api: GuardedApi) -> Visitor:
    _, started = await api.ask(None, "POST /ui/device-code", json={}, headers={"Origin": ORIGIN})
    poll = {"device_code": json.loads(started)["device_code"]}
    assert (
        "authorization_pending" in (await api.ask(None, "POST /ui/session", json=poll, headers={"Origin": ORIGIN}))[1]
    )
    return await log_in(api.address, **poll)


async def test_oidc_session_is_renewed_until_the_provider_revokes_it(
    api: GuardedApi, provider: OpenIdProvider, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(browser_sessions, "REFRESH_AFTER_FRACTION", 0.0)
    visitor, provider.lifetime_s = await log_in_with_oidc(api), 7_200

    for _, whoami in await asyncio.gather(*(visitor.ask("GET /v1/whoami") for _ in range(5))):
        assert whoami["name"] == "oidc:ada@example.org"
        assert whoami["expires_at"] > provider.claims()["iat"] + 3_600
    provider.refresh_tokens.clear()
    assert (await visitor.ask("GET /v1/whoami"))[0] == 401


async def test_oidc_login_without_a_role_shows_the_claims_from_user_info(
    api: GuardedApi, provider: OpenIdProvider
) -> None:
    provider.id_token_changes, provider.poll_errors = {"groups": None}, []
    provider.user_info = {"sub": "1", "groups": ["bank"]}
    _, started = await api.ask(None, "POST /ui/device-code", json={}, headers={"Origin": ORIGIN})
    poll = {"device_code": json.loads(started)["device_code"]}

    status, body = await api.ask(None, "POST /ui/session", json=poll, headers={"Origin": ORIGIN})

    assert status == 403 and 'groups=["bank"]' in json.loads(body)["detail"]


async def test_oidc_session_outlasts_an_outage_but_not_its_role_mapping(
    api: GuardedApi, provider: OpenIdProvider, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(browser_sessions, "REFRESH_AFTER_FRACTION", 0.0)
    visitor, provider.is_down = await log_in_with_oidc(api), True
    assert (await visitor.ask("GET /v1/status"))[0] == 200

    await api.ask(TOKEN, "DELETE /v1/oidc/mappings/shop")

    assert (await visitor.ask("GET /v1/status"))[0] == 403
    assert await visitor.ask("GET /ui/session") == (200, {"whoami": None, "oidc": True})
