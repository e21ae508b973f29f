"""Encryption of templates on a real voter: readable through the API, but not in the log."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pyrage
import pytest
import pytest_asyncio
from aiohttp.test_utils import TestClient

from swarmlet._util.waiting import ChangeSignal
from swarmlet.api.agent_context import AgentContext
from swarmlet.cluster.pki.node_key import NodeKey
from swarmlet.cluster.pki.vault import NoDataKey, SecretUndecryptable, Vault
from swarmlet.cluster.raft.storage.log_database import LogDatabase
from swarmlet.cluster.recovery.backup_decryption import build_state_from_store
from swarmlet.cluster.recovery.backup_file import BackupHeader, encode_backup, save_backup
from swarmlet.cluster.recovery.recover import restore_backup
from swarmlet.cluster.store import Store
from swarmlet.features.secrets.calls import KeysRefused
from swarmlet.features.secrets.template_delivery import DecryptedTemplateCache
from swarmlet.migrations.saved_states import load_saved_state
from swarmlet.model.encrypted_fields import FieldValue, SensitiveField, decrypt_texts, list_encrypted_texts
from swarmlet.model.frozen import StoredModel
from swarmlet.model.identity import NodeIdentity, NodeRole
from swarmlet.model.ids import ServiceId, TaskId
from swarmlet.model.objects import Task
from swarmlet.model.revisions import Revision
from swarmlet.model.secrets import STATE_KEYS, BackupRecipients
from swarmlet.model.spec import TaskTemplate
from swarmlet.model.state import ClusterState, load_no_text_keys
from swarmlet.model.transaction import Transaction, put
from swarmlet.node.config import Config
from swarmlet.node.runtime.interface import HostResourcesExhausted
from swarmlet.workloads.controllers.changes.garbage_collection import collect_garbage
from swarmlet.workloads.controllers.stacks.diff import diff_service_specs
from swarmlet.workloads.encryption import state_keys
from swarmlet.workloads.encryption.templates import decrypt_template_field, decrypt_template_fields, decrypt_text
from tests.api.api_builders import NODE, a_single_node_agent, add_backup_recipient, an_api
from tests.network.routing.test_encrypted_headers import KnownTexts

COMPOSE = """services:
  web: {image: web:1, environment: {Z: z, WORD: $WORD}, depends_on: {init: {condition: service_completed_successfully}}}
  init: {image: init:1, entrypoint: [run, $WORD], command: [--password, $WORD], labels: {token: $WORD},
    environment: {WORD: $WORD}}
"""
WEB, INIT, VALUE = ServiceId("shop.web"), ServiceId("shop.init"), "hush-hush"
OTHERS_KEY = NodeKey.generate()
OTHER = NodeIdentity(node="other", name="other", role=NodeRole.VOTER, keys=OTHERS_KEY.public)


class Voter:
    def __init__(self, agent: AgentContext, api: TestClient[Any, Any]) -> None:
        self.api, self.consensus, self.vault, self.state = (
            api,
            agent.consensus,
            agent.vault,
            agent.consensus.replica.state,
        )

    async def write(self, *values: StoredModel) -> None:
        await self.consensus.submit(Transaction((), tuple(put(value.key, value) for value in values)))

    async def deploy(
        self, argument: str = VALUE, root: str = "/v1", stack: str = "shop", compose: str = COMPOSE
    ) -> Any:
        answer = await self.api.put(
            f"{root}/stacks/{stack}", json={"compose": compose, "variables": {"WORD": argument}}
        )
        assert answer.ok, await answer.text()
        return await answer.json()

    async def read(self, path: str) -> str:
        return await (await self.api.get(f"/v1/{path}", raise_for_status=True)).text()

    async def tidy(self) -> None:
        """Run key maintenance and garbage collection as the leader does."""
        state, vault = self.state, self.vault
        while change := vault.plan_key_maintenance(state) or next(iter(collect_garbage(state, ())), None):
            assert (await self.consensus.submit(change)).succeeded

    def shows_value(self) -> bool:
        return VALUE.encode() in b"".join(self.consensus.store.view().snapshot_chunks())

    def template(self) -> TaskTemplate:
        return self.state.services[WEB].value.spec.template

    def a_task(self) -> Task:
        return Task(id="t", service=WEB, slot=1, node=NODE, revision="r", template=self.template(), created_at=0)


@pytest_asyncio.fixture
async def voter(tmp_path: Path) -> AsyncIterator[Voter]:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
        voter = Voter(agent, api)
        await voter.write(OTHER)
        await agent.consensus.submit(agent.vault.prepare_encryption(voter.state)[0])
        yield voter


async def test_environment_is_stored_encrypted_and_shown_decrypted(voter: Voter) -> None:
    await voter.deploy(root="/v1/dry-run")
    assert not voter.state.tables[STATE_KEYS].objects

    await voter.deploy()

    assert not voter.shows_value()
    assert VALUE in await voter.read("services/shop.web/config")
    assert (await voter.deploy())["changed"] == []
    assert {service["action"] for service in (await voter.deploy(root="/v1/dry-run"))["services"]} == {"unchanged"}
    _, planned = (await voter.deploy("new", "/v1/dry-run"))["services"]
    assert planned["fields"] == [{"key": "environment.WORD", "before": "(hidden)", "after": "(hidden), another"}]
    with pytest.raises(SecretUndecryptable):
        decrypt_template_field(
            voter.state, voter.vault, ServiceId("blog.web"), voter.template(), SensitiveField.ENVIRONMENT
        )


async def test_changed_fields_are_detected_without_keys(voter: Voter) -> None:
    await voter.deploy()
    before = voter.state.services[INIT].value.spec

    await voter.deploy("other")

    assert {spec.key for spec in diff_service_specs(before, voter.state.services[INIT].value.spec)} >= set(
        SensitiveField
    )


async def test_concurrent_first_deploys_share_one_key(voter: Voter) -> None:
    await asyncio.gather(*(voter.deploy(stack=f"shop{number}") for number in range(4)))

    assert not voter.shows_value() and len(voter.state.tables[STATE_KEYS].objects) == 1
    assert all([VALUE in await voter.read(f"services/shop{number}.web/config") for number in range(4)])


def decrypt_state_keys(state: ClusterState, vault: Vault) -> dict[str, str]:
    return {
        id_: vault.decrypt(state, stored.value.secret).hex() for id_, stored in state.tables[STATE_KEYS].objects.items()
    }


async def test_t6_2_former_voter_cannot_decrypt_later_environments(voter: Voter) -> None:
    await voter.deploy()
    former = Vault(OTHERS_KEY)
    known = decrypt_state_keys(voter.state, former)

    await voter.write(OTHER.model_copy(update={"role": NodeRole.NODE}))
    await voter.tidy()

    assert (await voter.deploy())["changed"] == []
    await voter.deploy("later")
    current = state_keys.current_state_key(voter.state, voter.vault)
    assert known and current is not None and current.id not in known
    with pytest.raises(NoDataKey):
        decrypt_template_field(voter.state, former, WEB, voter.template(), SensitiveField.ENVIRONMENT)


async def test_a_backup_needs_a_recipient_and_has_no_plaintext_key(voter: Voter) -> None:
    await voter.deploy()
    (key,) = decrypt_state_keys(voter.state, voter.vault).values()
    assert (await voter.api.get("/v1/backup")).status == 409

    await voter.write(BackupRecipients(recipients=(str(pyrage.x25519.Identity.generate().to_public()),)))

    backup = await voter.api.get("/v1/backup")
    assert backup.ok and key.encode() not in await backup.read()


async def test_node_can_recreate_an_adopted_container_without_a_voter(voter: Voter) -> None:
    await voter.deploy()
    await voter.write(task := voter.a_task())
    is_gone = asyncio.Event()

    async def answer_once(_task: TaskId, _field: SensitiveField) -> FieldValue:
        if is_gone.is_set():
            raise KeysRefused("no voter")
        is_gone.set()
        return decrypt_template_field(voter.state, voter.vault, WEB, task.template, SensitiveField.ENVIRONMENT)

    delivery = DecryptedTemplateCache(answer_once, KnownTexts())
    async with asyncio.timeout(30), asyncio.TaskGroup() as group:
        running = group.create_task(delivery.run(NODE, lambda: voter.state, ChangeSignal()))
        await is_gone.wait()
        assert (await delivery.decrypt_template(task)).environment == {"Z": "z", "WORD": VALUE}
        running.cancel()
    with pytest.raises(HostResourcesExhausted, match=r"its environment \(no voter"):
        await DecryptedTemplateCache(answer_once, KnownTexts()).decrypt_template(task)


async def test_a_diagnosis_names_the_variable_that_changed_and_not_its_value(voter: Voter) -> None:
    for number, argument in enumerate(("before", VALUE), start=1):
        await voter.deploy(argument)
        spec = voter.state.services[WEB].value.spec
        await voter.write(
            Revision(service=WEB, number=number, revision="r", spec=spec, started_at=0, outcome="healthy")
        )

    bundle = await voter.read(f"diagnose/bundle?target={WEB}")

    assert "environment.WORD changed" in bundle and VALUE not in bundle


@pytest.mark.parametrize("has_recipient", [True, False])
async def test_restore_decrypts_data_from_before_and_after_a_voter_left(
    voter: Voter, tmp_path: Path, has_recipient: bool
) -> None:
    await voter.deploy()
    await voter.write(OTHER.model_copy(update={"role": NodeRole.NODE}))
    await voter.tidy()
    await voter.deploy(stack="later")
    backup, identity = tmp_path / "backup", None
    if has_recipient:
        (identity := tmp_path / "key").write_text(await add_backup_recipient(voter.api))
        backup.write_bytes(await (await voter.api.get("/v1/backup")).read())
    else:  # as version 2 has saved it
        view, keys = voter.consensus.store.view(), decrypt_state_keys(voter.state, voter.vault)
        index = voter.consensus.applied_index
        header = BackupHeader(
            "test", "node1", view.revision, index, term=1, taken_at=0, version="0.1.0", state_keys=keys
        )
        save_backup(backup, encode_backup(header, view.snapshot_chunks()))
    (file := tmp_path / "new.toml").write_text(f'name = "new"\naddress = "127.0.0.9:8421"\ndata_dir = "{tmp_path}/new"')

    restore_backup(config := Config.load(file), load_saved_state(backup, identity).backup, other_cluster=True)

    with closing(LogDatabase.open(config.data_dir / "raft.db")) as database:
        store = Store.restore(database.load().snapshot.data)
    state, vault = build_state_from_store(store, load_no_text_keys), Vault(NodeKey.load_or_create(config.data_dir))
    assert len(state.tables[STATE_KEYS].objects) == 2 and vault.is_ready(state)
    for service in (INIT, ServiceId("later.init")):
        fields = decrypt_template_fields(vault, state, service, state.services[service].value.spec.template)
        assert fields["labels"] == {"token": VALUE}


TEXTS = """services:
  web:
    image: web:1
    healthcheck: {test: [CMD, ping, $WORD]}
    volumes: ["data:/data"]
    x-swarmlet:
      readiness: {http: {port: 80, path: "/?$WORD"}}
      ingress: {host: a.example.org, port: 80, headers: {request: {X-Token: $WORD, Cookie: ""}}}
      middlewares: {shared: {headers: {response: {X-Key: $WORD}}}}
volumes:
  data: {x-swarmlet: {backup: {method: hook, dump: "dump $WORD", load: "load $WORD"}}}
"""


async def test_probes_headers_and_hooks_are_stored_encrypted_and_shown_decrypted(voter: Voter) -> None:
    await voter.deploy(compose=TEXTS)

    texts = list_encrypted_texts(voter.state.services[WEB].value.spec)
    assert not voter.shows_value()
    plaintexts = {decrypt_text(voter.state, voter.vault, text) for text in texts}
    assert plaintexts == {"ping", VALUE, f"/?{VALUE}", f"dump {VALUE}", f"load {VALUE}"}
    shown = await voter.read("services/shop.web/config")
    assert shown.count(VALUE) == 5
    assert r"\"X-Token\": \"(hidden)\"" in shown, "the redactor hides the header's value"
    assert {service["action"] for service in (await voter.deploy(root="/v1/dry-run", compose=TEXTS))["services"]} == {
        "unchanged"
    }


async def test_texts_keep_their_stored_form_after_a_key_rotation(voter: Voter) -> None:
    await voter.deploy(compose=TEXTS)
    await voter.write(OTHER.model_copy(update={"role": NodeRole.NODE}))
    await voter.tidy()
    reader = TEXTS.replace("services:", "services:\n  reader: {image: web:1, volumes: ['data:/data:ro']}")

    assert (await voter.deploy(compose=reader))["changed"] == ["shop.reader"]


async def test_another_stack_cannot_have_a_text_decrypted(voter: Voter) -> None:
    await voter.deploy(compose=TEXTS)
    spec = voter.state.services[WEB].value.spec
    find = partial(decrypt_text, voter.state, voter.vault)

    assert decrypt_texts(spec, "blog", find) == spec
    assert {find(text.replace("shop:", "blog:")) for text in list_encrypted_texts(spec)} == {None}
