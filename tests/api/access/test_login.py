"""CLI contexts and logins, against a real agent and an OIDC provider."""

import asyncio
import stat
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from aiohttp.test_utils import TestClient
from typer.testing import CliRunner

from lab.openid import CLIENT_ID, OpenIdProvider, an_openid_provider
from swarmlet.client.contexts import contexts_path, edit_contexts, get_bearer_token, read_contexts
from swarmlet.errors import ActionFailed
from swarmlet.main.cli import app
from tests.api.api_builders import TOKEN, a_single_node_agent, an_api


async def run(arguments: str, stdin: str = "", **environment: str) -> str:
    """Run a command and return its output or failure message."""
    done = await asyncio.to_thread(CliRunner().invoke, app, arguments, input=stdin, env=environment)
    return done.output if done.exit_code == 0 else f"failed: {done.exception} {done.output}"


@pytest.fixture
async def api(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[TestClient]:
    """An API with two contexts: `admin`, which has a token, and `ada`, the current one."""
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
        await run(f"context create admin http://127.0.0.1:{api.port} --token-stdin", TOKEN + "\n")
        await run(f"context create ada http://127.0.0.1:{api.port}")
        assert "is in use" in await run("context use ada")
        yield api


@pytest.fixture
async def provider(api: TestClient, tmp_path: Path) -> AsyncIterator[OpenIdProvider]:
    """An OIDC provider with which Ada has logged in."""
    async with an_openid_provider(tmp_path) as provider:
        await run(
            f"--context admin auth oidc set {provider.issuer} --client-id {CLIENT_ID} --ca-file {provider.ca_file}"
        )
        await run("auth oidc map shop groups=shop --role deployer --stack 'shop-*' --context admin")
        output = await run("auth login")
        assert "WDJB-MJHT" in output and "as oidc:ada@example.org: deployer of shop-*" in output
        yield provider


def let_pass(part_of_life: float) -> None:
    with edit_contexts() as saved:
        login = saved.contexts["ada"].login
        login.received_at -= part_of_life * login.lifetime_s


async def test_a_login_is_refreshed_until_the_logout_revokes_it(provider: OpenIdProvider) -> None:
    for _ in range(2):
        before = set(provider.refresh_tokens)
        let_pass(1)
        assert (await run("auth whoami")).startswith("oidc:ada")
        assert provider.refresh_tokens != before

    assert "logged out" in await run("auth logout")

    assert not provider.refresh_tokens
    refusal = await run("auth whoami")
    assert "needs a credential" in refusal
    assert "'swarmlet auth login'" in refusal


async def test_concurrent_commands_use_a_refresh_token_once(provider: OpenIdProvider) -> None:
    let_pass(1)
    requested = provider.asked["/token"]

    await asyncio.gather(
        *[asyncio.to_thread(get_bearer_token, "ada", read_contexts().get_context("ada")) for _ in range(3)]
    )

    assert provider.asked["/token"] == requested + 1


async def test_t5_13_session_ended_by_the_provider_lasts_until_its_token_expires(provider: OpenIdProvider) -> None:
    provider.refresh_tokens.clear()

    let_pass(0.8)
    assert (await run("auth whoami")).startswith("oidc:ada")
    let_pass(0.2)
    assert "invalid_grant): run 'swarmlet auth login'" in await run("auth whoami")


async def test_an_admin_sees_and_removes_mappings(provider: OpenIdProvider) -> None:
    assert "deployer of shop-*" in await run("auth oidc inspect --context admin")
    await run("auth oidc unset --dry-run --context admin")
    await run("auth oidc unmap shop --yes --context admin")
    assert "no role" in await run("ls")
    await run("auth oidc unset --yes --context admin")
    assert "has no OpenID provider" in await run("auth login")


async def test_t5_14_credentials_of_a_context_and_of_the_environment_do_not_mix(api: TestClient) -> None:
    await run("context use admin")

    assert "needs a credential" in await run("auth whoami", SWARMLET_ADDR=f"127.0.0.1:{api.port}")
    assert "needs a credential" in await run("auth whoami --context ada", SWARMLET_TOKEN=TOKEN)
    assert "unset one" in await run("auth whoami", SWARMLET_TOKEN=TOKEN)
    assert "unset one" in await run("auth whoami", SWARMLET_CONTEXT="admin", SWARMLET_ADDR="127.0.0.1:1")
    assert "already" in await run("context create admin elsewhere.example.org")


async def test_t5_14_running_command_does_not_use_another_clusters_token(provider: OpenIdProvider) -> None:
    let_pass(1)
    running = read_contexts().get_context("ada")
    with edit_contexts() as saved:
        saved.contexts["ada"].addresses = ("https://other.example.org",)

    with pytest.raises(ActionFailed, match="modified concurrently"):
        get_bearer_token("ada", running)


async def test_t5_15_login_over_plain_http_is_refused(api: TestClient) -> None:
    await run("context create plain http://127.0.0.1.example.org")

    assert "unencrypted" in await run("auth login --context plain")


async def test_t5_16_saved_credentials_are_private(api: TestClient) -> None:
    assert stat.S_IMODE(contexts_path().stat().st_mode) == 0o600
    listed = await run("context ls -o json")
    assert '"credential": "token"' in listed and TOKEN not in listed

    contexts_path().chmod(0o644)

    assert "chmod 600" in await run("auth whoami --context admin")


async def test_removed_context_does_not_fall_back_to_another_cluster(api: TestClient) -> None:
    await run("context rm ada --yes")

    assert "context 'ada' not found" in await run("auth whoami")
