"""People behind a shared Unix account have names, which are marked as their own claims."""

import asyncio
import os
import pwd
from pathlib import Path

import pytest

from swarmlet.api.access.callers import ApiCaller
from swarmlet.api.schema import USER_HEADER
from swarmlet.client import ApiClient
from swarmlet.features.access.endpoints import WHOAMI
from swarmlet.model.access import strip_claim
from tests.api.api_builders import a_single_node_agent, an_api
from tests.api.test_access import a_socket, open_directory

__all__ = ["open_directory"]


async def test_the_user_of_sudo_is_named_after_the_account(
    open_directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SUDO_USER", "ada")

    async with a_socket(open_directory) as path:
        view = await asyncio.to_thread(ApiClient(f"unix://{path}").call, WHOAMI)

    account = f"unix:{pwd.getpwuid(os.geteuid()).pw_name}"
    assert (view.name, strip_claim(view.name)) == (f"{account} (ada)", account)


@pytest.mark.parametrize("claim", ["", "root", "token:ci", "ada) (bob", "a" * 33, "ädä"])
def test_a_useless_claim_leaves_the_name_of_the_ssh_user(claim: str) -> None:
    headers = {USER_HEADER: claim}

    assert ApiCaller("unix", user=0).with_claim(headers).name_unix_user() == "unix:root"
    over_ssh = ApiCaller("ssh:deploy", user=0, claimed_name="deploy")
    assert over_ssh.with_claim(headers).name_unix_user() == "unix:root (deploy)"


async def test_a_claim_neither_renames_a_token_nor_replaces_one(tmp_path: Path) -> None:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
        with_token = await api.get("/v1/whoami", headers={USER_HEADER: "ada"})
        del api.session.headers["Authorization"]
        without_token = await api.get("/v1/whoami", headers={USER_HEADER: "ada"})

        assert ((await with_token.json())["name"], without_token.status) == ("token-file", 401)
