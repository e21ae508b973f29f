"""Texts that a commit encrypts, on a real voter: who can read them, through rotations, backups and restores."""

from collections.abc import Collection
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from swarmlet.cluster.pki.node_key import NodeKey
from swarmlet.cluster.pki.text_keys import StateKeyring, decrypt_reason
from swarmlet.cluster.pki.vault import NoDataKey, Vault
from swarmlet.cluster.raft.storage.log_database import LogDatabase
from swarmlet.cluster.recovery.backup_decryption import build_state_from_store
from swarmlet.cluster.recovery.recover import restore_backup
from swarmlet.cluster.store import Store
from swarmlet.features.secrets.template_delivery import DecryptedTemplateCache
from swarmlet.migrations.saved_states import load_saved_state
from swarmlet.model.alerts import SILENCES, AlertSilence
from swarmlet.model.encrypted_fields import decrypt_driver_options
from swarmlet.model.identity import NodeIdentity, NodeRole
from swarmlet.model.ids import NodeId
from swarmlet.model.secrets import DataKey
from swarmlet.model.spec import TaskTemplate
from swarmlet.model.state import ClusterState
from swarmlet.model.stored_texts import UNREADABLE_TEXT, PlaintextRefused
from swarmlet.model.transaction import Transaction, build_write
from swarmlet.model.volumes import Volume
from swarmlet.node.config import Config
from swarmlet.workloads.encryption.templates import decrypt_text
from tests.api.api_builders import NODE, add_backup_recipient
from tests.features.secrets.test_encrypted_state import OTHER, OTHERS_KEY, VALUE, Voter, voter
from tests.network.routing.test_encrypted_headers import KnownTexts

__all__ = ["voter"]
SILENCE = AlertSilence(id="a", expires_at=0, reason=VALUE, created_by="ada")


def load_state(store: Store, key: NodeKey) -> ClusterState:
    return build_state_from_store(store, partial(StateKeyring.load, Vault(key)))


def read_reason(state: ClusterState, id_: str = "a") -> str:
    reason: str = state.tables[SILENCES].objects[id_].value.reason
    return reason


@pytest.mark.parametrize("text", [VALUE, f"\0shop:{VALUE}", f"{UNREADABLE_TEXT}{VALUE}"])
async def test_voters_read_a_text_and_workers_a_placeholder(voter: Voter, text: str) -> None:
    await voter.write(SILENCE.model_copy(update={"reason": text}))

    assert not voter.shows_value()
    assert read_reason(voter.state) == read_reason(load_state(voter.consensus.store, OTHERS_KEY)) == text
    assert read_reason(load_state(voter.consensus.store, NodeKey.generate())) == UNREADABLE_TEXT
    voter.consensus.replica.reset(voter.consensus.store)  # as when a snapshot is installed
    assert read_reason(voter.consensus.replica.state) == text


async def test_the_reason_of_a_transaction_is_encrypted(voter: Voter) -> None:
    await voter.consensus.submit(build_write(SILENCE, None, f"because of {VALUE}"))

    (change,) = voter.consensus.store.last_changes
    assert VALUE not in change.reason
    assert decrypt_reason(voter.state, change.reason) == f"because of {VALUE}"
    assert decrypt_reason(load_state(voter.consensus.store, NodeKey.generate()), change.reason) == UNREADABLE_TEXT


async def test_an_unchanged_object_is_stored_unchanged_and_its_ciphertext_fits_no_other(voter: Voter) -> None:
    await voter.write(SILENCE)
    (before,) = voter.consensus.store.last_changes

    await voter.write(SILENCE)

    assert before.value and [change.value for change in voter.consensus.store.last_changes] == [before.value]
    voter.state.put(f"{SILENCES}b", before.value, before.revision)
    assert read_reason(voter.state, "b") == UNREADABLE_TEXT


async def test_a_promoted_worker_decrypts_the_texts_that_it_already_has(voter: Voter) -> None:
    await voter.write(SILENCE)
    key = NodeKey.generate()
    state = load_state(voter.consensus.store, key)
    before = state.tables[SILENCES].objects["a"]
    await voter.write(NodeIdentity(node="new", name="new", role=NodeRole.VOTER, keys=key.public))
    sharing = voter.vault.plan_data_key_sharing(voter.state)
    assert sharing is not None

    after = state.after(sharing).tables[SILENCES].objects["a"]

    assert (before.value.reason, after.value.reason) == (UNREADABLE_TEXT, VALUE)
    assert (before.revision, before.created) == (after.revision, after.created)


async def test_a_voter_that_waits_for_a_key_overwrites_no_text(voter: Voter) -> None:
    await voter.write(SILENCE)
    await voter.write(DataKey(id="new", for_nodes={OTHERS_KEY.public.wrapping: "AAAA"}))

    with pytest.raises(NoDataKey):
        await voter.write(SILENCE.model_copy(update={"reason": UNREADABLE_TEXT}))


async def test_a_former_voter_cannot_read_later_texts(voter: Voter) -> None:
    await voter.write(SILENCE)
    former_keys = load_state(voter.consensus.store, OTHERS_KEY).text_keys
    await voter.write(OTHER.model_copy(update={"role": NodeRole.NODE}))
    await voter.tidy()

    await voter.write(SILENCE.model_copy(update={"id": "later"}))

    stolen = build_state_from_store(voter.consensus.store, lambda _: former_keys)
    assert (read_reason(stolen), read_reason(stolen, "later")) == (VALUE, UNREADABLE_TEXT)
    assert read_reason(voter.state) == read_reason(voter.state, "later") == VALUE


async def test_a_restore_keeps_the_texts_of_objects_that_it_rewrites(voter: Voter, tmp_path: Path) -> None:
    await voter.write(SILENCE)
    (identity := tmp_path / "key").write_text(await add_backup_recipient(voter.api))
    (backup := tmp_path / "backup").write_bytes(await (await voter.api.get("/v1/backup")).read())
    (file := tmp_path / "new.toml").write_text(f'name = "new"\naddress = "127.0.0.9:8421"\ndata_dir = "{tmp_path}/new"')
    config = Config.load(file)

    def amend(state: ClusterState, _node: NodeId) -> Transaction:
        return state.tables[SILENCES].objects["a"].build_update(expires_at=1.0)

    restore_backup(config, load_saved_state(backup, identity).backup, other_cluster=True, amend=amend)

    with closing(LogDatabase.open(config.data_dir / "raft.db")) as database:
        store = Store.restore(database.load().snapshot.data)
    assert VALUE.encode() not in b"".join(store.view().snapshot_chunks())
    assert read_reason(load_state(store, NodeKey.load_or_create(config.data_dir))) == VALUE


async def test_a_spec_that_no_deploy_has_encrypted_is_refused(voter: Voter) -> None:
    await voter.deploy()
    task = voter.a_task().model_copy(update={"template": TaskTemplate(image="a", command=(VALUE,))})

    with pytest.raises(PlaintextRefused, match=r"TaskTemplate\.command"):
        await voter.write(task)


OPTIONS = """services:
  web: {image: web:1, annotations: {note: $WORD}, sysctls: {net.a: $WORD}, volumes: ["share:/data:ro"]}
volumes:
  share: {name: share, driver_opts: {type: cifs, device: //server/a, o: "ro,password=$WORD"}}
"""


async def allow_options(voter: Voter) -> None:
    await voter.api.patch("/v1/policies/_cluster", json={"level": "privileged"}, raise_for_status=True)


async def test_a_container_gets_the_options_that_are_stored_encrypted(voter: Voter) -> None:
    await allow_options(voter)
    await voter.deploy(compose=OPTIONS)

    class VoterTexts(KnownTexts):
        async def fetch(self, texts: Collection[str]) -> None:
            self.update({text: decrypt_text(voter.state, voter.vault, text) or "" for text in texts})

    async def fetch_no_field(*_: object) -> tuple[str, ...]:
        raise AssertionError

    template = await DecryptedTemplateCache(fetch_no_field, VoterTexts()).decrypt_template(voter.a_task())

    assert not voter.shows_value()
    assert (template.options.annotations, template.options.sysctls) == ({"note": VALUE}, {"net.a": VALUE})
    assert template.mounts[0].driver_options["o"] == f"ro,password={VALUE}"
    assert (await voter.deploy(compose=OPTIONS))["changed"] == []


async def test_stacks_share_a_volume_with_a_password_also_after_a_key_rotation(voter: Voter) -> None:
    await allow_options(voter)
    await voter.deploy(compose=OPTIONS)
    options = voter.template().mounts[0].driver_options
    share = Volume(name="share", id="v", stack="shop", node=NODE, created_at=0, driver_options=options)
    await voter.write(share.model_copy(update={"is_provisioned": True}))
    await voter.write(OTHER.model_copy(update={"role": NodeRole.NODE}))
    await voter.tidy()

    await voter.deploy(stack="blog", compose=OPTIONS)

    with pytest.raises(AssertionError, match="created with other 'driver_opts'"):
        await voter.deploy("another password", compose=OPTIONS)
    pasted = {**options, "device": "//attacker/a"}
    assert decrypt_driver_options(pasted, partial(decrypt_text, voter.state, voter.vault)) == pasted
