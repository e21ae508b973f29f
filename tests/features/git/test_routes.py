"""Who may follow a repository, and what a request may store. Threat numbers: docs/concepts/threats.md."""

import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer, unused_port

from swarmlet.model.deployments import DeploymentStatus
from swarmlet.model.git import GIT_SOURCES, PreviewOptions
from swarmlet.model.ids import StackName
from swarmlet.model.transaction import build_write
from swarmlet.workloads.controllers.stacks.lifecycle import create_deployment
from tests.api.access.access_builders import GuardedApi, a_guarded_api
from tests.api.api_builders import TOKEN
from tests.dataplane.ingress.ingress_builders import AUTHORITY

URL = "https://git.example/team/shop.git"
OTHER_URL = "https://other.example/team/shop.git"
APPROVAL = {"commit": "a" * 40}


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[GuardedApi]:
    async with a_guarded_api(tmp_path) as guarded:
        yield guarded


async def follow(api: GuardedApi, token: str, url: str = URL, **options: object) -> tuple[int, str]:
    request = {"options": {"url": url, **options}, "checks_access": False}
    return await api.ask(token, "PUT /v1/stacks/shop/git", json=request)


async def connect(api: GuardedApi, **request: object) -> tuple[int, str]:
    return await api.ask(TOKEN, "PUT /v1/stacks/shop/git", json={"options": {}, "checks_access": False, **request})


def read_token(api: GuardedApi) -> str:
    state = api.agent.consensus.replica.state
    return api.agent.vault.decrypt(state, state.tables[GIT_SOURCES].objects["shop"].value.token).decode()


async def approve(api: GuardedApi, token: str) -> tuple[int, str]:
    return await api.ask(token, "POST /v1/stacks/shop/git/approvals", json=APPROVAL)


@pytest.mark.parametrize("login", ["hunter2", "ada:hunter2", "hunter2:x-oauth-basic", ":hunter2"])
async def test_a_login_in_the_url_is_refused_and_recorded_nowhere(api: GuardedApi, login: str) -> None:
    url = URL.replace("//", f"//{login}@")

    status, refusal = await follow(api, TOKEN, url)
    with_forge = {"options": {"url": URL}, "forge_url": url, "token": "token", "checks_access": False}
    as_forge = await api.ask(TOKEN, "PUT /v1/stacks/shop/git", json=with_forge)
    await api.ask(TOKEN, f"PUT /v1/stacks/{url}/git", json={})

    assert (status, as_forge[0]) == (422, 422) and json.loads(refusal)["remedy"]["field"] == "token"
    _, audit = await api.ask(TOKEN, "GET /v1/audit")
    assert "git.example" in audit and "hunter2" not in refusal + as_forge[1] + audit
    assert not api.agent.consensus.replica.state.tables[GIT_SOURCES].objects


async def test_t4_29_a_stacks_admin_may_follow_but_not_with_builds(api: GuardedApi) -> None:
    admin = await api.issue("admin", "shop*")
    builder = await api.issue("admin", "shop", name="builder", permissions=["build"])

    status, refusal = await follow(api, admin, builds=True)

    assert status == 403 and "--allow build" in refusal
    assert (await follow(api, admin))[0] == 200
    assert (await follow(api, builder, builds=True))[0] == 200


async def test_changing_one_option_keeps_the_others_and_checks_them_all(api: GuardedApi) -> None:
    admin = await api.issue("admin", "shop*")
    await follow(api, TOKEN, path="deploy", builds=True)

    async def change(token: str, **options: object) -> tuple[int, str]:
        return await api.ask(token, "PUT /v1/stacks/shop/git", json={"options": options, "checks_access": False})

    assert (await change(admin, branch="mine"))[0] == 403
    assert (await change(TOKEN, branch="-bad"))[0] == 422
    options = json.loads((await change(TOKEN, branch="release"))[1])["options"]
    assert (options["url"], options["path"], options["builds"], options["branch"]) == (URL, "deploy", True, "release")
    options = json.loads((await change(admin, builds=False, path=""))[1])["options"]
    assert (options["path"], options["builds"], options["branch"]) == (".", False, "release")


async def test_a_token_goes_only_to_a_server_that_its_giver_names(api: GuardedApi) -> None:
    await follow(api, TOKEN)

    status, refusal = await api.ask(TOKEN, "PUT /v1/stacks/shop/git", json={"options": {}, "token": "token"})

    assert status == 422 and "URL" in refusal


@pytest.mark.parametrize("planted", [{"submodules": ["team/private"]}, {"ca": AUTHORITY}], ids=["submodule", "CA"])
async def test_a_token_gets_no_scope_that_another_admin_has_stored(api: GuardedApi, planted: dict[str, Any]) -> None:
    await follow(api, await api.issue("admin", "shop*"), **planted)
    request = {"options": {"url": URL}, "token": "token", "checks_access": False}

    status, refusal = await api.ask(TOKEN, "PUT /v1/stacks/shop/git", json=request)

    assert status == 422 and "that you name" in refusal


@pytest.mark.parametrize(
    "change",
    [{"forge_url": "https://forge.example/team/shop"}, {"forge_url": ""}, {"options": {"url": OTHER_URL}}],
    ids=["web address", "default web address", "URL"],
)
async def test_a_new_address_needs_the_stored_token_again(api: GuardedApi, change: dict[str, Any]) -> None:
    await connect(api, options={"url": URL}, token="hunter2")

    status, refusal = await connect(api, **change)

    assert status == 422 and "the stored token was not given for the new" in refusal
    assert read_token(api) == "hunter2"


async def test_a_new_url_is_accepted_if_the_token_is_removed(api: GuardedApi) -> None:
    await connect(api, options={"url": URL}, token="hunter2")
    assert read_token(api) == "hunter2"

    await connect(api, options={"url": OTHER_URL}, token="")

    assert read_token(api) == ""


async def test_a_slow_change_does_not_bring_back_a_removed_token(api: GuardedApi) -> None:
    async def remove_token(_request: web.Request) -> web.Response:
        await connect(api, token="")
        return web.Response(status=404)

    # A change that keeps a token looks for the forge again, if none was found before.
    forge = web.Application()
    forge.router.add_get("/api/v4/{project:.*}", remove_token)
    server = TestServer(forge, port=unused_port())
    await connect(api, options={"url": f"http://127.0.0.1:{server.port}/team/shop.git"}, token="hunter2")
    async with server:
        status, refusal = await connect(api, options={"branch": "next"})

    assert status == 409 and "token" in refusal
    assert read_token(api) == ""


async def test_t4_29_previews_that_build_need_the_permission_for_their_own_stacks(api: GuardedApi) -> None:
    builder = await api.issue("admin", "shop", name="builder", permissions=["build"])

    status, refusal = await follow(api, builder, builds=True, previews={})

    assert status == 403 and "'build' in the stack 'shop-pr-*'" in refusal


async def test_previews_need_a_choice_of_whose_secrets_they_get(api: GuardedApi) -> None:
    await api.ask(TOKEN, "PATCH /v1/settings", json={"values": {"ingress.domain": "dev.example.org"}})

    status, refusal = await follow(api, TOKEN, previews={})

    assert status == 422 and "--preview-data STAGING" in refusal
    assert json.loads(refusal)["remedy"]["field"] == "options.previews.shares_secrets"
    for choice in ({"shares_secrets": True}, {"data_from": "shop"}):
        assert "need the forge" in (await follow(api, TOKEN, previews=choice))[1]


async def test_t4_29_approving_a_fork_that_would_be_built_needs_the_permission(api: GuardedApi) -> None:
    admin = await api.issue("admin", "shop*")
    await follow(api, TOKEN, builds=True)
    assert (await approve(api, admin))[0] == 200
    consensus = api.agent.consensus
    stored = consensus.replica.state.tables[GIT_SOURCES].objects["shop"]
    with_previews = stored.value.options.model_copy(update={"previews": PreviewOptions()})
    await consensus.submit(stored.build_update(options=with_previews))

    status, refusal = await approve(api, admin)

    assert status == 403 and "--allow build" in json.loads(refusal)["detail"]
    assert (await approve(api, TOKEN))[0] == 200


async def test_t4_29_an_approval_does_not_extend_to_builds_that_are_allowed_later(api: GuardedApi) -> None:
    def list_approved() -> tuple[str, ...]:
        return api.agent.consensus.replica.state.tables[GIT_SOURCES].objects["shop"].value.approved

    await follow(api, TOKEN)
    await approve(api, await api.issue("admin", "shop*"))
    await follow(api, TOKEN, branch="release")
    assert list_approved()

    await follow(api, TOKEN, branch="release", builds=True)

    assert not list_approved()


async def test_approving_a_held_commit_names_the_command_that_releases_it(api: GuardedApi) -> None:
    await follow(api, TOKEN)
    state = api.agent.consensus.replica.state
    held = create_deployment(state, StackName("shop"), "ada", now=1.0).with_status(DeploymentStatus.HELD, 1.0)
    await api.agent.consensus.submit(build_write(held.model_copy(update=APPROVAL), None))

    status, refusal = await approve(api, TOKEN)

    assert status == 409 and f"swarmlet approve shop {held.number}" in refusal
