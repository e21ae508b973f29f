"""`swarmlet policy` against a real agent."""

import asyncio
import re
import shlex
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from aiohttp.test_utils import TestClient
from typer.testing import CliRunner

from lab.signing import public_pem
from swarmlet.main import cli as main
from tests.api.api_builders import a_single_node_agent, an_api, cli_environment

Api = TestClient[Any, Any]
COMPOSE = "services:\n  web:\n    image: web:1\n    volumes:\n      - /data\n      - /srv/www:/www\n"
LIMITS = "  limits per stack: 1,000 tasks, 32 MiB of state, 100 GiB of images\n"
DEPLOY = "deploy shop -f - --detach"


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as client:
        yield client


async def typed(api: Api, line: str, status: int = 0) -> str:
    invoke = partial(CliRunner().invoke, main.app, shlex.split(line), input=COMPOSE, env=cli_environment(api))
    result = await asyncio.to_thread(invoke)
    message = f"{result.output}{result.exception or ''}"
    assert result.exit_code == status, message
    return message


async def test_a_refusal_names_the_line_and_the_command_that_allows_it(api: Api) -> None:
    reported = await typed(api, DEPLOY, 1)
    assert ":6:9: 'shop.web' breaks the policy rule host-paths" in reported

    await typed(api, reported.rpartition("swarmlet ")[2])
    await typed(api, DEPLOY)

    assert "no running service would be refused" in await typed(api, "policy check")
    await typed(api, "policy revoke shop /srv/www --yes")
    await typed(api, "policy allow shop.web host-paths --owner ann --for 1h")
    assert "exception: ann, until" in await typed(api, "policy check")
    assert "exception of ann from the policy rule host-paths ends" in await (await api.get("/v1/status")).text()
    await typed(api, "policy revoke shop.web host-paths --yes")
    assert "would be refused: shop.web" in await typed(api, "policy check", 1)


async def test_the_fewest_commands_allow_a_file_for_good(api: Api, tmp_path: Path) -> None:
    file = tmp_path / "compose.yaml"
    file.write_text(
        """
        services:
          proxy: {image: x, cap_add: [NET_RAW], volumes: ["/var/run/docker.sock:/docker.sock", "/srv/proxy:/data"]}
          agent: {image: x, pid: host, volumes: ["/proc:/host/proc:ro", "/srv/agent:/data"]}
          db: {image: x, volumes: ["/srv/my db:/data"]}
        """
    )
    deploy = f"deploy shop --detach -f {file}"

    refusals = await typed(api, f"config --quiet shop -f {file}", 1)
    commands = set(re.findall(r"An admin can allow it: swarmlet (.*)", refusals))

    assert commands == {
        "policy allow shop.proxy engine-socket raw-sockets",
        "policy allow shop.agent host-namespaces host-paths",
        "policy allow shop '/srv/my db' /srv/proxy",
    }
    for command in commands:
        await typed(api, command)
    await typed(api, deploy)
    assert (await typed(api, "policy inspect")).count(", permanent") == 4
    assert "exception" not in await (await api.get("/v1/status")).text()


async def test_a_misspelled_rule_grants_none_of_the_others(api: Api) -> None:
    await typed(api, "policy allow shop.web devices host-path", 1)

    assert "exception" not in await typed(api, "policy inspect")


async def test_blocking_vulnerability_policy_refuses_an_image_outside_the_registry(api: Api) -> None:
    await typed(api, "policy set --level privileged --vulnerabilities block --severity critical --only-fixable")
    assert "vulnerabilities: block from severity critical, if fixable" in await typed(api, "policy inspect")

    assert "not in the cluster's registry" in await typed(api, DEPLOY, 1)

    await typed(api, "policy set --stack shop --vulnerabilities ignore")
    await typed(api, DEPLOY)


async def test_a_dry_run_says_what_would_be_refused_and_changes_nothing(api: Api) -> None:
    await typed(api, "policy set --stack shop --level privileged")
    await typed(api, DEPLOY)

    assert "shop.web: host-paths" in await typed(api, "policy set --stack shop --reset --dry-run")
    assert "shop.web: limits" in await typed(api, "policy set --require limits --dry-run")
    assert await typed(api, "policy inspect") == f"cluster: baseline\n{LIMITS}stack shop: privileged\n{LIMITS}"


async def test_every_policy_setting_is_enforced_shown_and_removable(api: Api, tmp_path: Path) -> None:
    (tmp_path / "cosign.pub").write_text(public_pem())
    await typed(api, "policy set --registry example.org/ --require limits")
    await typed(api, f"policy add-signer ci --key {tmp_path}/cosign.pub")

    refusals = (await (await api.put("/v1/stacks/shop", json={"compose": COMPOSE})).json())["refusals"]
    rules = {refusal["rule"].removeprefix("policy:") for refusal in refusals}
    assert rules == {"host-paths", "registries", "limits", "signature"}
    assert len((await typed(api, "policy inspect")).splitlines()) == 5

    for line in ("set --registry any --require none", "rm-signer ci --yes"):
        await typed(api, f"policy {line}")
    assert await typed(api, "policy inspect") == f"cluster: baseline\n{LIMITS}"


@pytest.mark.parametrize(
    ("line", "why"),
    [
        ("allow shop host-path --owner ann --for 1h", "no rule 'host-path'"),
        ("allow shop host-paths --owner '' --for 1h", "owner"),
        ("set --registry shop", "would match no image"),
        ("set --stack Shop --level baseline", "is not a valid name"),
        ("add-signer ci --key /dev/null", "not an ECDSA public key"),
    ],
)
async def test_invalid_policy_command_is_rejected_with_the_reason(api: Api, line: str, why: str) -> None:
    assert why in await typed(api, f"policy {line}", 1)


async def test_the_command_in_a_limits_error_raises_it(api: Api) -> None:
    await typed(api, "policy set --level privileged --max-state 100 --max-tasks 7 --max-images 1g")
    assert "7 tasks, 100 B of state, 1 GiB of images" in await typed(api, "policy inspect")

    refused = await (await api.put("/v1/stacks/shop", json={"compose": COMPOSE})).json()
    await typed(api, refused["detail"].partition("raise it: swarmlet ")[2].replace("SIZE", "1m"))

    assert (await api.put("/v1/stacks/shop", json={"compose": COMPOSE})).ok
