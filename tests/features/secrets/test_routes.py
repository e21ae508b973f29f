"""Secrets and configs against a real agent: commands, permissions and storage."""

import asyncio
import hashlib
import json
from base64 import b64encode
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio
from aiohttp.test_utils import TestClient
from typer.testing import CliRunner

from swarmlet.api.agent_context import AgentContext
from swarmlet.features.secrets.client import encrypt_secret_value
from swarmlet.features.secrets.controller import collect_unused_secrets
from swarmlet.main import cli as main
from swarmlet.model.ids import ServiceId, StackName
from swarmlet.model.objects import Service
from swarmlet.model.secrets import SECRET_VALUES, SECRETS, VALUE_BYTES_MAX
from swarmlet.workloads.admission import AdmissionError, DesiredChange, admit_change
from swarmlet.workloads.controllers.changes.garbage_collection import collect_garbage
from tests.api.api_builders import a_single_node_agent, an_api, cli_environment

OWN = "services: {web: {image: web:1, secrets: [key]}}\nsecrets: {key: {environment: KEY}}\n"
EXTERNAL = OWN.replace("environment: KEY", "external: true, name: db")
VALUE = "hush-hush-hush!"


class Desk:
    def __init__(self, agent: AgentContext, api: TestClient[Any, Any]) -> None:
        self.agent, self.api, self.state = agent, api, agent.consensus.replica.state

    async def typed(self, line: str, given: str = "", **variables: str) -> str:
        """Run a command and return its output or failure message."""
        invoke = partial(CliRunner().invoke, main.app, line, input=given, env=cli_environment(self.api) | variables)
        done = await asyncio.to_thread(invoke)
        return done.stdout if done.exit_code == 0 else f"FAILED {done.exception} {done.output}"

    async def deploy(self, stack: str, compose: str, value: str = VALUE) -> str:
        return await self.typed(f"deploy {stack} -f - --detach", compose, KEY=value)

    async def token(self, role: str, *stacks: str, permissions: tuple[str, ...] = ()) -> str:
        expected = {"name": role, "role": role, "stacks": stacks, "permissions": permissions}
        return str((await (await self.api.post("/v1/access/tokens", json=expected)).json())["credential"])

    async def tidy(self) -> None:
        """Collect garbage and unused secrets as the leader does."""
        while change := (next(iter(collect_garbage(self.state, ())), None) or collect_unused_secrets(self.state)):
            assert (await self.agent.consensus.submit(change)).succeeded

    def web(self, stack: str = "shop") -> Service:
        return self.state.services[ServiceId(f"{stack}.web")].value

    def stored(self) -> bytes:
        return b"".join(self.agent.consensus.store.view().snapshot_chunks())


@pytest_asyncio.fixture
async def desk(tmp_path: Path) -> AsyncIterator[Desk]:
    """A cluster with the external secret `db`, allowed for the stacks `shop*`."""
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
        created = Desk(agent, api)
        assert await created.typed("secret create db --stack 'shop*'", VALUE) == "db: created for shop*\n"
        yield created


async def test_configs_have_the_same_commands_and_a_separate_namespace(desk: Desk) -> None:
    await desk.typed("secret create --config db --stack shop --command 'echo a; b'")

    assert await desk.typed("secret reveal --config db") == "a; b"
    assert await desk.typed("secret reveal db") == VALUE
    assert "already exists" in await desk.typed("secret create --config db --stack shop", "x")


@pytest.mark.parametrize(
    ("options", "told"),
    [
        ("", "the value is empty"),
        ("--command \"sh -c 'echo half; exit 3'\"", "exited with status 3"),
        ("--command /nowhere", "can't be run"),
        ("--file /dev/zero", "more than 131,072 bytes"),
    ],
)
async def test_failing_source_does_not_replace_the_value(desk: Desk, options: str, told: str) -> None:
    assert told in await desk.typed(f"secret rotate db {options}")
    assert await desk.typed("secret reveal db") == VALUE


async def test_rotation_rolls_out_all_stacks_unless_done_by_signal(desk: Desk) -> None:
    for stack in ("shop", "shop2"):
        await desk.deploy(stack, EXTERNAL)

    assert "rolling out shop.web, shop2.web" in await desk.typed("secret rotate db -d", "second")
    rolled = desk.web()
    assert "SIGHUP" in await desk.typed("secret rotate db --signal HUP", "third")
    assert "already" in await desk.typed("secret rotate db --signal HUP", "third")

    assert "nothing changed" in await desk.deploy("shop", EXTERNAL) and desk.web() == rolled
    assert await desk.typed("secret reveal db") == "third"
    assert (await desk.typed("secret ls")).splitlines()[1].split()[:2] == ["db", "3"]


async def forget_first_revision(desk: Desk) -> None:
    """Do what later deploys would, and collect the spec and then the template that only this revision had."""
    await desk.agent.consensus.submit(desk.state.deployments[StackName("shop")][1].build_delete())
    for _ in range(2):
        await desk.agent.consensus.submit(collect_garbage(desk.state, ())[0])


async def test_values_are_deleted_once_nothing_mounts_them(desk: Desk) -> None:
    for value in ("one", "two"):
        assert "changed: shop.web" in await desk.deploy("shop", OWN, value)
    await desk.tidy()
    assert len(desk.state.tables[SECRET_VALUES].by["secret"]["secret/shop:key"]) == 2, "a rollback may need both"
    await forget_first_revision(desk)
    await desk.tidy()
    assert len(desk.state.tables[SECRET_VALUES].by["secret"]["secret/shop:key"]) == 1

    await desk.api.delete("/v1/stacks/shop")
    await desk.tidy()

    assert list(desk.state.tables[SECRETS].objects) == ["secret/db"]


async def test_stale_leader_does_not_delete_a_value_that_a_deploy_reuses(desk: Desk) -> None:
    for value in ("one", "two"):
        await desk.deploy("shop", OWN, value)
    await forget_first_revision(desk)
    late = collect_unused_secrets(desk.state)

    await desk.deploy("shop", OWN, "one")

    assert late is not None and not (await desk.agent.consensus.submit(late)).succeeded


async def test_t6_4_store_has_no_digest_for_offline_guessing(desk: Desk) -> None:
    await desk.deploy("shop", OWN)
    assert (await desk.api.put("/v1/stacks/blog", json={"compose": OWN, "variables": {"KEY": VALUE}})).ok
    values = [stored.value for stored in desk.state.tables[SECRET_VALUES].objects.values()]
    fingerprint, digest = desk.agent.vault.decrypt(desk.state, values[0].value_key)[32:], hashlib.sha256(VALUE.encode())

    for other_form in (VALUE.encode(), digest.digest(), fingerprint):
        assert not any(form in desk.stored() for form in (other_form, other_form.hex().encode(), b64encode(other_form)))
    assert len({field for value in values for field in (value.id, value.text, value.value_key.text)}) == 9


@pytest.mark.parametrize(
    ("name", "told"),
    [
        ("db", "there is no secret 'db' for the stack blog"),
        ("none", "there is no secret 'none' for the stack blog"),
        ("'shop:key'", "is not a valid secret name"),
        ("../secret/db", "is not a valid secret name"),
    ],
)
async def test_t6_7_a_stack_does_not_mount_the_secret_of_another(desk: Desk, name: str, told: str) -> None:
    await desk.deploy("shop", OWN)

    assert told in await desk.deploy("blog", EXTERNAL.replace("name: db", f"name: {name}"))


async def test_t6_7_rollback_does_not_restore_a_revoked_or_recreated_secret(desk: Desk) -> None:
    await desk.deploy("shop", EXTERNAL)
    back = DesiredChange({desk.web().id: desk.web().spec})
    for line in ("secret rm db --yes", "secret allow db --stack blog"):
        assert "is mounted by shop.web" in await desk.typed(line)
    await desk.deploy("shop", OWN)

    await desk.typed("secret allow db --stack blog")
    with pytest.raises(AdmissionError, match="no secret 'db' for the stack shop"):
        admit_change(desk.state, back)
    await desk.typed("secret rm db --yes")
    await desk.typed("secret create db --stack shop", "other")
    with pytest.raises(AdmissionError, match="was removed"):
        admit_change(desk.state, back)


async def test_inspect_shows_the_versions_but_not_the_value(desk: Desk) -> None:
    await desk.typed("secret create db --stack shop", "hunter2")

    shown = await desk.typed("secret inspect db")

    assert [version["version"] for version in json.loads(shown)["versions"]] == [1] and "hunter2" not in shown
    assert "config 'db' not found" in await desk.typed("secret inspect --config db")


@pytest.mark.parametrize(
    ("grant", "line", "right"),
    [
        ("viewer", "secret reveal db", "read-secrets"),
        ("operator", "secret reveal shop:key", "read-secrets"),
        ("deployer blog", "secret rotate shop:key", "deploy"),
        ("deployer shop", "secret rotate db", "operate"),
        ("deployer blog", "secret allow db --stack blog", "operate"),
        ("deployer", "secret rm db --yes", "operate"),
        ("operator", "cluster backup recipients --none", "administer"),
    ],
)
async def test_t6_8_secret_commands_require_their_permission(desk: Desk, grant: str, line: str, right: str) -> None:
    await desk.deploy("shop", OWN)

    assert f"lacks the permission '{right}'" in await desk.typed(
        line, "x", SWARMLET_TOKEN=await desk.token(*grant.split())
    )


async def test_t6_8_read_secrets_permission_is_limited_to_its_stack(desk: Desk) -> None:
    for stack in ("shop", "blog"):
        await desk.deploy(stack, OWN)
    typed = partial(desk.typed, SWARMLET_TOKEN=await desk.token("viewer", "blog", permissions=("read-secrets",)))

    assert await typed("secret reveal blog:key") == VALUE
    assert [item["name"] for item in json.loads(await typed("secret ls -o json"))] == ["blog:key"]
    for name in ("shop:key", "db"):
        assert "lacks the permission" in await typed(f"secret reveal {name}")


async def test_t6_9_encrypted_value_is_accepted_only_intact_and_under_its_own_name(desk: Desk) -> None:
    keys = desk.agent.vault.voter_wrapping_keys(desk.state)
    recorded = encrypt_secret_value(keys, "secret/shop:key", VALUE.encode()).model_dump()
    own = encrypt_secret_value(keys, "secret/blog:key", b"x").model_dump()
    huge = encrypt_secret_value(keys, "secret/blog:key", bytes(VALUE_BYTES_MAX + 1)).model_dump()

    for value in (recorded, huge, {**own, "text": "AAAA"}, {**own, "text": "é"}, {**own, "keys": {}}):
        reply = await desk.api.put("/v1/stacks/blog", json={"compose": OWN, "encrypted": {"secret/blog:key": value}})
        assert reply.status == 400 and "the value of secret/blog:key" in await reply.text()


async def test_t6_9_a_deploy_overwrites_no_secret_of_others(desk: Desk) -> None:
    value = encrypt_secret_value(desk.agent.vault.voter_wrapping_keys(desk.state), "secret/db", b"mine").model_dump()

    assert (await desk.api.put("/v1/stacks/shop", json={"compose": EXTERNAL, "encrypted": {"secret/db": value}})).ok

    assert await desk.typed("secret reveal db") == VALUE


@pytest.mark.parametrize("key", ["age1nothing", "age1" + "q" * 52 + "5cu47z"])
async def test_invalid_age_recipient_is_rejected(desk: Desk, key: str) -> None:
    assert "not a valid age recipient" in await desk.typed(f"cluster backup recipients {key}")


async def test_stack_rollback_does_not_bring_back_a_rotated_secret(desk: Desk) -> None:
    await desk.typed("secret rotate db -d", "first")
    for compose in (EXTERNAL.replace("image: ", "image: other"), EXTERNAL):
        await desk.deploy("shop", compose)
    await desk.typed("secret rotate db -d", "second")
    files = desk.web().spec.template.files

    assert (await desk.api.post("/v1/stacks/shop/rollback", json={"to": 1})).ok

    assert desk.web().spec.template.files == files and desk.web().spec.template.image.startswith("other")


async def test_generated_secrets_are_random_and_not_printed(desk: Desk) -> None:
    for name in ("a", "b"):
        assert await desk.typed(f"secret create {name} --stack shop --generate") == f"{name}: created for shop\n"

    first, second = await desk.typed("secret reveal a"), await desk.typed("secret reveal b")
    assert len(bytes.fromhex(first)) == 32 and first != second
    assert "FAILED" in await desk.typed("secret create c --stack shop --generate --file /dev/null")
