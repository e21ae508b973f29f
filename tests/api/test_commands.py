"""CLI commands against a real agent: input, output and exit status."""

import asyncio
import json
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio
import typer
from aiohttp.test_utils import TestClient
from click.testing import Result
from typer.testing import CliRunner

from swarmlet.api.common_endpoints import LIST_NODES, LIST_SERVICES, LIST_STACKS
from swarmlet.cli.completion import complete_names
from swarmlet.main import cli as main
from tests.api.api_builders import a_single_node_agent, add_backup_recipient, an_api, cli_environment

COMPOSE = "services:\n  web: {image: web:1, environment: {DB_PASSWORD: hush-hush, MODE: fast}}\n"

Api = TestClient[Any, Any]


@pytest_asyncio.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as client:
        yield client


async def typed(api: Api, *argv: str, given: str = "") -> Result:
    invoke = partial(CliRunner().invoke, main.app, argv, input=given, env=cli_environment(api))
    return await asyncio.to_thread(invoke)


async def test_a_file_from_standard_input_is_deployed_and_shown_without_its_secrets(api: Api) -> None:
    assert (await typed(api, "deploy", "shop", "-f", "-", "--detach", given=COMPOSE)).exit_code == 0

    shown = await typed(api, "inspect", "shop")

    declared = json.loads(shown.stdout)["config"]["shop.web"]
    assert declared["image"] == "web:1" and declared["environment.MODE"] == "fast"
    assert "hush-hush" not in shown.stdout


async def test_inspect_shows_a_long_command_whole_and_as_a_list(api: Api) -> None:
    web = {"image": "web:1", "command": ["serve", "x" * 300], "environment": {"PORTS": "[80]"}}
    await typed(api, "deploy", "shop", "-f", "-", "--detach", given=json.dumps({"services": {"web": web}}))

    declared = json.loads((await typed(api, "inspect", "shop")).stdout)["config"]["shop.web"]

    assert (declared["command"], declared["environment.PORTS"]) == (web["command"], "[80]")


async def test_non_numeric_replica_count_gets_a_clear_error(api: Api) -> None:
    assert "'REPLICAS': expected an integer" in (await typed(api, "scale", "shop.web", "x")).stderr


async def test_revision_hash_cannot_be_used_to_guess_a_password(api: Api) -> None:
    revisions = set()
    for _ in range(2):
        await typed(api, "deploy", "shop", "-f", "-", "--detach", given=COMPOSE)
        revisions.add((await (await api.get("/v1/services/shop.web")).json())["revision"])
        assert (await api.delete("/v1/stacks/shop")).ok

    assert len(revisions) == 2


async def test_output_labels_the_store_revision(api: Api) -> None:
    assert "store revision" in (await typed(api, "status")).stdout


async def test_restart_creates_a_new_revision_with_the_same_spec(api: Api) -> None:
    await typed(api, "deploy", "shop", "-f", "-", "--detach", given=COMPOSE)
    before = await (await api.get("/v1/services/shop.web")).json()

    assert (await typed(api, "restart", "--rolling", "shop.web", "--detach")).exit_code == 0

    after = await (await api.get("/v1/services/shop.web")).json()
    assert (after["image"], after["revision"] != before["revision"]) == (before["image"], True)
    again = await typed(api, "deploy", "shop", "-f", "-", "--detach", given=COMPOSE)
    assert "nothing changed" in again.stdout


async def test_stack_name_given_as_a_service_gets_a_helpful_error(api: Api) -> None:
    await typed(api, "deploy", "shop", "-f", "-", "--detach", given=COMPOSE)

    assert "'shop' is a stack" in str((await typed(api, "scale", "shop", "3")).exception)


async def test_a_service_is_inspected_with_what_was_deployed(api: Api) -> None:
    assert (await typed(api, "deploy", "shop", "-f", "-", "--detach", given=COMPOSE)).exit_code == 0

    shown = json.loads((await typed(api, "inspect", "shop.web")).stdout)

    assert (shown["id"], shown["config"]["shop.web"]["image"]) == ("shop.web", "web:1")
    assert "write 'shop.web'" in str((await typed(api, "inspect", "web")).exception)


async def test_a_backup_replaces_a_file_only_by_force(api: Api, tmp_path: Path) -> None:
    file = tmp_path / "backup"
    file.write_bytes(b"of yesterday")
    await add_backup_recipient(api)

    assert "--force replaces it" in str((await typed(api, "cluster", "backup", "save", str(file))).exception)
    assert file.read_bytes() == b"of yesterday"

    assert (await typed(api, "cluster", "backup", "save", str(file), "--force")).exit_code == 0
    assert file.read_bytes() != b"of yesterday"


async def test_completion_offers_names_and_nothing_without_an_agent(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    await typed(api, "deploy", "shop", "-f", "-", "--detach", given=COMPOSE)
    for name, value in cli_environment(api).items():
        monkeypatch.setenv(name, value)

    all_names = partial(
        complete_names(LIST_NODES, LIST_STACKS, LIST_SERVICES), typer.Context(typer.main.get_command(main.app))
    )

    assert await asyncio.to_thread(all_names, "sh") == ["shop", "shop.web"]
    monkeypatch.setenv("SWARMLET_ADDR", "127.0.0.1:1")
    assert await asyncio.to_thread(all_names, "sh") == []


def test_errors_are_printed_as_json_with_json_output(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("SWARMLET_ADDR", "127.0.0.1:1")
    monkeypatch.setattr("sys.argv", ["swarmlet", "service", "ls", "--output", "json"])

    with pytest.raises(SystemExit) as ended:
        main.main()

    assert ended.value.code == 1
    assert "cannot connect to any agent" in json.loads(capsys.readouterr().err)["error"]


async def test_a_node_is_inspected_by_its_name(api: Api) -> None:
    shown = json.loads((await typed(api, "machine", "inspect", "node1")).stdout)

    assert shown["name"] == "node1"
