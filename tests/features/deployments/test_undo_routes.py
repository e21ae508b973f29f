"""The replies and the permissions of the routes that roll back and restore, on an agent without a node's work."""

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from swarmlet.features.backup_records.records import records_of
from swarmlet.model.backups import Backup, BackupMethod, BackupRepository, Manifest, VolumeBackups
from swarmlet.model.clones import CloneStep
from swarmlet.model.deployments import DeploymentStatus
from swarmlet.model.ids import NO_NODE, StackName, VolumeId
from swarmlet.model.objects import Node, NodeStatus
from swarmlet.model.revisions import Revision, RevisionOutcome
from swarmlet.model.secrets import Ciphertext, DataKeyId
from swarmlet.model.transaction import build_write, merge_all
from swarmlet.model.volumes import Volume
from tests.api.access.access_builders import GuardedApi, a_guarded_api
from tests.api.api_builders import NODE, TOKEN

STACK = StackName("shop")
RESTORE = "POST /v1/stacks/shop/restore"
NOW = {"at": 1e10, "at_words": "now"}
COMPOSE = "services: {web: {image: 'web:%d', volumes: ['data:/data']}}\nvolumes: {data: }"


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[GuardedApi]:
    """An API with two healthy deployments of `shop`, and a backup of the first."""
    async with a_guarded_api(tmp_path) as guarded:
        consensus = guarded.agent.consensus
        await deploy(guarded, 1)
        now = guarded.agent.clocks.now()
        volume = Volume(name="shop_data", id=VolumeId("1"), stack=STACK, node=NODE, created_at=0, is_provisioned=True)
        backup = Backup(
            id="0000000a",
            set_id="0000000b",
            created_at=now,
            method=BackupMethod.FILES,
            manifest=Manifest(digest="", file_count=1, size_bytes=1),
            volume_id=volume.id,
            repository="default",
            copies={NO_NODE: "0" * 8},
        )
        node = Node(id=NODE, name="node1", status=NodeStatus.UP, status_since=now)
        access = Ciphertext(by=DataKeyId("key"), text="")
        writes = [
            build_write(node, consensus.replica.state.nodes.get(NODE)),
            build_write(volume, consensus.replica.state.volumes.get(volume.name)),
            build_write(BackupRepository(name="default", url="s3:host/bucket", access=access), None),
            build_write(VolumeBackups(name=volume.name, stack=STACK, created_at=0, backups=(backup,)), None),
        ]
        assert (await consensus.submit(merge_all(writes))).succeeded
        await deploy(guarded, 2)
        yield guarded


async def deploy(api: GuardedApi, version: int, compose: str = COMPOSE) -> None:
    await succeed(api, "PUT /v1/stacks/shop", {"compose": compose % version, "snapshot": False})
    stored = api.agent.consensus.replica.state.deployments[STACK][version]
    healthy = stored.value.with_status(DeploymentStatus.HEALTHY, api.agent.clocks.now())
    web = api.agent.consensus.replica.state.services["shop.web"].value
    revision = Revision(
        service=web.id,
        number=version,
        revision=web.revision,
        spec=web.spec,
        started_at=0,
        outcome=RevisionOutcome.HEALTHY,
    )
    assert (await api.agent.consensus.submit(build_write(healthy, stored).merge(build_write(revision, None)))).succeeded


async def succeed(api: GuardedApi, line: str, body: object, token: str = TOKEN) -> Any:
    status, text = await api.ask(token, line, json=body)
    assert status == 200, text
    return json.loads(text)


def list_numbers(api: GuardedApi, stack: str = STACK) -> list[int]:
    return sorted(api.agent.consensus.replica.state.deployments.get(StackName(stack), ()))


@pytest.mark.parametrize("body", [{}, {"to": 1}, {"service": "web"}, {"service": "web", "to": 1}])
async def test_repeated_rollback_changes_nothing(api: GuardedApi, body: dict[str, object]) -> None:
    preview = await succeed(api, "POST /v1/dry-run/stacks/shop/rollback", body)
    assert (preview["to"], preview["plan"]["changes"], list_numbers(api)) == (1, True, [1, 2])

    first = await succeed(api, "POST /v1/stacks/shop/rollback", body)
    second = await succeed(api, "POST /v1/stacks/shop/rollback", body)

    assert [(reply["number"], reply["is_repeat"]) for reply in (first, second)] == [(3, False), (3, True)]
    assert "--to" in second["summary"] and list_numbers(api) == [1, 2, 3]


async def test_dry_run_of_a_restore_states_its_data_and_losses(api: GuardedApi) -> None:
    reply = await succeed(api, "POST /v1/dry-run/stacks/shop/restore", NOW)

    assert (reply["to"], reply["point"]["id"], reply["point"]["volumes"]) == (1, "0000000b", {"shop_data": "0000000a"})
    assert reply["losses"][0].startswith("Everything written since")
    assert reply["losses"] == [loss["text"] for loss in reply["lost"]]
    assert reply["plan"]["changes"] and list_numbers(api) == [1, 2]


async def test_dry_run_refuses_the_name_of_an_existing_stack_like_the_real_request(api: GuardedApi) -> None:
    await succeed(api, "PUT /v1/stacks/staging", {"compose": "services: {web: {image: 'web:1'}}"})

    for line in ("POST /v1/dry-run/stacks/shop/restore", RESTORE):
        status, text = await api.ask(TOKEN, line, json=NOW | {"name": "staging"})
        assert status == 409 and "stack staging or its volumes exist" in text


async def test_concurrent_restores_are_one_deployment(api: GuardedApi) -> None:
    deployer = await api.issue("deployer", "shop")

    replies = await asyncio.gather(*(succeed(api, RESTORE, NOW, deployer) for _ in range(3)))

    assert sorted((reply["number"], reply["is_repeat"]) for reply in replies) == [(3, False), (3, True), (3, True)]


async def test_confirmed_restore_is_recognized_after_its_restore_point_has_expired(api: GuardedApi) -> None:
    consensus = api.agent.consensus
    await succeed(api, RESTORE, {"id": "0000000b", "before": 2})
    await consensus.submit(records_of(consensus.replica.state)["shop_data"].build_update(backups=()))

    reply = await succeed(api, RESTORE, {"before": 2})

    assert (reply["number"], reply["is_repeat"]) == (3, True)


async def test_repeated_restore_under_another_name_returns_the_clone_with_the_old_code(api: GuardedApi) -> None:
    first = await succeed(api, RESTORE, NOW | {"name": "drill"})
    second = await succeed(api, RESTORE, {"id": "0000000a", "name": "drill"})

    assert [(reply["stack"], reply["is_repeat"]) for reply in (first, second)] == [("drill", False), ("drill", True)]
    assert api.agent.consensus.replica.state.services["drill.web"].value.spec.template.image == "web:1"
    assert (list_numbers(api), list_numbers(api, "drill")) == ([1, 2], [1])


@pytest.mark.parametrize(
    ("role", "stack", "fields"),
    [
        pytest.param("viewer", "shop", {}, id="a viewer"),
        pytest.param("deployer", "*", {"name": "drill"}, id="a copy without exec"),
        pytest.param("admin", "shop", {"name": "drill"}, id="a copy under a foreign name"),
        pytest.param("admin", "shop", {"repository": "default"}, id="a saved state without administer"),
    ],
)
async def test_restore_is_refused_without_the_permission(
    api: GuardedApi, role: str, stack: str, fields: dict[str, str]
) -> None:
    token = await api.issue(role, stack)

    for line in (RESTORE, "POST /v1/dry-run/stacks/shop/restore"):
        assert (await api.ask(token, line, json=NOW | fields))[0] == 403


async def test_backup_of_an_earlier_stack_of_that_name_needs_an_admin(api: GuardedApi) -> None:
    consensus = api.agent.consensus
    stored = records_of(consensus.replica.state)["shop_data"]
    await consensus.submit(stored.build_update(backups=(stored.value.backups[0].model_copy(update={"created_at": 1}),)))

    status, text = await api.ask(await api.issue("deployer", "shop"), RESTORE, json=NOW)

    assert status == 403 and "backup repository default" in text


async def test_repeated_restore_of_one_backup_gets_the_first_operation(api: GuardedApi) -> None:
    first = await succeed(api, "POST /v1/volume-backups/shop_data/restore", {})
    second = await succeed(api, "POST /v1/volume-backups/shop_data/restore", {})

    assert (second["operation"], second["is_repeat"]) == (first["operation"], True)


@pytest.mark.parametrize("is_rotated", [False, True])
async def test_external_secret_that_has_changed_since_the_data_needs_force(api: GuardedApi, is_rotated: bool) -> None:
    consensus = api.agent.consensus
    await succeed(api, "POST /v1/secrets/password", {"value": "b2xk", "stacks": ["shop"]})
    compose = (
        COMPOSE.replace("volumes: [", "secrets: [password], volumes: [") + "\nsecrets: {password: {external: true}}"
    )
    await deploy(api, 3, compose)
    stored = records_of(consensus.replica.state)["shop_data"]
    backup = stored.value.backups[0].model_copy(update={"created_at": api.agent.clocks.now()})
    await consensus.submit(stored.build_update(backups=(backup,)))
    await deploy(api, 4, compose)
    if is_rotated:
        await succeed(api, "POST /v1/secrets/password/rotate", {"value": "bmV3"})

    for line in ("POST /v1/dry-run/stacks/shop/restore", RESTORE):
        status, text = await api.ask(TOKEN, line, json=NOW)
        assert (status, "earlier value of the secret password" in text) == ((409, True) if is_rotated else (200, False))
    await succeed(api, RESTORE, NOW | {"force": True})


async def test_complete_clone_is_rolled_back_although_a_deployment_has_left_a_hold(api: GuardedApi) -> None:
    consensus = api.agent.consensus
    await succeed(api, RESTORE, NOW | {"name": "drill"})
    completion = consensus.replica.state.clones["drill"].build_update(step=CloneStep.CREATED)
    hold = consensus.replica.state.services["drill.web"].build_update(hold="waits")
    assert (await consensus.submit(completion.merge(hold))).succeeded

    await succeed(api, "POST /v1/stacks/drill/rollback", {"to": 1})

    assert not consensus.replica.state.services["drill.web"].value.hold


async def test_held_deployment_shows_its_differences_and_can_be_cancelled(api):
    compose = "services: {web: {image: 'web:3', volumes: ['other:/data']}}\nvolumes: {other: }"
    held = await succeed(api, "PUT /v1/stacks/shop", {"compose": compose, "snapshot": False})

    diff = await succeed(api, f"GET /v1/stacks/shop/diff?new={held['deployment']}", None)
    views = await succeed(api, "GET /v1/stacks/shop/deployments", None)

    assert (held["status"], diff["old"]) == ("held", 2)
    assert {"key": "image", "before": "web:2", "after": "web:3"}.items() <= diff["services"][0]["fields"][0].items()
    assert [view["number"] for view in views["items"] if view["can_cancel"]] == [held["deployment"]]


async def create_staging(api, volume_name="data"):
    compose = COMPOSE.replace("data:/", f"{volume_name}:/").replace("{data:", f"{{{volume_name}:") % 2
    await succeed(api, "PUT /v1/stacks/staging", {"compose": compose})
    volume = Volume(
        name=f"staging_{volume_name}", id=VolumeId("2"), stack="staging", node=NODE, created_at=0, is_provisioned=True
    )
    stored = api.agent.consensus.replica.state.volumes.get(volume.name)
    assert (await api.agent.consensus.submit(build_write(volume, stored))).succeeded


REFRESH = "POST /v1/stacks/staging/refresh"
SANITIZED = {"source": "shop", "sanitizer": ["web", "scrub"]}


async def test_refresh_changes_nothing_of_its_stack_before_the_sanitizer_has_succeeded(api):
    await create_staging(api)
    state = api.agent.consensus.replica.state
    before = (state.services["staging.web"], state.volumes["staging_data"])

    reply = await succeed(api, REFRESH, SANITIZED)
    repeat = await succeed(api, REFRESH, SANITIZED)

    deployment = state.deployments["staging"][reply["number"]].value
    clone = state.clones[deployment.refresh_clone].value
    assert deployment.awaits_clone and (clone.parent, clone.is_unsanitized, clone.has_routes) == ("shop", True, False)
    assert (state.services["staging.web"], state.volumes["staging_data"]) == before
    assert "staging_data" in reply["lost"][0]["text"]
    assert (repeat["is_repeat"], repeat["number"], len(state.clones)) == (True, reply["number"], 1)


async def test_deployer_of_staging_can_neither_start_a_refresh_nor_read_its_clone(api):
    await create_staging(api)
    token = await api.issue("admin", "staging")
    refused, _ = await api.ask(token, REFRESH, json=SANITIZED)
    await succeed(api, REFRESH, SANITIZED)
    (clone,) = api.agent.consensus.replica.state.clones

    read, _ = await api.ask(token, f"GET /v1/stacks/{clone}")

    assert (refused, read) == (403, 403)


async def test_refresh_without_a_matching_volume_is_refused(api):
    await create_staging(api, "other")

    status, text = await api.ask(TOKEN, REFRESH, json=SANITIZED)

    assert status == 409 and "staging_other keeps its data" in text
    assert not api.agent.consensus.replica.state.clones
