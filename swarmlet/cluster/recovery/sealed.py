"""Opens what is sealed in a backup, without the cluster: to check it, and to hand it to the node that restores it.

Two kinds of key file do: a recipient's age key, and the `node.key` of a node that was a voter.
"""

from collections import Counter
from pathlib import Path
from typing import NamedTuple

from cryptography.exceptions import InvalidTag

from swarmlet.cluster.pki.age import IDENTITY_PREFIX, unwrap_by_person
from swarmlet.cluster.pki.envelope import BadEnvelope
from swarmlet.cluster.pki.node_key import NODE_KEY_FILE, NodeKey
from swarmlet.cluster.pki.vault import SecretLost, Vault, all_sealed, recipients_of
from swarmlet.cluster.recovery.backup_file import BackupHead, BadBackup, read_backup
from swarmlet.cluster.store import Store, UnreadableSnapshot
from swarmlet.errors import Failed
from swarmlet.model.kinds import KINDS
from swarmlet.model.pieces import joined
from swarmlet.model.secrets import DATA_KEYS, SECRETS, STATE_KEYS, SecretValue, StateKey
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, write


class BackupFindings(NamedTuple):
    head: BackupHead
    stacks: int
    values: int
    """Of secrets and configs."""
    private_keys: int
    recipients: tuple[str, ...]


def verified(file: Path, key_file: Path | None) -> BackupFindings:
    """With a key, everything that is sealed is decrypted. Raises `BadBackup`, and what reading the key does."""
    head, store = loaded(file)
    state = state_of(store)
    sealed = list(all_sealed(state))
    if key_file is not None:
        vault = vault_of(state, key_file)
        sealed = [
            each
            for each in sealed
            if not (_is_replaced(state, each.stored.value) and vault.is_lost(state, each.sealed))
        ]
        for each in sealed:
            try:
                vault.open(state, each.sealed)
                if isinstance(each.stored.value, SecretValue):
                    vault.envelope(state, each.stored.value).opened()
            except (SecretLost, BadEnvelope, InvalidTag):
                raise BadBackup(f"{key_file} does not open {each.stored.key}") from None
    are_values = Counter(isinstance(each.stored.value, SecretValue) for each in sealed)
    return BackupFindings(head, len(state.stacks), are_values[True], are_values[False], recipients_of(state))


def _is_replaced(state: ClusterState, value: object) -> bool:
    """A value that a restore without secrets has lost stays in its service's history, and spoils no later backup."""
    if isinstance(value, StateKey):
        return True
    return isinstance(value, SecretValue) and state.tables[SECRETS].objects[value.secret].value.current != value.id


def resealed(state: ClusterState, head: BackupHead, own: NodeKey) -> Transaction:
    """Seals the state keys that a backup brings in clear for the node that restores it."""
    vault, change = Vault(own), Transaction((), (), reason="take over the state keys of a backup")
    for id_, stored in state.tables[STATE_KEYS].objects.items():
        if id_ in head.state_keys:
            data_key, secret = vault.first(bytes.fromhex(head.state_keys[id_]))
            change = change.plus(write(data_key, None)).plus(stored.changed(secret=secret))
    return change


def loaded(file: Path) -> tuple[BackupHead, Store]:
    """Raises `BadBackup`."""
    head, pieces = read_backup(file)
    try:
        store = Store.restore(joined(pieces))
    except UnreadableSnapshot as error:
        raise BadBackup(str(error)) from error
    if store.revision != head.revision:
        raise BadBackup(f"its head says revision {head.revision}, its state is of {store.revision}")
    return head, store


def state_of(store: Store) -> ClusterState:
    found = (each for prefix in KINDS for each in store.scan(prefix))
    return ClusterState.of(((each.key, each.value, each.modified_revision) for each in found), store.revision)


def vault_of(state: ClusterState, key_file: Path) -> Vault:
    """Raises `BadBackup` where the key opens nothing, and what reading it does."""
    text = key_file.read_text(errors="replace")
    if IDENTITY_PREFIX in text:
        vault = Vault()
        for id_, stored in state.tables[DATA_KEYS].objects.items():
            if (key := unwrap_by_person(text, stored.value.for_people)) is not None:
                vault.learn(id_, key)
    elif text.lstrip().startswith("age1"):
        raise Failed("PublicKey", f"{key_file} has a public key: give the file with the line {IDENTITY_PREFIX}…")
    elif key_file.name == NODE_KEY_FILE:
        vault = Vault(NodeKey.load_or_make(key_file.parent))
    else:
        raise Failed("UnknownKey", f"{key_file} is neither an age key nor a file named {NODE_KEY_FILE}")
    if {vault.is_lost(state, each.sealed) for each in all_sealed(state)} == {True}:
        recipients = ", ".join(recipients_of(state)) or "none"
        remedy = f"give a voter's {NODE_KEY_FILE} or a recipient's age key"
        raise BadBackup(f"{key_file} opens nothing of what is sealed in it (its recipients: {recipients}); {remedy}")
    return vault
