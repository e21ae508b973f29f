"""Permissions on volumes, and the commands that delete them. No controller runs, so operations only begin."""

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path

import click.testing
import pytest
from typer.testing import CliRunner

from swarmlet.main.cli import app
from swarmlet.model.objects import Node
from swarmlet.model.observed import FACTS_KEY, NodeFacts
from swarmlet.model.transaction import build_write
from swarmlet.model.volumes import Volume
from tests.api.access.access_builders import GuardedApi, a_guarded_api
from tests.api.api_builders import NODE, TOKEN

MOUNTS = "volumes: ['data:/data']"
LOST_VOLUME = "volumes: {data: {x-swarmlet: {snapshot: false}}}"
"""A deployment that needs a snapshot of a volume on a removed node would be held."""


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[GuardedApi]:
    """An API with two volumes on a removed node, which can be deleted without a controller."""
    async with a_guarded_api(tmp_path) as guarded:
        await guarded.agent.consensus.read_barrier()
        facts = NodeFacts(name="node1", version="0", runtime="fake", cpus=8, memory_bytes=2**33)
        guarded.agent.membership.publish(FACTS_KEY, facts)
        await guarded.agent.consensus.submit(
            build_write(Node(id=NODE, name="node1", status="up", status_since=0), None)
        )
        for name in ("shop_data", "bank_data"):
            await add_volume(guarded, name)
        yield guarded


async def add_volume(api: GuardedApi, name: str, **fields: object) -> None:
    fields = {"node": "gone", "stack": name.partition("_")[0], "is_provisioned": True, **fields}
    await api.agent.consensus.submit(build_write(Volume(name=name, id=name, created_at=0, **fields), None))


async def command(api: GuardedApi, arguments: str) -> click.testing.Result:
    environment = {"SWARMLET_ADDR": str(api.address), "SWARMLET_TOKEN": TOKEN}
    return await asyncio.to_thread(CliRunner().invoke, app, arguments, env=environment)


def names(api: GuardedApi) -> list[str]:
    return sorted(api.agent.consensus.replica.state.volumes)


async def test_a_scoped_user_sees_only_the_volumes_and_users_of_their_stacks(api: GuardedApi) -> None:
    assert (await api.deploy(TOKEN, "bank", MOUNTS, "volumes: {data: {name: shop_data, external: true}}"))[0] == 200
    token = await api.issue("admin", "shop")

    for line in ("GET /v1/volumes", "GET /v1/volumes/shop_data", "GET /v1/status", "DELETE /v1/volumes/shop_data"):
        _, text = await api.ask(token, line)
        assert "shop_data" in text and "bank" not in text, line
    assert "bank.web" in (await api.ask(TOKEN, "GET /v1/volumes/shop_data"))[1]
    assert json.loads((await api.ask(token, "GET /v1/volumes?stack=bank"))[1])["items"] == []


@pytest.mark.parametrize("path", ["volumes", "volume-imports"])
async def test_a_scoped_user_cannot_take_a_name_that_another_stack_would_mount(api: GuardedApi, path: str) -> None:
    token = await api.issue("admin", "shop")

    for body in (
        {"name": "bank_logs"},
        {"name": "bank_logs", "stack": "shop"},
        {"name": "bank_data~2", "stack": "shop"},
        {"name": "bank.db~data-3fa1c2", "stack": "shop"},
        {"name": "shop_logs", "stack": "bank"},
        {"name": "bank_data", "stack": "shop"} | ({"replace": True} if path == "volume-imports" else {}),
    ):
        assert (await api.ask(token, f"POST /v1/{path}", json=body))[0] == 403, body
    assert (await api.ask(token, f"POST /v1/{path}", json={"name": "bank~host-srv-3fa1c2", "stack": "shop"}))[0] == 422
    for name in ("shop_logs", "shop.db~data-3fa1c2"):
        status, text = await api.ask(token, f"POST /v1/{path}", json={"name": name})
        assert status == 200, text
    assert names(api) == ["bank_data", "shop.db~data-3fa1c2", "shop_data", "shop_logs"]


async def test_data_leaves_and_enters_only_with_the_exec_permission(api: GuardedApi) -> None:
    operator = await api.issue("operator")
    viewer = await api.issue("viewer", "shop", permissions=["exec"])
    expected = {"name": "shop_data", "replace": True}
    assert (await api.ask(viewer, "POST /v1/volume-imports", json=expected))[0] == 403  # it would restart services
    assert (await api.ask(TOKEN, "POST /v1/volume-imports", json={"name": "shop_data"}))[0] == 409
    operation = json.loads((await api.ask(TOKEN, "POST /v1/volume-imports", json=expected))[1])["id"]

    for path in (
        "volume-imports",
        f"volume-operations/{operation}/upload",
        "volumes/shop_data/export",
        "volumes/shop_data/snapshots/monday/download",
    ):
        status, text = await api.ask(operator, f"POST /v1/{path}", json=expected)
        assert status == 403 and "'exec'" in text, path


async def test_an_operation_is_followed_and_cancelled_only_within_its_stack(api: GuardedApi) -> None:
    own, other = await api.issue("deployer", "shop"), await api.issue("admin", "bank")
    operation = json.loads((await api.ask(own, "POST /v1/volumes", json={"name": "shop_logs"}))[1])["id"]
    path = f"/v1/volume-operations/{operation}"

    assert [(await api.ask(other, line))[0] for line in (f"GET {path}", f"POST {path}/cancel")] == [403, 403]
    assert (await api.ask(own, f"POST {path}/cancel"))[0] == 200
    assert json.loads((await api.ask(own, f"GET {path}"))[1])["error"] == "it was cancelled by token:deployer"
    assert "shop_logs" not in names(api)


async def test_a_waiting_command_fails_with_the_error_of_its_operation(api: GuardedApi) -> None:
    waiting = asyncio.ensure_future(command(api, "volume create shop_logs"))
    while "shop_logs" not in names(api) and not waiting.done():
        await api.agent.consensus.read_barrier()
    operation = api.agent.consensus.replica.state.volumes["shop_logs"].value.operation

    await api.ask(TOKEN, f"POST /v1/volume-operations/{operation}/cancel")

    assert "of shop_logs failed: it was cancelled" in str((await waiting).exception)


async def test_a_removal_does_not_apply_to_a_later_volume_with_the_same_name(api: GuardedApi) -> None:
    assert (await api.ask(TOKEN, "DELETE /v1/volumes/shop_data?id=earlier"))[0] == 409


@pytest.mark.parametrize("words", ["volume rm shop_data", "volume prune", "rm shop --volumes"])
async def test_without_a_terminal_data_is_deleted_only_with_yes(api: GuardedApi, words: str) -> None:
    if words.startswith("rm"):
        await api.deploy(TOKEN, "shop", MOUNTS, LOST_VOLUME)

    refused, planned = await command(api, words), await command(api, f"{words} --dry-run")

    assert "pass --yes" in str(refused.exception) and "shop_data is forgotten" in planned.stdout
    assert planned.exit_code == 0 and "shop_data" in names(api)
    assert (await command(api, f"{words} --yes")).exit_code == 0 and "shop_data" not in names(api)


async def test_volume_rm_deletes_nothing_if_one_of_the_volumes_is_in_use(api: GuardedApi) -> None:
    await api.deploy(TOKEN, "shop", MOUNTS, LOST_VOLUME)

    refused = await command(api, "volume rm bank_data shop_data --yes")

    assert "it is used by shop.web" in str(refused.exception) and "deleted" not in refused.stderr
    assert names(api) == ["bank_data", "shop_data"]


async def test_stack_rm_suggests_prune_for_the_volumes_of_a_removed_stack(api: GuardedApi) -> None:
    refused = await command(api, "rm shop --volumes --yes")

    assert "'swarmlet volume prune shop'" in str(refused.exception) and "deleted" not in refused.stderr
    assert (await command(api, "volume prune shop --yes")).exit_code == 0 and names(api) == ["bank_data"]


async def test_stack_rm_names_the_volumes_that_it_keeps(api: GuardedApi) -> None:
    await add_volume(api, "shop_imported", is_external=True)
    await add_volume(api, "shop_shared", options={"has_snapshots": False})
    await api.deploy(TOKEN, "bank", MOUNTS, "volumes: {data: {name: shop_shared}}")

    outputs = []
    for flags in ("--yes", "--volumes --yes"):
        await api.deploy(TOKEN, "shop", MOUNTS, LOST_VOLUME)
        outputs.append((await command(api, f"rm shop {flags}")).stdout)

    assert "shop: removed; kept shop_data, shop_imported, shop_shared: see" in outputs[0]
    assert "shop: removed; kept shop_imported, shop_shared: see" in outputs[1]


async def test_deploy_and_metrics_report_volumes(api: GuardedApi) -> None:
    _, text = await api.deploy(TOKEN, "shop", "volumes: ['data:/data', 'logs:/logs']", "volumes: {data: , logs: }")

    actions = {volume["name"]: volume["action"] for volume in json.loads(text)["volumes"]}
    assert actions == {"shop_data": "wait", "shop_logs": "create"}
    assert 'swarmlet_volume_fault{kind="node-lost",volume="shop_data"} 1.0' in (await api.ask(TOKEN, "GET /metrics"))[1]


async def test_a_lock_covers_only_the_stack_s_own_volumes_and_changes_only_from_the_expected_one(
    api: GuardedApi,
) -> None:
    await add_volume(api, "shop_shared", options={"has_snapshots": False})
    assert (await api.deploy(TOKEN, "bank", MOUNTS, "volumes: {data: {name: shop_shared, external: true}}"))[0] == 200
    own, other = await api.issue("deployer", "shop"), await api.issue("admin", "bank")

    async def set_lock(token: str, lock: str, expected: str | None) -> tuple[int, dict[str, str]]:
        status, _ = await api.ask(token, "PUT /v1/stacks/shop/volume-lock", json={"lock": lock, "expected": expected})
        volumes = api.agent.consensus.replica.state.volumes
        return status, {name: stored.value.lock for name, stored in volumes.items() if stored.value.lock}

    assert await set_lock(other, "a", "") == (403, {})
    assert await set_lock(own, "a", "") == await set_lock(own, "a", "") == (200, {"shop_data": "a"})
    assert await set_lock(own, "b", "a") == (200, {"shop_data": "b"})
    assert await set_lock(own, "", "a") == (409, {"shop_data": "b"})
    assert await set_lock(own, "", None) == (200, {})
    assert await set_lock(own, "c", "b") == (409, {})
